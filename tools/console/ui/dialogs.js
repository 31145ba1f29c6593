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

function showDialog(dialog) {
  dialog.open = false; // a dialog that was taken out of the page still counts as open
  document.body.append(dialog);
  dialog.showModal();
  placeMessages();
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
  const covered = document.querySelector("dialog.saving"); // a question takes its place for a while
  covered?.remove();
  showDialog(dialog);
  (dialog.querySelector("[required]") ?? cancelButton).focus({ preventScroll: true });
  form.querySelector(".content").scrollTop = 0; // showModal() has scrolled to the first field
  const answer = new Promise((resolve) => {
    dialog.onclose = () => {
      dialog.remove();
      if (covered?.open) {
        showDialog(covered);
      }
      placeMessages();
      resolve(dialog.returnValue);
    };
  });
  return { dialog, answer };
}

/** Ask a question, and return the name of the clicked button, or "" for the last button. */
function ask(title, content, buttonNames) {
  return openDialog(title, content, buttonNames.map(answerButton)).answer;
}

/** Report an error that an async function threw and nothing caught. */
function showError(event) {
  event.preventDefault();
  const error = event.reason;
  if (isPageCleared) {
    return; // the work of an ended session fails, and its messages can name files
  }
  const dialogs = [...document.querySelectorAll("dialog")];
  const message = element("div", {}, ...withCommands(error.message));
  const isShown = dialogs.some((dialog) => dialog.textContent.includes(message.textContent));
  showFailure(error);
  if (!isCancellation(error) && !isShown) {
    ask("Error", [message], ["Close"]);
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
