"""The threads that give the backlog's keys their turns.

A change stays on disk until the target has it, so a crash loses nothing."""

import hashlib
import queue
import threading
import time
from functools import partial

from zs3 import LOG, Settings, Store, existing

from ..._remote.remote_errors import FAILURES, describe_error, may_pass, tolerating
from ..._remote.reserved_keys import PROBE_PREFIX
from ...server.serving.jobs import start_job
from ...server.storage.guards import check_data_directory
from .._queues.polling import Poller
from .backlog import READ_AHEAD_PASSES, Backlog
from .changes import DELETION, FINAL, RESYNC, SETTING, WRITE, Outcome, Place, Turn, shown
from .comparison import Comparison
from .configuration import has_changed
from .evicting import date_unsent
from .evidence import Sides
from .link import Link
from .queues import QueueReader, Queues
from .records import Found, Pairing, target_name
from .replicator import Replicator
from .resync import Resyncs, RoutineResyncs
from .target import Target, is_about_key, is_impossible_key, is_large

SMALL_THREADS = 16
LARGE_THREADS = 4
MAX_LOADED = 2000  # keys that are in line for a thread
# Beyond so many rejected keys of a bucket, or changes of a key, uploads are left to a later resync.
MAX_REJECTED = 100_000
MAX_REJECTED_FOUND = 10_000  # for those that a resync has found
POLL_SECONDS = 0.1
KEYS_PER_SECOND = 50_000  # a look at this many waiting keys is followed by a second's rest
STOP: Place = ("", "")  # in line for a thread, it ends that thread


def open_sides(store: Store, settings: Settings, queues: Queues) -> tuple[Sides, Found]:
    """Return a server's two sides, and the state in which their pairing was found."""
    client = settings.options["mirror"]
    pairing, found = Pairing.load(f"{queues.directory}/pairing", target_name(settings))
    # The name stays the same across restarts, but differs between the nodes of a cluster.
    probe_name = PROBE_PREFIX + hashlib.sha256(str(pairing.since).encode()).hexdigest()[:15]
    after_break = bool(queues.state.read().get("crowded"))
    target = Target(client, probe_name, settings.options["mirror_max_rate"], after_break)
    if found is Found.DAMAGED:
        text = ".mirror/pairing was damaged, so this directory is treated as a restored backup"
        target.note_limitation("pairing", text)
    return Sides(store, settings, target, pairing, queues.receipts, queues), found


class Worker:
    """Sends a server's changes. Give run() a thread, or call drain() after each change."""

    def __init__(
        self, store: Store, settings: Settings, queues: Queues, routine: RoutineResyncs
    ) -> None:
        self._sides, self._pairing_file = open_sides(store, settings, queues)
        self._queues = queues
        self._backlog = Backlog()
        self._reader = QueueReader(queues, self._backlog, partial(has_changed, self._sides))
        self._link = Link(self._sides)
        self._sides.target.client.supervisor = self._link
        self._resyncs = Resyncs(self._sides, self._backlog, self._link, routine)
        self._replicator = Replicator(self._sides)
        self._large: queue.SimpleQueue[Place] = queue.SimpleQueue()
        self._senders: list[threading.Thread] = []
        # Each thread's line. If threads are short, the first two serve both kinds of object.
        self._lines = [self._backlog.ready, self._large]
        self._lines += [self._backlog.ready] * (SMALL_THREADS - 1)
        self._lines += [self._large] * (LARGE_THREADS - 1)
        self._publishing = threading.Lock()  # keeps an older state from replacing a newer one
        self._draining = threading.Lock()  # lets one request at a time run drain()

    # --- Scheduling ---

    def run(self) -> None:
        """Send changes while this process is the queue's sender. Return when all threads end."""
        self._publish()
        resync = self._keep_scheduling()
        self._resyncs.findings.abandon()
        for line in self._lines:
            line.put(STOP)
        for thread in filter(None, (*self._senders, resync)):
            thread.join()

    def _keep_scheduling(self) -> threading.Thread | None:
        """Hand out work while this process is the sender. Return the last resync's thread."""
        poller = Poller(self._sides.settings)
        resync = None
        while self._queues.waiting.is_sender():
            try:
                self._start_senders()
                self._check_sides(is_urgent=False)
                self._schedule()
                if comparison := self._begin_resync():
                    resync = start_job("mirror-resync", self._resync, comparison)
                    if not resync:
                        self._resyncs.routine.is_running = False  # so it is due again
                self._publish()
            except Exception as error:  # such as a failing disk; the mirror must outlive it
                self._link.record_fault(error)
            keys = len(self._backlog.lanes)
            is_busy = self._link.is_online and (keys or self._resyncs.routine.is_running)
            poller.wait(POLL_SECONDS + keys / KEYS_PER_SECOND, is_idle=not is_busy)
        return resync

    def _start_senders(self) -> None:
        """Start the missing senders, as far as the system allows more threads."""
        for line in self._lines[len(self._senders) :]:
            sender = start_job("mirror-sender", self._keep_sending, line)
            if not sender:
                return
            self._senders.append(sender)

    def drain(self) -> None:
        """Send everything that is due in the calling thread. This is for servers in tests."""
        with self._draining:
            self._resyncs.findings.send_now = self._send_all
            self._sides.target.forget_buckets()  # the test may have reset the target
            self._check_sides(is_urgent=True)
            self._send_all()
            if comparison := self._begin_resync():
                self._resync(comparison)
            self._publish()
            self._sides.target.client.close()

    def _send_all(self) -> None:
        """Give turns until the keys that are left wait for more than a pass over the queue."""
        idle_passes = 0
        while idle_passes <= READ_AHEAD_PASSES + 1:
            self._schedule()
            if not self._backlog.lanes:
                return
            idle_passes += 1
            while not self._backlog.ready.empty():
                turn = self._backlog.begin(self._backlog.ready.get())
                outcome = self._take_turn(turn)
                # A rejected key may read ahead before every retry, which is no progress.
                is_retrying = turn.was_rejected and outcome is Outcome.READ_AHEAD
                if outcome is not Outcome.FAILED and not is_retrying:
                    idle_passes = 0

    def _check_sides(self, is_urgent: bool) -> None:
        """Catch up on what the disk has prevented, and see whether the target is there."""
        check_data_directory(self._sides.settings)
        self._queues.waiting.tidy()
        self._queues.rejected.tidy()
        if self._pairing_file is not Found.VALID:
            try:
                self._sides.pairing.save(f"{self._queues.directory}/pairing")
                self._pairing_file = Found.VALID
            except OSError as error:  # until it is saved, a restart makes a resync more careful
                self._link.record_fault(error)
        self._link.check(is_urgent)

    def _schedule(self) -> None:
        """Read more of the queue, and wake the keys whose wait is over."""
        if not self._link.is_online:
            return
        self._reader.read(MAX_LOADED - self._backlog.ready.qsize())
        for error in list(self._reader.errors.values())[:1]:
            self._link.record_fault(error)
        if self._backlog.lanes:
            knows_queue = not (self._reader.errors or self._queues.waiting.has_unsaved())
            unqueued = self._queues.state.read().get("unqueued")
            self._backlog.wake_due(
                lambda change: knows_queue and self._resyncs.has_covered(change, unqueued)
            )

    def _begin_resync(self) -> Comparison | None:
        if not self._link.is_online:
            return None
        if comparison := self._resyncs.due(self._queues.state.read().get("unqueued")):
            self._resyncs.routine.is_running = True
        return comparison

    def _resync(self, comparison: Comparison) -> None:
        try:
            self._resyncs.run(comparison)
            self._publish()
        except Exception as error:  # such as a failing disk; the next resync gets a new thread
            self._link.record_fault(error)
        finally:
            self._resyncs.routine.is_running = False

    def _publish(self) -> None:
        """Make the state readable for all workers."""
        count = self._backlog.count
        with self._publishing:
            versioned = self._sides.target.versioned.copy()
            fields = self._resyncs.findings.fields() | {
                "online": self._link.is_online,
                "resyncing": not self._resyncs.is_complete(),
                "crowded": self._sides.target.expects_breaks,
                "held_deletions": count(lambda lane: lane.state is Outcome.HELD),
                # What only a resync has found is in neither directory.
                "found_queued": count(lambda lane: lane.is_gone and not lane.last_change().name),
                "found_rejected": count(lambda lane: lane.pause and not lane.last_change().name),
                "unversioned_buckets": sorted(name for name, has in versioned.items() if not has),
                "limitations": list(self._sides.target.limitations.values()),
            }
            stored = self._queues.state.read()
            if self._link.is_online:
                fields |= date_unsent(stored)
            if not fields.items() <= stored.items() and self._queues.waiting.is_sender():
                self._queues.state.set(**fields)

    # --- Sending ---

    def _keep_sending(self, ready: queue.SimpleQueue[Place]) -> None:
        while (place := ready.get()) is not STOP and self._queues.waiting.is_sender():
            turn = self._backlog.begin(place)
            is_deletion = turn.changes[-1].kind == DELETION  # which saves a lookup
            if ready is not self._large and not is_deletion and self._is_large(turn.place):
                self._large.put(turn.place)
            else:
                self._take_turn(turn)

    def _is_large(self, place: Place) -> bool:
        if not place[1] or place[1].startswith(SETTING):
            return False
        try:
            info = existing(self._sides.store.stat_object, *place)
        except FAILURES:  # sending it will fail too, and report the error
            return False
        return info is not None and is_large(info)

    def _take_turn(self, turn: Turn) -> Outcome:
        outcome = Outcome.FAILED
        try:
            if self._link.is_online:
                outcome = self._attempt(turn)
        except Exception as error:  # the changes stay queued
            self._link.record_fault(error)
        if outcome in FINAL:
            self._sides.target.abort_upload(*turn.place)
            for name in turn.entries:
                self._queues.remove(name)
        self._resyncs.findings.end_turn(turn, outcome)
        return outcome

    def _attempt(self, turn: Turn) -> Outcome:
        began = time.monotonic()
        try:
            outcome = self._replicate(turn)
        except Exception as error:
            if is_about_key(error) or not self._link.is_outage(turn.place[0], error):
                return self._reject(turn, error, time.monotonic() - began)
            return Outcome.FAILED
        check_data_directory(self._sides.settings)  # without the disk, every key seems finished
        self._link.pause = 0.0
        return outcome

    def _replicate(self, turn: Turn) -> Outcome:
        """Replicate a key, and create its bucket again if the target has lost it."""
        with tolerating("NoSuchBucket"):
            return self._replicator.replicate(turn)
        self._sides.target.forget_buckets()
        return self._replicator.replicate(turn)

    def _reject(self, turn: Turn, error: Exception, seconds: float) -> Outcome:
        """Set a key's changes aside, so that other writes don't wait for them."""
        bucket = turn.place[0]
        text = f"cannot replicate {shown(turn.place)!r}: {describe_error(error)}"
        self._queues.state.set_error(text)
        # An upload that fails at its very end must not keep the connection busy.
        wait = 10 * seconds if self._is_large(turn.place) and not may_pass(error) else 0.0
        if self._backlog.reject(turn.place, is_about_key(error), wait, is_impossible_key(error)):
            LOG.warning("mirror: %s; retrying", text, exc_info=not isinstance(error, FAILURES))
        limit = MAX_REJECTED if turn.entries else MAX_REJECTED_FOUND
        is_full = max(self._backlog.rejected[bucket], len(turn.changes)) > limit
        are_uploads = all(change.kind in (WRITE, RESYNC) for change in turn.changes)
        if is_full and are_uploads and not turn.originals:
            self._resyncs.note_dropped(bucket)
            return Outcome.DROPPED
        for name in turn.entries:
            self._queues.set_aside(name)
        return Outcome.FAILED
