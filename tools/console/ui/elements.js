// Builds elements. Names and metadata are always inserted as text, never as HTML.

function $(id) {
  return document.getElementById(id);
}

function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  node.append(...children);
  return node;
}

/** Return the nodes of a message in which the server has put commands between backticks. */
function withCommands(text) {
  const parts = text.split(/(?<=\s)`((?:zs3|mc|openssl|rm|setfacl|setfattr|touch)\b[^`]*)`/);
  return parts.map((part, at) => (at % 2 ? element("kbd", {}, part) : part));
}

/** Return a list of [label, value] pairs. Pairs without a value are left out. */
function factList(facts) {
  const list = element("dl", {});
  for (const [label, value] of facts) {
    if (value) {
      list.append(element("dt", {}, label), element("dd", {}, value));
    }
  }
  return list;
}

/** Show one of the pages in index.html, and hide the others. */
function showPage(id) {
  for (const page of document.querySelectorAll(".page")) {
    page.hidden = page.id !== id;
  }
}

/** Return the message of a failed load, with a button that loads again. */
function problemWithRetry(text, retry) {
  const button = element("button", { type: "button", onclick: retry }, "Try again");
  const message = element("div", {}, ...withCommands(text));
  return element("div", { className: "problem", role: "alert" }, message, button);
}

/** Replace only those children that differ, so that selected text and scroll positions stay. */
function updateChildren(parent, nodes) {
  const wanted = nodes.filter(Boolean);
  [...parent.childNodes].slice(wanted.length).forEach((node) => node.remove());
  for (const [at, node] of wanted.entries()) {
    const old = parent.childNodes[at];
    if (!old) {
      parent.append(node);
    } else if (!old.isEqualNode(node)) {
      old.replaceWith(node);
    }
  }
}

/** Replace a table's rows. The focus stays in the row with the same `key`, or in the same place. */
function replaceRows(body, rows) {
  const controlsOf = (row) => [...(row?.querySelectorAll("a, button, input") ?? [])];
  const focused = document.activeElement;
  const old = body.contains(focused) && focused.closest("tr");
  const row = old && (rows.find(({ key }) => key === old.key) ?? rows[old.sectionRowIndex]);
  body.replaceChildren(...rows);
  if (old) {
    controlsOf(row ?? rows.at(-1))[controlsOf(old).indexOf(focused)]?.focus({
      preventScroll: true,
    });
  }
}
