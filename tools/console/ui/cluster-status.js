// The cards of the page "Status" that describe a cluster and its nodes.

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

function clusterCard({ cluster, ready }) {
  if (cluster.nodes[0].member === false) {
    return card("Cluster", [
      ["State", bad("This node is not a member, so it knows no other nodes")],
    ]);
  }
  const online = cluster.nodes.filter((node) => node.state === "online");
  const isCounting =
    !ready || !cluster.ready || online.some(({ repair }) => !repair || repair.running);
  const note = "The true numbers may be higher, because not every node has finished counting.";
  const count = (number) =>
    isCounting && number ? bad(`At least ${number.toLocaleString()}`) : badUnlessZero(number);
  const areReadable = !isCounting && !cluster.unavailable_blocks && !cluster.lost_blocks;
  return card("Cluster", [
    ["Nodes online", `${online.length} of ${cluster.nodes.length}`],
    ["Files", areReadable && "All can be read from the nodes that are online"],
    ["Copies of each block", String(cluster.replicas)],
    ["Blocks with too few copies", count(cluster.under_replicated_blocks)],
    ["Unavailable blocks", count(cluster.unavailable_blocks)],
    ["Lost blocks", count(cluster.lost_blocks)],
    ["Note", isCounting && note],
  ]);
}

function zoneCard({ zones, nodes }) {
  const members = nodes.filter((node) => node.member !== false);
  const addressesIn = (zone) =>
    members.filter((node) => node.zone === zone).map((node) => node.address);
  return card("Zones", [
    ["Loss of one zone", zones.survives_loss ? "Would be survived" : bad("May not be survived")],
    ...zones.reasons.map((reason) => ["Reason", reason]),
    ...zones.names.map((zone) => [zone, addressesIn(zone).join(", ")]),
  ]);
}

function lostObjectCard({ objects }) {
  const nameOf = ({ bucket, key, version_id }) =>
    `${bucket}/${key}${version_id === "null" ? "" : ` (version ${version_id})`}`;
  const note = "The cluster cannot repair these. There may be more: run zs3 verify.";
  return card("Lost objects", [["Note", note], ...objects.map((each) => ["Lost", nameOf(each)])]);
}

/** Describe the connections that a node opens to its peers. */
function encryptionFacts({ encryption }, peers) {
  if (!encryption) {
    return [["TLS", peers > 0 && "Off, so it sends objects in clear text"]];
  }
  const links = [
    ["Encrypted links", `${encryption.encrypted.length} of ${peers}`],
    ["Clear text to", encryption.clear_text.join(", ")],
  ];
  if (encryption.key === "secret") {
    return peers > 0 ? [["TLS", "With a key from the cluster secret"], ...links] : [];
  }
  return [
    ["TLS", encryption.required ? "Required" : "Optional"],
    ["Certificate until", formatUnixTime(Math.min(encryption.expires, encryption.ca_expires))],
    ...links,
  ];
}

/** Describe a node's repair or scrub: its progress while it runs, and `idleText` otherwise. */
function describeJob(job, idleText) {
  return job.running ? `Running, ${Math.round(100 * job.progress)}%` : idleText;
}

function onlineNodeFacts(node, cluster) {
  const { repair, scrub, metadata } = node;
  return [
    ["State", node.full ? bad("Online, but full") : "Online"],
    ["Leaving", node.leaving && "Yes"],
    ["Saved files", node.saved?.map(({ path }) => path).join(", ")],
    ["Version", node.version],
    ["Disk", describeDisk(node)],
    ["Blocks", node.blocks?.toLocaleString()],
    [
      "Awaiting garbage collection",
      node.unreferenced_blocks && plural(node.unreferenced_blocks, "block"),
    ],
    ["Metadata", ["corrupted", "diverged"].includes(metadata) && bad(metadata)],
    ["Repair", cluster.ready ? repair && describeJob(repair, "Idle") : "Paused"],
    ["Last scrub", scrub && describeJob(scrub, formatUnixTime(scrub.last_finished))],
    ["Corrupted blocks", scrub?.corrupted_blocks && badUnlessZero(scrub.corrupted_blocks)],
    ...encryptionFacts(node, cluster.nodes.length - 1),
  ];
}

/** The last numbers that an offline node reported are left out, because they may be outdated. */
function offlineNodeFacts(node) {
  const seconds = node.last_contact_seconds;
  const state = node.state[0].toUpperCase() + node.state.slice(1);
  return [
    ["State", bad(node.replaced ? "Has a new ID, and has not joined yet" : state)],
    ["Last contact", seconds && `${formatDuration(seconds)} ago`],
  ];
}

function nodeCard(node, cluster) {
  const title = `Node ${node.address}${node.self ? " (this node)" : ""}`;
  const isOnline = node.state === "online" && !node.replaced;
  const facts = isOnline ? onlineNodeFacts(node, cluster) : offlineNodeFacts(node);
  return card(title, [...facts, ["ID", node.id.slice(0, 8)]]);
}

function clusterCards(report) {
  const { cluster, lost } = report;
  return [
    clusterCard(report),
    lost?.objects.length > 0 ? lostObjectCard(lost) : "",
    cluster.zones ? zoneCard(cluster) : "",
    deduplicationCard(cluster.deduplication),
    ...cluster.nodes.map((node) => nodeCard(node, cluster)),
  ];
}
