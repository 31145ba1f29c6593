"""The queue of the mirror and of event notifications: a zs3.Outbox whose state can be reported.

Any worker process adds messages, and one process at a time, the sender, delivers them. This class
adds a state that every worker can read, and keeps working on a read-only disk."""

import contextlib
import copy
import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from zs3 import (
    LOG,
    S3Error,
    Settings,
    discard,
    fcntl,
    flocked,
    is_on_network,
    json_text,
    lock_file,
    os,
    sync,
    unix_time,
    write_all,
)

from ...server.storage.flushes import sync_together
from ...server.storage.guards import check_data_directory, check_writable

# On Windows, zs3 replaces `os` and `fcntl` with versions that behave as they do on POSIX systems.
from ...server.storage.queues import ELECTION_SECONDS, MESSAGE_NAME, Outbox, QueueEntry
from ...server.storage.shared_directories import drop_cached_content, renew_lock
from .polling import wake_senders

NETWORK_ELECTION_SECONDS = 4.0  # replaces ELECTION_SECONDS where each attempt crosses the network
COUNT_SECONDS = 10.0  # how long the length of a queue is cached
HEARTBEAT_SECONDS = 10.0  # how long a process's count of unsaved messages stays valid
LOSS_WARNING_SECONDS = 86_400.0
STATE_BYTES = 4096  # the state file is padded, so that an update needs no new block on the disk

type State = dict[str, Any]
Entry = QueueEntry
type Plan = dict[str, list[Any]]  # a batch's messages, by object key

# See batches.py. While a thread rehearses a batch: the messages that it would have added.
REHEARSED: ContextVar[list[tuple[DurableQueue, Any]] | None] = ContextVar("rehearsed", default=None)
# While a thread runs a batch: its plans, by the directory of their queue.
PLANNED: ContextVar[Mapping[str, Plan]] = ContextVar("planned", default=frozendict())


def queued_at(name: str) -> float:
    """Return the time in a message's file name."""
    digits = name.partition("-")[0]
    return int(digits) / 1e9 if digits.isdecimal() else unix_time()


def sync_unless_sent(path: str) -> None:
    """Flush a message's file. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):  # the sender has already delivered it
        sync(path)


def is_locked(outbox: Outbox, name: str) -> bool:
    """Return whether the request that has created a message's file is still running."""
    try:
        with open(f"{outbox.directory}/{name}", "rb", opener=os.open) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


class SharedState:
    """A small JSON object in a file, which all workers can read and update.

    While the file cannot be written, a process keeps the changed fields in memory."""

    def __init__(self, settings: Settings, path: str) -> None:
        self.settings = settings
        self.path = path
        self._unsaved: State = {}
        self._unadded: dict[str, int] = {}  # a counter -> what to add to its stored value
        self._lock = threading.Lock()  # guards both

    def _parse(self, file: int) -> State:
        """Return the state in a file. It is only a report, so a damaged state begins again."""
        drop_cached_content(self.settings.options["data_dir"], file)
        line = os.pread(file, os.fstat(file).st_size, 0).partition(b"\n")[0]
        with contextlib.suppress(ValueError):  # reported below
            if isinstance(state := json.loads(line or b"{}"), dict):
                return state
        return {"last_error": f"{self.path} was damaged", "last_error_time": unix_time()}

    def _with_unsaved(self, stored: State) -> State:
        sums = {name: stored.get(name, 0) + count for name, count in self._unadded.items()}
        return stored | self._unsaved | sums

    def read(self) -> State:
        """Return the state, which is empty at first."""
        try:
            with open(self.path, "rb", buffering=0, opener=os.open) as file:
                with contextlib.suppress(OSError):  # a disk without locks has only one worker
                    lock_file(file.fileno(), fcntl.LOCK_SH)
                return self._with_unsaved(self._parse(file.fileno()))
        except OSError:
            return self._with_unsaved({})

    def _save(self, change: Callable[[State], State]) -> None:
        """Write a change, and the changes that wait in memory. Raises OSError."""
        check_writable(self.settings)
        os.makedirs(os.path.dirname(self.path), exist_ok=True)
        with flocked(self.path) as file:
            stored = self._parse(file.fileno())
            state = self._with_unsaved(stored)
            state = state | change(state)
            if state != stored:
                file.seek(0)
                line = f"{json_text(state)}\n".encode().ljust(STATE_BYTES)
                write_all(file.fileno(), memoryview(line))
        self._unsaved = {}
        self._unadded = {}

    def update(self, change: Callable[[State], State]) -> None:
        """Merge the result of change(state) into the state, atomically."""
        with self._lock:
            try:
                self._save(change)
            except OSError:
                self._unsaved = self._unsaved | change(self.read())

    def add(self, counter: str, count: int, **fields: Any) -> None:
        """Add to a counter, and set other fields along with it."""
        with self._lock:
            try:
                self._save(lambda state: {counter: state.get(counter, 0) + count} | fields)
            except OSError:  # keep no sum: the file may be unreadable, and other workers count too
                self._unadded = self._unadded | {counter: self._unadded.get(counter, 0) + count}
                self._unsaved = self._unsaved | fields

    def save_unsaved(self) -> None:
        """Write the updates that are only in memory, if the disk now allows it."""
        if self._unsaved or self._unadded:
            self.set()

    def set(self, **fields: Any) -> None:
        """Set some fields of the state."""
        self.update(lambda _: fields)

    def set_error(self, text: str, **fields: Any) -> None:
        """Record the latest error, and set other fields along with it."""
        self.set(last_error=text, last_error_time=unix_time(), **fields)


class DurableQueue(Outbox):
    """The messages in DATA/.NAME. Each process has its own instance."""

    def __init__(self, settings: Settings, name: str) -> None:
        super().__init__(settings, name)
        self.name = name
        self.state = SharedState(settings, f"{self.directory}.state")
        self._undeletable: set[str] = set()  # finished messages on a read-only disk
        self._running_plan = ""  # of the oldest batch that the last settled_names() found running
        self._length = 0
        self._counted = -COUNT_SECONDS
        self._sender_lock: int | None = None
        self._renewing = threading.Lock()  # guards _sender_lock while it is renewed or closed
        self._cannot_lock = False

    # --- Adding messages ---

    def unflushed(self) -> DurableQueue:
        """Return a view of this queue that does not flush the messages that it adds."""
        view = copy.copy(self)
        view.flush = lambda *paths: None
        # Later messages rely on the directory, so it is still flushed.
        view.make_directory = self.make_directory  # type: ignore[method-assign]
        return view

    @contextlib.contextmanager
    def adding(self, message: Any) -> Iterator[int | None]:
        """Like Outbox.adding, but in a batch, leave the flushes to planning()."""
        rehearsed = REHEARSED.get()
        if rehearsed is not None:
            rehearsed.append((self, message))
            yield None
            return
        queue = self.unflushed() if self.directory in PLANNED.get() else self
        with Outbox.adding(queue, message) as file:
            yield file
        wake_senders()

    def planned(self, key: str) -> list[Any] | None:
        """Return the flushed messages for a key if this thread runs a batch, and otherwise None."""
        plan = PLANNED.get().get(self.directory)
        return None if plan is None else plan.get(key, [])

    def correct(self, file: int, message: Any) -> None:
        """Replace and flush the message in a file of adding(), before its change is made."""
        with contextlib.suppress(OSError):  # go on, because the change may free space
            line = json_text(message).encode().ljust(os.fstat(file).st_size - 1)
            os.lseek(file, 0, os.SEEK_SET)
            write_all(file, memoryview(line + b"\n"))
            self.flush(file, self.directory)

    def _plans(self) -> Outbox:
        return Outbox(self.settings, f"{self.name}/.plans")

    @contextlib.contextmanager
    def planning(self, plan: Plan) -> Iterator[None]:
        """Keep a batch's messages in one flushed file, until their own files are flushed.

        Raises OSError."""
        plans = self._plans()
        name = self.new_name()
        messages = [*itertools.chain.from_iterable(plan.values())]
        with contextlib.ExitStack() as stack:
            plans._create(name, f"{json_text(messages)}\n", stack)
            stack.callback(PLANNED.reset, PLANNED.set({**PLANNED.get(), self.directory: plan}))
            yield
            added = {f"{self.directory}/{each}" for each in self.names() if each > name}
            sync_together(added | {self.directory}, sync_unless_sent)
            plans.remove(name)
        wake_senders()

    def _requeue_plans(self) -> None:
        """Queue the messages of each batch that did not finish, as unconfirmed. Raises OSError."""
        plans = self._plans()
        for plan in filter(None, map(plans.read, plans.names())):
            for number, message in enumerate(plan.message):
                self.save(Entry(f"{plan.name}{number:06}", message, is_confirmed=False))
            plans.remove(plan.name)

    def save_unsaved(self) -> OSError | None:
        """Also record in the state how many messages this process still has in memory."""
        if self.directory not in self.waiting:
            return None
        was_counted = str(os.getpid()) in self.state.read().get("unsaved", {})
        error = super().save_unsaved()
        if error and not was_counted:
            self.state.set_error(f"cannot write to {self.directory}: {error.strerror}")
        if error or was_counted:
            self.state.update(lambda state: {"unsaved": self._unsaved_counts(state)})
        return error

    def _unsaved_counts(self, state: State) -> dict[str, list[float]]:
        """Return, for each process with messages in memory, their number, age and a heartbeat."""
        process = str(os.getpid())
        counts = {
            other: numbers
            for other, numbers in state.get("unsaved", {}).items()
            if other != process and numbers[2] > unix_time() - HEARTBEAT_SECONDS
        }
        if unsaved := self.unsaved():
            counts[process] = [len(unsaved), queued_at(unsaved[0].name), unix_time()]
        return counts

    def count_loss(self, reason: str) -> None:
        """Log and count a message that could not be queued."""
        if REHEARSED.get() is not None:
            return
        super().count_loss(reason)
        self.state.add("lost", 1)
        self.state.set_error(f"lost a message: {reason}", last_loss_time=unix_time())

    def is_full(self, limit: int) -> bool:
        """Return whether the queue had `limit` messages or more when it was last counted."""
        if time.monotonic() >= self._counted + COUNT_SECONDS:
            self._counted = time.monotonic()
            self._length = len(self.names())
        return self._length >= limit

    def count_up_to(self, limit: int) -> int:
        """Return how many messages are on disk right now, but stop counting at `limit`."""
        try:
            with os.scandir(self.directory) as entries:
                names = filter(MESSAGE_NAME.fullmatch, (entry.name for entry in entries))
                return len(list(itertools.islice(names, limit)))
        except OSError:  # no message has been added yet, or adding the next will report the error
            return 0

    # --- Reading messages ---

    def names(self) -> list[str]:
        """Return the names of the queued messages, oldest first."""
        return [name for name in super().names() if name not in self._undeletable]

    def settled_names(self) -> list[str]:
        with contextlib.suppress(OSError):  # the disk is full; sending other messages makes room
            self._requeue_plans()
        names = super().settled_names()
        if self.settings.is_for_tests:  # the batch's own request sends its events
            return names
        plans = self._plans()
        self._running_plan = next((name for name in plans.names() if is_locked(plans, name)), "")
        return names

    def read(self, name: str) -> Entry | None:
        """Like Outbox.read, but a message counts as unfinished while an earlier batch is running.

        A batch flushes its deletions at its end. Until then, a power failure can undo them."""
        return None if self._running_plan and name > self._running_plan else super().read(name)

    def remove(self, name: str) -> None:
        """Remove a finished message. On a read-only disk, it is hidden until tidy() succeeds."""
        try:
            super().remove(name)
        except OSError:
            self._undeletable.add(name)

    def tidy(self) -> None:
        """Catch up on what a full or read-only disk has prevented. Every process calls this."""
        self.save_unsaved()
        self.state.save_unsaved()
        with contextlib.suppress(OSError):  # the disk is still read-only
            for name in list(self._undeletable):
                discard(f"{self.directory}/{name}")
                self._undeletable.remove(name)

    def _is_unfinished(self, name: str) -> bool:
        try:
            return super().read(name) is None
        except OSError:
            return False

    def measure(self) -> tuple[int, float]:
        """Return the number of messages, on disk and in memory, and the oldest one's age."""
        names = self.names()
        count = len(names)
        # A client's slow upload has a file too, but nobody is late with sending it.
        oldest = next((name for name in names if not self._is_unfinished(name)), None)
        times = [queued_at(oldest)] if oldest else []
        for number, since, _ in self._unsaved_counts(self.state.read()).values():
            count += int(number)
            times.append(since)
        return count, max(unix_time() - min(times), 0.0) if times else 0.0

    def has_unsaved(self) -> bool:
        """Return whether any process has messages that wait in memory."""
        return bool(self._unsaved_counts(self.state.read()))

    def recent_losses(self) -> int:
        """Return how many messages have been lost, or 0 if the last loss is more than a day ago."""
        state = self.state.read()
        is_recent = state.get("last_loss_time", 0) > unix_time() - LOSS_WARNING_SECONDS
        return int(state.get("lost", 0)) if is_recent else 0

    def disk_problems(self, subject: str) -> list[str]:
        """Return a sentence for the operator if the disk keeps the queue from working."""
        if not (self._cannot_lock or self.has_unsaved()):
            return []
        return [f"{subject} cannot write to {self.directory}. Make room, or make it writable."]

    # --- The sender ---

    def _try_lock(self, flags: int, operation: int) -> int | None:
        """Lock the sender's file and return it, or None if it is taken. Raises OSError."""
        file: int = os.open(f"{self.directory}.lock", flags, 0o666)
        try:
            fcntl.flock(file, operation | fcntl.LOCK_NB)
        except OSError as error:
            os.close(file)
            if isinstance(error, BlockingIOError):
                return None
            raise
        return file

    def has_sender(self) -> bool:
        """Return whether a process is sending this queue's messages."""
        if self._sender_lock is not None:
            return True
        try:
            file = self._try_lock(os.O_RDONLY, fcntl.LOCK_SH)
        except OSError:
            return False
        if file is not None:
            os.close(file)
        return file is None

    def _is_on_network(self) -> bool:
        return is_on_network(self.settings.options["data_dir"])

    def is_sender(self) -> bool:
        """Return whether this process is still the only sender. Ask before each message.

        On a network file system, a sender that has lost its lock or its mount steps down, because
        another server may take over. On a local disk, it stays the sender until it exits."""
        if self.settings.is_for_tests:  # it has no election, because each request sends
            return True
        with self._renewing:
            if self._sender_lock is None:
                return False
            if not self._is_on_network():
                return True
            with contextlib.suppress(OSError, S3Error):  # the mount is lost
                check_data_directory(self.settings)
                if renew_lock(self._sender_lock):
                    return True
            with contextlib.suppress(OSError):  # a dead mount reports an error, but closes the file
                os.close(self._sender_lock)
            self._sender_lock = None
            return False

    def wait_to_become_sender(self, subject: str) -> None:
        """Return when this process is the only sender."""
        while not self.is_sender():
            try:
                try:
                    self.make_directory()
                    self._sender_lock = self._try_lock(os.O_RDWR | os.O_CREAT, fcntl.LOCK_EX)
                except OSError:
                    if not os.access(f"{self.directory}.lock", os.F_OK):
                        raise
                    self._sender_lock = self._try_lock(os.O_RDONLY, fcntl.LOCK_EX)  # read-only disk
                self._cannot_lock = False
            except OSError as error:
                if not self._cannot_lock:
                    text = f"cannot write to {self.directory}: {error.strerror}"
                    LOG.error("%s: %s; retrying", subject, text)
                    self.state.set_error(text)
                self._cannot_lock = True
            self.tidy()
            if not self.is_sender():
                time.sleep(NETWORK_ELECTION_SECONDS if self._is_on_network() else ELECTION_SECONDS)
