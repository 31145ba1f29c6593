// The view: the place that the user has opened, and what has been loaded about it.
// The URL fragment names the place, and its query selects the mode:
//
//   #/                                 the list of buckets      mode "folder"
//   #/bucket/folder/                   a folder                 mode "folder"
//   #/bucket/folder/?deleted           its deleted files        mode "deleted"
//   #/bucket/folder/file.txt?versions  the versions of a file   mode "versions"

const LISTING_KINDS = { folder: "folder", deleted: "history", versions: "versions" }; // by mode
const NO_ACCESS = { permissions: [] };
const ROWS_PER_STEP = 500; // more rows are added as the user scrolls

let view = newView("");

/** Decode the path in a URL fragment. A path that someone has typed can have a % of its own. */
function decodePath(path) {
  try {
    return decodeURIComponent(path);
  } catch {
    return path;
  }
}

function newView(hash) {
  const [path, query] = hash.slice(2).split("?");
  const mode = ["deleted", "versions"].includes(query) ? query : "folder";
  const name = decodePath(path);
  const folder = mode === "versions" ? name : name.replace(/[^/]$/, "$&/");
  return {
    hash,
    mode,
    folder, // in the mode "versions", the name of the file
    listing: newListing(folder, LISTING_KINDS[mode]),
    access: NO_ACCESS, // see getAccess()
    history: null, // the versions or the deleted files, once they have been listed
    search: null, // the listing of the subfolders, while it is being read
    entriesBelow: null, // the files and folders that this listing has found
    shown: [], // the entries that match the search, in order
    problem: "", // why the list is incomplete
    selectsAll: false, // whether "Select all" is waiting for the rest of the list
    maxRows: ROWS_PER_STEP,
    checks: new AbortController(), // its signal makes the rows' checks travel together
    imageBytes: 0, // the size of the images that were loaded in full as thumbnails
    skippedImages: [], // {file, icon} for each image beyond MAX_IMAGE_BYTES
    loadsAllImages: false,
    isOutdated: false, // whether another page of the console has changed buckets
  };
}

function may(permission) {
  return view.access.permissions.includes(permission);
}

function hashOf(name, mode = "folder") {
  return mode === "folder" ? `#${pathOf(name)}` : `#${pathOf(name)}?${mode}`;
}

function goTo(name, mode) {
  location.hash = hashOf(name, mode);
}

/** Make the place that a URL fragment names the view. The old list stays visible, but inactive. */
function replaceView(hash) {
  const previous = view;
  previous.listing.isAbandoned = true;
  if (previous.search) {
    previous.search.isAbandoned = true;
  }
  view = newView(hash);
  if (hash === previous.hash) {
    const { shown, maxRows, selectsAll } = previous;
    Object.assign(view, { shown, maxRows, selectsAll });
  } else {
    clearSelection();
  }
  if (bucketOf(view.folder) === bucketOf(previous.folder)) {
    view.access = previous.access; // until the server has answered again
  }
  $("folder").ariaBusy = true;
  $("count").textContent = "Loading...";
  renderPath();
}

/** Return the access that a denial reports. A policy can deny it, and still allow other requests. */
function accessDespite(error) {
  if (error.isOffline || error.status >= 500) {
    throw error; // the buttons would be missing without a reason
  }
  return { permissions: permissionsOf(error) };
}

async function loadAccess(loading) {
  await completeSession();
  loading.access = loading.folder
    ? await getAccess(loading.folder, { isLogged: false }).catch(accessDespite)
    : session.access;
}

/** Wait for a part of a view, and then show it, with the reason if that part is missing. */
async function showWhenLoaded(loading, promise) {
  try {
    await promise;
  } catch (error) {
    const cause = isCancellation(error) ? "Canceled." : error.message;
    loading.problem = `${cause} The list is incomplete.`;
  }
  loading.history = null; // a search may have derived it from only the first pages
  renderIfCurrent(loading);
}

/** Read a view. A folder appears with its first page, unless that would lose the user's place. */
async function loadView(loading, isReload) {
  const { listing, mode } = loading;
  await Promise.all([readPage(listing), loadAccess(loading)]);
  if (!isReload && loading === view) {
    $("grid").checked = mode === "folder" && isMostlyImages(entriesOf(listing));
  }
  const hasPlace = isReload && (scrollY > 0 || selection.size > 0);
  if (mode === "folder" && !hasPlace) {
    renderIfCurrent(loading);
  }
  if (listing.nextPage) {
    await readAllPages(listing);
  }
  if (loading === view && needsSubfolders()) {
    await listSubfolders(loading);
  }
}

/** Open the place that a URL fragment names. */
async function openView(hash) {
  const isReload = hash === view.hash && view.shown.length > 0;
  replaceView(hash);
  const loading = view;
  await showWhenLoaded(loading, loadView(loading, isReload));
  if (!loading.folder) {
    showBucketSizes(loading);
  }
}

function reloadView() {
  return openView(view.hash);
}

function renderIfCurrent(loaded) {
  if (loaded === view) {
    renderView();
  }
}

/** Wait for a change, and then reload. An error does not wait for a server that may hang. */
async function reloadAfter(change) {
  try {
    await change;
  } catch (error) {
    reloadView();
    throw error;
  }
  await reloadView();
}

/** Wait for a change to entries, and reload. If the focus has gone with them, put it nearby. */
async function changeEntries(entries, change) {
  const keys = new Set(entries.map(keyOf));
  const position = view.shown.findIndex((entry) => keys.has(keyOf(entry)));
  await reloadAfter(change);
  if (document.activeElement === document.body || !document.activeElement.checkVisibility()) {
    const { rows } = $("list");
    const link = rows[Math.min(position, rows.length - 1)]?.querySelector(".name") ?? $("path");
    link.focus({ preventScroll: true });
  }
}

/** Return whether the list has all entries that match the search. */
function isListComplete() {
  return !(view.listing.nextPage || view.search || view.problem || needsSubfolders());
}
