"""Gives up copies of blocks when a full disk would keep a node from applying the log."""

import argparse
import itertools
import os

import zs3_dist
from zs3 import warn_once
from zs3_dist import (
    DISK_FULL,
    MESSAGE_BYTES,
    PROBE_SECONDS,
    RESERVED_BYTES,
    VERIFIED_AT_ONCE,
    Contact,
    Room,
    node_hex,
)

from ..database.free_space import SPARE_BYTES
from ..database.set_aside import new_aside_directory, saved_files
from ..managed.job import Job
from ..managed.store import ManagedStore


class Reclaim(Job):
    """A background job that keeps this node's disk from blocking the log.

    Every node stores all metadata, so the metadata has priority: when it has used up half of the
    reserve, the node gives up blocks that other nodes hold."""

    REASON = "Its disk was full, so it gave up copies of blocks. Add disk space, or delete objects."

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.blocks = store.cluster.blocks
        self._after = ""  # the last block that was considered
        # Whether to keep a block whose other copies are all in one zone.
        self._keeps_zones_spread = True
        self._is_reported = True  # False until the status shows newly given-up blocks
        store.jobs.append((self.reclaim, PROBE_SECONDS))

    def reclaim(self) -> None:
        """Make room for the metadata if necessary, and notice when the disk works again."""
        log = self.log
        if missing_bytes := self._missing_bytes():
            self._give_up(missing_bytes)  # deletes blocks of which other nodes have copies
            if log.failure:
                log.checkpoint("TRUNCATE")  # frees the space of the write-ahead log
        log.is_read_only = not os.access(self.index, os.W_OK)
        if log.is_read_only:
            log.failure = "it is read-only"
            return
        # Test the disk with a harmless write, unless a new entry is about to test it anyway.
        if log.failure and not self._expects_entry():
            log.flush(term=log.term, node=node_hex(self.cluster.own.node))  # raises if it fails
            log.failure = ""
        # `_is_reported` is False after blocks were deleted. To tell the operator, create one
        # set-aside directory with REASON, because the status shows the reason of each directory.
        if not self._is_reported:
            if all(saved["reason"] != self.REASON for saved in saved_files(self.index.parent)):
                new_aside_directory(self.index, self.REASON)
            self._is_reported = True
        # Recreate the spare file, which a node deletes in order to start on a full disk.
        if not (self.index / "spare").exists() and self.blocks.has_room():
            # Random bytes take up space even on a file system that compresses.
            (self.index / "spare").write_bytes(os.urandom(SPARE_BYTES))

    def _expects_entry(self) -> bool:
        """Return whether a voter has an entry that this node is about to fetch."""
        cluster = self.cluster
        indexes = [cluster.known[voter.node].last_index for voter in cluster.other_voters()]
        return cluster.is_member() and max(indexes, default=0) > self.log.applied.position

    def _missing_bytes(self) -> int:
        """Return how many bytes this node must free, or 0 if it has enough space."""
        free, _ = self.blocks.space()
        # A snapshot or a repair may be waiting for space on top of the reserve.
        if wanted := self.blocks.wanted_bytes:
            missing = RESERVED_BYTES + wanted + 1 - free  # the free space must exceed the sum
            if missing > 0 and self._could_free(missing):
                return missing
        if free < RESERVED_BYTES // 2:
            return RESERVED_BYTES - free  # restore the whole reserve
        # A large log entry can still fail for lack of space. Then free half a reserve at a time,
        # until there is room for a few messages of the maximum size.
        large_entry_has_failed = self.log.failure == DISK_FULL and free < 4 * MESSAGE_BYTES
        return RESERVED_BYTES // 2 if large_entry_has_failed else 0

    def _could_free(self, size_bytes: int) -> bool:
        """Return whether this node's blocks take at least this much space."""
        # `Blocks.total_bytes` is not known yet if this node has not served since its start.
        totals = itertools.accumulate(size for _, size in self.blocks.walk())
        return any(total >= size_bytes for total in totals)

    def _possible_holders(self) -> list[Contact]:
        """Return the responsive members on whose copies this node can rely."""
        cluster = self.cluster
        own = node_hex(cluster.own.node)
        # Before a node deletes a block as garbage, it asks its members whether they need it. So a
        # node that does not list this node could delete the copy that this node relies on.
        return [
            cluster.locate(contact)
            for contact in cluster.others()
            if own in dict(cluster.known[contact.node].hello.get("members", ()))
            and not cluster.is_down(contact)
        ]

    def _give_up(self, missing: int) -> None:
        """Try to free `missing` bytes by deleting blocks of which other nodes have copies.

        A *pass* over all blocks can take many calls: each call looks at up to BATCH blocks, and
        stores the last hash in `_after`, where the next call resumes."""
        nodes = self._possible_holders()
        copies_needed = min(2, self.log.replicas, len(self.cluster.others()))  # on other nodes
        if not copies_needed or len(nodes) < copies_needed:
            return
        batch = itertools.islice(self.blocks.walk(self._after), zs3_dist.BATCH)  # (hash, size)
        while missing > 0 and (size_by_block := dict(itertools.islice(batch, VERIFIED_AT_ONCE))):
            self._after = max(size_by_block)
            deleted = self._hand_over(list(size_by_block), nodes, copies_needed)
            missing -= sum(size_by_block[block] for block in deleted)
        if not any(self.blocks.walk(self._after)):  # the pass has ended
            self._after = ""
            # Until enough is freed, also delete blocks whose other copies are all in one zone.
            self._keeps_zones_spread = False
        if missing <= 0:
            self._keeps_zones_spread = True

    def _hand_over(self, hashes: list[str], nodes: list[Contact], needed: int) -> list[str]:
        """Delete each block once `needed` other nodes have good copies. Return those blocks."""
        storage = self.cluster.storage
        # `Blocks.remove` spares a block that is used again in the meantime.
        last_used = {block: self.blocks.touched(block) for block in hashes}
        removed = []
        # Hide these copies from peers, or two full nodes could each rely on the other's copy.
        self.blocks.hidden = set(hashes)
        try:
            for block, verified_holders in storage.vouchers(hashes, nodes).items():
                holders = self._add_copies(block, verified_holders, nodes, needed)
                if self._keeps_zones_spread and not storage.is_spread(holders, storage.staying()):
                    continue
                if len(holders) >= needed and self.blocks.remove(block, last_used[block]):
                    self.blocks.suspect(block)  # it now probably has too few copies
                    removed.append(block)
        finally:
            self.blocks.hidden = set()
        if removed:
            self._is_reported = False
            warn_once("the disk is full, so this node gives up blocks that other nodes hold")
        return removed

    def _add_copies(
        self, block: str, holders: set[int], nodes: list[Contact], needed: int
    ) -> set[int]:
        """Send a block that has too few holders to nodes with space. Return its holders now."""
        storage = self.cluster.storage
        targets = [c for c in nodes if c.node not in holders and storage.room(c.node) != Room.NONE]
        missing = needed - len(holders)
        if 0 < missing <= len(targets) and (data := self.blocks.get(block)):
            ordered_targets = storage.ordered(block, targets)
            storage.store_out(block, data, ordered_targets, wanted=missing, least=missing)
            verified_holders = storage.vouchers([block], nodes)
            return verified_holders[block]
        return holders
