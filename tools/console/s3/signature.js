// Signature Version 4 on the client's side. Section 5 of zs3.py verifies these signatures.

const REGION = "us-east-1";
const ALGORITHM = "AWS4-HMAC-SHA256";
const UNSIGNED_PAYLOAD = "UNSIGNED-PAYLOAD";

// The S3 client knows nothing of the page. It reports "response" events here, and "ended" with
// a reason when the credentials no longer work.
const s3Events = new EventTarget();

// {accessKey, secretKey, signingKeys: {day: keys}, sessionId}, or null. The secret key does not
// survive a reload. Stored HTML documents cannot read any of this: see isolate_document().
let credentials = null;

/** Return the current time as YYYYMMDDTHHMMSSZ. */
function amzDate() {
  return new Date().toISOString().replace(/[-:]|\.\d+/g, "");
}

function scopeOf(date) {
  return [date.slice(0, 8), REGION, "s3", "aws4_request"];
}

function credentialText(date) {
  return [credentials.accessKey, ...scopeOf(date)].join("/");
}

/** Return a key for each word of the scope: the HMAC of that word with the previous key. */
function deriveSigningKeys(secretKey, scope) {
  const keys = [];
  let key = utf8("AWS4" + secretKey);
  for (const word of scope) {
    key = hmac(key, utf8(word));
    keys.push(key);
  }
  return keys;
}

/** Throw if only an earlier day's signing keys survived a reload. */
function checkNotExpired([day] = scopeOf(amzDate())) {
  if (!credentials.signingKeys[day] && !credentials.secretKey) {
    const detail = "Your session expired at midnight (UTC). Sign in again.";
    s3Events.dispatchEvent(new CustomEvent("ended", { detail }));
    throw new Error(detail);
  }
}

function signingKeysFor(scope) {
  const [day] = scope;
  checkNotExpired(scope);
  credentials.signingKeys[day] ??= deriveSigningKeys(credentials.secretKey, scope);
  return credentials.signingKeys[day];
}

/** Sign a request, and return the result of every step. */
function sign({ method, path, query, headers, payloadHash }, date) {
  const headerNames = Object.keys(headers).sort();
  const signedHeaders = headerNames.join(";");
  const canonicalRequest = [
    method,
    path,
    queryString(query),
    ...headerNames.map((name) => `${name}:${headers[name].replace(/[ \t]+/g, " ")}`),
    "",
    signedHeaders,
    payloadHash,
  ].join("\n");
  const scope = scopeOf(date);
  const requestHash = hex(sha256(utf8(canonicalRequest)));
  const stringToSign = [ALGORITHM, date, scope.join("/"), requestHash].join("\n");
  const signingKeys = signingKeysFor(scope);
  const signature = hex(hmac(signingKeys.at(-1), utf8(stringToSign)));
  return { signedHeaders, canonicalRequest, scope, stringToSign, signingKeys, signature };
}

/** Return the request with its Authorization header, and with the steps of its signature. */
function withAuthorization(request) {
  const date = amzDate();
  const headers = {
    ...request.headers,
    host: location.host, // the browser sends this header by itself
    "x-amz-content-sha256": request.payloadHash,
    "x-amz-date": date,
  };
  const steps = sign({ ...request, headers }, date);
  headers.authorization = [
    `${ALGORITHM} Credential=${credentialText(date)}`,
    `SignedHeaders=${steps.signedHeaders}`,
    `Signature=${steps.signature}`,
  ].join(", ");
  return { ...request, ...steps, headers };
}

/**
 * Return a URL with which anyone can read an object or a version until the URL expires.
 * The server's `address` is a URL, and by default the address of the console.
 */
function presignedUrl({ name, version }, { seconds = 3600, parameters, address = location } = {}) {
  const date = amzDate();
  const query = {
    "X-Amz-Algorithm": ALGORITHM,
    "X-Amz-Credential": credentialText(date),
    "X-Amz-Date": date,
    "X-Amz-Expires": seconds,
    "X-Amz-SignedHeaders": "host",
    versionId: version,
    ...parameters,
  };
  const request = {
    method: "GET",
    path: pathOf(name),
    query,
    headers: { host: address.host },
    payloadHash: UNSIGNED_PAYLOAD,
  };
  const { signature } = sign(request, date);
  return `${address.origin}${requestTarget(request)}&X-Amz-Signature=${signature}`;
}

/** Return the URL of an object or a version without a signature. It works if that is public. */
function publicUrl({ name, version }, address) {
  return address.origin + requestTarget({ path: pathOf(name), query: { versionId: version } });
}
