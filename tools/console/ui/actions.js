// The buttons: what each button runs, and when it is shown. Users see only buttons that work.

// The buttons above the list.
const FOLDER_ACTIONS = {
  Upload: { run: () => $("file-input").click(), isPossible: canWriteHere },
  "Upload folder": { run: () => $("folder-input").click(), isPossible: canWriteHere },
  "New folder": { run: createFolder, isPossible: canWriteHere },
  "New bucket": { run: createBucket, isPossible: () => !view.folder && may("admin") },
  "Deleted files": { run: () => goTo(view.folder, "deleted"), isPossible: canListDeletedFiles },
  Space: { run: () => goTo(view.folder, "space"), isPossible: isInFolder },
  Settings: { run: editBucket, isPossible: canEditBucket },
};

// The buttons for the selection and in the viewer. Both functions take a list of entries.
const ENTRY_ACTIONS = {
  Download: { run: download, isPossible: haveContent },
  Share: { run: share, isPossible: haveContent },
  Move: { run: startMove, isPossible: canWriteHere },
  Rename: { run: rename, isPossible: (entries) => entries.length === 1 && canWriteHere() },
  Versions: { run: ([file]) => goTo(file.name, "versions"), isPossible: canListVersions },
  Restore: { run: restore, isPossible: canRestore },
  Delete: { run: deleteEntries, isPossible: canDelete },
};

function isInFolder() {
  return view.folder !== "" && view.mode === "folder";
}

function canWriteHere() {
  return isInFolder() && may("write");
}

function canListDeletedFiles() {
  return isInFolder() && Boolean(view.access.versioning);
}

function canEditBucket() {
  return isInFolder() && objectKeyOf(view.folder) === "" && may("admin");
}

/** Return whether there is anything to read. A deleted file may have only delete markers left. */
function haveContent(entries) {
  return isInFolder() || entries.some((entry) => entry.version);
}

function canListVersions(entries) {
  const isOneFile = entries.length === 1 && !entries[0].name.endsWith("/");
  return isOneFile && view.mode !== "versions" && Boolean(view.access.versioning);
}

function canRestore(entries) {
  if (view.mode === "folder" || !may("write") || !haveContent(entries)) {
    return false;
  }
  return view.mode === "deleted" || (entries.length === 1 && !entries[0].isLatest);
}

/** Only an admin can delete versions, or buckets, which are deleted one at a time. */
function canDelete(entries) {
  if (!view.folder) {
    return may("admin") && entries.length === 1;
  }
  return canWriteHere() || may("admin");
}

function possibleActions(entries) {
  return Object.keys(ENTRY_ACTIONS).filter((name) => ENTRY_ACTIONS[name].isPossible(entries));
}

const runningActions = new Set();

/** Run a button's action, unless an earlier click is still running it for the same entries. */
async function runOnce(name, entries, run) {
  const key = JSON.stringify([name, view.hash, entries.map(keyOf)]);
  if (!runningActions.has(key)) {
    runningActions.add(key);
    try {
      await naming(entries.length > 0 ? `${name} ${nameFiles(entries)}` : name, run(entries));
    } finally {
      runningActions.delete(key);
    }
  }
}

function runEntryAction(name, entries) {
  return runOnce(name, entries, ENTRY_ACTIONS[name].run);
}

/** Return a button that runs an action on the entries that getEntries() returns at the click. */
function entryButton(name, getEntries) {
  const onclick = () => runEntryAction(name, getEntries());
  return element("button", { value: name, onclick }, name);
}

function renderButtons() {
  for (const button of $("folder-buttons").children) {
    button.hidden = !FOLDER_ACTIONS[button.value].isPossible();
  }
  const possible = selection.size > 0 ? possibleActions([...selection]) : [];
  for (const button of $("entry-buttons").children) {
    button.hidden = !possible.includes(button.value);
  }
}

for (const [name, { run }] of Object.entries(FOLDER_ACTIONS)) {
  const onclick = () => runOnce(name, [], run);
  $("folder-buttons").append(element("button", { value: name, onclick, hidden: true }, name));
}
for (const name of Object.keys(ENTRY_ACTIONS)) {
  $("entry-buttons").append(entryButton(name, () => [...selection]));
}
