// Downloads one file as it is, and a folder or several files as a ZIP archive.

const DOWNLOAD_GAP_SECONDS = 0.3; // browsers drop downloads that start in faster succession
const ARCHIVE_KEPT_SECONDS = 60; // the page cannot tell when the browser has saved an archive

function saveAs(href, fileName) {
  element("a", { href, download: fileName }).click();
}

async function downloadEach(files) {
  for (const file of files) {
    saveAs(presignedUrl(file), baseName(file.name));
    await sleep(DOWNLOAD_GAP_SECONDS);
  }
}

async function downloadArchive(files, folder, fileName) {
  const url = URL.createObjectURL(await zip(files, folder));
  saveAs(url, fileName);
  await sleep(ARCHIVE_KEPT_SECONDS);
  URL.revokeObjectURL(url);
}

async function download(entries) {
  const { folder, mode } = view;
  const files = (await objectsIn(entries)).filter((object) => !object.name.endsWith("/"));
  const isOneFile = entries.length === 1 && !isFolder(entries[0]);
  const isTooLarge = files.length > MAX_ZIP_FILES || totalSize(files) > MAX_ZIP_BYTES;
  const haveSameName = mode === "versions";
  if (isOneFile || isTooLarge || haveSameName) {
    await downloadEach(files);
  } else {
    const name = baseName(entries.length > 1 ? folder : entries[0].name);
    await downloadArchive(files, folder, `${name}.zip`);
  }
}
