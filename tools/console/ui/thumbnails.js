// Thumbnails. Cameras embed a small JPEG in a photo's Exif segment, so its first bytes are enough.

const PREVIEW_BYTES = 64 * 2 ** 10; // how much of a file is read for a thumbnail or a text preview
const MAX_IMAGE_BYTES = 32 * 2 ** 20; // for each view, of images that must be loaded in full
const JPEG_START = "\xff\xd8\xff";

function isMostlyImages(entries) {
  return entries.filter(isImage).length > entries.length / 2;
}

/** Return the JPEG that is embedded in the first bytes of a photo, or null. */
function embeddedJpeg(bytes) {
  const text = new TextDecoder("latin1").decode(bytes);
  const start = text.indexOf(JPEG_START, 2);
  if (!text.startsWith(JPEG_START) || start < 0) {
    return null;
  }
  // Keep the photo's segments up to the end of the Exif segment, which also has the orientation.
  let end = 2;
  while (end < start) {
    const segmentBytes = 256 * bytes[end + 2] + bytes[end + 3];
    end += 2 + segmentBytes;
  }
  return new Blob([bytes.subarray(0, end), bytes.subarray(start + 2)], { type: "image/jpeg" });
}

async function loadThumbnail(image, file) {
  const loading = view;
  const icon = element("i", { className: "object" });
  image.onerror = () => image.replaceWith(icon); // the viewer says why
  const bytes = await readFirstBytes(file, PREVIEW_BYTES).catch(() => image.onerror());
  if (!bytes || loading !== view) {
    return;
  }
  const jpeg = embeddedJpeg(bytes);
  if (jpeg) {
    image.onload = () => URL.revokeObjectURL(image.src);
    image.src = URL.createObjectURL(jpeg);
    return;
  }
  view.imageBytes += file.size;
  if (view.imageBytes < MAX_IMAGE_BYTES || view.loadsAllImages) {
    image.src = previewUrl(file);
  } else {
    image.replaceWith(icon);
    view.skippedImages.push({ file, icon });
    renderSkippedImages();
  }
}

/** Say why a grid has icons in place of some thumbnails. */
function renderSkippedImages() {
  const files = view.skippedImages.map(({ file }) => file);
  const size = formatBytes(totalSize(files));
  $("skipped").hidden = files.length === 0 || !$("grid").checked;
  $("skipped-count").textContent = `${plural(files.length, "thumbnail")} skipped to save ${size}`;
}

function loadSkippedImages() {
  view.loadsAllImages = true;
  for (const { file, icon } of view.skippedImages.splice(0)) {
    icon.replaceWith(iconOf(file));
  }
  renderSkippedImages();
}

$("load-thumbnails").onclick = loadSkippedImages;
