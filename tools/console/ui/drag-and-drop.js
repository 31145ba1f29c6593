// Drag and drop. The open folder, its subfolders and the folders in the path accept dropped rows,
// which are moved, and files from outside the browser, which are uploaded.

// Marks a drag of rows. The event dragend is missing if the row was removed during the drag.
const ROWS_TYPE = "application/x-zs3-rows";

let dragged = null; // {entries, folder} of the last drag of rows

function startDrag(event) {
  const entry = event.target.closest?.("tr")?.entry; // dragged text has no closest()
  if (entry) {
    dragged = { entries: selection.has(entry) ? [...selection] : [entry], folder: view.folder };
    event.dataTransfer.setData(ROWS_TYPE, "rows");
  }
}

function endDrag() {
  dragged = null;
}

/** Return the folder under the pointer, and the element that represents it. */
function dropTarget(event) {
  const row = event.target.closest("tr:has(.folder)");
  if (row) {
    return { node: row, folder: row.entry.name };
  }
  const link = event.target.closest("#path a:not(:first-child)");
  if (link) {
    return { node: link, folder: decodeURIComponent(link.hash.slice(2)) };
  }
  return { node: $("folder"), folder: view.folder };
}

function highlightDropTarget(node) {
  document.querySelector(".drop")?.classList.remove("drop");
  node?.classList.add("drop");
}

function handleDragOver(event) {
  event.preventDefault(); // allows the drop
  highlightDropTarget(dropTarget(event).node);
}

function handleDragLeave(event) {
  const hasLeftWindow = event.relatedTarget === null;
  if (hasLeftWindow) {
    highlightDropTarget(null);
  }
}

/** Yield the FileSystemEntry objects in a dropped directory, which come up to 100 at a time. */
async function* childrenOf(directory) {
  const reader = directory.createReader();
  while (true) {
    const children = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (children.length === 0) {
      return;
    }
    yield* children;
  }
}

/** Yield [path, file] for each file and each empty folder in or below FileSystemEntry objects. */
async function* droppedFiles(items, parentPath = "") {
  for (const item of items) {
    const path = parentPath + item.name;
    if (item.isDirectory) {
      const children = await Array.fromAsync(childrenOf(item));
      yield* children.length > 0 ? droppedFiles(children, `${path}/`) : [[`${path}/`, new Blob()]];
    } else {
      yield [path, await new Promise((resolve, reject) => item.file(resolve, reject))];
    }
  }
}

async function handleDrop(event) {
  event.preventDefault();
  highlightDropTarget(null);
  const rows = dragged;
  dragged = null;
  if ($("folder").hidden || document.querySelector("dialog[open]")) {
    return; // the user cannot see where the drop would go
  }
  const { node, folder } = dropTarget(event);
  if (!event.dataTransfer.types.includes(ROWS_TYPE)) {
    const items = [...event.dataTransfer.items].map((item) => item.webkitGetAsEntry());
    await upload(await Array.fromAsync(droppedFiles(items.filter(Boolean))), folder);
  } else if (rows?.folder === view.folder && canWriteHere()) {
    if (folder !== view.folder && !rows.entries.includes(node.entry)) {
      await moveEntries(rows.entries, folder);
    }
  }
}

addEventListener("dragstart", startDrag);
addEventListener("dragend", endDrag);
addEventListener("dragover", handleDragOver);
addEventListener("dragleave", handleDragLeave);
addEventListener("drop", handleDrop);
