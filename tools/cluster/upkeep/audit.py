"""Verifies a node's metadata regularly, and looks for block files that have disappeared."""

import argparse
import contextlib
import functools
import heapq
import itertools
import math
import os
import sqlite3
import time

import zs3_dist
from zs3 import LOG
from zs3_dist import (
    DISK_ERRORS,
    MALFORMED,
    NOWHERE,
    PROBE_SECONDS,
    Contact,
    Message,
    Stopping,
    ids,
    message,
    skipping_corruption,
)

from ..database.set_aside import (
    CHECK_HARDWARE,
    keeps_blocks,
    new_aside_directory,
    saved_files,
    unreadable_databases,
)
from ..managed.job import Job
from ..managed.store import ManagedStore
from ..node.phased_cluster import PhasedCluster
from ..repair.anchor import write_anchor
from .deduplication import count_in_steps

AUDIT_ROUNDS = 40  # gossip intervals between two checks of the metadata and for missing blocks
AUDIT_REST_FACTOR = 200  # the pause after such a check is at least this many times its duration
COUNT_REST_FACTOR = 500  # the pause after counting the objects' bytes, relative to its CPU time
QUICK_CHECK_BYTES = 16 << 20  # a larger database is checked after the server has begun to listen


@message("check_files", {})
def on_check_files(cluster: PhasedCluster, _: Contact, _fields: Message) -> Message:
    """Request a check of the metadata, and a search for missing block files.

    The `Audit` job does the work later, when it sees that the counter has changed."""
    cluster.requests.file_checks += 1
    return {}


class Audit(Job):
    """A background job that finds corrupted metadata, and block files that have disappeared.

    It runs before the node serves, at the first sign of corruption, before garbage collection
    deletes blocks, and every AUDIT_ROUNDS gossip intervals. On a large node it runs less often, to
    stay below 1/AUDIT_REST_FACTOR of the time."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.state = store.cluster.audit
        self.interval = AUDIT_ROUNDS * self.gossip_seconds
        self._due = -math.inf  # when the next regular check begins
        # How long the last regular check (True) and the last extra check (False) have taken.
        self._last_seconds_by_kind = {True: 0.0, False: 0.0}
        self._rest_until = -math.inf  # before this time, not even a suspicion starts a check
        # The log's settings and its end when `update_anchor` last wrote the anchor file.
        self._anchored: object = None
        self._anchored_end = NOWHERE
        self._last_end = NOWHERE  # the end of the log at the last run of `update_side_files`
        self._counted = 0, NOWHERE  # the log's generation and end when the last count began
        self._next_count = -math.inf
        store.jobs += [
            (self.audit, min(self.gossip_seconds, PROBE_SECONDS)),
            (self.update_side_files, PROBE_SECONDS),
            (self.count_bytes, PROBE_SECONDS),
        ]
        store.at_close.append(functools.partial(self.update_anchor, is_idle=True))
        if os.path.getsize(self.log.path) < QUICK_CHECK_BYTES and self.cluster.allows("audit"):
            with contextlib.suppress(*DISK_ERRORS):  # the job tries again
                self.audit()
        self._publish_saved_files()

    def audit(self) -> None:
        """Run the checks that are due, or that an operator or a leaving node has asked for."""
        self._check_when_due()
        # Both `file_checks` are counters: of the requests received, and of the requests served.
        requested = self.cluster.requests.file_checks
        if requested != self.state.file_checks and not self.cluster.is_withdrawn():
            self.check_metadata()
            self.check_block_files(is_awaited=True)
            self.state.file_checks = requested

    def _check_when_due(self) -> None:
        """Run the regular check if it is due, or else an extra check of the metadata if necessary.

        A sign of corruption causes an extra check, and so does a request of garbage collection."""
        cluster = self.cluster
        began = cluster.clock()
        is_due = began >= self._due
        is_first_check = not self.cluster.has_verified_metadata()
        requested_at = cluster.requests.audit  # garbage collection needs a check after this time
        verified_at = cluster.verified_at  # when the last successful check began
        needs_extra_check = self.log.is_suspect or requested_at >= verified_at
        # `_rest_until` enforces a pause before an extra check.
        if is_due or is_first_check or (needs_extra_check and began >= self._rest_until):
            self.check_metadata()
            if is_due and not is_first_check and cluster.is_member():
                self.check_block_files(is_awaited=False)  # no operator waits for the result
            self._schedule(cluster.clock() - began, is_due)

    def _schedule(self, seconds: float, was_due: bool) -> None:
        """Decide when to check again, after a check that has taken `seconds`.

        `was_due` is True for a regular check, and False for an extra check ahead of schedule."""
        # Use the shorter of the last two durations of this kind of check. Otherwise, one wait for a
        # hanging disk could postpone the next check for days.
        usual_seconds = min(seconds, self._last_seconds_by_kind[was_due])
        self._last_seconds_by_kind[was_due] = seconds
        # Extra checks wait for `_rest_until`, so they take at most about a tenth of the time.
        self._rest_until = self.cluster.clock() + 10 * usual_seconds
        if was_due:
            self._due = self.cluster.clock() + max(self.interval, AUDIT_REST_FACTOR * usual_seconds)

    def check_metadata(self) -> None:
        """Verify the whole database. Raises Corrupted."""
        log = self.log
        began = self.cluster.clock()
        # Clear `is_suspect` first, so that a new sign of corruption causes another check.
        # `is_rechecking` remembers the old suspicion until this check has passed.
        self.state.is_rechecking |= log.is_suspect
        log.is_suspect = False
        with log.lock:
            had_corrupted_settings = log.restore_settings()
            if had_corrupted_settings:
                log.read()
        log.verify()
        self.state.is_rechecking = False
        self.cluster.verified_at = began
        with log.lock:
            log.changed.notify_all()  # clients wait for the first check

    def count_bytes(self) -> None:
        """Count what deduplication saves, for the status, if the metadata has changed.

        This is a separate job from `audit`, which is too rare for someone who watches uploads."""
        # The fingerprint would miss an object that was created and deleted during the last count.
        state = self.log.generation, self.log.applied
        if state != self._counted and self.cluster.clock() >= self._next_count:
            began = time.thread_time()
            with (
                contextlib.suppress(*MALFORMED),  # the job `audit` finds and reports corruption
                skipping_corruption(),
                self.log.second_connection() as db,
            ):
                db.execute("PRAGMA cache_size=-256")  # KiB; most pages are read only once
                self.cluster.deduplication = {"counted": time.time()} | self._count(db)
            self._counted = state
            cpu_seconds = time.thread_time() - began
            self._next_count = self.cluster.clock() + COUNT_REST_FACTOR * cpu_seconds

    def _count(self, db: sqlite3.Connection) -> Message:
        """Return the sizes of all versions and their distinct content. Raises Stopping."""
        total = 0
        saved = 0
        began = time.monotonic()
        for object_bytes, saved_bytes in count_in_steps(db):
            total += object_bytes
            saved += saved_bytes
            # The write-ahead log can start over only between two reads, so rest half of the time.
            if self.store.closing.wait(min(time.monotonic() - began, zs3_dist.REST_SECONDS)):
                raise Stopping
            began = time.monotonic()
        return {"object_bytes": total, "distinct_bytes": total - saved, "saved_bytes": saved}

    def update_side_files(self) -> None:
        """Report saved files and repaired settings in the status, and update the anchor file.

        This is a separate job from `audit`, so that a long check does not delay it."""
        self._publish_saved_files()
        self._report_restored_settings()
        is_idle = self.log.applied == self._last_end
        self._last_end = self.log.applied
        self.update_anchor(is_idle)

    def update_anchor(self, is_idle: bool) -> None:
        """Rewrite the anchor if its settings have changed, or if the log has grown and is idle.

        The anchor is a file that helps to repair the database: see `write_anchor`."""
        log = self.log
        has_lost_entries = bool(log.anchored_index)
        if has_lost_entries:  # keep the old anchor, which is the only evidence of the loss
            return
        settings = log.record, log.generation, log.is_confirmed, self.cluster.joining.rejoining
        end = log.applied
        if settings != self._anchored or (is_idle and end != self._anchored_end):
            write_anchor(log, self.index / "anchor")
            self._anchored = settings
            self._anchored_end = end

    def _publish_saved_files(self) -> None:
        """Publish what is in .index/set-aside and .cas/bad now."""
        self.state.saved = saved_files(self.index.parent)
        self.state.has_unreadable = bool(unreadable_databases(self.index))
        self.state.keeps_blocks = any(map(keeps_blocks, self.index.glob("set-aside/*")))

    def _report_restored_settings(self) -> None:
        """Tell the operator about corrupted settings that the log has repaired by itself.

        The status shows a new directory in .index/set-aside until the operator deletes it."""
        if restored := self.log.restored.copy():
            names = ", ".join(sorted(set(restored)))
            reason = f"It has repaired corrupted settings: {names}. {CHECK_HARDWARE}"
            new_aside_directory(self.index, reason)
            LOG.warning("repaired corrupted settings in %s: %s", self.log.path, names)
            del self.log.restored[: len(restored)]  # another thread may have added more
            self._publish_saved_files()

    def check_block_files(self, is_awaited: bool) -> None:
        """Queue this node's missing blocks for repair. Record any OSError, and raise it again.

        `is_awaited` means that an operator or a leaving node has asked for this check. The status
        then shows a running repair even on a full node, where missing blocks are normal."""
        try:
            self._queue_missing_blocks(is_awaited)
        except OSError as error:
            self.state.file_error = error.strerror or str(error)
            raise
        self.state.file_error = ""

    def _queue_missing_blocks(self, is_awaited: bool) -> None:
        """Queue for `Housekeeping` each used block that may belong on this node, but has no file.

        `is_awaited` means that an operator is waiting for the result."""
        cluster = self.cluster
        nodes_with_space = cluster.storage.regular_nodes()
        files = cluster.blocks.walk()  # this also corrects their count
        # An empty file is corrupted. `get` notices that, moves the file away, and returns None.
        stored = (block for block, size in files if size or cluster.blocks.get(block))
        # Both lists are sorted, so a block that is in both appears twice in a row.
        for block, group in itertools.groupby(heapq.merge(stored, self.log.used_blocks())):
            if self.store.closing.is_set():
                return
            is_stored_and_used = len(list(group)) == 2
            # Any other block is unused, newly written, or missing. Only a missing one has no mtime.
            has_file = is_stored_and_used or cluster.blocks.touched(block)
            if has_file:
                continue
            online = ids(cluster.storage.online(block))
            if cluster.own.node in cluster.storage.near(block, online, nodes_with_space):
                if is_awaited or cluster.own.node in nodes_with_space:
                    cluster.blocks.suspect(block)  # queues it, and the status shows a repair
                else:  # a full node is expected to lack blocks, so queue it quietly
                    cluster.blocks.unchecked.add(block)
