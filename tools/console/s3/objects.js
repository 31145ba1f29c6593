// Reads, writes, copies and deletes objects. An object or a version is {name, version}.

const PART_BYTES = 8 * 2 ** 20; // larger files are sent as multipart uploads
const MAX_PARTS = 10000;
const MAX_DELETED_KEYS = 1000; // in one DeleteObjects request
const ONLY_IF_NEW = { "if-none-match": "*" };
// Content types that some browsers do not know, by file extension.
const EXTRA_TYPES = new Map([
  ["mov", "video/quicktime"],
  ["heic", "image/heic"],
]);

/** Return an object's headers. If known, x-zs3-public is "yes", "no" or "partly". */
async function headObject({ name, version }, options) {
  const query = { versionId: version };
  const response = await send("HEAD", name, { query, headers: ASK_FOR_ACCESS, ...options });
  return response.headers;
}

/** Return an object's tags as [key, value] pairs. */
async function getTags({ name, version }) {
  const { xml } = await send("GET", name, { query: { tagging: "", versionId: version } });
  return tagsIn(xml);
}

async function readFirstBytes(object, count) {
  const response = await fetch(presignedUrl(object), {
    headers: { range: `bytes=0-${count - 1}` },
    cache: cacheMode("GET"),
  });
  return new Uint8Array(await response.arrayBuffer());
}

/** Upload a file. `condition` is {} or ONLY_IF_NEW, and `options` is {signal, onSent}. */
async function putObject(name, file, condition, options) {
  const extension = name.split(".").pop().toLowerCase();
  const type = file.type || EXTRA_TYPES.get(extension);
  const headers = type ? { "content-type": type } : {};
  if (file.size <= PART_BYTES) {
    await send("PUT", name, { headers: { ...headers, ...condition }, body: file, ...options });
    return;
  }
  const { xml } = await send("POST", name, { query: { uploads: "" }, headers });
  const query = { uploadId: textOf(xml, "UploadId") };
  try {
    const parts = await uploadParts(name, file, query.uploadId, options);
    const body = `<CompleteMultipartUpload>${parts.join("")}</CompleteMultipartUpload>`;
    await send("POST", name, { query, headers: condition, body });
  } catch (error) {
    await send("DELETE", name, { query }); // otherwise, the parts keep taking space
    throw error;
  }
}

/** Upload the parts of a file, and return their <Part> elements. */
async function uploadParts(name, file, uploadId, options) {
  const partBytes = Math.max(PART_BYTES, Math.ceil(file.size / MAX_PARTS));
  const parts = [];
  for (let start = 0; start < file.size; start += partBytes) {
    const partNumber = parts.length + 1;
    const body = file.slice(start, start + partBytes);
    const response = await send("PUT", name, { query: { partNumber, uploadId }, body, ...options });
    const etag = response.headers.get("etag");
    parts.push(`<Part><PartNumber>${partNumber}</PartNumber><ETag>${etag}</ETag></Part>`);
  }
  return parts;
}

/** Return the canned ACL that is in effect for a bucket, an object or a version. */
async function getAcl({ name, version }) {
  const { text } = await send("GET", name, { query: { acl: "", versionId: version } });
  return text.includes("AllUsers") ? "public-read" : "private";
}

/** Copy an object of any size. Unlike plain CopyObject, this keeps the object's own ACL. */
async function copyObject(source, targetName, condition = {}) {
  const query = { versionId: source.version };
  const headers = {
    "x-amz-copy-source": requestTarget({ path: pathOf(source.name), query }),
    "x-zs3-large": "",
    ...condition,
  };
  const bucket = { name: bucketOf(source.name) };
  const [objectAcl, bucketAcl] = await Promise.all([getAcl(source), getAcl(bucket)]);
  // An inherited ACL is not copied, or the copy would stay public even in a private bucket.
  if (objectAcl !== bucketAcl) {
    headers["x-amz-acl"] = objectAcl;
  }
  await send("PUT", targetName, { headers });
}

/** Delete an object or a version, and return the new delete marker. */
async function deleteObject({ name, version }) {
  const { headers } = await send("DELETE", name, { query: { versionId: version } });
  return { name, version: headers.get("x-amz-version-id") };
}

/** Delete up to MAX_DELETED_KEYS objects or versions of one bucket. Returns the delete markers. */
async function deleteObjects(objects) {
  if (objects.length === 1) {
    return [await deleteObject(objects[0])]; // its key may have characters that XML cannot carry
  }
  const bucket = bucketOf(objects[0].name);
  const body = `<Delete>${objects.map(objectElement).join("")}</Delete>`;
  const response = await send("POST", bucket, { query: { delete: "" }, ...withChecksum(body) });
  if (response.xml.querySelector("Error")) {
    throw errorOf(response);
  }
  return [...response.xml.querySelectorAll("DeleteMarkerVersionId")].map((node) => ({
    name: `${bucket}/${textOf(node.parentNode, "Key")}`,
    version: node.textContent,
  }));
}

function objectElement({ name, version }) {
  const versionId = version ? `<VersionId>${version}</VersionId>` : "";
  return `<Object><Key>${escapeXml(objectKeyOf(name))}</Key>${versionId}</Object>`;
}
