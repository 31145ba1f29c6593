// Dialogs that ask a question or report an error.

/** Return a button that closes its dialog with its name as the answer. */
function answerButton(name) {
  return element("button", { value: name }, name);
}

/** Ask whether to do something that cannot be undone, and return the answer as ask() does. */
function askToDestroy(title, text, [action, cancel]) {
  const button = Object.assign(answerButton(action), { className: "destructive" });
  return openDialog(title, [text], [button, answerButton(cancel)]).answer;
}

/**
 * Open a dialog, and return {dialog, answer}. The first button is the main button, and the last
 * button cancels. `answer` resolves to the name of the clicked button, or to "" on canceling.
 */
function openDialog(title, content, buttons) {
  const cancelButton = buttons.at(-1);
  cancelButton.value = "";
  cancelButton.formNoValidate = true;
  const form = element(
    "form",
    { method: "dialog" },
    element("h2", {}, title),
    element("div", { className: "content" }, ...content),
    element("div", { className: "row" }, ...buttons),
  );
  const dialog = element("dialog", { ariaLabel: title }, form);
  document.body.append(dialog);
  dialog.showModal();
  (dialog.querySelector("[required]") ?? cancelButton).focus({ preventScroll: true });
  dialog.scrollTop = 0; // showModal() has scrolled to the buttons, past the start of a long text
  const answer = new Promise((resolve) => {
    dialog.onclose = () => {
      dialog.remove();
      resolve(dialog.returnValue);
    };
  });
  return { dialog, answer };
}

/** Ask a question, and return the name of the clicked button, or "" for the last button. */
function ask(title, content, buttonNames) {
  return openDialog(title, content, buttonNames.map(answerButton)).answer;
}

/** Ask for a text that matches a pattern, and return it, or "" if the user cancels. */
async function askForName(title, options = {}) {
  const { value = "", label = "Name (no slashes)", pattern = "[^\\/]+" } = options;
  const { content = [], moreFields = [] } = options; // before and after the field for the name
  const input = element("input", { value, pattern, required: true });
  const fields = [...content, element("label", {}, label, input), ...moreFields];
  const answer = await ask(title, fields, [title, "Cancel"]);
  return answer ? input.value : "";
}

/** Report an error that an async function threw and nothing caught. */
function showError(event) {
  event.preventDefault();
  const error = event.reason;
  const isCanceled = error.name === "AbortError";
  const dialogs = [...document.querySelectorAll("dialog")];
  const isShown = dialogs.some((dialog) => dialog.textContent.includes(error.message));
  if (!isCanceled && !isShown) {
    ask("Error", [error.message], ["Close"]);
  }
}

/** Ignore the second click of a double click, which would hit whatever the first click opened. */
function ignoreSecondClick(event) {
  if (event.detail > 1 && event.target.closest("a, button:not(.turn)")) {
    event.preventDefault();
    event.stopPropagation();
  }
}

addEventListener("unhandledrejection", showError);
addEventListener("click", ignoreSecondClick, { capture: true });
