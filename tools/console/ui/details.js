// Describes a file in plain words.

// By x-zs3-public. Without that header, the console does not say who can read the file.
const ACCESS_TEXTS = {
  yes: "Public. Anyone can read it without signing in.",
  partly: "Public for requests that meet the conditions of the bucket policy.",
  no: "Private. It needs credentials or a shared link.",
};

// The headers that are shown as they are, if the object has them.
const HEADER_LABELS = {
  "content-encoding": "Encoding",
  "content-language": "Language",
  "content-disposition": "Download as",
  "cache-control": "Caching",
  expires: "Cached until",
  "x-amz-website-redirect-location": "Redirects to",
  "x-amz-storage-class": "Storage class",
  "x-amz-version-id": "Version ID",
};

/** Return [key, value] pairs as a list, or "" if there are none. */
function pairList(pairs) {
  const items = pairs.map(([key, value]) => element("li", {}, value ? `${key}: ${value}` : key));
  return items.length > 0 ? element("ul", { className: "pairs" }, ...items) : "";
}

async function describeTags(file, headers) {
  const count = Number(headers.get("x-amz-tagging-count"));
  if (count === 0) {
    return "";
  }
  try {
    return pairList(await getTags(file));
  } catch (error) {
    return `${plural(count, "tag")}, not readable: ${error.message}`;
  }
}

/** Decode the RFC 2047 words in which S3 returns metadata that is not ASCII. */
function decodeMetadata(value) {
  const words = /=\?UTF-8\?([BQ])\?([^?]*)\?=(?: (?==\?))?/gi;
  try {
    return value.replace(words, (word, encoding, text) => decodeWord(encoding, text));
  } catch {
    return value; // it only looks like an encoded word
  }
}

function decodeWord(encoding, text) {
  if (encoding.toUpperCase() === "B") {
    const bytes = Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
    return new TextDecoder().decode(bytes);
  }
  return decodeURIComponent(text.replaceAll("%", "=25").replaceAll("_", " ").replaceAll("=", "%"));
}

function describeMetadata(headers) {
  const pairs = [...headers]
    .filter(([name]) => name.startsWith(METADATA_PREFIX))
    .map(([name, value]) => [name.slice(METADATA_PREFIX.length), decodeMetadata(value)]);
  return pairList(pairs);
}

/** Estimate when a file that was copied in expires. It has no date until the server finds it. */
async function estimateExpiration(file, headers) {
  const rules = await getLifecycleRules(bucketOf(file.name));
  const tags = headers.has("x-amz-tagging-count") ? await getTags(file) : [];
  const periods = rules.filter((rule) => rule.days && ruleSelects(rule, file, tags));
  const days = Math.min(...periods.map((rule) => rule.days));
  return days < Infinity && `In about ${plural(days, "day")}, by a lifecycle rule`;
}

function describeExpiration(file, headers) {
  const expiry = expiryOf(headers.get("x-amz-expiration"));
  if (expiry < Infinity) {
    return `${formatTime(expiry)}, by a lifecycle rule`;
  }
  const isCopiedIn = !file.version && headers.get("etag")?.endsWith(COPIED_IN_SUFFIX);
  return isCopiedIn && estimateExpiration(file, headers).catch(() => "Unknown");
}

function describeRetention(headers) {
  const mode = headers.get("x-amz-object-lock-mode");
  const date = headers.get("x-amz-object-lock-retain-until-date");
  return mode && `Until ${formatTime(date)} (${mode.toLowerCase()} mode)`;
}

/** Return the details of a file, given the headers of its HeadObject response. */
async function fileDetails(file, headers) {
  return factList([
    ["Size", formatBytes(Number(headers.get("content-length") ?? file.size))],
    ["Type", headers.get("content-type")],
    ["Modified", formatTime(headers.get("last-modified"))],
    ["Access", ACCESS_TEXTS[headers.get("x-zs3-public")]],
    ["Tags", await describeTags(file, headers)],
    ["Metadata", describeMetadata(headers)],
    ["Expires", await describeExpiration(file, headers)],
    ["Retention", describeRetention(headers)],
    ["Legal hold", headers.get("x-amz-object-lock-legal-hold") === "ON" && "On"],
    ...Object.entries(HEADER_LABELS).map(([name, label]) => [label, headers.get(name)]),
    ["ETag", headers.get("etag")?.replaceAll('"', "")],
  ]);
}
