// Moves and renames files and folders. S3 can do neither, so each object is copied, then deleted.

/** Move the objects of some entries. newNameOf(object) must not exist yet. */
async function moveObjects(entries, newNameOf) {
  const objects = await objectsIn(entries);
  await changeEntries(entries, "Moving", objects, async (object) => {
    await copyObject(object, newNameOf(object), ONLY_IF_NEW);
    await deleteObject(object);
  });
}

/** Move entries between folders. Throws at once if the target cannot take them. */
function moveEntries(entries, source, target) {
  const isIntoItself = entries.some((entry) => isFolder(entry) && target.startsWith(entry.name));
  if (!target || target === source || isIntoItself) {
    throw new Error("Open the destination folder first.");
  }
  const chosen = new Set(entries);
  return moveObjects(entries, (object) => {
    // A file that a search found in a subfolder is moved without that subfolder.
    const path = chosen.has(object) ? baseName(object.name) : object.name.slice(source.length);
    return target + path;
  });
}

/** Offer to move entries to the folder that the user opens next. */
function startMove(entries) {
  const source = view.folder;
  const what = entries.length === 1 ? entries[0].label : plural(entries.length, "item");
  clearSelection();
  addToDock(element("div", {}, `Open the folder to move ${what} to.`), {
    "Move here": () => moveEntries(entries, source, canWriteHere() ? view.folder : ""),
    Cancel: () => {},
  });
}

async function rename([entry]) {
  const oldName = baseName(entry.name);
  const newName = await askForName("Rename", { value: oldName });
  if (!newName || newName === oldName) {
    return;
  }
  const parent = entry.name.slice(0, entry.name.lastIndexOf(oldName));
  const oldLength = parent.length + oldName.length;
  await moveObjects([entry], (object) => parent + newName + object.name.slice(oldLength));
}
