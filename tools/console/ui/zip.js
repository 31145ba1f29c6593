// Builds a ZIP archive in the browser. The section numbers are those of PKWARE's APPNOTE.TXT.

const MAX_ZIP_BYTES = 2 * 2 ** 30; // larger archives could need ZIP64
const MAX_ZIP_FILES = 65534;
// A browser can keep a Blob on disk, but each Blob costs a call to another process.
const BLOB_BYTES = 4 * 2 ** 20;
const ZIP_VERSION = 20; // 2.0
const ZIP_MADE_ON_UNIX = 3 << 8;
const ZIP_UTF8_NAMES = 1 << 11;
const ZIP_DEFLATED = 8;
const ZIP_FILE_MODE = 0o100644;
const ZIP_FOLDER_MODE = 0o40755;
const GZIP_HEADER_BYTES = 10;
const GZIP_TRAILER_BYTES = 8;

/** Download and compress a file. A gzip stream has all that ZIP needs (RFC 1952). */
async function deflate(file, signal) {
  const isLarge = file.size > BLOB_BYTES;
  function compress(stream) {
    const compressed = new Response(stream.pipeThrough(new CompressionStream("gzip")));
    return isLarge ? compressed.blob() : compressed.arrayBuffer();
  }
  const gzip = file.name.endsWith("/")
    ? await compress(new Blob().stream())
    : await readObject(file, compress, { signal });
  const trailer = gzip.slice(-GZIP_TRAILER_BYTES);
  const [crc, size] = new Uint32Array(isLarge ? await trailer.arrayBuffer() : trailer);
  return { data: gzip.slice(GZIP_HEADER_BYTES, -GZIP_TRAILER_BYTES), crc, size };
}

/** Return the length of the parts of a Blob. Texts must be ASCII. */
function lengthOf(parts) {
  return parts.reduce((sum, part) => sum + (part.size ?? part.byteLength ?? part.length), 0);
}

/** Return the time and the date in the MS-DOS format (4.4.6). */
function dosTime(date) {
  const years = Math.max(date.getFullYear() - 1980, 0);
  const time = (date.getHours() << 11) | (date.getMinutes() << 5);
  const day = (years << 9) | ((date.getMonth() + 1) << 5) | date.getDate();
  return [time, day];
}

/** Return the fields that a file's local header and its central directory header share. */
function zipFields(name, date, { data, crc, size }) {
  return [
    Uint16Array.of(ZIP_VERSION, ZIP_UTF8_NAMES, ZIP_DEFLATED, ...dosTime(date)),
    Uint32Array.of(crc, lengthOf([data]), size),
    Uint16Array.of(name.length, 0), // no extra field
  ];
}

/** Return the central directory header of the file whose local header is at `offset` (4.3.12). */
function zipDirectoryHeader(name, fields, mode, offset) {
  return [
    "PK\x01\x02",
    Uint16Array.of(ZIP_MADE_ON_UNIX | ZIP_VERSION),
    ...fields,
    Uint16Array.of(0, 0, 0), // no comment, the first disk, no internal attributes
    Uint32Array.of(mode << 16, offset),
    name,
  ];
}

/** Return the central directory, which begins at `offset`, with its end record (4.3.16). */
function zipDirectory(headers, offset) {
  const directory = new Blob(headers.flat());
  return new Blob([
    directory,
    "PK\x05\x06",
    Uint16Array.of(0, 0, headers.length, headers.length), // all files are on the first disk
    Uint32Array.of(directory.size, offset),
    Uint16Array.of(0), // no comment
  ]);
}

/** Return an archive of files and folders, in which their names are relative to a folder. */
async function zip(objects, folder) {
  const blobs = [];
  const parts = []; // of the next Blob
  const headers = [];
  let offset = 0;
  let blobOffset = 0;
  async function add(object, { signal }) {
    const deflated = await deflate(object, signal);
    const name = utf8(object.name.slice(folder.length).replace(/^\/+/, ""));
    const fields = zipFields(name, new Date(object.date), deflated);
    const record = ["PK\x03\x04", ...fields, name, deflated.data]; // 4.3.7
    const mode = object.name.endsWith("/") ? ZIP_FOLDER_MODE : ZIP_FILE_MODE;
    headers.push(zipDirectoryHeader(name, fields, mode, offset));
    parts.push(...record);
    offset += lengthOf(record);
    if (offset - blobOffset > BLOB_BYTES) {
      blobs.push(new Blob(parts.splice(0)));
      blobOffset = offset;
    }
  }
  await readAll(objects, add, { title: "Compressing", failure: "Nothing was downloaded." });
  return new Blob([...blobs, ...parts, zipDirectory(headers, offset)]);
}
