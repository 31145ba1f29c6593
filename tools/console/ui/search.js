// Decides which entries the list shows, under which labels and in which order.

const collator = new Intl.Collator([], { numeric: true }); // sorts 2 before 10

/** Remove case and accents, which a search ignores. */
function simplify(text) {
  return text.normalize("NFKD").replace(/\p{M}/gu, "").toLowerCase();
}

function searchText() {
  return view.mode === "versions" ? "" : simplify($("filter").value.trim());
}

/** Keep the search in the browser's history, so that Back returns to it. */
function rememberSearch() {
  history.replaceState({ search: $("filter").value }, "");
}

/** Return a name without the folder of the view. */
function relativeName(name) {
  return name.slice(view.folder.length);
}

function labelOf(entry) {
  if (view.mode === "versions") {
    return formatTime(entry.date, "medium") + (entry.isLatest ? " (current)" : "");
  }
  return relativeName(entry.name).replace(/(.)\/$/, "$1");
}

/** Return the view's entries. A search adds all that is in its subfolders. */
function candidateEntries(text) {
  if (view.mode !== "folder") {
    const findEntries = view.mode === "versions" ? versionsIn : deletedFilesIn;
    view.history ??= findEntries(view.listing);
    return view.history;
  }
  const entries = entriesOf(view.listing);
  return text && view.entriesBelow ? [...entries, ...view.entriesBelow] : entries;
}

/** Compare by the field "date" or "size" in descending order, and then by label. */
function compareFields(a, b, field) {
  const valueOf = (entry) => (field === "size" ? (entry.bucketSize ?? entry.size) : entry[field]);
  if (valueOf(a) !== valueOf(b)) {
    return valueOf(a) > valueOf(b) ? -1 : 1;
  }
  return collator.compare(a.label, b.label);
}

/** Sort folders first. An order is a field, or "" for the label. A leading "-" reverses it. */
function compareEntries(a, b, order) {
  if (isFolder(a) !== isFolder(b)) {
    return isFolder(a) ? -1 : 1;
  }
  return order.startsWith("-") ? compareFields(b, a, order.slice(1)) : compareFields(a, b, order);
}

function entriesToShow() {
  const text = searchText();
  const candidates = candidateEntries(text);
  for (const entry of candidates) {
    entry.label ??= labelOf(entry);
  }
  const matches = candidates.filter((entry) => !text || simplify(entry.label).includes(text));
  if (view.mode === "versions") {
    return matches; // S3 lists the newest version first
  }
  const order = $("order").value;
  return matches.sort((a, b) => compareEntries(a, b, order));
}

/** Return whether a search has yet to list the subfolders. That happens once for each view. */
function needsSubfolders() {
  const canSearch = view.folder && view.mode === "folder" && !view.search && !view.entriesBelow;
  return canSearch && searchText() && !view.problem && entriesOf(view.listing).some(isFolder);
}

/** Return the files and folders of a "tree" listing that are not directly in its folder. */
function entriesInSubfolders(objects, folder) {
  const isFolderName = (name) => name.endsWith("/");
  const names = objects.flatMap(({ name }) => [...foldersAbove(name), name].filter(isFolderName));
  const folders = [...new Set(names)].map((name) => ({ name, date: "" }));
  const files = objects.filter(({ name }) => !isFolderName(name));
  return [...folders, ...files].filter(({ name }) => parentOf(name).length > folder.length);
}

async function listSubfolders(searched) {
  searched.search = newListing(searched.folder, "tree");
  try {
    const objects = await readAllPages(searched.search);
    searched.entriesBelow = entriesInSubfolders(objects, searched.folder);
  } finally {
    searched.search = null;
  }
}
