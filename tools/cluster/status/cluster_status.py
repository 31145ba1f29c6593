"""The status of all nodes, as /_zs3/ping, /_zs3/peers and /_zs3/lost show it."""

import collections
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, TypedDict, cast

import zs3
import zs3_dist
from zs3_dist import MAX_OBJECT_BLOCKS, Cluster, Contact, Findings, Message, Room, message, node_hex

from ..database.set_aside import may_be_only_copy
from ..node.contacts import FEW_NODES, addresses_of
from ..node.members import wanted_voters
from ..node.phased_cluster import PhasedCluster
from .overview import RECOVERY_GUIDE, Overview
from .zones import ZoneStatus

BLOCK_COUNTS: Final = ("under_replicated_blocks", "unavailable_blocks", "lost_blocks")
REPORT_FIELDS = tuple(Findings.__annotations__)


class Presence(TypedDict):
    """Whether a node is reachable and complete, as this node sees it."""

    state: str  # "online", "offline" or "dropped"
    replaced: bool  # whether a node with another ID has its address now
    last_contact_seconds: float | None
    complete: bool
    waiting: str | None


class NodeStatus(Presence, Findings):
    """A node's row in the status."""

    id: str
    address: str
    self: bool
    voter: bool
    member: bool
    zone: str


@message("lost", {})
def on_lost(cluster: Cluster, _: Contact, _fields: Message) -> Message:
    """Return the hashes of the lost blocks that this node counts, as many as fit in a message."""
    lost = sorted(cluster.health.lost.copy())
    return {"hashes": lost[:MAX_OBJECT_BLOCKS], "truncated": len(lost) > MAX_OBJECT_BLOCKS}


def is_counting(online: Sequence[NodeStatus]) -> bool:
    """Return whether a node has yet to count its share of the blocks."""
    return any(not row["repair"] or row["repair"]["running"] for row in online)


class ClusterStatus:
    """Describes all nodes, from what they have told this node."""

    def __init__(self, cluster: PhasedCluster, overview: Overview) -> None:
        self.cluster = cluster
        self.log = cluster.log
        self.overview = overview
        self.zones = ZoneStatus(cluster)

    def row(self, contact: Contact, is_dropped: bool = False) -> NodeStatus:
        """Return what is known about one node. Unknown values are None."""
        is_self = contact.node == self.cluster.own.node
        state = self._own_state() if is_self else self._peer_state(contact, is_dropped)
        report = self.overview.report() if is_self else self.cluster.known[contact.node].report
        return {
            "id": node_hex(contact.node),
            "address": contact.address,
            "self": is_self,
            "voter": contact.node in self.log.voters,
            "member": contact.node in self.log.member_ids,
            "zone": self.log.zones.get(contact.node, ""),
            **state,
            **cast(Findings, {name: report.get(name) for name in REPORT_FIELDS}),
        }

    def _own_state(self) -> Presence:
        """Return the fields of `_peer_state` for this node."""
        return {
            "state": "online",
            "last_contact_seconds": 0,
            "replaced": False,
            "complete": self.overview.is_complete(),
            "waiting": self.overview.waiting(),
        }

    def _peer_state(self, contact: Contact, is_dropped: bool) -> Presence:
        """Return the fields of a row that say whether another node is reachable and complete."""
        cluster = self.cluster
        peer = cluster.known[contact.node]
        is_online = peer.responded and not cluster.peers.missed(contact.node)
        was_heard = peer.heard < math.inf  # the time of the last contact; infinity means never
        state = "online" if is_online else "offline"
        if is_dropped:
            state = "dropped"
        return {
            "state": state,
            "replaced": state == "offline" and cluster.is_replaced(cluster.locate(contact)),
            "last_contact_seconds": round(cluster.clock() - peer.heard, 1) if was_heard else None,
            "complete": is_online and peer.hello["complete"],
            "waiting": peer.hello["waiting"] if is_online else None,
        }

    def other_rows(self) -> list[NodeStatus]:
        """Return the rows of the other members, then of the dropped nodes."""
        rows = [self.row(contact) for contact in self.cluster.others()]
        dropped = self.cluster.joining.dropped
        return rows + [self.row(contact, is_dropped=True) for contact in dropped]

    def peers(self) -> list[Message]:
        """Return the list for /_zs3/peers."""
        peers: list[Message] = []
        for row in self.other_rows():
            host, _, port = row["address"].rpartition(":")
            is_silent = not row["member"] or self.cluster.peers.skipped(int(row["id"], 16))
            place = {"node": row["id"], "addr": host.strip("[]"), "port": int(port)}
            peers.append({**row, **place, "silent": is_silent})
        return peers

    def status(self) -> Message:
        """Return the JSON for /_zs3/ping."""
        log = self.log
        own = self.row(self.cluster.own)
        rows = [own, *self.other_rows()]
        online = [row for row in rows if row["state"] == "online"]
        totals = {name: sum(row[name] or 0 for row in online) for name in BLOCK_COUNTS}
        data_problems = self._data_problems(online, totals)
        is_replicated = self._is_replicated(rows)
        zones = None
        zone_problems: list[str] = []
        if self.zones.are_used():
            zone_problems = list(self.zones.problems())
            zones = self.zones.describe(zone_problems, is_replicated)
        unready = self.overview.unready_reason()
        problems = [  # the most urgent first; empty texts are left out below
            self.cluster.joining.address_problem,
            *self._encryption_problems(online),
            unready or own["waiting"],
            *data_problems,
            *self._node_problems(rows),
            self._garbage_problem(rows),
            *self._redundancy_problems(totals, is_partial=bool(unready) or is_counting(online)),
            *zone_problems,
        ]
        if not is_replicated and not any(problems):
            problems.append(
                "The nodes are still comparing their data, or admitting a voter. Stop no node until"
                " the cluster is complete."
            )
        problems += self.overview.slowness(with_links=not is_replicated)
        problems += self._clock_problems(online)
        problems += self._key_problems(online)
        problems += self._saved_files(online)
        return {
            "id": own["id"],
            "node": own["id"],
            "address": own["address"],
            "version": zs3.VERSION,
            "joined": self.cluster.is_member() and not log.has_amnesia,
            "epoch": log.epoch,
            "members": len(log.members),
            "joining": log.voters != wanted_voters(log),  # the voters are still changing
            "objects": log.summary.objects,
            "deduplication": self.cluster.deduplication,
            "blocks": own["blocks"],
            "bytes": own["bytes"],
            "peers": len(online) - 1,
            "complete": is_replicated and (zones is None or zones["survives_loss"]),
            "replicated": is_replicated,
            "zones": zones,
            "waiting": own["waiting"] or next(iter(data_problems), ""),
            "clock_is_wrong": bool(self.cluster.clocks.refusal()),
            **self.cluster.counts,
            "ready": not unready,
            "replicas": log.replicas,
            "missing_nodes": max(0, log.replicas - len(log.members)),
            **totals,
            "problems": list(dict.fromkeys(filter(None, problems))),
            "nodes": rows,
        }

    def _is_replicated(self, rows: Sequence[NodeStatus]) -> bool:
        """Return whether all members are connected, agree, and have all of their copies."""
        cluster = self.cluster
        # Dropping an unresponsive member may have left too few members to hold all copies.
        needs_replacement = cluster.joining.dropped and len(self.log.members) < self.log.replicas
        return (
            all(row["complete"] for row in rows if row["state"] != "dropped")
            and all(cluster.known[contact.node].is_in_step for contact in cluster.others())
            and not needs_replacement
            and self.log.voters == wanted_voters(self.log)
            and not cluster.broken_links()
            and all(self.zones.are_known_to(contact) for contact in cluster.others())
        )

    def _data_problems(self, online: Sequence[NodeStatus], totals: Mapping[str, int]) -> list[str]:
        """Describe damage that the cluster cannot repair without an operator."""
        problems = []
        if lost := totals["lost_blocks"]:
            problems.append(
                f"Blocks with no copy left: {lost}. List the affected objects with `zs3 verify` or"
                " GET /_zs3/lost, then upload them again from a backup, or delete them. If a node"
                " logs that a block cannot be read, first check its disk and file permissions."
            )
        # A disk that cannot be read seems full too, but has no size.
        full = [row["address"] for row in online if row["full"] and row["total_bytes"]]
        with_space = {int(r["id"], 16) for r in online if not (r["full"] or r["leaving"])}
        storage = self.cluster.storage
        staying = storage.staying()  # the members that are not leaving
        # `is_safe` asks whether a copy on each node with space would be enough for a block.
        if totals["under_replicated_blocks"] and full and not storage.is_safe(with_space, staying):
            copies = storage.copies(staying)
            where = ", in two zones" if self.log.zones else ""
            problems.append(
                f"Too few nodes have free space for {copies} copies of each block{where}."
                f" Free space on {', '.join(full)}, or add a node."
            )
        differing = self.cluster.differing()
        if differing and self.overview.metadata_state() == "diverged":
            addresses = addresses_of(differing)
            problems.append(
                f"The metadata of this node differs from the metadata of {addresses}. A node that"
                " is corrupted or outvoted repairs itself. If this persists, compare the objects"
                " on the nodes. Stop the node that is wrong, move its .index/records.db* away,"
                " and start it again with --bootstrap. Then restart a node that is right with"
                " --forget=ID, where ID is the previous ID of the wrong node in `zs3 nodes --json`."
            )
        return problems

    def _encryption_problems(self, online: Sequence[NodeStatus]) -> Iterator[str]:
        """Yield what each node reports about its certificates and its encrypted connections."""
        for row in online:
            for problem in (row["encryption"] or {}).get("problems", ()):
                yield f"Node {row['address']} {problem}"

    def _clock_problems(self, online: Sequence[NodeStatus]) -> Iterator[str]:
        """Name the nodes whose clocks are wrong."""
        yield self.cluster.clocks.refusal()
        for row in online:
            yield self.cluster.clocks.warning(Contact(int(row["id"], 16), row["address"]))

    def _key_problems(self, online: Sequence[NodeStatus]) -> Iterator[str]:
        """Name the nodes with other credentials. A health check must not fail for a rollout."""
        for row in online:
            hello = None if row["self"] else self.cluster.known[int(row["id"], 16)].hello
            if hello and self.cluster.has_other_credentials(hello):
                yield (
                    f"The credentials of node {row['address']} differ from this node's, so a"
                    " revoked key may still work. Give both nodes the same credentials, and check"
                    " their `zs3 status`."
                )

    def _saved_files(self, online: Sequence[NodeStatus]) -> Iterator[str]:
        """Describe the files that repairs and merges have saved for the operator to review."""
        is_any_leaving = any(row["leaving"] for row in online)
        for row in online:
            for saved in row["saved"] or ():
                yield (
                    f"Node {row['address']}: {saved['reason']} Afterwards, delete {saved['path']}"
                    " in the node's data directory."
                )
                # A node does not leave while its saved files may have data that no other node has.
                delays_its_node = row["leaving"] and may_be_only_copy(saved)
                # Files that suspend garbage collection ("keeps_blocks") can delay any leaving node.
                if delays_its_node or (is_any_leaving and saved.get("keeps_blocks")):
                    yield f"A node that is leaving may wait until you delete {saved['path']}."

    def _node_problems(self, rows: Sequence[NodeStatus]) -> Iterator[str]:
        """Describe the nodes that need attention, and the broken links between nodes."""
        for row in rows:
            describe = self._online_problem if row["state"] == "online" else self._offline_problem
            if problem := describe(row):
                yield f"Node {row['address']} {problem}"
        for one, other in self.cluster.broken_links()[:FEW_NODES]:
            yield f"Node {one.address} cannot reach {other.address}. Check their network."

    def _garbage_problem(self, rows: Sequence[NodeStatus]) -> str:
        """Return why deletions cannot help a full node, or "". See `BlockCopies.unneeded`."""
        offline = ", ".join(row["address"] for row in rows if row["state"] == "offline")
        is_any_full = any(r["state"] == "online" and r["full"] and r["total_bytes"] for r in rows)
        if not (offline and is_any_full):
            return ""
        return (
            "Deleting objects frees no space while a node is offline, because garbage collection"
            f" needs every node. Start or replace {offline}."
        )

    def peer_problem(self) -> str:
        """Return why another node that seems available could not stand in for this node, or "".

        `Overview.maintenance_reason` has already allowed for absent nodes and full disks."""
        if differing := self.cluster.differing():
            return f"These nodes have different metadata: {addresses_of(differing)}."
        present = sorted({*self.cluster.others()} - {*self.cluster.absent()})
        for contact in present:
            if not self.cluster.known[contact.node].hello.get("trusts_clock", True):
                return f"Node {contact.address} rejects changes until a quorum confirms its clock."
        rows = map(self.row, present)
        online = [row | {"full": False} for row in rows if row["state"] == "online"]
        return next(self._node_problems(online), "")

    def _redundancy_problems(self, totals: Mapping[str, int], is_partial: bool) -> Iterator[str]:
        """Say where the cluster has too few nodes, voters or copies. `totals` has BLOCK_COUNTS."""
        members = len(self.log.members)
        has_no_quorum = self.overview.quorum_problem()
        if self.cluster.departed() and members < self.log.replicas:
            advice = "No node can join without a quorum." if has_no_quorum else "Add a node."
            yield (
                f"The cluster has only {members} of {self.log.replicas} nodes, so each block has"
                f" too few copies. {advice}"
            )
        has_quorum_despite_absences = self.cluster.absent() and not has_no_quorum
        if has_quorum_despite_absences and self.overview.needed_for_quorum():
            yield "If one more node fails, the cluster loses its quorum and stops serving."
        # Each node counts only its share of the blocks.
        counts = {name: f"at least {n}" if n and is_partial else n for name, n in totals.items()}
        if count := counts["unavailable_blocks"]:
            yield f"Blocks with no reachable copy: {count}. Start the nodes that are offline."
        if count := counts["under_replicated_blocks"]:
            yield f"Blocks with too few copies: {count}. Stop no node until they are repaired."

    def _offline_problem(self, row: NodeStatus) -> str:
        """Return the rest of a sentence about a node that is offline or was dropped."""
        contact = Contact(int(row["id"], 16), row["address"])
        removal = self.overview.how_to_remove([contact])
        if obstacle := self.overview.obstacle(contact):
            return f"is running, but {obstacle}."
        if row["state"] == "dropped" and self.cluster.is_running(contact):
            return "was dropped, and is running again. It rejoins once the members have a quorum."
        if row["state"] == "dropped":
            return f"was dropped after a long time offline. Start it again, or {removal}."
        if row["replaced"] and self.overview.quorum_problem():
            return "runs without its previous metadata, and cannot join until there is a quorum."
        if row["replaced"]:
            return "runs without its previous metadata, and is joining as a new node."
        if self.overview.may_be_lost(contact):
            return f"is offline. Start it. If you have lost it permanently, {removal}."
        return f"is offline. Start it, or restore its network. See {RECOVERY_GUIDE}."

    def _online_problem(self, row: NodeStatus) -> str:
        """Return the rest of a sentence about a node that responds but needs attention, or ""."""
        return self._log_problem(row) or self._departure_problem(row) or self._storage_problem(row)

    def _log_problem(self, row: NodeStatus) -> str:
        """Return why a peer does not serve clients or does not follow this node's log, or "".

        The text continues a sentence that begins with the peer's address."""
        if row["self"]:
            return ""
        peer = self.cluster.known[int(row["id"], 16)]
        if peer.hello.get("withdrawn") or peer.hello.get("is_failing"):
            return f"does not serve clients. {row['waiting']}"
        if self.cluster.is_withdrawn():  # this node's log is no basis for a comparison
            return ""
        if not peer.has_same_log:
            return "has a different log. See `waiting` on that node."
        if peer.is_behind:
            return "has not applied the latest changes. See `waiting` on that node."
        return ""

    def _departure_problem(self, row: NodeStatus) -> str:
        """Return the rest of a sentence about what a leaving node still has to do, or ""."""
        if row["leaving"] and row["unsent_queues"]:
            return (
                "is leaving, and first sends its queued events and changes for the mirror. Send its"
                " clients to other nodes. If it keeps waiting, see its log and its `zs3 status`."
            )
        if row["leaving"]:
            return (
                f"is leaving, and has up to {row['blocks']} blocks left to hand over. It stops by"
                " itself when the other nodes have all copies of every block. Keep them online."
            )
        return ""

    def _storage_problem(self, row: NodeStatus) -> str:
        """Describe a node that cannot read its blocks or store more. Otherwise, return "".

        The text continues a sentence that begins with the node, as in "... is full"."""
        if row["self"]:
            is_failing = self.log.is_read_only or self.cluster.blocks.failure
            if is_failing or self.overview.block_problem():
                return ""  # `Overview.waiting` reports this fault; do not call the disk full
        elif problem := self.cluster.known[int(row["id"], 16)].hello.get("block_problem"):
            return f"may have lost blocks. {problem}"
        # A small disk stays full however many nodes are added. That is harmless if they have room.
        storage = self.cluster.storage
        with_room = {node for node, room in storage.rooms().items() if room == Room.PLENTY}
        if row["full"] and row["member"] and not storage.is_safe(with_room, storage.staying()):
            return "is full, and too few other nodes have room. Free space on it, or add a node."
        return ""

    def lost_objects(self, limit: int = zs3_dist.BATCH) -> Message:
        """Return the JSON for /_zs3/lost: up to `limit` versions that refer to lost blocks.

        The result names buckets and keys, so it is only for administrators."""
        members = [self.cluster.locate(contact) for contact in self.log.members]
        answers = self.cluster.call_all("lost", {}, members)
        is_truncated = any(answer["truncated"] for answer in answers.values())
        counts = collections.Counter[tuple[str, str, str]]()  # lost blocks per version
        lost_blocks = {block for answer in answers.values() for block in answer["hashes"]}
        for block in sorted(lost_blocks):
            for version in self.log.users(block, limit + 1):  # one extra, to detect truncation
                if version in counts or len(counts) < limit:
                    counts[version] += 1
                else:
                    is_truncated = True
        return {
            "objects": [
                {"bucket": bucket, "key": key, "version_id": version, "lost_blocks": count}
                for (bucket, key, version), count in sorted(counts.items())
            ],
            "truncated": is_truncated,
            "unreachable_nodes": [c.address for c in members if c.node not in answers],
        }
