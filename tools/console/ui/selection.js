// Selects entries with the mouse and the keyboard, as in a file manager.

const SHORTCUTS = { Escape: "Clear", Delete: "Delete", F2: "Rename" }; // key -> button

const selection = new Set();
let lastClickedEntry = null; // where a range begins
let lastFocusedRow = null; // for the Tab key, the dock's buttons follow this row
let lastSelectedAt = 0; // by performance.now()

function hasSelectedSince(time) {
  return $("selection").checkVisibility() && lastSelectedAt > time;
}

/** Select all entries. While the list is incomplete, nothing is selected yet. */
function selectAll() {
  view.selectsAll = true;
  lastSelectedAt = performance.now();
  updateSelection();
  renderSelection();
}

function clearSelection() {
  view.selectsAll = false;
  selection.clear();
  renderSelection();
}

/** Carry the selection over to the entries that are shown now, so that no action changes others. */
function updateSelection() {
  const keys = new Set([...selection].map(keyOf));
  const isComplete = isListComplete();
  const isSelected = (entry) => (view.selectsAll ? isComplete : keys.has(keyOf(entry)));
  selection.clear();
  view.shown.filter(isSelected).forEach((entry) => selection.add(entry));
  view.selectsAll &&= !isComplete;
}

/** Show the selection. Its buttons are in the dock, so that selecting a row moves no other row. */
function renderSelection() {
  for (const row of $("list").rows) {
    row.querySelector("input").checked = selection.has(row.entry);
  }
  $("selection").hidden = selection.size === 0 && !view.selectsAll;
  $("selection-count").textContent = view.selectsAll
    ? "Selecting all once the list is complete"
    : `${selection.size.toLocaleString()} selected`;
  renderButtons();
}

/** Select or deselect an entry, or the whole range from the entry that was clicked before. */
function toggleSelection(entry, isRange) {
  const position = view.shown.indexOf(entry);
  const anchor = isRange ? Math.max(0, view.shown.indexOf(lastClickedEntry)) : position;
  const range = view.shown.slice(Math.min(anchor, position), Math.max(anchor, position) + 1);
  const wasSelected = selection.has(entry);
  view.selectsAll = false;
  for (const each of range) {
    if (wasSelected) {
      selection.delete(each);
    } else {
      selection.add(each);
    }
  }
  lastClickedEntry = entry;
  lastSelectedAt = performance.now();
  renderSelection();
}

function handleListClick(event) {
  const entry = event.target.closest("tr")?.entry;
  if (!view.shown.includes(entry)) {
    return;
  }
  const isOnName = event.target.closest(".name");
  if (event.target.closest(".select")) {
    toggleSelection(entry, event.shiftKey);
  } else if (isOnName && (event.shiftKey || event.ctrlKey || event.metaKey)) {
    event.preventDefault(); // or a folder would open in a new tab
    toggleSelection(entry, event.shiftKey);
  } else if (isOnName && !isFolder(entry)) {
    openViewer(entry);
  }
}

/** Return the element to which Tab moves the focus, or undefined to let the browser choose. */
function tabTarget({ target, shiftKey }) {
  const row = target.closest("#list tr") ?? lastFocusedRow;
  if (!(selection.size > 0 || dock.querySelector("progress")) || !row?.isConnected) {
    return undefined;
  }
  lastFocusedRow = row;
  const endOfRow = [...row.querySelectorAll("a, button")].at(-1);
  const buttons = [...dock.querySelectorAll("button, summary")].filter((each) =>
    each.checkVisibility(),
  );
  if (shiftKey) {
    return target === buttons[0] ? endOfRow : undefined;
  }
  if (target === buttons.at(-1)) {
    return row.nextElementSibling?.querySelector("input");
  }
  return target === endOfRow ? buttons[0] : undefined;
}

/** Return the checkbox or the name in the row to which an arrow key leads, or undefined. */
function arrowTarget({ target, key }) {
  const row = target.closest("#list tr");
  const next = { ArrowUp: row?.previousElementSibling, ArrowDown: row?.nextElementSibling }[key];
  return next?.querySelector(target.matches("input") ? "input" : ".name");
}

function handleShortcut(event) {
  const isTyping = event.target.closest("dialog, input:not([type=checkbox])");
  if (isTyping || !$("list").checkVisibility()) {
    return;
  }
  const next = event.key === "Tab" ? tabTarget(event) : arrowTarget(event);
  const entry = event.target.closest("#list tr")?.entry;
  if (next) {
    event.preventDefault();
    next.focus();
  } else if (event.key === "a" && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    selectAll();
  } else if (event.key === " " && event.target.matches(".name")) {
    event.preventDefault(); // or a file would open, or the page would scroll
    toggleSelection(entry, event.shiftKey);
  } else if (event.key === "F2" && entry && selection.size === 0 && canWriteHere()) {
    runEntryAction("Rename", [entry]);
  } else if (SHORTCUTS[event.key]) {
    $("selection").querySelector(`[value=${SHORTCUTS[event.key]}]:not([hidden])`)?.click();
  }
}

$("list").onclick = handleListClick;
$("select-all").onclick = selectAll;
$("clear").onclick = clearSelection;
addEventListener("keydown", handleShortcut);
// Firefox clicks a button when Space is released, even if its keydown event was canceled.
$("list").onkeyup = (event) => !(event.key === " " && event.target.matches(".name"));
