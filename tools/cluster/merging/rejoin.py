"""Carries out a merge: sends the blocks and commands, saves the rest, and adopts the other log."""

import base64
import contextlib
import functools
import time
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from zs3 import LOG, VersionName, sync
from zs3_dist import (
    HEDGE_SECONDS,
    LEAST_COPIES,
    NOWHERE,
    OPERATION_SECONDS,
    Contact,
    Data,
    Hello,
    LogPoint,
    Message,
    Row,
    Value,
    blocks_of,
    node_hex,
    pack,
    pages,
    parse_contact,
    slices,
)

from ..database.download import Download, require
from ..database.replaceable_log import ReplaceableLog
from ..database.set_aside import INCOMPLETE, write_reason
from ..node.adopting import MERGED, adopt
from ..node.contacts import sender_of
from ..node.phased_cluster import PhasedCluster
from .merge import Merge, SetAside


class Rejoin:
    """Replaces this node's database with another node's, after saving what only this node has.

    It is a part of the job `Joining.join`."""

    def __init__(self, cluster: PhasedCluster) -> None:
        self.cluster = cluster
        self.log = cluster.log
        self.state = cluster.joining
        self.index = Path(self.log.path).parent
        self.download = Download(cluster, "download.db")

    def _adopt(
        self, download: ReplaceableLog, end: LogPoint, reason: str, changes: Sequence[SetAside] = ()
    ) -> None:
        """Replace this node's log, which ends at `end`, with the download, and end the rejoin.

        With a `reason`, the old database and the `changes` are saved for the operator."""
        save = functools.partial(self._save, changes, reason)
        adopt(self.cluster, download, MERGED, end, reason, save)
        self.download.discard()
        self.cluster.start_new_log()
        self.state.hint = ""
        self.state.rejoining = []

    def switch_to(self, answer: Hello) -> None:
        """Contribute this node's changes to another node's log, then adopt that log.

        Raises SlowDown if it is interrupted. The next attempt does not repeat any change."""
        contact = sender_of(answer)
        self.download.update(contact)
        LOG.info("joining the cluster of %s with the objects of this node", contact.address)
        try:
            self.state.merged_versions = 0  # this begins the phase MERGING, which stops clients
            while self.cluster.queued:  # changes that clients have already begun
                time.sleep(HEDGE_SECONDS)
            own_end = self.log.applied
            self.log.verify()  # a row that has disappeared would look like a deletion
            is_other_cluster = answer["cluster"] != self.log.cluster
            if is_other_cluster and len(self.log.members) > 1:
                # Only a single node may move to another cluster, and a second node has just joined.
                self.cluster.end_rejoining()
                self.download.discard()
                return
            set_aside = self._merge(answer)
            reason = f"A merge has set changes aside: {len(set_aside)}. Review changes.jsonl."
            merged = self.download.update(contact)
            self._adopt(merged, own_end, reason if set_aside else "", set_aside)
        finally:
            self.state.merged_versions = None

    def start_over(self) -> None:
        """Replace this node's log with an empty log, so that it can join as a new node.

        The cluster that it was joining has since moved into another cluster. Merging this node's
        outdated metadata would bring back objects that have been deleted since the move."""
        LOG.info("the cluster that this node was joining has moved into another cluster")
        reason = "The cluster that it was joining has moved. Check that your objects exist."
        self.download.discard()
        empty_log = self.download.open()
        # Given a reason, `_adopt` saves the old database for the operator.
        self._adopt(empty_log, self.log.applied, "" if self.cluster.is_empty() else reason)

    def _merge(self, answer: Hello) -> list[SetAside]:
        """Propose this node's changes until none is left. Return what was set aside."""
        contact = sender_of(answer)
        members = list(map(parse_contact, answer["members"]))
        send_blocks = functools.partial(self._send_blocks, members=members)
        now = min(time.time(), answer["time"])  # one clock that is ahead must end no retention
        total = 0
        while True:
            cluster_log = self.download.update(contact)
            merge = Merge(self.log, cluster_log, send_blocks, now)
            total_before_round = total
            with contextlib.closing(merge.commands()) as plan:
                for commands in filter(None, pages(plan)):  # the last page may be empty
                    require(self.propose_to(answer, commands))
                    total += len(commands)
            if total == total_before_round:
                fork = max(0, merge.fork)  # the last shared position is -1 if there is none
                LOG.info("rejoin: contributed %d changes made after entry %d", total, fork)
                return merge.set_aside

    def _find_block(self, block: str) -> Data | None:
        """Return a block from this node, or from any other node that it knows."""
        nodes = {*map(self.cluster.locate, self.cluster.others()), *self.cluster.contacts()}
        own_copy = self.cluster.blocks.get(block)
        return own_copy or self.cluster.storage.fetch_from(block, sorted(nodes))

    def _send_blocks(self, value: Value, members: Sequence[Contact]) -> bool:
        """Copy the blocks of a version to the cluster. Return False if a block cannot be found."""
        storage = self.cluster.storage
        for block in blocks_of(value):
            if (data := self._find_block(block)) is None:
                return False
            copies = min(LEAST_COPIES, len(members))
            targets = storage.ordered(block, members)
            statuses = storage.store_out(block, data, targets, wanted=copies, least=copies)
            stored_count = list(statuses.values()).count(200)
            require(stored_count >= copies)
        self.state.merged_versions = (self.state.merged_versions or 0) + 1
        return True

    def propose_to(self, answer: Hello, commands: Sequence[Message]) -> bool:
        """Propose commands to the sender of the hello response `answer`.

        Retry for OPERATION_SECONDS. Return whether the sender's cluster has applied them."""
        contact = sender_of(answer)
        fields = {
            "cluster": answer["cluster"],
            "leader": node_hex(contact.node),
            "after": NOWHERE,  # says that this node does not have that cluster's log yet
            "commands": commands,
        }
        deadline = self.cluster.clock() + OPERATION_SECONDS
        while "results" not in self.cluster.call("propose", fields, contact):
            if self.cluster.clock() > deadline:
                return False
            time.sleep(HEDGE_SECONDS)
        return True

    def _save(self, changes: Sequence[SetAside], reason: str, directory: Path) -> None:
        """Log the changes that were set aside, and save them with their content. Raises OSError.

        If an object lacks blocks, a node that returns later may have them. The object's other
        blocks must survive until then, so the file INCOMPLETE suspends garbage collection."""
        if not changes:
            return
        missing_blocks = 0
        with open(directory / "changes.jsonl", "wb") as file:
            for number, change in enumerate(changes, 1):
                line = self._save_change(change, directory / f"object-{number}")
                missing_blocks += line.get("missing_blocks", 0)
                file.write(pack(line) + b"\n")
        if missing_blocks:
            reason += (
                " Some objects lack blocks, so start the other former nodes if you can."
                " No garbage is collected while you keep these files."
            )
            write_reason(directory, reason)
            (directory / INCOMPLETE).touch()
        sync(*directory.iterdir(), directory, directory.parent)
        for bucket, key, what, why, _ in changes:
            LOG.warning("rejoin: bucket %r, key %r: set aside %s: %s", bucket, key, what, why)
        LOG.warning("rejoin: %d changes were set aside in %s", len(changes), directory)

    def _save_change(self, change: SetAside, path: Path) -> Message:
        """Return the line of changes.jsonl that describes a change that was set aside.

        If the change names a version, also write its data to `path`, with zeros in place of any
        missing blocks."""
        line: Message = {"bucket": change.bucket, "key": change.key}
        line |= {"change": change.what, "reason": change.reason}
        if not change.name:
            return line
        row = self.log.find(change.bucket, change.key, VersionName(change.name).id)
        value = cast(Row, row).value
        missing = 0
        with open(path, "wb") as file:
            file.write(base64.b64decode(value.get("inline", "")))
            for block, _, size in slices(value.get("blocks", ()), 0, value["info"]["size"]):
                if (data := self._find_block(block)) is None:
                    missing += 1
                    data = bytes(size)
                file.write(data)
        return line | {"file": path.name, "missing_blocks": missing, "metadata": value["info"]}
