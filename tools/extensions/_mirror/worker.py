"""The threads that work through the mirror's queue.

    queue of changes ----+                      +--> threads for small objects --+
    rejected changes ----+--> one lane per key -+                                +--> Replicator
    Resync --------------+                      +--> threads for large objects --+

Only one thread at a time works on a key, and it takes all waiting changes of that key together. A
change stays on disk until the target has it, so an outage or a crash just empties the lanes. If a
key has no object, its changes leave their lane until deletions.py lets them go."""

from __future__ import annotations

import hashlib
import itertools
import math
import mmap
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from zs3 import LOG, Settings, Store, check_data_directory, existing

from .._shared.durable_queue import DurableQueue, Entry, new_name, queued_at
from .._shared.remote_server import FAILURES, RemoteError, RemoteServer, describe_error
from .deletions import DeletionOrder, Place, may_be_copy
from .lookahead import Lookahead
from .reserved_keys import PROBE_PREFIX
from .resync import Resync
from .sync import DELETION, RESYNC, WRITE, Change, Outcome, Pairing, Replicator, upgraded
from .target import Target, UnsafeKeyError

SMALL_THREADS = 16
LARGE_THREADS = 4
LARGE_BYTES = 8 * 2**20  # larger objects have their own threads, so that they block no small ones
MAX_QUEUED = 100_000  # beyond this, writes are left to a resync, unless they protect an object
MAX_LOADED = 2000  # queued changes in memory
MAX_RESYNC_KEYS = 256  # keys that a resync has found and that wait in memory
MAX_DIFFERENT_KEYS = 1000  # whose names are remembered
SHOWN_KEYS = 10
RESYNC_SUFFIX_CHARS = 24  # longer than the suffix of other file names
POLL_SECONDS = 0.1
MAX_OUTAGE_PAUSE_SECONDS = 10.0
FIRST_RETRY_SECONDS = 1.0  # of a rejected change or a failed resync; it doubles each time
MAX_RETRY_SECONDS = 60.0
CHECK_SECONDS = 60.0  # how often an idle mirror checks that the target is still there
RESYNC_SECONDS = 3600.0
CLOCKS_DIFFER = "the clocks of this machine and the target differ too much"
ENTRIES_PER_SECOND = 10_000  # a pass over this many entries is followed by a second's rest


class RoutineResyncs:
    """The state of the hourly resyncs. It is not on disk, so that an idle disk can sleep.

    Create it before the server starts its worker processes, which then share it."""

    def __init__(self) -> None:
        self._numbers = memoryview(mmap.mmap(-1, 16)).cast("d")

    @property
    def is_running(self) -> bool:
        return bool(self._numbers[0])

    @property
    def last_finished(self) -> float:
        return self._numbers[1]

    def set_running(self, is_running: bool) -> None:
        self._numbers[0] = float(is_running)

    def note_finished(self) -> None:
        self._numbers[1] = time.time()


class Queues:
    """The mirror's files in a data directory. The names are those of earlier releases."""

    def __init__(self, settings: Settings, routine: RoutineResyncs) -> None:
        self.routine = routine
        self.directory = f"{settings.options['data_dir']}/.mirror"
        self.waiting = DurableQueue(settings, "mirror/notes")
        self.rejected = DurableQueue(settings, "mirror/refused")
        self.state = self.waiting.state

    def leave_to_resync(self, began: float) -> None:
        """Record that a write has not been queued. `unqueued` is the first and last such time."""

        def widen(state: dict[str, Any]) -> dict[str, Any]:
            first, _ = state.get("unqueued") or (began, began)
            return {"unqueued": [min(first, began), time.time()]}

        self.state.update(widen)


class Task(NamedTuple):
    """A change in a lane, and where it came from: a queue's file, or a resync."""

    change: Change
    source: DurableQueue | Resync
    name: str = ""
    may_delete: bool = False


def shown(place: Place) -> str:
    """Return a bucket and key as they appear in messages."""
    return "/".join(place) if place[1] else place[0]


def resync_suffix(place: Place) -> str:
    """Return the end of the file name for a rejected key that a resync has found."""
    return hashlib.sha256("/".join(place).encode()).hexdigest()[:RESYNC_SUFFIX_CHARS]


def is_found_by_resync(name: str) -> bool:
    """Return whether a file name ends with a resync_suffix()."""
    return len(name.partition("-")[2]) == RESYNC_SUFFIX_CHARS


def describe_outage(error: BaseException) -> str:
    """Return why nothing can be sent, in the target's own words if it has responded."""
    if isinstance(error, RemoteError):
        if error.code == "RequestTimeTooSkewed":
            return f"{CLOCKS_DIFFER} ({error})"
        what = "rejected the credentials" if error.is_about_credentials else "is unavailable"
        return f"the target {what} ({error})"
    return f"cannot reach the target ({describe_error(error)})"


class Worker:
    """Sends a server's changes. Give run() a thread, or call drain() after each change."""

    def __init__(self, store: Store, settings: Settings, queues: Queues) -> None:
        self.store = store
        self.settings = settings
        self.queues = queues
        self.client: RemoteServer = settings.options["mirror"]
        self._pairing_path = f"{queues.directory}/pairing"
        name = f"{self.client.endpoint.host}/{self.client.endpoint.prefix}"
        pairing, self._is_pairing_saved = Pairing.load(self._pairing_path, name)
        # The name stays the same across restarts, but differs between the nodes of a cluster.
        probe_name = PROBE_PREFIX + hashlib.sha256(str(pairing.since).encode()).hexdigest()[:15]
        max_rate = settings.options["mirror_max_rate"]
        self.target = Target(self.client, self._request_resync, probe_name, max_rate)
        self.replicator = Replicator(
            store,
            settings,
            self.target,
            pairing,
            requeue=self._requeue if settings.options["distributed"] else None,
        )

        self._lock = threading.Condition()  # guards the lanes, and what the threads count
        self._lanes: dict[Place, list[Task]] = {}  # of waiting or active keys
        self._loaded: set[str] = set()  # the file names of the lanes' tasks
        self._order = DeletionOrder()
        self._lookahead = Lookahead(queues.waiting, queues.rejected)
        self._held: dict[Place, list[Task]] = {}  # the tasks of the order's holds
        self._retries: dict[str, tuple[float, float]] = {}  # by file name: time and last pause
        self._different: set[Place] = set()
        self._more_different = 0  # beyond MAX_DIFFERENT_KEYS

        self._small: queue.SimpleQueue[Place] = queue.SimpleQueue()
        self._large: queue.SimpleQueue[Place] = queue.SimpleQueue()
        self._has_threads = False
        self._online: bool | None = None
        self._outage = ""  # the description that was last logged
        self._outage_pause = 0.0
        self._next_check = 0.0
        self._unread: Iterator[str] = iter(())  # the rest of a listing of the queue
        self._has_read_queue = False
        self._next_listing = 0.0
        self._next_release = 0.0
        self._next_sweep = 0.0
        self._resync: Resync | None = None  # the latest
        self._good_resync: Resync | None = None  # the latest that compared all buckets
        self._is_resyncing = False
        self._next_resync = 0.0
        self._rest_until = 0.0  # a resync is not repeated or continued before this time
        self._resync_pause = 0.0
        self._is_resync_complete = False
        self._waits_for_rejected = False  # only rejected changes kept the last resync incomplete
        self._checks_tags = True
        self._published: dict[str, Any] = {}
        self._last_fault = ""
        self._draining = threading.Lock()  # lets one request at a time run drain()

    def _requeue(self, change: Change) -> None:
        self.queues.waiting.add(change.message())

    # --- Running ---

    def run(self) -> None:
        """Send changes until the process exits. This process must be the queue's sender."""
        self._has_threads = True
        self._publish()
        for ready, count in ((self._small, SMALL_THREADS), (self._large, LARGE_THREADS)):
            for _ in range(count):
                start_thread("mirror-sender", self._keep_sending, ready)
        while True:
            try:
                self._schedule()
            except Exception as error:  # such as a failing disk; the mirror must outlive it
                self._record_fault(error)
            time.sleep(POLL_SECONDS)

    def drain(self) -> None:
        """Send everything that is due in the calling thread. This is for servers in tests."""
        with self._draining:
            self.target.forget_buckets()  # the test may have reset the target
            if not self._online:
                self._next_check = 0.0
            for _ in range(len(self.queues.waiting.names()) // MAX_LOADED + 2):
                self._next_listing = 0.0
                self._next_release = 0.0
                self._schedule()
                self._send_ready()
            self._publish()
            self.client.close()

    def _send_ready(self) -> None:
        while not self._small.empty():
            self._send_lane(self._small.get())

    def _schedule(self) -> None:
        """Fill the lanes, and start whatever is due."""
        check_data_directory(self.settings)
        self.queues.waiting.tidy()
        self.queues.rejected.tidy()
        self._save_pairing()
        if time.monotonic() >= self._next_check:
            self._check_target()
        if self._online:
            self._load_waiting()
            self._load_rejected()
            self._start_resync()
            self._release_deletions()
        self._publish()

    def _save_pairing(self) -> None:
        if not self._is_pairing_saved:
            try:
                self.replicator.pairing.save(self._pairing_path)
                self._is_pairing_saved = True
            except OSError as error:  # until it is saved, a restart makes a resync more careful
                self._record_fault(error)

    def _record_fault(self, error: Exception) -> None:
        """Log an error that is not the target's, unless it was the last one too."""
        text = describe_error(error)
        if text != self._last_fault:
            self._last_fault = text
            LOG.error("mirror: %s; retrying", text, exc_info=not isinstance(error, FAILURES))
            self.queues.state.set_error(text)

    def _publish(self) -> None:
        """Make the state readable for all workers."""
        with self._lock:
            self.queues.routine.set_running(self._is_resyncing)
            examples = sorted(self._different)[:SHOWN_KEYS]
            fields = {
                "online": self._online,
                "resyncing": not self._is_resync_complete,
                "differences": len(self._different) + self._more_different,
                "different_keys": [shown(place)[:200] for place in examples],
                "held_deletions": len(self._held),
                "limitations": list(self.target.limitations.values()),
            }
        if fields != self._published:
            self.queues.state.set(**fields)
            self._published = fields

    # --- Outages ---

    def _check_target(self) -> None:
        """Find out whether the target accepts requests, and resume sending if it is back."""
        buckets = self.store.list_buckets()  # in a cluster, this needs a quorum
        try:
            self.client.check(buckets[0].name if buckets else "")
        except FAILURES as error:
            self._go_offline(error)
            return
        self._next_check = time.monotonic() + CHECK_SECONDS
        if self._online is False:
            LOG.info("mirror: the target is available again")
        self._online = True
        self._outage = ""

    def _go_offline(self, error: BaseException) -> None:
        """Stop sending until _check_target() succeeds."""
        text = describe_outage(error)
        with self._lock:
            self._online = False
            self._outage_pause = min(2 * self._outage_pause + 0.2, MAX_OUTAGE_PAUSE_SECONDS)
            self._next_check = time.monotonic() + self._outage_pause
            self._unread = iter(())
            self._request_resync()
            is_new = text != self._outage
            self._outage = text
        self.target.forget_buckets()
        self.queues.state.set_error(text)
        if is_new:
            LOG.warning("mirror: %s; retrying", text)

    def _is_outage(self, bucket: str) -> bool:
        """After a failure, find out whether other keys would fail too. If so, go offline."""
        if self._online:
            check_data_directory(self.settings)
            self.store.list_buckets()  # raises if the cause is a cluster without a quorum
            try:
                self.client.check(bucket)
            except FAILURES as error:
                if self._online:  # otherwise, another thread has just found the same
                    self._go_offline(error)
        return not self._online

    # --- Filling the lanes ---

    def _add(self, task: Task) -> None:
        place = task.change.bucket, task.change.key
        with self._lock:
            self._fill_lane(place, [*self._take_held(place), task])

    def _fill_lane(self, place: Place, tasks: list[Task]) -> None:
        """Append tasks to a key's lane. The caller holds the lock."""
        self._loaded.update(task.name for task in tasks if task.name)
        if place not in self._lanes:
            self._lanes[place] = []
            self._small.put(place)
        self._lanes[place] += tasks

    def _load(self, source: DurableQueue, name: str) -> None:
        """Put a queue's file in its lane, unless it is there already or not yet ready."""
        with self._lock:
            if name in self._loaded or name in self._order.held_names:
                return
        try:
            entry = source.read(name)
        except OSError as error:  # the other files may be readable
            self._record_fault(error)
            return
        if entry is None:
            with self._lock:
                self._order.skip(name)
            return
        try:
            fields = upgraded(**entry.message)
            change = Change(**fields, queued=queued_at(name), is_confirmed=entry.is_confirmed)
        except TypeError:
            self.queues.waiting.count_loss(f"{source.directory}/{name} is corrupted")
            source.remove(name)
            return
        with self._lock:
            self._order.note_change(name, change)
        self._add(Task(change, source, name))

    def _load_waiting(self) -> None:
        room = max(MAX_LOADED - len(self._loaded), 0)
        names = list(itertools.islice(self._unread, room))
        if len(names) < room and time.monotonic() >= self._next_listing:
            with self._lock:
                known = self._loaded.union(names, self._order.held_names)
                open_holds = self._order.open_holds()
                self._next_listing = time.monotonic() + len(self._held) / ENTRIES_PER_SECOND
            found = [name for name in self.queues.waiting.settled_names() if name not in known]
            rejected = [] if self._has_read_queue else self.queues.rejected.names()
            with self._lock:
                for name in filter(is_found_by_resync, rejected):
                    self._order.note_found(name)
                self._order.note_listing(sorted(found + rejected), open_holds)
            self._unread = iter(found)
            names += itertools.islice(self._unread, room - len(names))
            self._has_read_queue = True
        for name in names:
            self._load(self.queues.waiting, name)

    def _load_rejected(self) -> None:
        now = time.monotonic()
        if now < self._next_sweep:
            return
        with self._lock:
            known = set(self._retries)
        names = self.queues.rejected.names()
        self._next_sweep = now + FIRST_RETRY_SECONDS / 2 + len(names) / ENTRIES_PER_SECOND
        with self._lock:
            for name in known.difference(names):
                del self._retries[name]
            for name in names:
                self._retries.setdefault(name, (0.0, 0.0))
            idle = self._retries.keys() - self._order.held_names
            due = sorted((self._retries[name][0], name) for name in idle)
        due = [(when, name) for when, name in due if when <= now]
        # Most of the room stays free for new changes.
        for _, name in due[: max(MAX_LOADED // 4 - len(self._loaded), SMALL_THREADS)]:
            self._load(self.queues.rejected, name)
        if self._waits_for_rejected and not names:
            self._waits_for_rejected = False
            self._request_resync()

    # --- Deletions ---

    def _hold(self, place: Place, tasks: list[Task]) -> None:
        """Let the tasks of a key without an object wait. The caller holds the lock."""
        tasks = [task._replace(may_delete=False) for task in tasks if task.name]
        if self._lanes[place]:  # the key has changed again
            self._fill_lane(place, tasks)
        elif tasks:
            self._held[place] = tasks
            self._order.hold(place, {task.name: task.change for task in tasks})

    def _take_held(self, place: Place) -> list[Task]:
        """End the hold on a key, if it has one, and return its tasks. The caller holds the lock."""
        if place in self._held:
            self._order.lift(place)
        return self._held.pop(place, [])

    def _release_deletions(self) -> None:
        """Put the deletions whose earlier writes have arrived back in their lanes."""
        if not self._held or time.monotonic() < self._next_release:
            return
        if self.queues.waiting.has_unsaved():  # these writes wait in memory, unknown to the order
            return
        with self._lock:
            known = self._order.names()
        self._next_release = time.monotonic() + len(known) / ENTRIES_PER_SECOND / 5
        # An entry moves from the first queue to the second, so this order cannot miss it.
        gone = known.difference(self.queues.waiting.names(), self.queues.rejected.names())
        unqueued = self.queues.state.read().get("unqueued")
        with self._lock:
            for name in gone:
                self._order.forget(name)
            for place in self._order.find_ready(lambda change: self._is_compared(change, unqueued)):
                self._order.release(place)
                tasks = self._take_held(place)
                self._fill_lane(place, [task._replace(may_delete=True) for task in tasks])

    def _is_compared(self, deletion: Change, unqueued: list[float] | None) -> bool:
        """Return whether a resync has found the writes before a deletion that no queue has.

        They were made before the server started, or while the queue was full."""
        last_unqueued = 0.0
        if unqueued and unqueued[0] <= deletion.queued:
            last_unqueued = min(unqueued[1], deletion.queued)
        return any(
            resync and resync.began >= last_unqueued and resync.has_covered(deletion.bucket)
            for resync in (self._resync, self._good_resync)
        )

    def _is_renamed(self, place: Place) -> bool:
        """Return whether a key has a new object that must wait for the copy of its old object."""
        if not self._order.has_deletion(place):
            return False
        with self._lock:
            return self._order.is_renamed(place)

    def _is_lost(self, place: Place, changes: list[Change]) -> bool:
        """Return whether the file of a copy is gone, although no client has deleted it."""
        copied = max(change.queued for change in changes if may_be_copy(change))
        if any(change.kind == DELETION and change.queued >= copied for change in changes):
            return False
        if not self.store.local_files or self.replicator.has_object(*place):
            return False
        return not self._lookahead.is_deleted(place, copied)

    def _save_originals(self, place: Place, changes: list[Change], reads_content: bool) -> None:
        """If a copy is no longer intact, save what it was copied from before that is deleted."""
        if not any(map(may_be_copy, changes)):
            return
        is_lost = self._is_lost(place, changes)
        if is_lost or not self.replicator.is_intact(changes, reads_content):
            with self._lock:
                originals = self._order.originals(changes)
            # A key is its own original if it was renamed, and then renamed back.
            for original in sorted(originals if is_lost else originals - {place}):
                self.replicator.save_original(*original)

    def _save_edited_originals(self, changes: list[Change]) -> None:
        """If an edited file was copied, save the target's original, unless it has the edit.

        The size and the date of the file may not show that it differs from that object."""
        for change in changes:
            if change.plain_etag:
                bucket, _, key = change.copied_from.partition("/")
                self.replicator.save_original(bucket, key, change.plain_etag)

    # --- Sending ---

    def _keep_sending(self, ready: queue.SimpleQueue[Place]) -> None:
        while True:
            place = ready.get()
            if ready is self._small and self._is_large(place):
                self._large.put(place)
            else:
                self._send_lane(place)

    def _is_large(self, place: Place) -> bool:
        try:
            info = existing(self.store.stat_object, *place) if place[1] else None
        except FAILURES:  # sending it will fail too, and report the error
            return False
        return info is not None and info.size >= LARGE_BYTES

    def _send_lane(self, place: Place) -> None:
        """Send the waiting changes of a key, then give the key back."""
        with self._lock:
            tasks = self._lanes[place]
            self._lanes[place] = []
        outcome = None
        try:
            # A client can write the key at any moment, so both decisions rest on one look.
            is_gone = self._order.has_deletion(place) and not self.replicator.has_object(*place)
            if not is_gone and self._is_renamed(place):
                outcome = Outcome.UNCHANGED  # its changes stay queued, and are loaded again
            elif self._online:
                outcome = self._attempt(place, tasks, is_gone)
        except Exception as error:  # the changes stay queued
            self._record_fault(error)
        with self._lock:
            for task in tasks:
                self._loaded.discard(task.name)
                if isinstance(task.source, Resync):
                    task.source.finish_key(place[0], outcome)
            if outcome is Outcome.HELD:
                self._hold(place, tasks)
            if self._lanes[place]:
                self._small.put(place)
            else:
                del self._lanes[place]
            self._lock.notify_all()

    def _attempt(self, place: Place, tasks: list[Task], is_gone: bool) -> Outcome | None:
        """Replicate a key and settle its tasks. Return None during an outage."""
        began = time.monotonic()
        changes = [task.change for task in tasks]
        may_delete = all(task.may_delete for task in tasks)
        try:
            self._save_edited_originals(changes)
            # A corrupted file is rejected, and deletions don't wait for it forever.
            is_retry = any(task.source is self.queues.rejected for task in tasks)
            if is_retry and self._order.has_deletions():
                self._save_originals(place, changes, reads_content=True)
            outcome = self._replicate(changes, may_delete, is_gone)
            if not may_delete:  # otherwise, this was done before the changes were held
                self._save_originals(place, changes, reads_content=False)
        except Exception as error:
            if isinstance(error, UnsafeKeyError) or not self._is_outage(place[0]):
                self._reject(place, tasks, error, time.monotonic() - began)
                return Outcome.REJECTED
            return None
        check_data_directory(self.settings)  # without the disk, every key seems to need nothing
        if outcome is Outcome.HELD:
            if not any(task.name for task in tasks):  # a resync found it, and must not wait for it
                self._requeue(changes[0])
            return outcome
        for task in tasks:
            if isinstance(task.source, DurableQueue):
                task.source.remove(task.name)
        with self._lock:
            for task in tasks:
                self._order.forget(task.name)
            self._outage_pause = 0.0
            if outcome is not Outcome.DIFFERENT:
                self._different.discard(place)
            elif len(self._different) < MAX_DIFFERENT_KEYS or place in self._different:
                self._different.add(place)
            else:
                self._more_different += 1
        return outcome

    def _replicate(self, changes: list[Change], may_delete: bool, is_gone: bool) -> Outcome:
        """Replicate a key, and create its bucket again if the target has lost it."""
        try:
            return self.replicator.replicate(changes, may_delete, is_gone)
        except RemoteError as error:
            if error.code != "NoSuchBucket":
                raise
            self.target.forget_buckets()
            return self.replicator.replicate(changes, may_delete, is_gone)

    def _reject(self, place: Place, tasks: list[Task], error: Exception, seconds: float) -> None:
        """Set a key's changes aside, so that other keys don't wait for them."""
        text = f"cannot replicate {shown(place)!r}: {describe_error(error)}"
        is_large = self._is_large(place)
        is_permanent = isinstance(error, UnsafeKeyError) or (
            isinstance(error, RemoteError) and error.is_permanent
        )
        for task in tasks:
            name = task.name or new_name(resync_suffix(place))
            if task.source is not self.queues.rejected:
                self._set_aside(task, name)
            with self._lock:
                if not task.name:
                    self._order.note_change(name, task.change._replace(queued=time.time()))
                self._order.note_rejection(name, is_permanent)
                _, pause = self._retries.get(name, (0.0, 0.0))
                pause = next_pause(pause)
                # An upload that fails at its very end must not keep the connection busy.
                wait = max(pause, 10 * seconds) if is_large else pause
                self._retries[name] = time.monotonic() + wait, pause
        self.queues.state.set_error(text)
        if any(task.source is not self.queues.rejected for task in tasks):
            LOG.warning("mirror: %s; retrying", text, exc_info=not isinstance(error, FAILURES))

    def _set_aside(self, task: Task, name: str) -> None:
        change = task.change
        can_be_dropped = change.kind in (WRITE, RESYNC) and not (may_be_copy(change) or change.edit)
        if can_be_dropped and self.queues.rejected.is_full(MAX_QUEUED):
            if change.kind == WRITE:
                self.queues.leave_to_resync(change.began)
        else:
            try:
                self.queues.rejected.save(Entry(name, change.message(), change.is_confirmed))
            except OSError as error:
                self._record_fault(error)
                time.sleep(FIRST_RETRY_SECONDS)  # it stays queued, and would be sent again at once
                return
        if isinstance(task.source, DurableQueue):
            task.source.remove(task.name)

    # --- Resyncs ---

    def _request_resync(self) -> None:
        """Compare all buckets as soon as possible: the target may have lost objects."""
        with self._lock:
            self._next_resync = 0.0
            self._is_resync_complete = False

    def _start_resync(self) -> None:
        """Start a resync if one is due, or retry the buckets that the last one failed on."""
        if self._is_resyncing or not self._has_read_queue:
            return
        now = time.monotonic()
        last = self._resync
        unqueued = self.queues.state.read().get("unqueued")
        has_rested = now >= self._rest_until
        has_new_writes = unqueued and last and unqueued != last.unqueued
        with self._lock:
            if not last or now >= self._next_resync or (has_rested and has_new_writes):
                self._resync = resync = Resync(self.replicator, self._checks_tags, unqueued)
                self._next_resync = math.inf
                self._more_different = 0
            elif last.errors and has_rested:
                resync = last
            else:
                return
            self._is_resyncing = True
        if self._has_threads:
            start_thread("mirror-resync", self._run_resync, resync)
        else:
            self._send_ready()
            self._run_resync(resync)

    def _run_resync(self, resync: Resync) -> None:
        began = time.monotonic()
        earlier_errors = dict(resync.errors)
        try:
            if not self._compare_buckets(resync):
                self._request_resync()  # the outage may have begun before this resync
        except Exception as error:
            resync.errors[""] = f"cannot resync: {describe_error(error)}"
            self._record_fault(error)
        with self._lock:
            self._lock.wait_for(lambda: not resync.pending)
            now = time.monotonic()
            # A resync takes at most half of the time, however often it is due.
            self._resync_pause = next_pause(self._resync_pause) if resync.errors else 0.0
            self._rest_until = now + max(self._resync_pause, now - began)
            is_superseded = self._next_resync == 0.0  # see _request_resync
            if self._next_resync == math.inf:
                self._next_resync = now + max(RESYNC_SECONDS, now - began)
            self._is_resync_complete = not (is_superseded or resync.errors or resync.rejected)
            if resync.buckets is not None and all(map(resync.has_covered, resync.buckets)):
                self._good_resync = resync
        try:
            if not is_superseded and not (resync.errors and resync.errors == earlier_errors):
                self._report_resync(resync)
        finally:
            self._is_resyncing = False

    def _compare_buckets(self, resync: Resync) -> bool:
        """Put each key that may differ in its lane. Return False if an outage prevents that."""
        rejected = {name.partition("-")[2] for name in self.queues.rejected.names()}
        with self._lock:
            unseen = set(self._different)
        resync.errors.clear()
        buckets = [info.name for info in self.store.list_buckets()]
        resync.buckets = set(buckets)
        for bucket in buckets:
            if bucket in resync.finished_buckets:
                continue
            try:
                for change in resync.compare(bucket):
                    if not self._online:
                        return False
                    unseen.discard((bucket, change.key))
                    if change.kind == RESYNC and resync_suffix((bucket, change.key)) in rejected:
                        resync.rejected += 1  # it has its own retries
                    else:
                        self._submit(resync, change)
                resync.finished_buckets.add(bucket)
            except FAILURES as error:
                if self._is_outage(bucket):
                    return False
                # A client may have deleted it. If its disk is missing, it is still listed.
                if any(info.name == bucket for info in self.store.list_buckets()):
                    text = f"cannot resync the bucket {bucket}: {describe_error(error)}"
                    resync.errors[bucket] = text
                    self.target.forget_buckets()
                else:
                    resync.finished_buckets.add(bucket)
        check_data_directory(self.settings)  # without the disk, there was nothing to compare
        for place in unseen:  # they differed, perhaps in a way that listings don't show
            self._submit(resync, Change(*place, RESYNC))
        return True

    def _submit(self, resync: Resync, change: Change) -> None:
        with self._lock:
            self._lock.wait_for(lambda: resync.pending < MAX_RESYNC_KEYS)
            resync.start_key(change.bucket)
        self._add(Task(change, resync))
        if not self._has_threads:
            self._send_ready()

    def _report_resync(self, resync: Resync) -> None:
        """Log and store the result of a resync."""
        state = self.queues.state
        with self._lock:
            names = ", ".join(repr(shown(place)) for place in sorted(self._different)[:SHOWN_KEYS])
            count = len(self._different) + self._more_different
        if count:
            text = "mirror: %d objects differ on the target and were left alone, such as %s"
            LOG.warning(text, count, names)
        for text in resync.errors.values():
            LOG.warning("mirror: resync incomplete: %s; retrying", text)
            state.set_error(text, resync_error=text)
        if resync.errors:
            return
        self._checks_tags = self._more_different > 0
        stored = state.read()
        if stored.get("unqueued") or stored.get("resync_error"):
            state.update(
                lambda old: {"unqueued": None} if old.get("unqueued") == resync.unqueued else {}
            )
            state.set(resync_error="")
        if resync.rejected:
            self._waits_for_rejected = True
            LOG.warning("mirror: resync incomplete: %d keys could not be sent", resync.rejected)
            return
        if resync.sent or not self.queues.routine.last_finished:
            state.set(last_resync=time.time())
        self.queues.routine.note_finished()
        LOG.info(
            "mirror: resync finished: compared %d keys, sent %d, %d differ, %d only on the target",
            resync.compared,
            resync.sent,
            count,
            resync.only_on_target,
        )


def next_pause(seconds: float) -> float:
    """Return how long to wait after another failure, given the last pause."""
    return min(max(2 * seconds, FIRST_RETRY_SECONDS), MAX_RETRY_SECONDS)


def start_thread(name: str, function: Callable[[Any], None], argument: object) -> None:
    """Start a thread that does not delay the server's exit: its work is queued on disk."""
    threading.Thread(target=function, args=(argument,), name=name, daemon=True).start()
