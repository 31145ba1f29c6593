// Uploads files and folders, and creates empty folders.

/** Return the names that an upload of these paths could replace. */
async function existingNames(paths, folder) {
  const listing = folder === view.folder ? view.listing : newListing(folder, "folder");
  const topNames = new Set(paths.map((path) => folder + path.replace(/\/.*/s, "/")));
  const entries = await readAllPages(listing);
  const objects = await objectsIn(entries.filter((entry) => topNames.has(entry.name)));
  return new Set(objects.map((object) => object.name));
}

/** Ask whether to replace existing files, and return the uploads to make, or null to cancel. */
async function confirmReplacing(uploads, existing) {
  const replaced = uploads.map(({ name }) => name).filter((name) => existing.has(name));
  if (replaced.length === 0) {
    return uploads;
  }
  const answer = await ask("Replace?", [formatNames(replaced)], ["Replace", "Skip", "Cancel"]);
  if (answer === "Skip") {
    return uploads.filter(({ name }) => !existing.has(name));
  }
  return answer === "Replace" ? uploads : null;
}

/** Upload [path, file] pairs to a folder. Replaces a file only if the user has agreed to that. */
async function upload(files, folder = view.folder) {
  const openFolder = view.folder;
  if (!folder || view.mode !== "folder") {
    throw new Error("Open a folder before you drop files.");
  }
  const paths = files.map(([path]) => path);
  const existing = await existingNames(paths, folder);
  const wanted = files.map(([path, file]) => ({ name: folder + path, file }));
  const uploads = await confirmReplacing(wanted, existing);
  if (!uploads) {
    return;
  }
  function uploadOne({ name, file }, options) {
    return putObject(name, file, existing.has(name) ? {} : ONLY_IF_NEW, options);
  }
  try {
    await processAll("Uploading", uploads, uploadOne, totalSize(uploads.map(({ file }) => file)));
  } finally {
    if (view.folder === openFolder) {
      await reloadView();
    }
  }
}

async function uploadChosenFiles(event) {
  const input = event.target;
  try {
    await upload([...input.files].map((file) => [file.webkitRelativePath || file.name, file]));
  } finally {
    input.value = ""; // so that the user can choose the same files again
  }
}

/** Create a folder. S3 has no folders, so an empty object represents it. */
async function createFolder() {
  const name = await askForName("New folder");
  if (name) {
    const folder = `${view.folder}${name}/`;
    await send("PUT", folder);
    goTo(folder);
  }
}

$("file-input").onchange = uploadChosenFiles;
$("folder-input").onchange = uploadChosenFiles;
