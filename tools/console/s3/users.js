// The route of the extension users, which `zs3 users` calls too. Only admins may use it.

/** The page "How requests are signed" must not keep these responses: one has a secret key. */
function callUsers(method, options) {
  return callServer(method, "users", options);
}

async function listKeys() {
  return (await callUsers("GET")).keys;
}

/** Create a user from {access_key, secret_key, buckets, prefix, preset, expires}. Repeatable. */
function addKey(fields) {
  return callUsers("POST", { body: JSON.stringify(fields) });
}

/** Change some of a key's {secret_key, buckets, prefix, preset, expires}. */
function changeKey(accessKey, fields) {
  return callUsers("PUT", { query: { accessKey }, body: JSON.stringify(fields) });
}

function setKeyEnabled(accessKey, isEnabled) {
  return callUsers("PUT", { query: { accessKey, status: isEnabled ? "enabled" : "disabled" } });
}

function removeKey(accessKey) {
  return callUsers("DELETE", { query: { accessKey } });
}
