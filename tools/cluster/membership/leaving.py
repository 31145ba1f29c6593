"""Hands a node's data over to the other members, and ends its membership."""

import argparse
import enum
import itertools
import math
import os
import time
from pathlib import Path

import zs3_dist
from zs3 import LOG, warn_once
from zs3_dist import (
    PROBE_SECONDS,
    SKIP_SECONDS,
    Contact,
    Message,
    PeerState,
    ids,
    message,
    node_hex,
)

from ...server.storage.queues import MESSAGE_NAME, Outbox
from ..database.set_aside import may_be_only_copy
from ..managed.job import Job
from ..managed.store import ManagedStore
from ..node.contacts import members_of
from ..node.members import LEFT, note_id
from ..node.phased_cluster import PhasedCluster
from ..status.overview import HAS_LEFT
from .forgetting import HANDED_OVER

HAS_NOT_LEFT = "this node has not left its cluster: start it again, and keep its disk"
LINGER_SECONDS = 3.0  # for which a node that has left can still tell `zs3 nodes remove` so

# The queues in .watch only serve connections, which end with the process anyway.
WITHOUT_QUEUES = (".cas", ".index", ".tmp", ".watch", ".zfs")


class Stage(enum.StrEnum):
    """How far a departure has come. The setting "departure" has the node's ID and these values."""

    NONE = ""
    ORDERED = "ordered"
    HANDED_OVER = "handed over"
    LEFT = "left"


def ordered_stage(cluster: PhasedCluster) -> Stage:
    """Return the stored stage of a departure that `zs3 nodes remove` has ordered."""
    node, _, stage = cluster.log.meta("departure").partition(" ")
    # A copy of a leaving node's directory starts over with a new ID.
    return Stage(stage) if node == node_hex(cluster.own.node) else Stage.NONE


def store_stage(cluster: PhasedCluster, stage: Stage) -> None:
    """Store the stage of an ordered departure, so that no restart undoes it."""
    cluster.log.flush(departure=stage and f"{node_hex(cluster.own.node)} {stage}")


@message("hand_over", {"is_wanted": bool})
def on_hand_over(cluster: PhasedCluster, _: Contact, fields: Message) -> Message:
    """Begin or cancel this node's departure.

    It is never too late to cancel: if "leave" is still committed, this node joins again."""
    state = cluster.joining
    with cluster.log.lock:  # see `Departure._reach`
        if fields["is_wanted"] != bool(ordered_stage(cluster)):
            store_stage(cluster, Stage.ORDERED if fields["is_wanted"] else Stage.NONE)
            state.leaves = fields["is_wanted"] or state.forgets_itself
            state.has_handed_over = state.has_handed_over and state.leaves
            cluster.changed_state(cluster.own.node)  # each of its blocks may belong elsewhere now
            LOG.warning("this node is %s its cluster", "leaving" if state.leaves else "staying in")
    return {"leaves": state.leaves}


def unsent_queues(data_directory: str) -> list[str]:
    """Return the directories in which a `zs3.Outbox` has messages. Raises OSError.

    No other node sends them. It does not matter whether their extension is loaded."""
    root = Path(data_directory)
    # Messages can wait in memory, or as files in a hidden directory or its subdirectories.
    unsent = {path for path in map(Path, Outbox.waiting.copy()) if path.is_relative_to(root)}
    for hidden in root.glob(".*"):
        if hidden.is_dir() and hidden.name not in WITHOUT_QUEUES:
            for directory in [hidden, *filter(Path.is_dir, hidden.iterdir())]:
                if any(map(MESSAGE_NAME.fullmatch, os.listdir(directory))):
                    unsent.add(directory)
    return sorted(str(directory.relative_to(root)) for directory in unsent)


class Departure(Job):
    """A background job that ends this node's membership.

    `zs3 nodes remove` orders that until it is canceled. The node's own ID in --forget orders it
    only until the node starts without that option.

    The node's copies do not count, so `Housekeeping` makes new copies, and deletes each block here
    once the other nodes have verified theirs. This job only waits for that, and for the queues."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.state = store.cluster.joining
        # Each member that was asked to verify its metadata, and whether it has done so.
        self._verified: dict[int, bool] = {}
        self._rest_until = -math.inf  # before this time, block copies are not counted again
        self._count_seconds = 0.0  # how long the last count took
        self._logged = -math.inf  # when the progress was last logged
        self.state.leaves = self.state.forgets_itself
        if self.state.leaves:
            args.unfinished = HAS_NOT_LEFT  # the error to report if the server stops too early
        self._resume(ordered_stage(self.cluster))
        store.jobs.append((self.depart, PROBE_SECONDS))

    def _resume(self, stage: Stage) -> None:
        """Continue a departure that was ordered before this process started."""
        if stage is Stage.LEFT and self.cluster.own.node in self.log.member_ids:
            store_stage(self.cluster, Stage.NONE)  # it has rejoined while it ran release 2.0.0
        elif stage:
            self.state.leaves = stage is not Stage.LEFT or self.state.forgets_itself
            self.state.has_handed_over = stage is not Stage.ORDERED
            if not self.state.leaves:
                LOG.warning("%s", HAS_LEFT)

    def _reach(self, stage: Stage) -> bool:
        """Record a stage. Return False if the departure has just been canceled."""
        with self.log.lock:
            if not self.state.leaves:
                return False
            if ordered_stage(self.cluster):
                store_stage(self.cluster, stage)
            if self.state.forgets_itself:  # see `Forgetting._read_option`
                option = self.args.forget
                texts = {Stage.HANDED_OVER: option + HANDED_OVER, Stage.LEFT: option}
                self.log.flush(forget=texts.get(stage, ""))
            self.state.leaves = stage in (Stage.ORDERED, Stage.HANDED_OVER)
            self.state.has_handed_over = stage in (Stage.HANDED_OVER, Stage.LEFT)
        return True

    def depart(self) -> None:
        """Take the next step towards leaving the cluster.

        The node waits until the other members have its data (the *handover*), and then proposes
        "leave". It stops once the other members know that it has left."""
        cluster = self.cluster
        # `_verified` records which members have verified their metadata. Those checks must be
        # recent, so they start over after any run that does not reach `_others_have_verified`.
        previous_results = self._verified
        self._verified = {}
        # `to_forget` has only the other nodes in --forget, which are removed first.
        if not self.state.leaves or cluster.requests.to_forget or cluster.is_withdrawn():
            return
        self.state.unsent = unsent_queues(self.args.data_dir)
        if cluster.own.node not in self.log.member_ids:
            # If the others removed this node before it handed its data over, it must join again.
            if self.state.has_handed_over and self._is_known_to_have_left():
                self._stop_or_return()
        elif not cluster.others():
            self._stay_alone()
        elif any(map(may_be_only_copy, cluster.audit.saved)):
            warn_once("this node leaves once you have dealt with its saved files: see `zs3 status`")
        elif self._must_wait():
            self._log_progress()
        # Record the handover first, so that the node does not join again after a crash.
        elif self._others_have_verified(previous_results) and self._reach(Stage.HANDED_OVER):
            own = node_hex(cluster.own.node)
            cluster.submit("leave", id=note_id(own, LEFT), nodes=[own])

    def _stay_alone(self) -> None:
        """End the departure, because no other member is left."""
        obstacle = "the only node of a cluster cannot leave"
        self._reach(Stage.NONE)
        if self.state.forgets_itself:
            self.state.hint = f"--forget was not applied: {obstacle}. Restart it to try again."
        LOG.error("%s", self.state.hint or obstacle)

    def _stop_or_return(self) -> None:
        """Stop the server now that this node has left, or return to the cluster if work remains.

        A `zs3.Outbox` may have queued a message at the last moment. Sending the message may need an
        object, which only a member can read."""
        if self.state.unsent:
            self._reach(Stage.ORDERED)  # `Joining` then makes this node a member again
            return
        if not self._reach(Stage.LEFT):
            return
        self.args.unfinished = ""  # stopping the server no longer counts as a failure
        LOG.warning("this node has left its cluster, and the other nodes have its blocks")
        if self.cluster.requests.is_followed:
            time.sleep(LINGER_SECONDS)
        if self.args.stop_server:
            self.args.stop_server()

    def _log_progress(self) -> None:
        if self.cluster.clock() - self._logged >= SKIP_SECONDS:
            self._logged = self.cluster.clock()
            text = "leaving: up to %d blocks (%d MiB) are left to hand over"
            LOG.info(text, self.cluster.blocks.count, self.cluster.blocks.total_bytes >> 20)
            if self.state.unsent:
                LOG.info(
                    "leaving: waiting for the queues in %s. To discard their messages, restart"
                    " this node without their extensions, and delete those directories.",
                    ", ".join(self.state.unsent),
                )

    def _must_wait(self) -> bool:
        """Return whether messages or blocks are left, or the others are not all connected."""
        cluster = self.cluster
        if self.state.unsent or not cluster.other_voters():
            return True
        if cluster.absent() or cluster.broken_links():
            return True
        return self._has_needed_blocks() or not self._others_have_all_copies()

    def _has_needed_blocks(self) -> bool:
        """Return whether an object, or an upload on any node, may need a block on this disk."""
        self.cluster.refresh()  # apply every acknowledged change first
        blocks = (block for block, _ in self.cluster.blocks.walk())
        while batch := list(itertools.islice(blocks, zs3_dist.BATCH)):
            if any(map(self.log.used, batch)):  # an object refers to a block
                return True
            if self.cluster.storage.unneeded(batch) != batch:  # a member needs some, or is silent
                return True
        return False

    def _others_have_all_copies(self) -> bool:
        """Return whether the nodes that stay have enough copies of every referenced block.

        This node may seem to have no blocks left only because a read error hides them, so ask the
        other nodes. That is slow: after a failed check, return False for a while without asking."""
        began = self.cluster.clock()
        if began < self._rest_until:
            return False
        blocks = self.log.used_blocks()
        while batch := list(itertools.islice(blocks, zs3_dist.BATCH)):
            holders = self.cluster.storage.have(batch, touch=False)
            staying = self.cluster.storage.staying()
            if not all(self.cluster.storage.is_safe(nodes, staying) for nodes in holders.values()):
                # Spend about a tenth of the time checking. Use the shorter of the last two
                # durations, or one wait for a hanging disk could postpone the next check for hours.
                seconds = self.cluster.clock() - began
                self._rest_until = began + 10 * min(seconds, self._count_seconds)
                self._count_seconds = seconds
                return False
        return True

    def _others_have_verified(self, verified: dict[int, bool]) -> bool:
        """Ask all other members to verify their metadata. Return whether they have done so.

        `verified` has the members that were already asked, and whether each has finished. The
        result is also False if this node cannot leave, or if one member cannot reach another."""
        cluster = self.cluster
        others = cluster.others()
        unasked = [contact for contact in others if contact.node not in verified]
        for node in cluster.call_all("check_files", {}, unasked):
            verified[node] = False
        for node in cluster.hello(others):
            if self._has_verified(cluster.known[node], was_asked=node in verified):
                verified[node] = True
        self._verified = verified  # `depart` passes these results back at its next run
        have_all_finished = all(verified.get(node) for node in ids(others))
        return have_all_finished and bool(cluster.others()) and not cluster.broken_links()

    def _has_verified(self, peer: PeerState, was_asked: bool) -> bool:
        """Return whether a member has finished its check, and has the same intact metadata."""
        repair = peer.report.get("repair")
        has_finished = was_asked and repair is not None and not repair["running"]
        return has_finished and peer.is_in_step and peer.report.get("metadata", "ok") == "ok"

    def _is_known_to_have_left(self) -> bool:
        """Return whether all responding voters have applied this node's removal, and have a quorum.

        Until then, they may need this node in order to apply the removal."""
        own = node_hex(self.cluster.own.node)
        answers = self.cluster.hello(self.cluster.other_voters())
        aware = [node for node, answer in answers.items() if own not in members_of(answer)]
        # This log lacks the voters that have joined since this node left, so also believe a voter
        # that reports that a majority shares its log.
        has_quorum = self.log.is_quorum(aware) or any(a.get("majority") for a in answers.values())
        return len(aware) == len(answers) and has_quorum
