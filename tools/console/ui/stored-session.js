// Keeps the day's signing keys, but never the secret key, so that a reload does not sign out.
//
// Clearing sessionStorage does not end a session for certain. A duplicated tab has a copy, and in
// Chromium, so has the process of a page in the back/forward cache. All of these share
// localStorage, which therefore lists the random IDs of the sessions that have ended.

const MAX_ENDED_SESSIONS = 100;

function endedSessions() {
  return localStorage.endedSessions?.split(" ") ?? [];
}

function storeSession() {
  sessionStorage.credentials = JSON.stringify({ ...credentials, secretKey: undefined });
}

/** Return the credentials that this tab has stored, or null. */
function storedCredentials() {
  const stored = JSON.parse(sessionStorage.credentials ?? null);
  return stored && !hasSessionEnded(stored) ? stored : null;
}

function hasSessionEnded({ sessionId }) {
  return endedSessions().includes(sessionId);
}

function forgetSession({ sessionId }) {
  sessionStorage.clear();
  const ids = new Set([sessionId, ...endedSessions()]);
  localStorage.endedSessions = [...ids].slice(0, MAX_ENDED_SESSIONS).join(" ");
}
