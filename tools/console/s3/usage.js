// Asks what uses the space in a folder, and manages quotas and incomplete multipart uploads.
// "Figures" are {bytes, current, current_bytes, noncurrent, noncurrent_bytes, uploads,
// upload_bytes}. Those that the user may not know are null. A "draft" is an incomplete upload,
// as {name, id, date}.

/** Count a folder now. Returns {total, folders, other_folders, top_level}: see get_usage(). */
async function getUsage(folder, signal) {
  const query = { "zs3-usage": "", prefix: objectKeyOf(folder) };
  const { text } = await send("GET", bucketOf(folder), { query, signal, isLogged: false });
  const lastLine = text.match(/^\{"(usage|error)".*\}$(?=\n$)/m)?.[0];
  const { usage, error } = JSON.parse(lastLine ?? "{}");
  if (!usage) {
    throw new Error(error?.message ?? "The response broke off.");
  }
  return usage;
}

/** Return {quota, stored, option} in bytes, or null each. Only admins of all buckets may ask. */
function getQuota(bucket) {
  return callServer("GET", "quota", { query: { bucket } });
}

/** Store a quota such as "10G", or remove the stored quota for "". */
function setQuota(bucket, size) {
  return callServer(size ? "PUT" : "DELETE", "quota", { query: { bucket, size } });
}

/** Return the incomplete uploads below a folder. */
async function listUploads(folder, options) {
  const bucket = bucketOf(folder);
  const uploads = [];
  let page = {};
  while (page) {
    const query = { uploads: "", prefix: objectKeyOf(folder), "encoding-type": "url", ...page };
    const { xml } = await send("GET", bucket, { query, ...options });
    for (const node of xml.querySelectorAll("Upload")) {
      const name = `${bucket}/${uriDecode(textOf(node, "Key"))}`;
      uploads.push({ name, id: textOf(node, "UploadId"), date: textOf(node, "Initiated") });
    }
    page = textOf(xml, "IsTruncated") === "true" && {
      "key-marker": uriDecode(textOf(xml, "NextKeyMarker")),
      "upload-id-marker": textOf(xml, "NextUploadIdMarker"),
    };
  }
  return uploads;
}

/** Return an upload with the `size` of its parts and the `date` of its last, or null if it ended. */
async function withParts(draft, options) {
  const found = { ...draft, size: 0 };
  let marker = "0";
  while (marker) {
    const query = { uploadId: draft.id, "part-number-marker": marker, "encoding-type": "url" };
    const response = await send("GET", draft.name, { query, ...options }).catch(ignoring(404));
    if (!response) {
      return null;
    }
    const { xml } = response;
    found.size += textsOf(xml, "Part > Size").reduce((sum, size) => sum + Number(size), 0);
    found.date = [found.date, ...textsOf(xml, "Part > LastModified")].sort().at(-1);
    marker = textOf(xml, "IsTruncated") === "true" && textOf(xml, "NextPartNumberMarker");
  }
  return found;
}

function abortUpload({ name, id }) {
  return send("DELETE", name, { query: { uploadId: id } });
}
