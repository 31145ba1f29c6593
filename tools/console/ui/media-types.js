// Decides as which content type a file is shown.

// What an object has if its upload has named no type, as most SDKs do by default.
const DEFAULT_TYPES = ["", "application/octet-stream", "binary/octet-stream"];
// By extension. HTML is missing on purpose. SVG is shown only as an image, which runs no script.
const MEDIA_TYPES = new Map(
  Object.entries({
    avif: "image/avif",
    gif: "image/gif",
    ico: "image/x-icon",
    jpeg: "image/jpeg",
    jpg: "image/jpeg",
    png: "image/png",
    svg: "image/svg+xml",
    webp: "image/webp",
    aac: "audio/aac",
    flac: "audio/flac",
    m4a: "audio/mp4",
    mp3: "audio/mpeg",
    oga: "audio/ogg",
    ogg: "audio/ogg",
    opus: "audio/ogg",
    wav: "audio/wav",
    m4v: "video/mp4",
    mkv: "video/matroska",
    mov: "video/quicktime",
    mp4: "video/mp4",
    ogv: "video/ogg",
    webm: "video/webm",
    pdf: "application/pdf",
  }),
);

/** Return the type that a file's extension stands for, or undefined. */
function typeByName({ name, size }) {
  return size > 0 ? MEDIA_TYPES.get(extensionOf(name)) : undefined;
}

function isImage(file) {
  return Boolean(typeByName(file)?.startsWith("image/"));
}

/** Return the type that replaces a file's stored type, or undefined if that type stays. */
function guessedType(file, storedType = "") {
  return DEFAULT_TYPES.includes(storedType) ? typeByName(file) : undefined;
}

/** Return the URL at which a browser shows a file. The server sandboxes a guessed type too. */
function previewUrl(file, storedType) {
  const parameters = { "response-content-type": guessedType(file, storedType) };
  return presignedUrl(file, { parameters });
}
