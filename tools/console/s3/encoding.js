// Text, URLs and XML as S3 encodes them.
// A "name" is a bucket and an object key: "bucket/folder/file.txt". Buckets and folders end in "/".

function utf8(text) {
  return new TextEncoder().encode(text);
}

function hex(bytes) {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

function randomHex(byteCount) {
  return hex(crypto.getRandomValues(new Uint8Array(byteCount)));
}

/** Percent-encode every character except A-Z, a-z, 0-9 and - _ . ~ */
function uriEncode(text) {
  const escapeCharacter = (character) => "%" + hex(utf8(character)).toUpperCase();
  return encodeURIComponent(text).replace(/[!'()*]/g, escapeCharacter);
}

/** Decode an object key from a listing that has encoding-type=url. */
function uriDecode(text) {
  return decodeURIComponent(text.replaceAll("+", " "));
}

/** Return the URL path of a name. */
function pathOf(name) {
  return "/" + name.split("/").map(uriEncode).join("/");
}

/** Return a query in canonical form: sorted, with = after each name. Omits undefined values. */
function queryString(query) {
  return Object.keys(query)
    .filter((name) => query[name] !== undefined)
    .sort()
    .map((name) => `${uriEncode(name)}=${uriEncode(query[name])}`)
    .join("&");
}

/** Return the path and the query of a request, as in its request line. */
function requestTarget({ path, query }) {
  const text = queryString(query);
  return text ? `${path}?${text}` : path;
}

function bucketOf(name) {
  return name.split("/")[0];
}

function objectKeyOf(name) {
  return name.split("/").slice(1).join("/");
}

/** Return the name of a file or folder without the folders that contain it. */
function baseName(name) {
  return name.match(/([^/]*)\/?$/)[1];
}

/** Return the folder that directly contains a file or folder. */
function parentOf(name) {
  return name.replace(/[^/]*\/?$/, "");
}

/** Return all folders that contain a file or folder, beginning with its bucket. */
function foldersAbove(name) {
  return [...name.slice(0, -1).matchAll(/\//g)].map(({ index }) => name.slice(0, index + 1));
}

/** Return a name's extension in lowercase, such as "jpg", or else "". */
function extensionOf(name) {
  return name.match(/\.(\w+)$/)?.[1].toLowerCase() ?? "";
}

function escapeXml(text) {
  return text.replace(/\W/gu, (character) => `&#${character.codePointAt(0)};`);
}

/** Return the text of the first XML element that matches, or undefined. */
function textOf(xml, selector) {
  return xml.querySelector(selector)?.textContent;
}

function textsOf(xml, selector) {
  return [...xml.querySelectorAll(selector)].map((node) => node.textContent);
}

/** Return the Tag elements as [key, value] pairs. */
function tagsIn(xml) {
  return [...xml.querySelectorAll("Tag")].map((tag) => [textOf(tag, "Key"), textOf(tag, "Value")]);
}
