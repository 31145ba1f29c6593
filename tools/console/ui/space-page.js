// The page "Space", at #/bucket/folder/?space. It shows what uses the space below a folder.

// The fields of the figures -> the console's words for them, and the class of their color.
const SPACE_KINDS = [
  { count: "current", bytes: "current_bytes", noun: "current file", color: "current" },
  { count: "noncurrent", bytes: "noncurrent_bytes", noun: "previous version", color: "previous" },
  { count: "uploads", bytes: "upload_bytes", noun: "incomplete upload", color: "incomplete" },
];
// By `count`: the button that frees that kind of space.
const SPACE_ACTIONS = {
  noncurrent: { name: "Delete previous versions", run: deletePreviousVersions },
  uploads: { name: "Discard incomplete uploads", run: discardUploads },
};

let spaceLoad = new AbortController(); // the server stops counting once this is aborted

function spaceHash(folder) {
  return hashOf(folder, "space");
}

/** Return the folder whose space the URL fragment names, or "". */
function spaceFolder() {
  return location.hash.endsWith("?space") ? newView(location.hash).folder : "";
}

function describeKind(figures, { count, bytes, noun }) {
  return `${formatBytes(figures[bytes])} in ${plural(figures[count], noun)}`;
}

/** Return a text such as "2 KiB in 1 current file, 1 GiB in 3 previous versions". */
function describeFigures(figures) {
  const kinds = SPACE_KINDS.filter(({ count, bytes }) => figures[count] || figures[bytes]);
  return kinds.map((kind) => describeKind(figures, kind)).join(", ");
}

/** Return a bar with a segment for each kind. Its full width stands for `fullBytes`. */
function spaceBar(figures, fullBytes) {
  const segments = SPACE_KINDS.filter(({ bytes }) => figures[bytes]).map(({ bytes, color }) => {
    const segment = element("span", { className: color });
    segment.style.width = `${(100 * figures[bytes]) / fullBytes}%`;
    return segment;
  });
  return element("div", { className: "bar", ariaHidden: true }, ...segments);
}

async function freeSpace(folder, { name, run }) {
  try {
    await runOnce(name, [], () => run(folder));
  } finally {
    view.isOutdated = true;
    if (spaceFolder()) {
      loadSpacePage();
    }
  }
}

/** Return the line with one of a folder's three figures, and the button that frees it. */
function kindLine(folder, total, kind, isAdmin) {
  const isKnown = total[kind.count] !== null;
  const text = isKnown ? describeKind(total, kind) : `You may not list ${kind.noun}s.`;
  const action = isAdmin && total[kind.count] > 0 && SPACE_ACTIONS[kind.count];
  const onclick = () => freeSpace(folder, action);
  return element(
    "div",
    { className: "row" },
    element("span", { className: `swatch ${kind.color}` }),
    element("span", { className: "figure" }, text),
    action ? element("button", { className: "destructive", onclick }, action.name) : "",
  );
}

function renderSpaceTotal(folder, total, access) {
  const quota = objectKeyOf(folder) === "" && access.quota ? Number(access.quota) : null;
  const ofQuota = quota === null ? "" : ` of a quota of ${formatBytes(quota)}`;
  const isAdmin = access.permissions.includes("admin");
  const needsAdmin = !isAdmin && (total.noncurrent > 0 || total.uploads > 0);
  $("space-total").replaceChildren(
    element("h2", {}, `${formatBytes(total.bytes)}${ofQuota}`),
    spaceBar(total, Math.max(total.bytes, quota)),
    ...SPACE_KINDS.map((kind) => kindLine(folder, total, kind, isAdmin)),
    needsAdmin ? element("p", {}, "An admin can delete versions and discard uploads here.") : "",
  );
}

/** Return a row for each folder, for the folders that the server has left out, and for files. */
function spaceRows(folder, { folders, other_folders, top_level }) {
  const parts = folders.map((figures) => {
    const name = `${bucketOf(folder)}/${figures.prefix}`;
    const text = element("bdi", {}, name.slice(folder.length));
    return { figures, label: element("a", { href: spaceHash(name) }, text) };
  });
  parts.push({ figures: other_folders, label: plural(other_folders.folders, "smaller folder") });
  parts.push({ figures: top_level, label: "Files that are in no folder here" });
  const shown = parts.filter(({ figures }) => describeFigures(figures));
  shown.sort((a, b) => b.figures.bytes - a.figures.bytes);
  return shown.map(({ figures, label }) =>
    element(
      "tr",
      { key: figures.prefix },
      element(
        "td",
        {},
        label,
        spaceBar(figures, shown[0].figures.bytes),
        element("div", { className: "figures" }, describeFigures(figures)),
      ),
      element("td", { className: "size" }, formatBytes(figures.bytes)),
    ),
  );
}

function renderSpacePath(folder) {
  const links = [...foldersAbove(folder), folder].map((name) =>
    element("a", { href: spaceHash(name) }, baseName(name)),
  );
  $("space-path").replaceChildren("Space in ", ...links);
  $("close-space").onclick = () => goTo(folder);
}

async function loadSpacePage() {
  spaceLoad.abort();
  spaceLoad = new AbortController();
  const { signal } = spaceLoad;
  const folder = spaceFolder();
  renderSpacePath(folder);
  $("space-state").textContent = "Counting...";
  $("space-problem").replaceChildren();
  $("space-content").hidden = true; // its buttons belong to the previous folder
  try {
    const [usage, access] = await Promise.all([
      getUsage(folder, signal),
      getAccess(folder, { signal, isLogged: false }).catch(accessDespite),
    ]);
    renderSpaceTotal(folder, usage.total, access);
    replaceRows($("space-list"), spaceRows(folder, usage));
    $("space-table").hidden = usage.folders.length === 0;
    $("space-content").hidden = false;
  } catch (error) {
    if (signal.aborted) {
      return;
    }
    const text = `The space cannot be counted. ${error.message}`;
    $("space-problem").replaceChildren(problemWithRetry(text, loadSpacePage));
  }
  $("space-state").textContent = "";
}

addEventListener("hashchange", () => spaceLoad.abort()); // before session.js shows the next page
