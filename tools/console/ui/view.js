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

function newView(hash) {
  const [path, query] = hash.slice(2).split("?");
  const mode = ["deleted", "versions"].includes(query) ? query : "folder";
  const name = decodeURIComponent(path);
  const folder = mode === "versions" ? name : name.replace(/[^/]$/, "$&/");
  return {
    hash,
    mode,
    folder, // in the mode "versions", the name of the file
    listing: newListing(folder, LISTING_KINDS[mode]),
    access: NO_ACCESS, // see getAccess()
    history: null, // the versions or the deleted files, once they have been listed
    search: null, // the listing of the subfolders, while it is being read
    filesBelow: null, // the files that this listing has found
    shown: [], // the entries that match the search, in order
    maxRows: ROWS_PER_STEP,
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
  clearSelection();
  previous.listing.isAbandoned = true;
  if (previous.search) {
    previous.search.isAbandoned = true;
  }
  view = newView(hash);
  if (bucketOf(view.folder) === bucketOf(previous.folder)) {
    view.access = previous.access; // until the server has answered again
  }
  $("folder").ariaBusy = true;
  renderPath();
}

async function loadAccess(loading) {
  if (loading.folder) {
    // A policy can deny this request, and still allow listings and uploads.
    loading.access = await getAccess(loading.folder, { isLogged: false }).catch((error) => ({
      permissions: permissionsOf(error),
    }));
  } else {
    loading.access = session.access;
  }
}

async function loadRemainingPages(loading) {
  try {
    await readAllPages(loading.listing);
  } finally {
    loading.history = null; // a search may have derived it from only the first pages
    renderIfCurrent(loading);
  }
}

/** Open the place that a URL fragment names. A folder appears as soon as its first page arrives. */
async function openView(hash) {
  const previous = view;
  replaceView(hash);
  const loading = view;
  const { listing, mode } = loading;
  const isNewPlace = hash !== previous.hash || previous.listing.entries.size === 0;
  try {
    await Promise.all([readPage(listing), loadAccess(loading)]);
  } finally {
    if (isNewPlace && loading === view) {
      $("grid").checked = mode === "folder" && isMostlyImages(entriesOf(listing));
    }
    if (mode === "folder") {
      renderIfCurrent(loading);
    }
  }
  if (!loading.folder) {
    showBucketSizes(loading);
  }
  if (mode !== "folder" || listing.nextPage) {
    await loadRemainingPages(loading);
  }
  await searchSubfolders();
}

function reloadView() {
  return openView(view.hash);
}

function renderIfCurrent(loaded) {
  if (loaded === view) {
    renderView();
  }
}

/** Wait for a change, and then reload. If both fail, the user needs to see the change's error. */
async function reloadAfter(change) {
  try {
    await change;
  } catch (error) {
    await reloadView().catch(() => {});
    throw error;
  }
  await reloadView();
}

/** Wait for a change to some entries. Then reload, and keep the focus in place. */
async function changeEntries(entries, change) {
  const position = entries[0]?.row?.sectionRowIndex ?? -1;
  await reloadAfter(change);
  const link = $("list").rows[position]?.querySelector(".name") ?? $("path");
  link.focus({ preventScroll: true });
}
