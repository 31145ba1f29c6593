// Loads the page "Status", and keeps it current while the user can see it.

const STATUS_REFRESH_SECONDS = 5;
const STATUS_TIMEOUT_SECONDS = 30;

let statusLoad = null; // the AbortController of the load that is under way

/** Return the status. In a cluster, a ping first makes this node contact the other nodes. */
async function getCurrentStatus(signal) {
  const first = await getStatus({ signal });
  if (!first.cluster) {
    return first;
  }
  const read = (path) => callServer("GET", path, { signal }).catch(() => null);
  const report = (await read("ping")) ? await getStatus({ signal }) : first;
  const lost = report.cluster.lost_blocks > 0 && (await read("lost")); // the problems say so anyway
  return lost ? { ...report, lost } : report;
}

/** Old facts must not look current. */
function clearStatusCards() {
  $("facts").replaceChildren();
  $("nodes").replaceChildren();
}

/** Ask for the status, in place of any earlier request, and show it. */
async function refreshStatus() {
  const load = new AbortController();
  statusLoad?.abort();
  statusLoad = load;
  setTimeout(() => load.abort(new Error(NO_RESPONSE)), 1000 * STATUS_TIMEOUT_SECONDS);
  try {
    renderStatus(await getCurrentStatus(load.signal));
  } catch (error) {
    if (load === statusLoad) {
      clearStatusCards();
      renderProblems([`The status is unknown. ${error.message}`]);
    }
  }
  if (load === statusLoad) {
    statusLoad = null;
  }
}

function loadStatusPage() {
  clearStatusCards();
  $("problems").replaceChildren("Asking the server...");
  return refreshStatus();
}

function isStatusVisible() {
  return session && !document.hidden && !$("status-page").hidden;
}

$("refresh").onclick = loadStatusPage;
$("open-status").addEventListener("click", () => isStatusVisible() && loadStatusPage());
document.addEventListener("visibilitychange", () => isStatusVisible() && loadStatusPage());
setInterval(
  () => isStatusVisible() && !statusLoad && refreshStatus(),
  1000 * STATUS_REFRESH_SECONDS,
);
