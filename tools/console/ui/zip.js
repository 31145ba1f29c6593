// Builds a ZIP archive in the browser. The section numbers are those of PKWARE's APPNOTE.TXT.

const MAX_ZIP_BYTES = 2 * 2 ** 30; // larger archives could need ZIP64
const MAX_ZIP_FILES = 65534;
const ZIP_VERSION = 20; // 2.0
const ZIP_MADE_ON_UNIX = 3 << 8;
const ZIP_UTF8_NAMES = 1 << 11;
const ZIP_DEFLATED = 8;
const ZIP_FILE_MODE = 0o100644;
const GZIP_HEADER_BYTES = 10;
const GZIP_TRAILER_BYTES = 8;

/** Download and compress a file. A gzip stream has all that ZIP needs (RFC 1952). */
async function deflate(file, signal) {
  const response = await fetch(presignedUrl(file), { signal, cache: cacheMode("GET") });
  if (!response.ok) {
    throw new Error(response.statusText);
  }
  const gzip = await new Response(response.body.pipeThrough(new CompressionStream("gzip"))).blob();
  const [crc, size] = new Uint32Array(await gzip.slice(-GZIP_TRAILER_BYTES).arrayBuffer());
  return { data: gzip.slice(GZIP_HEADER_BYTES, -GZIP_TRAILER_BYTES), crc, size };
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
  return new Blob([
    Uint16Array.of(ZIP_VERSION, ZIP_UTF8_NAMES, ZIP_DEFLATED, ...dosTime(date)),
    Uint32Array.of(crc, data.size, size),
    Uint16Array.of(name.length, 0), // no extra field
  ]);
}

/** Return the central directory header of the file whose local header is at `offset` (4.3.12). */
function zipDirectoryHeader(name, fields, offset) {
  return new Blob([
    "PK\x01\x02",
    Uint16Array.of(ZIP_MADE_ON_UNIX | ZIP_VERSION),
    fields,
    Uint16Array.of(0, 0, 0), // no comment, the first disk, no internal attributes
    Uint32Array.of(ZIP_FILE_MODE << 16, offset),
    name,
  ]);
}

/** Return the central directory, which begins at `offset`, with its end record (4.3.16). */
function zipDirectory(headers, offset) {
  const directory = new Blob(headers);
  return new Blob([
    directory,
    "PK\x05\x06",
    Uint16Array.of(0, 0, headers.length, headers.length), // all files are on the first disk
    Uint32Array.of(directory.size, offset),
    Uint16Array.of(0), // no comment
  ]);
}

/** Return an archive of files, in which their names are relative to a folder. */
async function zip(files, folder) {
  const records = [];
  const headers = [];
  let offset = 0;
  await processAll("Compressing", files, async (file, { signal }) => {
    const deflated = await deflate(file, signal);
    const name = utf8(file.name.slice(folder.length).replace(/^\/+/, ""));
    const fields = zipFields(name, new Date(file.date), deflated);
    const record = new Blob(["PK\x03\x04", fields, name, deflated.data]); // 4.3.7
    records.push(record);
    headers.push(zipDirectoryHeader(name, fields, offset));
    offset += record.size;
  });
  return new Blob([...records, zipDirectory(headers, offset)]);
}
