// Signs the user in and out, and shows the page that the URL fragment names. This file runs last.

// {access, isServerAdmin} while a user is signed in. `access` is getAccess() for the list of
// buckets, and a server admin is an admin who is not limited to certain buckets. The session also
// `isProvisional` until a server that was not ready has said what the user may do.
let session = null;
let isPageCleared = false;

const EXPIRY_CHECK_SECONDS = 10;
const STOPPED_WORK = "Work that was still running has stopped, and may be incomplete.";

/** Ask the server who the user is. Throws if it rejects the credentials. */
async function startSession(signal) {
  try {
    const access = await getAccess("", { signal });
    const report = access.role === "user" && (await getStatus().catch(() => null));
    return { access, isServerAdmin: access.role === "admin" || Boolean(report) };
  } catch (error) {
    // A server that is not ready cannot list its buckets, but it can tell an admin why.
    const report = await getStatus({ signal }).catch(() => null);
    if (!report || report.ready) {
      throw error;
    }
    history.replaceState(null, "", "#status");
    return { access: { ...NO_ACCESS, role: "admin" }, isServerAdmin: true, isProvisional: true };
  }
}

/** Learn the rights of a user who signed in during an outage. Throws if that outage goes on. */
async function completeSession() {
  if (session.isProvisional) {
    const access = await getAccess("", { isLogged: false });
    Object.assign(session, { access, isProvisional: false });
    renderAccount();
  }
}

/** Return the URL at which applications reach the server. */
function s3Endpoint() {
  const url = new URL(location.origin);
  url.port = session?.access.s3Port ?? url.port;
  return url;
}

/** Return the user's only folder inside the place that a URL fragment names, or else "". */
function homeFolderBelow(hash) {
  const place = newView(hash).folder;
  const folders = (session.access.homeFolders ?? []).filter((name) => name.startsWith(place));
  return folders.length === 1 && folders[0] !== place ? folders[0] : "";
}

function renderAccount() {
  const role = parseRole(session.access.role ?? "");
  $("user-name").textContent = credentials.accessKey;
  $("user-role").textContent = role.buckets ? `${role.name} of ${role.buckets}` : role.name;
  $("user").title = `Signed in as ${credentials.accessKey}, ${$("user-role").textContent}`;
  $("open-status").hidden = !session.isServerAdmin;
  $("open-users").hidden = !session.isServerAdmin;
  $("top-bar").hidden = false;
}

async function signIn(newCredentials) {
  credentials = newCredentials;
  $("signin").hidden = true;
  $("signin-note").textContent = "";
  clearResults();
  clearSigningPage(); // it can have the signing keys of someone else's failed attempt
  try {
    session = await whileReading(startSession, "Signing in");
  } catch (error) {
    if (!newCredentials.secretKey) {
      endSession(`Your session could not be resumed. ${error.message}`);
    }
    credentials = null;
    showPage("signin");
    throw error;
  }
  $("signin").reset();
  storeSession();
  renderAccount();
  await showCurrentPage();
}

function submitSignIn(event) {
  event.preventDefault();
  const accessKey = $("access").value.trim();
  signIn({ accessKey, secretKey: $("secret").value, signingKeys: {}, sessionId: randomHex(8) });
}

/** Make this page useless and empty. It lingers while it reloads, or in the browser's history. */
function clearPage() {
  isPageCleared = true;
  credentials = null;
  session = null;
  document.body.replaceChildren(element("p", {}, "Loading..."));
}

/** Forget the user and the address, and load a new page, which shows the reason. */
function endSession(reason) {
  if (credentials) {
    const isWorking = session && document.querySelector("progress");
    forgetSession(credentials);
    clearPage();
    if (reason) {
      sessionStorage.note = joinPhrases([reason, isWorking && STOPPED_WORK], " ");
    }
    history.replaceState(null, "", location.pathname);
    location.reload();
  }
}

async function signOut() {
  const text = "Work is still running. If you sign out, it stops, and may be incomplete.";
  if (!document.querySelector("progress") || (await askTo("Sign out")([text]))) {
    endSession(document.querySelector("progress") && "You have signed out.");
  }
}

async function showFolderPage() {
  const home = homeFolderBelow(location.hash);
  if (home) {
    history.replaceState(null, "", hashOf(home)); // the user may not list the folders above it
  }
  const hash = location.hash || "#/";
  showPage("folder");
  if (hash !== view.hash) {
    $("filter").value = history.state?.search ?? "";
    const opening = openView(hash);
    $("path").focus(); // not later, when the user may be scrolling or typing
    await opening;
    return;
  }
  rememberSearch();
  if (view.isOutdated || view.problem) {
    await reloadView();
  }
}

async function showCurrentPage() {
  if (session) {
    checkNotExpired();
  }
  if (location.hash === "#signing") {
    showPage("signing-page");
    renderSigningPage();
    scrollTo(0, 0);
  } else if (!session) {
    showPage("signin");
  } else if (location.hash === "#status") {
    showPage("status-page");
    await loadStatusPage();
  } else if (location.hash === "#users") {
    showPage("users-page");
    await loadUsersPage();
  } else if (spaceFolder()) {
    showPage("space-page");
    await loadSpacePage();
  } else {
    await showFolderPage();
  }
}

/** While a dialog is open, such as a photo, the browser's Back button only closes the dialog. */
function handleHashChange() {
  const dialog = document.querySelector("dialog[open]");
  if (dialog) {
    dialog.close();
    location.hash = view.hash || location.hash;
  }
  showCurrentPage();
}

function returnToList() {
  location.hash = view.hash || "#/";
}

history.scrollRestoration = "manual";
addEventListener("hashchange", handleHashChange);
// A browser keeps a page that the user has left, despite no-store, and Back would revive it.
addEventListener("pagehide", (event) => event.persisted && clearPage());
addEventListener("pageshow", (event) => event.persisted && location.reload());
s3Events.addEventListener(
  "ended",
  ({ detail }) => (session || !credentials?.secretKey) && endSession(detail),
);
addEventListener("storage", () => session && hasSessionEnded(credentials) && endSession());
// An idle page expires too. The function is async, so that its error reaches showError().
setInterval(async () => session && checkNotExpired(), 1000 * EXPIRY_CHECK_SECONDS);
$("signin").onsubmit = submitSignIn;
$("sign-out").onclick = signOut;
$("close-status").onclick = returnToList;
$("close-users").onclick = returnToList;

if (storedCredentials()) {
  signIn(storedCredentials());
} else {
  $("signin-note").textContent = sessionStorage.note ?? "";
  sessionStorage.clear();
  showCurrentPage();
}
