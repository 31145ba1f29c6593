// Sends signed requests, and turns error responses into exceptions.

const MAX_UPLOAD_ATTEMPTS = 4; // for each file or part

// Clearer messages for some error codes. Other errors keep the server's message.
const ERROR_MESSAGES = {
  PreconditionFailed: "That name already exists.",
  SignatureDoesNotMatch: "The secret key is wrong, or a proxy is modifying requests.",
};

// With this header, zs3 reports the user's role and permissions, and what is public.
const ASK_FOR_ACCESS = { "x-zs3-permissions": "" };

function sleep(seconds) {
  return new Promise((resolve) => setTimeout(resolve, 1000 * seconds));
}

function errorOf({ status, statusText, headers, xml }) {
  const message = ERROR_MESSAGES[textOf(xml, "Code")] ?? textOf(xml, "Message") ?? statusText;
  const error = new Error(message || "The server is not responding, or the file no longer exists.");
  return Object.assign(error, { status, headers });
}

/**
 * Return the cache mode for fetch(). Reads must be current, so they bypass the browser's cache.
 *
 * Writes are never cached, but their mode matters: by default, a browser adds Cache-Control to a
 * request that has If-None-Match, and S3 stores that header with the object. In the mode
 * "force-cache", a browser adds no header.
 */
function cacheMode(method) {
  return ["GET", "HEAD"].includes(method) ? "no-store" : "force-cache";
}

/** Send a signed request once. The response has the status 0 if the server was not reached. */
async function exchange(request, body, signal) {
  const { method, headers } = request;
  const options = { method, headers, body, signal, cache: cacheMode(method) };
  const response = await fetch(requestTarget(request), options).catch(() => Response.error());
  signal?.throwIfAborted();
  const text = await response.text();
  const xml = new DOMParser().parseFromString(text.startsWith("<") ? text : "<None/>", "text/xml");
  // A slow operation sends its status first, and may then report an error in the body.
  const ok = response.ok && xml.documentElement.tagName !== "Error";
  const { status, statusText } = response;
  return { ok, status, statusText, headers: response.headers, text, xml };
}

/**
 * Sign and send a request, and return {status, headers, text, xml}. Throws on an error response.
 * If the body is a file, network and server errors are retried, and onSent(bytes) reports success.
 */
async function send(method, name, options = {}) {
  const { query = {}, headers = {}, body, signal, onSent, isLogged = true } = options;
  const isUpload = body instanceof Blob;
  const payloadHash = isUpload ? UNSIGNED_PAYLOAD : hex(sha256(utf8(body ?? "")));
  for (let attempt = 1; ; attempt++) {
    const request = withAuthorization({ method, path: pathOf(name), query, headers, payloadHash });
    const response = await exchange(request, body, signal);
    if (isLogged) {
      s3Events.dispatchEvent(new CustomEvent("response", { detail: { request, response } }));
    }
    if (response.ok) {
      onSent?.(body.size);
      return response;
    }
    const isTransient = response.status === 0 || response.status >= 500;
    if (!isUpload || !isTransient || attempt === MAX_UPLOAD_ATTEMPTS) {
      throw errorOf(response);
    }
    await sleep(2 ** (attempt - 1));
  }
}

/** Return the options to send an XML document for which S3 requires a checksum. */
function withChecksum(body) {
  const checksum = btoa(String.fromCharCode(...sha256(utf8(body))));
  return { body, headers: { "x-amz-checksum-sha256": checksum } };
}
