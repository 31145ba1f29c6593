// Signs the user in and out, and shows the page that the URL fragment names. This file runs last.

// {access, isServerAdmin} while a user is signed in. `access` is getAccess() for the list of
// buckets, and a server admin is an admin who is not limited to certain buckets.
let session = null;

/** Ask the server who the user is. Throws if it rejects the credentials. */
async function startSession() {
  try {
    const access = await getAccess("");
    const report = access.role === "user" && (await getStatus().catch(() => null));
    return { access, isServerAdmin: access.role === "admin" || Boolean(report) };
  } catch (error) {
    // A server that is not ready cannot list its buckets, but it can tell an admin why.
    const report = await getStatus().catch(() => null);
    if (!report || report.ready) {
      throw error;
    }
    history.replaceState(null, "", "#status");
    return { access: { ...NO_ACCESS, role: "admin" }, isServerAdmin: true };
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

function showSignIn() {
  session = null;
  $("top-bar").hidden = true;
  $("access").value ||= credentials?.accessKey ?? "";
  showPage("signin");
}

async function signIn(newCredentials) {
  credentials = newCredentials;
  $("signin").hidden = true;
  try {
    session = await startSession();
  } catch (error) {
    showSignIn();
    throw error;
  }
  sessionStorage.credentials = JSON.stringify({ ...credentials, secretKey: undefined });
  view = newView(""); // so that the list is loaded again, with this user's permissions
  renderAccount();
  await showCurrentPage();
}

function submitSignIn(event) {
  event.preventDefault();
  signIn({ accessKey: $("access").value, secretKey: $("secret").value, signingKeys: {} });
}

function signOut() {
  sessionStorage.clear();
  location.reload();
}

async function showFolderPage() {
  const home = homeFolderBelow(location.hash);
  if (home) {
    history.replaceState(null, "", hashOf(home)); // the user may not list the folders above it
  }
  const hash = location.hash || "#/";
  showPage("folder");
  if (hash !== view.hash) {
    $("filter").value = "";
    await openView(hash);
    $("path").focus();
  } else if (view.isOutdated) {
    await reloadView();
  }
}

async function showCurrentPage() {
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
s3Events.addEventListener("expired", showSignIn);
$("signin").onsubmit = submitSignIn;
$("sign-out").onclick = signOut;
$("close-status").onclick = returnToList;
$("close-users").onclick = returnToList;

if (sessionStorage.credentials) {
  signIn(JSON.parse(sessionStorage.credentials));
} else {
  showCurrentPage();
}
