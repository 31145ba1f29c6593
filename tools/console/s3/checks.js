// Sends "checks": the small reads with which the console learns about a file. They travel together
// in the body of a POST, where a proxy neither caches nor alters them: see answer_checks().

const MAX_CHECKS = 100; // in one request
const BUSY_STATUSES = [...OFFLINE_STATUSES, 429, 503];
const waitingChecks = new Map(); // a list for each operation, by its signal

/** Send a check with the other checks of its operation, and return its response. */
async function queueCheck(check) {
  const { signal } = check.options;
  if (!signal) {
    return (await sendChecks([check]))[0];
  }
  if (!waitingChecks.has(signal)) {
    waitingChecks.set(signal, []);
    sendWaitingChecks(signal);
  }
  return new Promise((resolve, reject) => {
    waitingChecks.get(signal).push({ ...check, resolve, reject });
  });
}

/** Let all code run that is ready. Unlike a timer, a message is not delayed in a background tab. */
function nextTask() {
  const { port1, port2 } = new MessageChannel();
  return new Promise((resolve) => {
    port1.onmessage = () => resolve(port1.close());
    port2.postMessage(null);
  });
}

async function sendWaitingChecks(signal) {
  const waiting = waitingChecks.get(signal);
  await nextTask();
  while (waiting.length > 0) {
    const batch = waiting.slice(0, MAX_CHECKS);
    await sendChecks(batch).then(
      (responses) => responses.forEach((response) => waiting.shift().resolve(response)),
      (error) => batch.forEach(() => waiting.shift().reject(error)),
    );
    await nextTask();
  }
  waitingChecks.delete(signal);
}

function checkLine({ name, options: { query, headers } }) {
  return `${requestTarget({ path: pathOf(name), query })} ${headers?.["x-zs3-plan"] ?? ""}`;
}

/** Return the responses to some checks. A busy server responds only to the first few. */
async function sendChecks(batch) {
  const { signal, isLogged } = batch[0].options;
  const body = batch.map(checkLine).join("\n");
  const post = { query: { "x-zs3-ask": 1 }, headers: ASK_FOR_ACCESS, body, signal, isLogged };
  const response = await sendOnce("POST", "", post);
  if (response.ok && response.text.startsWith("[{")) {
    return JSON.parse(response.text).map((each) =>
      parseResponse(new Response(null, each), each.text),
    );
  }
  if (BUSY_STATUSES.includes(response.status)) {
    return batch.map(() => response); // for an upload, send() tries again
  }
  return Promise.all(batch.map(sendAlone)); // for a proxy that allows only reads
}

/** Send a check as a request of its own, to a URL that no cache has and no visitor will ask for. */
async function sendAlone({ method, name, options }) {
  const query = { ...options.query, "x-id": randomHex(8) };
  const alone = { ...options, query, isCheck: false };
  const response = await sendOnce(method, name, alone);
  const lacksForecast = options.headers?.["x-zs3-plan"] && !response.headers.has("x-zs3-forecast");
  if (response.status !== 404 || !lacksForecast) {
    return response;
  }
  // A proxy has sent its own 404 page. For HEAD ?acl, zs3 sends the same forecast with a 405.
  const { headers } = await sendOnce(method, name, { ...alone, query: { ...query, acl: "" } });
  return { ...response, headers };
}

/** Like send(), for a check that zs3 answers in a header, even in an error response. */
async function askInHeader(header, method, name, options) {
  const response = await send(method, name, { ...options, isCheck: true }).catch((error) => error);
  if (response.headers?.has(header) && response.status !== 503) {
    return response;
  }
  if (response instanceof Error && (response.status !== 404 || response.code === "NoSuchBucket")) {
    throw response;
  }
  throw new Error(`The response lacks ${header}. Check your proxy, and upgrade all nodes.`);
}
