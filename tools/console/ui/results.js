// Shows the results of actions in the dock. Nothing else adds, hides or removes a result.
//
// Only the newest result of each kind is in view: "done", or "canceled" for work that was left
// incomplete. The others are folded under "Earlier results". A failure has a dialog instead.

const RESULT_SECONDS = 60; // how long Undo is offered, and how long a folded success is kept

/** Show how many results are folded, or nothing if there are none. */
function renderEarlierResults() {
  const count = $("earlier-results").children.length;
  $("earlier").hidden = count === 0;
  $("earlier").open &&= count > 0;
  $("earlier-count").textContent = plural(count, "earlier result");
}

function removeResult(line) {
  line.remove();
  renderEarlierResults();
}

function clearResults() {
  messages.querySelectorAll(".result").forEach(removeResult);
}

/** Fold the result of a kind that is in view. */
function foldResult(kind) {
  const line = messages.querySelector(`:scope > .result.${kind}`);
  if (line) {
    $("earlier-results").prepend(line);
    renderEarlierResults();
    if (kind === "done") {
      setTimeout(removeResult, 1000 * RESULT_SECONDS, line);
    }
  }
}

/** Add a result, and return its line. `undo` is {subject, run}. If it fails, it is offered again. */
function addResult(kind, text, undo) {
  async function Undo() {
    removeResult(line);
    const undoing = naming(`Undo the change to ${undo.subject}`, undo.run());
    await undoing.catch((error) => Promise.reject(Object.assign(error, { undo })));
  }
  foldResult(kind);
  const buttons = { ...(undo && { Undo }), Dismiss: () => removeResult(line) };
  const line = addToDock(element("div", {}, text), buttons);
  line.classList.add("result", kind);
  return line;
}

/** Show the result of an action that is complete. */
function showSuccess(text, undo) {
  const line = addResult("done", text, undo);
  if (undo) {
    setTimeout(() => line.querySelector("button").remove(), 1000 * RESULT_SECONDS);
  }
}

/** Update the results for an action that has failed or was canceled. Its error can have an `undo`. */
function showFailure(error) {
  if (isCancellation(error)) {
    addResult("canceled", error.message);
  } else {
    foldResult("done"); // or it would pass for the result of this action
  }
  if (error.undo) {
    addResult("done", `You can undo the change to ${error.undo.subject}.`, error.undo);
  }
}

/** Wait for an action. Name it in an early cancellation, and in an error that names no file. */
async function naming(subject, action) {
  try {
    return await action;
  } catch (error) {
    if (error.message === CANCELED) {
      throw canceledError(`${subject}: ${CANCELED}`);
    }
    const isFromRequest = "isOffline" in error; // see errorOf()
    throw isFromRequest ? new Error(`${subject}: ${error.message}`) : error;
  }
}

$("dismiss-earlier").onclick = () => [...$("earlier-results").children].forEach(removeResult);
