// Runs every change, and ends it by saying what was done, what was not, and what is unknown.

const MAX_SHOWN_FAILURES = 10;

/** Return {name, problem} for each outcome of attemptAll() that has an error worth showing. */
function failuresIn(outcomes) {
  return outcomes
    .filter(({ error }) => error && (error.isUnknown || !isCancellation(error)))
    .map(({ item, error }) => ({ name: item.name, problem: error.message }));
}

/** Return the lines that name the first few failures. */
function describeFailures(failures) {
  const lines = failures.map(({ name, problem }) => joinPhrases([name, problem], ": "));
  return firstLines([...new Set(lines)], MAX_SHOWN_FAILURES);
}

function stateOfOutcome({ error, isLeft }) {
  if (error?.isUnknown) {
    return "unknown";
  }
  return error || isLeft ? "notDone" : "done";
}

/** Return a line for each state that some items have, with the failures below it. */
function describeOutcomes({ verb, describe, destination }, states) {
  const labels = {
    done: verb[0].toUpperCase() + verb.slice(1),
    notDone: `Not ${verb}`,
    unknown: `Unknown whether ${verb}`,
  };
  return Object.entries(labels)
    .filter(([state]) => states[state])
    .flatMap(([state, label]) => {
      const failures = failuresIn(states[state]);
      const areNamedBelow = failures.length === states[state].length;
      const subject = (describe ?? (areNamedBelow ? countFiles : nameFiles))(
        itemsOf(states[state]),
      );
      const to = state === "done" && destination ? ` to ${destination}` : "";
      return [`${label}: ${subject}${to}.`, ...describeFailures(failures)];
    });
}

function itemsOf(outcomes) {
  return outcomes.map(({ item }) => item);
}

/** Return the `undo` of addResult() for a change, or null if there is nothing to undo. */
function undoOf(change, { done = [], unknown = [] }) {
  const changed = [...done, ...unknown];
  if (!change.undo || changed.length === 0) {
    return null;
  }
  return { subject: nameFiles(itemsOf(changed)), run: () => change.undo(changed) };
}

/**
 * Make a change with attemptAll(), and report its outcome. Throws that report unless all is done.
 *
 * Besides what a task has, a change has:
 *
 *   verb         such as "deleted"
 *   describe     returns the words for some items; by default, it names files
 *   destination  the name to which the items that are done have gone
 *   skipped      the files that the user has agreed to leave out
 *   note         a sentence to add if anything was done
 *   advice       a sentence to add if anything is unknown
 *   undo         reverses the outcomes that are done or unknown
 */
async function runChange(change, items, work) {
  const { isCanceled, outcomes } = await attemptAll(change, items, work);
  const states = Object.groupBy(outcomes, stateOfOutcome);
  const lines = [
    ...describeOutcomes(change, states),
    change.skipped?.length > 0 && `Skipped: ${nameFiles(change.skipped)}.`,
    states.done && change.note,
    states.unknown && change.advice,
  ];
  const undo = undoOf(change, states);
  if (!states.notDone && !states.unknown) {
    const text = joinPhrases([isCanceled && "It was too late to cancel.", ...lines], " ");
    showSuccess(text || "There was nothing to change.", undo);
    return;
  }
  const text = joinPhrases([isCanceled && "Canceled.", ...lines], "\n");
  const hasFailed = outcomes.some(({ error }) => error && !isCancellation(error));
  throw Object.assign(hasFailed ? new Error(text) : canceledError(text), { undo });
}

/** Make a change that is a single request, and return the result of work(). */
async function runSingleChange(change, subject, work) {
  let result;
  await runChange({ ...change, describe: () => subject }, [{}], async () => {
    result = await work();
  });
  return result;
}
