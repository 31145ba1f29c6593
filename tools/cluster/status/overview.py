"""Whether this node is ready and complete, for its health checks and its hello responses."""

import math
from collections.abc import Collection, Iterator

import zs3
import zs3_dist
from zs3_dist import (
    CONNECT_SECONDS,
    ENTRY_ROOM_BYTES,
    LEAST_COPIES,
    OTHER_RELEASE,
    REPORT_SECONDS,
    SKIP_SECONDS,
    SLOW_FLUSH_SECONDS,
    SLOW_SECONDS,
    Contact,
    PeerState,
    RepairReport,
    Report,
    Room,
    ScrubReport,
    applied_index,
    fraction,
    ids,
    needs_space,
    node_hex,
)

from ..node.contacts import addresses_of, describe_nodes, members_of
from ..node.members import may_become_voter
from ..node.phased_cluster import PhasedCluster, phase_of
from ..node.phases import Phase

FORGET_ADVICE_SECONDS = 180.0  # silence after which an error message suggests a removal
RECOVERY_GUIDE = "docs/cluster/recovery.md"
HAS_LEFT = (
    "This node has left its cluster: stop it once the others are complete. To add it again, start"
    " it with an empty data directory."
)


class Overview:
    """Says whether this node is ready and complete, and if it is not, what to do."""

    def __init__(self, cluster: PhasedCluster) -> None:
        self.cluster = cluster
        self.log = cluster.log
        self.watched_at = -math.inf  # when a health check or an operator last asked for the status
        self._members_at_start = set(self.log.member_ids)

    def advice(
        self,
        missing: Collection[Contact],
        replaced: Collection[Contact] = (),
        suggests_forget: bool = False,
    ) -> str:
        """Name the nodes that must respond again, and tell the operator what to do.

        `replaced` are nodes that have lost their disks. They are named only if no other node is
        missing. A short silence is usually a restart or an overload, so a removal is suggested only
        after FORGET_ADVICE_SECONDS, or with `suggests_forget`."""
        if advice := self._advice_if_any_runs(missing):
            return advice
        gone = [*missing, *replaced]
        if not gone:
            return ""
        forget = f"{self.how_to_remove(gone)}."
        if not missing:
            return (
                f"Running without the previous metadata: {describe_nodes(replaced)}. If you still"
                " have the previous data directory, or a backup, use it. Otherwise, you can"
                " continue with what the other nodes have, which may lack changes that were"
                f" acknowledged: {forget}"
            )
        them = "it" if len(missing) == 1 else "them"
        advice = (
            f"Unreachable cluster nodes: {describe_nodes(missing)}. Start {them} again, or restore"
            " the network connection."
        )
        if suggests_forget or all(map(self.may_be_lost, gone)):
            advice += f" If you have lost {them} permanently, and not just the connection, {forget}"
        return advice

    def how_to_remove(self, lost: Collection[Contact]) -> str:
        """Return the end of a sentence that says how to remove nodes that are lost."""
        names = sorted(map(node_hex, ids(lost)))
        if self.has_quorum():
            return "run " + " and ".join(f"`zs3 nodes remove {name[:8]}`" for name in names)
        return f"restart a remaining node with --forget={','.join(names)}"

    def _advice_if_any_runs(self, missing: Collection[Contact]) -> str:
        """Explain why missing nodes that are running do not respond. Return "" if none runs."""
        sentences = []
        stopped = []
        for contact in sorted(missing):
            if obstacle := self.obstacle(contact):
                sentences.append(f"Node {contact.address} is running, but {obstacle}.")
            else:
                stopped.append(contact.address)
        if sentences and stopped:
            sentences.append(f"Unreachable cluster nodes: {', '.join(sorted(stopped))}.")
        return " ".join(sentences)

    def obstacle(self, contact: Contact) -> str:
        """Return why a node that is known to be running does not respond, or ""."""
        peer = self.cluster.known[contact.node]
        if peer.is_incompatible and peer.refuses:
            return OTHER_RELEASE
        return self.cluster.peers.routes[self.cluster.locate(contact).address].obstacle

    def may_be_lost(self, contact: Contact) -> bool:
        """Return whether a node has been silent for long, and no other member reaches it either."""
        is_long_silent = self.cluster.silence_seconds(contact) >= FORGET_ADVICE_SECONDS
        return is_long_silent and not self.members_that_reach(contact)

    def members_that_reach(self, contact: Contact) -> list[Contact]:
        """Return the other members that have not missed a node, as far as they have said."""
        name = node_hex(contact.node)
        answers = {each: self.cluster.known[each.node].hello for each in self.cluster.responsive()}
        return [
            member
            for member, answer in answers.items()
            if answer and name in members_of(answer) and name not in answer["silent"]
        ]

    def slow_links(self) -> list[str]:
        """Return the addresses of the members to or from which data has recently moved slowly."""
        routes = self.cluster.peers.routes
        return [
            contact.address
            for contact in self.cluster.others()
            if any(lane.is_slow() for lane in routes[contact.address].lanes.copy().values())
        ]

    def slowness(self, with_links: bool = True) -> Iterator[str]:
        """Name the slow disks and links that this node knows of."""
        cluster = self.cluster
        answers = {other.address: cluster.known[other.node].hello for other in cluster.responsive()}
        answers[cluster.own.address] = {
            "has_slow_disk": cluster.disk.is_slow(),
            "slow_links": self.slow_links(),
        }
        slow_disks = [address for address, answer in answers.items() if answer.get("has_slow_disk")]
        for address in slow_disks:
            yield (
                f"Node {address} has a slow disk: many flushes take more than"
                f" {SLOW_FLUSH_SECONDS} s. Check that disk and its load."
            )
        for address, answer in answers.items():
            # A slow disk makes the links to its node look slow too.
            others = [other for other in answer.get("slow_links", ()) if other not in slow_disks]
            if with_links and others:
                yield f"Node {address} has a slow link to {', '.join(others)}, so data is queued."

    def has_quorum(self) -> bool:
        """Return whether the members that take part are a quorum."""
        present = self.log.member_ids - ids(self.cluster.absent())
        return self.log.is_quorum(present, self.cluster.nodes_with_amnesia())

    def quorum_problem(self, suggests_forget: bool = False) -> str:
        """Return why the members that take part are not a quorum, or "". See `advice`."""
        cluster = self.cluster
        if not self.log.members or self.has_quorum():
            return ""
        absent = cluster.absent()
        # An absent member is either silent, or responds but cannot take part.
        silent = set(cluster.silent())
        diverged = [c for c in absent if c not in silent and cluster.known[c.node].has_other_log]
        awaited = ids(silent) - cluster.requests.to_forget  # silent, and not named in --forget
        if diverged and not awaited:
            return (
                f"These nodes have a different log: {addresses_of(diverged)}. If this"
                " persists, stop them, and restart this node with"
                f" --forget={','.join(node_hex(c.node) for c in [*diverged, *sorted(silent)])}."
                " When you start them again, they merge their changes."
            )
        if not silent:
            return f"Waiting for {addresses_of(absent)} to catch up." if absent else ""
        if self.log.voters <= cluster.requests.to_forget:
            return "--forget cannot remove all voters. Start a voter, or restore it from a backup."
        if not awaited:
            return f"Removing the nodes of --forget, unless one responds in {SKIP_SECONDS:.0f} s."
        replaced = set(filter(cluster.is_replaced, silent))
        return self.advice(silent - replaced, replaced, suggests_forget)

    def disk_problem(self) -> str:
        """Return why this node's disk keeps it from applying changes, or ""."""
        address = self.cluster.own.address
        if self.cluster.disk.hangs():
            return f"The disk of {address} hangs. Check that disk, and use the other nodes."
        if failure := self.log.failure or self.cluster.blocks.failure:
            return (
                f"The disk of {address} accepts no changes: {failure}. If this persists, free"
                " space on that disk or repair it."
            )
        wanted = self.cluster.blocks.wanted_bytes
        if wanted and self.cluster.awaits_snapshot():
            return f"{address} {needs_space(wanted)}."
        return ""

    def block_problem(self, only_if_writes_fail: bool = False) -> str:
        """Return why this node cannot tell which blocks it has, or "".

        With `only_if_writes_fail`, ignore an error from the last search for block files, and only
        test whether the directory .cas is accessible."""
        reason = "" if only_if_writes_fail else self.cluster.audit.file_error
        try:
            self.cluster.blocks.space()  # this fails if .cas is inaccessible
        except OSError as error:
            reason = error.strerror or str(error)
        if not reason:
            return ""
        return (
            f"The blocks of {self.cluster.own.address} cannot be read: {reason}. See that"
            " node's log, check its disk and its directory .cas, and restart it."
        )

    def withdrawal(self) -> str:
        """Return why this node neither serves nor votes, or ""."""
        joining = self.cluster.joining
        reasons = {
            Phase.STOPPED: joining.stop_reason,
            Phase.MERGING: f"Copying objects: {joining.merged_versions} so far",
            Phase.CORRUPTED: (
                f"The metadata of {self.cluster.own.address} is corrupted: {self.log.damage}."
                f" {self.cluster.recovery.advice or 'The node is repairing it.'} {joining.hint}"
            ),
            Phase.CHECKING: f"This node is checking its metadata. {joining.hint}",
            Phase.REJOINING: (
                f"This node is catching up with the cluster at {', '.join(joining.rejoining)}."
                f" {joining.hint}"
            ),
        }
        return reasons.get(phase_of(self.cluster), "").strip()

    def waiting(self) -> str:
        """Return this node's most urgent problem and what to do about it, or ""."""
        cluster = self.cluster
        if cluster.is_withdrawn():
            return self.withdrawal()
        if cluster.has_left():  # what it knows about the cluster is out of date
            return HAS_LEFT
        return (
            cluster.upgrade.obstacle()
            or self.disk_problem()
            or self.quorum_problem()
            or cluster.joining.hint
            or self.block_problem()
            or ("" if cluster.blocks.has_room() else f"The disk of {cluster.own.address} is full.")
        )

    def metadata_state(self) -> str:
        """Return "ok", "unchecked", "diverged" or "corrupted"."""
        audit = self.cluster.audit
        if self.log.damage:
            return "corrupted"
        if not self.cluster.has_verified_metadata() or audit.is_rechecking or self.log.is_suspect:
            return "unchecked"
        return "diverged" if self.cluster.differing() else "ok"

    def report(self) -> Report:
        """Return this node's row of the cluster status, which is sent with each hello response."""
        cluster = self.cluster
        try:
            free, total = cluster.blocks.space()
        except OSError:  # the method `waiting` reports disk problems
            free = None
            total = None
        # Read this before the block counts, or a repair could appear finished with outdated counts.
        repair = self._repair_report()
        health = cluster.health
        addresses = [cluster.locate(contact).address for contact in cluster.others()]
        return {
            "version": zs3.VERSION,
            "free_bytes": free,
            "total_bytes": total,
            "full": cluster.blocks.room() != Room.PLENTY,
            "blocks": cluster.blocks.count,
            "bytes": cluster.blocks.total_bytes,
            "under_replicated_blocks": len(health.under_replicated),
            "unavailable_blocks": len(health.unavailable),
            "lost_blocks": len(health.lost),
            "unreferenced_blocks": len(health.unreferenced) or int(bool(health.untracked)),
            "metadata": self.metadata_state(),
            "saved": cluster.audit.saved,
            "zone": cluster.joining.zone,
            "leaving": cluster.joining.leaves,
            "unsent_queues": len(cluster.joining.unsent),
            "encryption": cluster.peers.transport.report(addresses),
            "repair": repair,
            "scrub": self._scrub_report(),
        }

    def _repair_report(self) -> RepairReport:
        """Describe the search for blocks with too few copies. "running" includes pending work."""
        cluster = self.cluster
        # These count the requests to check the block files: those made, and those completed.
        wants_file_check = cluster.requests.file_checks != cluster.audit.file_checks
        is_pending = wants_file_check or cluster.storage.needs_repair()
        return {
            "running": is_pending or cluster.health.progress is not None,
            "progress": cluster.health.progress or (0.0 if is_pending else 1.0),
            "queued_blocks": len(cluster.blocks.unchecked),
            "copied_blocks": cluster.counts["repairs"],
        }

    def _scrub_report(self) -> ScrubReport:
        """Describe the running pass of `Scrub`, or else its last pass."""
        scrub = self.cluster.scrub
        is_running = scrub.after is not None  # `after` is the last block that the pass verified
        next_start = None
        if not is_running and scrub.finished is not None:
            next_start = scrub.finished + scrub.interval
        return {
            "running": is_running,
            "progress": fraction(scrub.after or "") if is_running else 1.0,
            "checked_blocks": scrub.checked,
            "corrupted_blocks": scrub.corrupted,
            "repaired_blocks": scrub.repaired,
            "last_finished": scrub.finished,
            "next_start": next_start,
        }

    def is_complete(self) -> bool:
        """Return whether this node has verified its metadata and all copies of its blocks."""
        health = self.cluster.health
        # A write can be acknowledged while its last copy is still being sent.
        has_slow_transfer = any(
            self.cluster.peers.lane(contact, lane_name).busy_seconds() > SLOW_SECONDS
            for contact in self.cluster.others()
            for lane_name in ("store", "store_small")
        )
        is_at_risk = health.under_replicated or health.unavailable or health.lost
        return (
            self.cluster.is_member()
            and self.metadata_state() == "ok"
            and not self.cluster.is_leaving()
            and not (self.disk_problem() or self.block_problem())
            and not (self.is_copying() or self.cluster.storage.needs_repair())
            and not (has_slow_transfer or is_at_risk)
        )

    def is_copying(self) -> bool:
        """Return whether this node has blocks to check, or copies to make that it can make now."""
        cluster = self.cluster
        # After a crash or a failed flush, blocks are `doubted` until they have been read back.
        # `health` has the result of the last check, and `needs_repair` asks if another is due.
        # While a node is absent, each upload may be a suspect, so those checks would never end.
        is_due = cluster.storage.needs_repair(counts_suspects=not cluster.absent())
        return bool(cluster.blocks.doubted or is_due or cluster.health.lacks_copies)

    def copy_problem(self, needs_all_copies: bool) -> str:
        """Return why blocks may still be waiting for copies, or "".

        Lost blocks do not count, because waiting cannot bring them back. All nodes do count: a new
        node has a new ID, so the blocks of the node that it replaces may now belong elsewhere."""
        cluster = self.cluster
        absent = cluster.absent()
        peers = {each: cluster.known[each.node] for each in cluster.others() if each not in absent}
        # A response from before the last change of the members says nothing about their blocks.
        busy = [
            c for c, p in peers.items() if p.is_copying or p.hello.get("epoch") != self.log.epoch
        ]
        if self.is_copying():
            busy.append(cluster.own)
        if busy:
            return f"Blocks are still being checked or copied on {addresses_of(busy)}."
        for report in self.report(), *(peer.report for peer in peers.values()):
            if report["unavailable_blocks"]:
                return "Some blocks have no reachable copy. Start the nodes that are offline."
            if needs_all_copies and report["under_replicated_blocks"]:
                return "Some blocks have too few copies. See `zs3 status`."
        return ""

    def seat_problem(self) -> str:
        """Return why this node does not vote although the cluster may need its vote, or ""."""
        cluster = self.cluster
        if self.log.has_amnesia:
            return "This node does not vote until it has caught up with the other nodes."
        if cluster.own.node in self.log.voters:
            return ""
        # This node may be meant to replace an absent voter, even if no seat is free for it yet.
        if absent := [contact for contact in cluster.absent() if contact.node in self.log.voters]:
            return self._advice_if_any_runs(absent) or (
                f"This node does not vote, and waits for absent voters: {addresses_of(absent)}."
                " Start them, or wait until they have caught up. If you have lost them permanently,"
                f" {self.how_to_remove(absent)}."
            )
        is_wanted = may_become_voter(self.log, cluster.own.node)
        return "This node is about to become a voter." if is_wanted else ""

    def fill_problem(self) -> str:
        """Return why this node has not yet taken its place in the cluster, or ""."""
        # Until this node has taken a lost voter's seat, one more loss could end the quorum. While
        # a node is absent, the remaining nodes may be too few for all copies.
        return self.seat_problem() or self.copy_problem(needs_all_copies=not self.cluster.absent())

    def removal_problem(self) -> str:
        """Return a sentence about a member that may have continued without this node, or ""."""
        self.cluster.late_writes.notice_pause()  # a paused node may have been removed
        for contact in self.cluster.responsive():
            peer = self.cluster.known[contact.node]
            # A peer's own call makes it responsive, but only its hello response tells of a removal.
            if peer.hello:
                is_unconfirmed = peer.asked < self.cluster.disk.stalled
            else:  # a node that has joined since must not take this node out of service
                is_unconfirmed = contact.node in self._members_at_start
            if is_unconfirmed:
                return f"{contact.address} has not confirmed yet that this node is still a member."
            # A member that is merely behind may not know yet that this node has joined again.
            if peer.hello.get("forgot") and (
                peer.has_other_log or applied_index(peer.hello) > self.log.applied.position
            ):
                return f"This node was removed by {contact.address}, and has not rejoined yet."
        return ""

    def membership(self) -> str:
        """Return the IDs of the cluster and this node, which decide which blocks it should have."""
        return f"{self.log.cluster} {node_hex(self.cluster.own.node)}"

    def voters_that_miss_this_node(self) -> list[Contact]:
        """Return the voters that respond, but are not known to reach this node in turn."""
        cluster = self.cluster

        def misses_this_node(peer: PeerState) -> bool:
            # Right after a restart, a peer may not have tried this node's address again.
            has_tried = peer.has_called or peer.asked > cluster.started + REPORT_SECONDS
            return not has_tried or node_hex(cluster.own.node) in peer.hello.get("silent", ())

        voters = (contact for contact in cluster.responsive() if contact.node in self.log.voters)
        return [contact for contact in voters if misses_this_node(cluster.known[contact.node])]

    def unready_reason(self) -> str:
        """Return why this node cannot serve both reads and writes, or ""."""
        if not self.cluster.may_serve():
            return self.waiting() or "This node has not joined a cluster yet."
        if problem := self.disk_problem() or self.block_problem(only_if_writes_fail=True):
            return problem
        if problem := self.quorum_problem():
            # With two voters, each has every committed entry, so reads need no quorum.
            failing = "writes" if len(self.log.voters) == 2 else "all requests"
            return f"The cluster has no quorum, so {failing} fail. {problem} See {RECOVERY_GUIDE}."
        if 2 * len(self.voters_that_miss_this_node()) > len(self.log.voters):
            return self.cluster.joining.address_problem or (
                f"Most voting nodes have not reached this node at {self.cluster.own.address}. If"
                " this persists, check --advertise, DNS and the firewall."
            )
        if self._is_behind():
            return "This node is still catching up with the other nodes."
        clocks = self.cluster.clocks
        clocks.look()
        if not (clocks.was_confirmed or clocks.differing()):
            return "This node has not compared its clock with the other nodes' clocks yet."
        return clocks.refusal()

    def _is_behind(self) -> bool:
        """Return whether this node lacks more entries than the usual delay explains."""
        cluster = self.cluster
        applied = self.log.applied.position
        voters = [cluster.known[contact.node] for contact in cluster.other_voters()]
        indexes = [peer.last_index for peer in voters if peer.responded and peer.has_same_log]
        newest = max(indexes, default=0)
        is_far_behind = newest > applied + zs3_dist.BATCH
        if is_far_behind or cluster.awaits_snapshot():
            return True
        # A small gap is normal, unless a committed entry has been missing for too long.
        committed, known_since = cluster.due  # a position that a peer is known to have committed
        lacks_committed_entry = applied < committed <= newest
        is_overdue = lacks_committed_entry and cluster.clock() - known_since > CONNECT_SECONDS
        return is_overdue and newest > applied + 1  # the newest entry may not be committed yet

    def maintenance_reason(self) -> str:
        """Return why the cluster would serve clients less well without this node, or ""."""
        if self.log.replicas == 1 and self.cluster.blocks.count:
            return "This cluster has --replicas=1, so no other node has the blocks of this node."
        cluster = self.cluster
        with_room = {node for node, room in cluster.storage.rooms().items() if room != Room.NONE}
        with_room -= ids(cluster.absent())
        least = min(LEAST_COPIES, self.log.replicas)
        others_suffice = len(with_room - {cluster.own.node}) >= least
        if problem := self.needed_for_quorum():
            return problem
        if len(with_room) >= least and not others_suffice:
            return "Too few other nodes have free space for uploads. Free space, or add a node."
        # Once no node is copying, a block that lacks a copy is on every node that has room.
        return self.copy_problem(needs_all_copies=not others_suffice)

    def needed_for_quorum(self) -> str:
        """Return why stopping this node would leave the cluster without a majority, or ""."""
        cluster = self.cluster
        voters = self.log.voters
        if not voters:
            return ""  # this node is not part of any cluster
        other_voters = ids(cluster.other_voters())
        remaining = other_voters - ids(cluster.absent()) - cluster.nodes_with_amnesia()
        # A voter is also unavailable if another voter cannot reach it.
        remaining -= {
            target.node for source, target in cluster.broken_links() if source.node in voters
        }
        # In an idle cluster, a voter without space is not absent, because nothing has failed yet.
        full = list(filter(self._lacks_room_for_entry, cluster.other_voters()))
        remaining -= ids(full)
        needed = len(voters) // 2 + 1
        if len(remaining) >= needed:
            return ""
        advice = f" Free space on {addresses_of(full)}." if full else ""
        return (
            f"Without this node, only {len(remaining)} of {len(voters)} voting nodes are available,"
            f" and the cluster needs {needed}.{advice}"
        )

    def _lacks_room_for_entry(self, contact: Contact) -> bool:
        free = self.cluster.known[contact.node].report.get("free_bytes")
        return free is not None and free < ENTRY_ROOM_BYTES
