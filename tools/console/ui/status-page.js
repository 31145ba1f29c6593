// The page "Status", for admins of all buckets. It shows the report that `zs3 status` prints, and
// test_status_facts.py fails if the command shows a field that this page leaves out.

const MIRROR_COUNTS = {
  same: "The same on the target",
  differences: "Different, and left alone",
  unreadable: "Unreadable",
  only_on_target: "Only on the target",
  evicted_unsent: "Evicted, and may not have been sent",
  saved: "Saved to .replaced",
};
const MIRROR_BUCKETS = {
  archived_buckets: "Archived, so nothing is deleted on the target",
  unversioned_buckets: "Without versioning on the target",
  other_buckets: "Buckets only on the target",
};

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
  const isExpired = 1000 * certificate?.expires < Date.now();
  const expiry = formatUnixTime(certificate?.expires);
  const isUnflushed = report.fsync === false && !report.read_only;
  return card("Server", [
    ["State", report.ready ? "Ready" : bad("Not ready")],
    ["Read-only", report.read_only && bad("Clients cannot change anything")],
    ["Flushing", isUnflushed && bad("Off (--no-fsync), so a power failure can lose recent writes")],
    ["Encryption", report.cloud_headers],
    ["Version", report.version],
    ["Directory", report.data_dir],
    ["Disk", !report.disks?.length && (describeDisk(report.disk) || "Not available")],
    ["Extensions", report.extensions.join(", ")],
    ["Access rules", report.lacks_minio_rules && "Amazon's, although the data is from MinIO"],
    [
      "Certificate",
      certificate && (isExpired ? bad(`Expired on ${expiry}`) : `Valid until ${expiry}`),
    ],
    ["Updated", formatTime(Date.now(), "medium")],
  ]);
}

function diskCard(disk) {
  const inodes = disk.total_inodes && Math.round(100 * (1 - disk.free_inodes / disk.total_inodes));
  const facts = [
    ["Space", describeDisk(disk) || "Unknown"],
    ["Inodes", disk.total_inodes && `${inodes}% used`],
    ["Reading", !disk.readable && bad("Fails")],
    ["Writing", !disk.writable && bad("Not possible")],
  ];
  return card("Disk", [
    ["Path", disk.path],
    ["Buckets", disk.buckets?.join(", ")],
    ...(disk.mounted ? facts : [["State", bad("Not mounted")]]),
  ]);
}

function describeUsage(name, numbers) {
  const { bytes = null, objects, quota = null } = numbers;
  const size =
    bytes === null ? "Not counted yet" : `${formatBytes(bytes)}, ${plural(objects, "object")}`;
  const text = quota === null ? size : `${size}, quota ${formatBytes(quota)}`;
  const remark = "Most of it is previous versions, which never expire.";
  return element(
    "div",
    {},
    element("a", { href: spaceHash(`${name}/`) }, text),
    element("div", { className: "figures" }, describeFigures(numbers)),
    numbers.noncurrent_pile_up ? element("div", { className: "warning" }, remark) : "",
  );
}

function bucketCard({ buckets, usage }) {
  if (!buckets) {
    return card("Buckets", [["Buckets", bad("Cannot be listed")]]);
  }
  const total = ["Total", plural(buckets.length, "bucket")];
  if (!usage) {
    const advice = "Start zs3 with --extension=usage, from a clone, the package or zs3.pyz";
    return card("Buckets", [total, ["Names", buckets.join(", ")], ["Sizes", advice]]);
  }
  const counted = new Map(Object.entries(usage.buckets));
  const rows = buckets
    .map((name) => [name, counted.get(name) ?? {}])
    .sort(([, a], [, b]) => (b.bytes ?? 0) - (a.bytes ?? 0))
    .map(([name, numbers]) => [name, describeUsage(name, numbers)]);
  return card("Buckets", [total, ...rows]);
}

function describeLifecycleRun({ finished, last_run }) {
  if (finished) {
    return `Last applied on ${last_run}`;
  }
  return last_run ? `The run of ${last_run} has not finished` : "Never applied";
}

function lifecycleCard({ lifecycle, read_only }) {
  const note = read_only
    ? "A read-only server applies no lifecycle rules."
    : lifecycle.some((run) => !run.finished) && "A server begins after it has run for an hour.";
  const rows = lifecycle.map((run) => [run.bucket, describeLifecycleRun(run)]);
  return card("Lifecycle rules", [...rows, ["Note", note]]);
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

function queueState({ online, caught_up }) {
  const states = { true: "Online", false: "Failing" };
  const text = (states[online] ?? "Not contacted yet") + (caught_up ? ", caught up" : "");
  return online === false ? bad(text) : text;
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

/** A resync that sends nothing is not stored, so after a restart, the server knows an older date. */
function describeLastResync({ last_resync, resyncing }) {
  const pending = resyncing ? "; a resync is pending" : "";
  if (!last_resync) {
    return `Never, so the target may lack older objects${pending}`;
  }
  return formatUnixTime(last_resync) + (resyncing ? " or later" : "") + pending;
}

function mirrorCard(mirror) {
  return card("Mirror", [
    ["Target", mirror.target],
    ...queueFacts(mirror),
    ["Last resync", describeLastResync(mirror)],
    ...Object.entries(MIRROR_COUNTS).map(([name, label]) => [
      label,
      mirror[name]?.toLocaleString(),
    ]),
    ...Object.entries(MIRROR_BUCKETS).map(([name, label]) => [label, mirror[name]?.join(", ")]),
    ...mirror.limitations.map((text) => ["Note", text]),
  ]);
}

function eventCard(target) {
  const name = target.name === "*" ? target.host : `${target.name} (${target.host})`;
  return card("Event notifications", [["Target", name], ...queueFacts(target)]);
}

function eventCards(events) {
  const withoutTarget = () => card("Event notifications", queueFacts(events));
  return events.targets.length > 0 ? events.targets.map(eventCard) : [withoutTarget()];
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
    ["Changed by another application", result.edited && result.edited.toLocaleString()],
  ]);
}

function backupFacts({ directory, finished, failure }) {
  return [
    ["Destination", directory],
    ["Last successful backup", finished ? formatUnixTime(finished) : "None"],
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

function renderProblems(problems) {
  const items = [...new Set(problems)].map((text) => element("li", {}, ...withCommands(text)));
  const heading = items.length > 0 ? "Needs attention" : "Nothing needs attention";
  updateChildren($("problems"), [element("h2", {}, heading), element("ul", {}, ...items)]);
}

function renderStatus(report) {
  const { cluster, mirror, events } = report;
  const problems = [report, ...Object.values(report)].flatMap((section) => section?.problems ?? []);
  renderProblems(report.ready || problems.length > 0 ? problems : [report.unready_reason]);
  updateChildren($("facts"), [
    serverCard(report),
    ...(report.disks ?? []).map(diskCard),
    bucketCard(report),
    report.lifecycle?.length > 0 ? lifecycleCard(report) : "",
    ...Object.entries(report.eviction?.buckets ?? {}).map(evictionCard),
    cluster || !report.ready ? "" : verificationCard(report.verification),
    backupCard(report),
    mirror ? mirrorCard(mirror) : "",
    ...(events ? eventCards(events) : []),
  ]);
  updateChildren($("nodes"), cluster ? clusterCards(report) : []);
}
