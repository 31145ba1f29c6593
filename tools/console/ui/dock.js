// The lines in the dock at the bottom of the window: progress, results, and offers such as Move here.

const dock = $("dock");
const messages = $("messages");

/** Add a line to the dock. `buttons` maps names to their click handlers. */
function addToDock(content, buttons) {
  const line = element("div", { className: "card row", role: "status" }, content);
  for (const [name, onclick] of Object.entries(buttons)) {
    line.append(element("button", { type: "button", onclick }, name));
  }
  messages.prepend(line);
  return line;
}

/** Add a line that its buttons end. If an action fails, the line returns for another try. */
function offer(content, actions) {
  const handlerOf = (action) => async () => {
    line.remove();
    try {
      await action();
    } catch (error) {
      messages.prepend(line);
      throw error;
    }
  };
  const buttons = Object.entries(actions).map(([name, action]) => [name, handlerOf(action)]);
  const line = addToDock(content, Object.fromEntries(buttons));
  return line;
}

/** A dialog blocks the dock. So the viewer, and a form that is being saved, show its lines. */
function placeMessages() {
  const dialog = [...document.querySelectorAll("dialog[open]:is(.viewer, .saving)")].at(-1);
  if (dialog) {
    dialog.querySelector("form > .row").before(messages);
  } else {
    dock.prepend(messages);
  }
}
