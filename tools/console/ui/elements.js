// Builds elements. Names and metadata are always inserted as text, never as HTML.

function $(id) {
  return document.getElementById(id);
}

function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  node.append(...children);
  return node;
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
