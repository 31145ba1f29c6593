// Forms: dialogs that stay until the server has accepted their fields.

const FILE_NAME = { label: "Name (no slashes)", pattern: "\\s*[^\\/\\s][^\\/]*" };

/** Return a required field for a text that matches a pattern, and its input element. */
function nameField({ label, pattern }, value = "") {
  const input = element("input", { value, pattern, required: true, autocapitalize: "none" });
  return { field: element("label", {}, label, input), input };
}

/** While a form is being saved, its fields are locked, and its progress replaces its buttons. */
function setSaving(dialog, isSaving) {
  dialog.classList.toggle("saving", isSaving);
  dialog.querySelector(".content").inert = isSaving;
  dialog.oncancel = isSaving ? (event) => event.preventDefault() : null;
  placeMessages();
}

/**
 * Show a form until save() has succeeded, and return its result, or undefined if the user cancels.
 * If save() throws, the form shows the message, and keeps its fields.
 */
function runForm(title, content, action, save) {
  const { promise, resolve, reject } = Promise.withResolvers();
  const button = answerButton(action);
  const { dialog, answer } = openDialog(title, content, [button, answerButton("Cancel")]);
  const problem = element("p", { className: "bad outcome", role: "alert" });
  button.parentNode.before(problem);
  answer.then(() => dialog.matches(".saving") || resolve());
  dialog.onsubmit = async (event) => {
    if (!event.submitter.value) {
      return;
    }
    event.preventDefault();
    problem.textContent = "";
    setSaving(dialog, true);
    try {
      const result = await save();
      dialog.close();
      dialog.remove();
      resolve(result);
    } catch (error) {
      if (!dialog.open) {
        reject(error); // the browser has closed the form, as its Back button does
      }
      problem.replaceChildren(...withCommands(error.message));
      foldResult("done");
    }
    setSaving(dialog, false);
    (dialog.querySelector("[required]") ?? button).focus();
  };
  return promise;
}
