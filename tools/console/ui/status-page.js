// The page "Status", for admins of all buckets. It has the same facts as `zs3 status`.

const MAX_STATUS_BUCKETS = 20; // the list of buckets has the sizes of all buckets

function card(title, facts) {
  return element("section", { className: "card" }, element("h2", {}, title), factList(facts));
}

function bad(text) {
  return element("strong", { className: "bad" }, text);
}

function badUnlessZero(number) {
  return number ? bad(number.toLocaleString()) : "0";
}

function formatUnixTime(seconds) {
  return seconds ? formatTime(1000 * seconds) : "Never";
}

function describeDisk(disk) {
  if (!disk?.total_bytes) {
    return "";
  }
  return `${formatBytes(disk.free_bytes)} free of ${formatBytes(disk.total_bytes)}`;
}

function serverCard(report) {
  const { certificate } = report;
  return card("Server", [
    ["State", report.ready ? "Ready" : bad("Not ready")],
    ["Version", report.version],
    ["Directory", report.data_dir],
    ["Disk", describeDisk(report.disk) || "Not available"],
    ["Extensions", report.extensions.join(", ")],
    ["Certificate", certificate && `Valid until ${formatUnixTime(certificate.expires)}`],
    ["Updated", formatTime(Date.now(), "medium")],
  ]);
}

function describeUsage({ bytes, objects, quota }) {
  if (bytes === null) {
    return "Not counted yet";
  }
  const limit = quota === null ? "" : ` of ${formatBytes(quota)}`;
  return `${formatBytes(bytes)}${limit}, ${plural(objects, "object")}`;
}

function bucketCard({ buckets, usage }) {
  if (!buckets) {
    return card("Buckets", [["Buckets", bad("Cannot be listed")]]);
  }
  const total = ["Total", plural(buckets.length, "bucket")];
  if (!usage) {
    const advice = "Start zs3 with --extension=usage, from a clone, the package or zs3.pyz";
    return card("Buckets", [total, ["Sizes", advice]]);
  }
  const largest = Object.entries(usage.buckets)
    .sort(([, a], [, b]) => b.bytes - a.bytes)
    .slice(0, MAX_STATUS_BUCKETS)
    .map(([name, numbers]) => [name, describeUsage(numbers)]);
  return card("Buckets", [total, ...largest]);
}

function evictionCard([name, numbers]) {
  const { bytes, limit, hits, evictions } = numbers;
  const reads = hits + numbers.misses;
  const hitRate = `${Math.round((100 * hits) / reads)}% of ${plural(reads, "read")}`;
  return card("Eviction", [
    ["Bucket", name],
    ["Size", bytes === null ? "Not measured" : `${formatBytes(bytes)} of ${formatBytes(limit)}`],
    ["Hits", reads ? hitRate : "No reads"],
    ["Evicted", plural(evictions, "object")],
    ["Last evicted object", evictions && `Unused for ${formatDuration(numbers.unused_seconds)}`],
  ]);
}

function queueState(queue) {
  if (queue.online === false) {
    return bad("Failing");
  }
  if (queue.caught_up) {
    return "Caught up";
  }
  return queue.online ? "Online" : "Not contacted yet";
}

function queueFacts(queue) {
  const errorTime = formatUnixTime(queue.last_error_time);
  return [
    ["State", queueState(queue)],
    ["Queued", queue.queued.toLocaleString()],
    ["Rejected", queue.rejected && badUnlessZero(queue.rejected)],
    ["Lost", queue.lost && badUnlessZero(queue.lost)],
    ["Behind by", queue.oldest_seconds && formatDuration(queue.oldest_seconds)],
    ["Last error", queue.last_error && `${errorTime}: ${queue.last_error}`],
  ];
}

function mirrorCard(mirror) {
  const pending = mirror.resyncing ? "; a resync is pending" : "";
  return card("Mirror", [
    ["Target", mirror.target],
    ...queueFacts(mirror),
    ["Last resync", formatUnixTime(mirror.last_resync) + pending],
    ...mirror.limitations.map((text) => ["Note", text]),
  ]);
}

function eventCard(target) {
  const name = target.name === "*" ? target.host : `${target.name} (${target.host})`;
  return card("Event notifications", [["Target", name], ...queueFacts(target)]);
}

function verificationCard(result) {
  if (!result?.finished) {
    const advice = "No result. Run zs3 verify to check the stored objects for corruption.";
    return card("Verification", [["Last run", advice]]);
  }
  return card("Verification", [
    ["Last run", formatUnixTime(result.finished)],
    ["Intact", result.intact.toLocaleString()],
    ["Corrupted", badUnlessZero(result.corrupted)],
    ["Repaired", result.repaired && result.repaired.toLocaleString()],
    ["Unreadable", result.unreadable && badUnlessZero(result.unreadable)],
    ["No checksum", result.unchecked && result.unchecked.toLocaleString()],
  ]);
}

function backupFacts({ directory, finished, failure }) {
  return [
    ["Destination", directory],
    ["Last backup", finished ? formatUnixTime(finished) : "No complete backup"],
    ["Last run", failure && bad("Failed")],
  ];
}

function backupCard({ backup, cluster }) {
  if (!backup?.destinations.length) {
    const advice = `None recorded${cluster ? " on this node" : ""}. See zs3 backup --help.`;
    return card("Backup", [["Last backup", advice]]);
  }
  return card("Backup", backup.destinations.flatMap(backupFacts));
}

function deduplicationCard(sizes) {
  if (!sizes) {
    return card("Deduplication", [["Counted", "Not yet"]]);
  }
  return card("Deduplication", [
    ["Objects", formatBytes(sizes.object_bytes)],
    ["Distinct data", formatBytes(sizes.distinct_bytes)],
    ["Saved", formatBytes(sizes.saved_bytes)],
    ["Counted", formatTime(1000 * sizes.counted, "medium")],
  ]);
}

function clusterCard(cluster) {
  const online = cluster.nodes.filter((node) => node.state === "online");
  const isCounting = !cluster.ready || online.some(({ repair }) => !repair || repair.running);
  const note = "The true numbers may be higher, because not every node has finished counting.";
  return card("Cluster", [
    ["Nodes online", `${online.length} of ${cluster.nodes.length}`],
    ["Copies of each block", String(cluster.replicas)],
    ["Blocks with too few copies", badUnlessZero(cluster.under_replicated_blocks)],
    ["Unavailable blocks", badUnlessZero(cluster.unavailable_blocks)],
    ["Lost blocks", badUnlessZero(cluster.lost_blocks)],
    ["Note", isCounting && note],
  ]);
}

/** Describe a node's repair or scrub: its progress while it runs, and `idleText` otherwise. */
function describeJob(job, idleText) {
  return job.running ? `Running, ${Math.round(100 * job.progress)}%` : idleText;
}

function onlineNodeFacts(node) {
  const { repair, scrub, metadata } = node;
  return [
    ["State", node.full ? bad("Online, but full") : "Online"],
    ["Version", node.version],
    ["Disk", describeDisk(node)],
    ["Blocks", node.blocks?.toLocaleString()],
    ["Metadata", ["corrupted", "diverged"].includes(metadata) && bad(metadata)],
    ["Repair", repair && describeJob(repair, "Idle")],
    ["Last scrub", scrub && describeJob(scrub, formatUnixTime(scrub.last_finished))],
    ["Corrupted blocks", scrub?.corrupted_blocks && badUnlessZero(scrub.corrupted_blocks)],
  ];
}

/** The last numbers that an offline node reported are left out, because they may be outdated. */
function offlineNodeFacts(node) {
  const seconds = node.last_contact_seconds;
  return [
    ["State", bad(node.state === "offline" ? "Offline" : "Dropped")],
    ["Last contact", seconds && `${formatDuration(seconds)} ago`],
  ];
}

function nodeCard(node) {
  const title = `Node ${node.address}${node.self ? " (this node)" : ""}`;
  const facts = node.state === "online" ? onlineNodeFacts(node) : offlineNodeFacts(node);
  return card(title, [...facts, ["ID", node.id.slice(0, 8)]]);
}

function renderProblems(problems) {
  const items = [...new Set(problems)].map((text) => element("li", {}, text));
  const heading = items.length > 0 ? "Needs attention" : "Nothing needs attention";
  $("problems").replaceChildren(element("h2", {}, heading), element("ul", {}, ...items));
}

function renderStatus(report) {
  const { cluster, mirror, events } = report;
  const sections = [report, ...Object.values(report)];
  renderProblems(sections.flatMap((section) => section?.problems ?? []));
  $("facts").replaceChildren(
    serverCard(report),
    bucketCard(report),
    ...Object.entries(report.eviction?.buckets ?? {}).map(evictionCard),
    cluster ? clusterCard(cluster) : verificationCard(report.verification),
    cluster ? deduplicationCard(cluster.deduplication) : "",
    backupCard(report),
    mirror ? mirrorCard(mirror) : "",
    ...(events?.targets ?? []).map(eventCard),
  );
  $("nodes").replaceChildren(...(cluster?.nodes ?? []).map(nodeCard));
}

/** Return the status. In a cluster, a ping first makes this node contact the other nodes. */
async function getCurrentStatus() {
  const report = await getStatus();
  if (!report.cluster) {
    return report;
  }
  const ping = await send("GET", "_zs3/ping", { isLogged: false }).catch(() => null);
  return ping ? getStatus() : report;
}

async function loadStatusPage() {
  $("facts").replaceChildren(); // old facts must not look current
  $("nodes").replaceChildren();
  $("problems").replaceChildren("Asking the server...");
  try {
    renderStatus(await getCurrentStatus());
  } catch (error) {
    renderProblems([`The status is unknown. ${error.message}`]);
  }
}

$("refresh").onclick = loadStatusPage;
