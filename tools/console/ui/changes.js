// Runs every change, and ends it by saying what was done, what was not, and what is unknown.

const MAX_SHOWN_FAILURES = 10;
const UNDO_SECONDS = 60;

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
function describeOutcomes({ verb, describe = countFiles }, states) {
  const labels = {
    done: verb[0].toUpperCase() + verb.slice(1),
    notDone: `Not ${verb}`,
    unknown: `Unknown whether ${verb}`,
  };
  return Object.entries(labels)
    .filter(([state]) => states[state])
    .flatMap(([state, label]) => [
      `${label}: ${describe(states[state].map(({ item }) => item))}.`,
      ...describeFailures(failuresIn(states[state])),
    ]);
}

/** Show a complete change's result. Its Undo button goes after a while, unless it was tried. */
function notifyOfSuccess(text, undo) {
  const line = notify(text, undo && { Undo: undo });
  if (undo) {
    const button = line.querySelector("button");
    const timer = setTimeout(() => {
      button.remove();
      line.classList.add("notice");
    }, 1000 * UNDO_SECONDS);
    button.addEventListener("click", () => clearTimeout(timer));
  }
}

/**
 * Make a change with attemptAll(), and report its outcome. Throws that report unless all is done.
 *
 * Besides what a task has, a change has:
 *
 *   verb      such as "deleted"
 *   describe  returns the words for some items; by default, it counts files
 *   note      a sentence to add if anything was done
 *   advice    a sentence to add if anything is unknown
 *   undo      reverses the outcomes that are done or unknown
 */
async function runChange(change, items, work) {
  const { isCanceled, outcomes } = await attemptAll(change, items, work);
  const states = Object.groupBy(outcomes, stateOfOutcome);
  const notes = [states.done && change.note, states.unknown && change.advice];
  const lines = [...describeOutcomes(change, states), ...notes];
  const changed = [...(states.done ?? []), ...(states.unknown ?? [])];
  const undo = change.undo && changed.length > 0 && (() => change.undo(changed));
  if (!states.notDone && !states.unknown) {
    const text = joinPhrases([isCanceled && "It was too late to cancel.", ...lines], " ");
    notifyOfSuccess(text || "There was nothing to change.", undo || undefined);
    return;
  }
  if (undo) {
    notify(`You can undo the change to ${countFiles(changed.map(({ item }) => item))}.`, {
      Undo: undo,
    });
  }
  const text = joinPhrases([isCanceled && "Canceled.", ...lines], "\n");
  const hasFailed = outcomes.some(({ error }) => error && !isCancellation(error));
  throw hasFailed ? new Error(text) : canceledError(text);
}

/** Make a change that is a single request, and return the result of work(). */
async function runSingleChange(change, subject, work) {
  let result;
  await runChange({ ...change, describe: () => subject }, [{}], async () => {
    result = await work();
  });
  return result;
}
