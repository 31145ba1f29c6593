"""A queue of JSON messages on disk, shared by the mirror and by event notifications.

It is a library, not an extension. Any worker process adds messages, and one process at a time, the
sender, delivers them. The files are those of zs3.Outbox: a message is a file named after its time,
with one line of JSON written before the change that it describes, and a second line after it.

Unlike an Outbox, this queue lets the sender finish messages in any order, keeps working on a full
or read-only disk, and has a state that every worker can read."""

from __future__ import annotations

import collections
import contextlib
import errno
import itertools
import json
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

# On Windows, zs3 replaces `os` and `fcntl` with versions that behave as they do on POSIX systems.
from zs3 import (
    LOG,
    ClientDisconnected,
    S3Error,
    Settings,
    check_data_directory,
    discard,
    fcntl,
    flocked,
    lock_file,
    os,
    sync,
    write_all,
)

MAX_UNSAVED = 10_000  # messages that a process keeps in memory while the disk cannot store them
COUNT_SECONDS = 10.0  # how long the length of a queue is cached
EMPTY_FILE_SECONDS = 60.0  # a file without a message is a leftover after this time
HEARTBEAT_SECONDS = 10.0  # how long a process's count of unsaved messages stays valid
ELECTION_SECONDS = 0.5  # how often the other processes try to become the sender
LOSS_WARNING_SECONDS = 86_400.0
STATE_BYTES = 4096  # the state file is padded, so that an update needs no new block on the disk
MESSAGE_LINE = re.compile(rb"(?m)^[^\0\n]+\n")  # a power failure can leave zeros
NUMBERS = itertools.count()  # orders the messages of one clock tick; tests can stop the clock

State = dict[str, Any]


class Entry(NamedTuple):
    """A queued message. It is unconfirmed if the server crashed before its change was finished."""

    name: str
    message: Any
    is_confirmed: bool


def new_name(suffix: str = "") -> str:
    """Return a file name that sorts after those of all earlier messages."""
    return f"{time.time_ns():020}-" + (suffix or f"{next(NUMBERS):012x}{secrets.token_hex(4)}")


def queued_at(name: str) -> float:
    """Return the time in a message's file name."""
    digits = name.partition("-")[0]
    return int(digits) / 1e9 if digits.isdecimal() else time.time()


def encode(message: Any) -> memoryview:
    """Return a message as one line of JSON."""
    return memoryview(json.dumps(message, separators=(",", ":")).encode() + b"\n")


def read_file(file: int) -> bytes:
    """Return the content of a small open file."""
    return bytes(os.pread(file, os.fstat(file).st_size, 0))


def make_directory(settings: Settings, path: str) -> None:
    """Create a directory, unless the data directory's disk is unmounted. Raises OSError."""
    try:
        check_data_directory(settings)
    except S3Error:
        raise OSError(errno.ENODEV, "the data directory was unmounted or replaced") from None
    os.makedirs(path, exist_ok=True)


class SharedState:
    """A small JSON object in a file, which all workers can read and update.

    While the file cannot be written, a process keeps its updates in memory."""

    def __init__(self, settings: Settings, path: str) -> None:
        self.settings = settings
        self.path = path
        self._unsaved: State | None = None
        self._lock = threading.Lock()  # guards _unsaved

    @staticmethod
    def _parse(file: int) -> State:
        try:
            state = json.loads(read_file(file).partition(b"\n")[0])
        except ValueError:  # the file is new, or a power failure has damaged it
            return {}
        return state if isinstance(state, dict) else {}

    def read(self) -> State:
        """Return the state, which is empty at first."""
        unsaved = self._unsaved
        if unsaved is not None:
            return dict(unsaved)
        try:
            file = os.open(self.path, os.O_RDONLY)
        except OSError:
            return {}
        try:
            with contextlib.suppress(OSError):  # a file system without locks has only one worker
                lock_file(file, fcntl.LOCK_SH)
            return self._parse(file)
        except OSError:
            return {}
        finally:
            os.close(file)

    def update(self, change: Callable[[State], State]) -> None:
        """Merge the result of change(state) into the state, atomically."""
        with self._lock:
            try:
                make_directory(self.settings, os.path.dirname(self.path))
                with flocked(self.path) as file:
                    stored = self._parse(file.fileno())
                    state = stored if self._unsaved is None else self._unsaved
                    state = state | change(state)
                    if state != stored:
                        file.seek(0)
                        line = bytes(encode(state)).ljust(STATE_BYTES)
                        write_all(file.fileno(), memoryview(line))
                self._unsaved = None
            except OSError:
                state = self.read()
                self._unsaved = state | change(state)

    def save_unsaved(self) -> None:
        """Write the updates that are only in memory, if the disk now allows it."""
        if self._unsaved is not None:
            self.set()

    def set(self, **fields: Any) -> None:
        """Set some fields of the state."""
        self.update(lambda _: fields)

    def set_error(self, text: str, **fields: Any) -> None:
        """Record the latest error, and set other fields along with it."""
        self.set(last_error=text, last_error_time=time.time(), **fields)


class DurableQueue:
    """The messages in DATA/.NAME. Each process has its own instance."""

    def __init__(self, settings: Settings, name: str) -> None:
        self.settings = settings
        self.directory = f"{settings.options['data_dir']}/.{name}"
        self.state = SharedState(settings, f"{self.directory}.state")
        self._unsaved: collections.deque[Entry] = collections.deque()
        self._saving = threading.Lock()  # lets one thread at a time empty _unsaved
        self._undeletable: set[str] = set()  # finished messages on a read-only disk
        self._length = 0
        self._counted = -COUNT_SECONDS
        self._sender_lock: int | None = None
        self._cannot_lock = False

    # --- Adding messages ---

    def _create(self, name: str, data: bytes | memoryview, stack: contextlib.ExitStack) -> int:
        """Write a new file, which stays locked until `stack` is closed. Raises OSError."""
        path = f"{self.directory}/{name}"
        make_directory(self.settings, self.directory)
        file = stack.enter_context(flocked(path)).fileno()
        try:
            write_all(file, memoryview(data))
            if self.settings.options["fsync"]:
                sync(path, self.directory)
        except OSError:
            discard(path)
            raise
        return file

    def save(self, entry: Entry) -> None:
        """Store a message whose change is over. Raises OSError."""
        with contextlib.ExitStack() as stack:
            lines = 2 if entry.is_confirmed else 1
            self._create(entry.name, bytes(encode(entry.message)) * lines, stack)

    def add(self, message: Any, is_confirmed: bool = True) -> None:
        """Queue a message whose change is over. If the disk is full, it waits in memory."""
        entry = Entry(new_name(), message, is_confirmed)
        if len(self._unsaved) >= MAX_UNSAVED:
            self.count_loss(f"cannot write to {self.directory}")
            return
        self._unsaved.append(entry)
        self.save_unsaved()

    def save_unsaved(self) -> None:
        """Move the messages that wait in memory to the disk, as far as it has room."""
        if not self._unsaved:
            return
        process = str(os.getpid())
        with self._saving:
            known = self.state.read().get("unsaved", {})
            try:
                while self._unsaved:
                    self.save(self._unsaved[0])
                    self._unsaved.popleft()
            except OSError as error:
                if process not in known:
                    text = f"cannot write to {self.directory}: {error.strerror}"
                    LOG.error("%s; changes are queued in memory until there is room", text)
                    self.state.set_error(text)
            if self._unsaved or process in known:
                self.state.update(lambda state: {"unsaved": self._unsaved_counts(state)})

    def _unsaved_counts(self, state: State) -> dict[str, list[float]]:
        """Return, for each process with messages in memory, their number, age and a heartbeat."""
        process = str(os.getpid())
        counts = {
            other: numbers
            for other, numbers in state.get("unsaved", {}).items()
            if other != process and numbers[2] > time.time() - HEARTBEAT_SECONDS
        }
        with contextlib.suppress(IndexError):  # this process has none
            counts[process] = [len(self._unsaved), queued_at(self._unsaved[0].name), time.time()]
        return counts

    def count_loss(self, reason: str) -> None:
        """Log and count a message that could not be queued."""
        LOG.error("lost a message: %s", reason)
        self.state.update(lambda state: {"lost": state.get("lost", 0) + 1})
        self.state.set_error(f"lost a message: {reason}", last_loss_time=time.time())

    @contextlib.contextmanager
    def adding(self, message: Any) -> Iterator[None]:
        """Queue a message before a change, and confirm it afterwards, with what was added to it.

        The message is withdrawn if the change certainly did not happen."""
        name = new_name()
        path = f"{self.directory}/{name}"
        with contextlib.ExitStack() as stack:
            file = None
            # The change goes ahead without a file: it may be a deletion that makes room.
            with contextlib.suppress(OSError):
                if not self._unsaved:  # otherwise, this message would overtake them
                    file = self._create(name, encode(message), stack)
            try:
                yield
            except (S3Error, ClientDisconnected) as error:
                may_have_happened = isinstance(error, S3Error) and error.status >= 500
                if file is not None and not may_have_happened:
                    discard(path)
                elif file is None and may_have_happened:
                    self.add(message, is_confirmed=False)
                raise
            if file is None:
                self.add(message)
                return
            with contextlib.suppress(OSError):  # the message stays unconfirmed
                write_all(file, encode(message))
                os.rename(path, f"{self.directory}/{new_name(name.partition('-')[2])}")

    def is_full(self, limit: int) -> bool:
        """Return whether the queue had `limit` messages or more when it was last counted."""
        if time.monotonic() >= self._counted + COUNT_SECONDS:
            self._counted = time.monotonic()
            self._length = len(self.names())
        return self._length >= limit

    # --- Reading messages ---

    def names(self) -> list[str]:
        """Return the names of the queued messages, oldest first."""
        try:
            names = os.listdir(self.directory)
        except (FileNotFoundError, NotADirectoryError):
            return []
        return sorted(name for name in names if name[0] != "." and name not in self._undeletable)

    def settled_names(self) -> list[str]:
        """Like names(), but without gaps: a listing can miss files that are added while it runs."""
        last = max(self.names(), default="")
        return [name for name in self.names() if name <= last] if last else []

    def read(self, name: str) -> Entry | None:
        """Return a message, or None if it is gone or its change is unfinished. Raises OSError."""
        path = f"{self.directory}/{name}"
        try:
            file = os.open(path, os.O_RDONLY)
        except FileNotFoundError:
            return None
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            status = os.stat(path)  # fails if the change has just confirmed and renamed the file
            lines = MESSAGE_LINE.findall(read_file(file))
        except (BlockingIOError, FileNotFoundError):
            return None
        finally:
            os.close(file)
        for line in reversed(lines):
            with contextlib.suppress(ValueError):
                return Entry(name, json.loads(line), is_confirmed=len(lines) > 1)
        if status.st_mtime < time.time() - EMPTY_FILE_SECONDS:  # otherwise, it is being created
            self.remove(name)
        return None

    def remove(self, name: str) -> None:
        """Remove a finished message. On a read-only disk, it is hidden until tidy() succeeds."""
        try:
            discard(f"{self.directory}/{name}")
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
            return self.read(name) is None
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
        return count, max(time.time() - min(times), 0.0) if times else 0.0

    def has_unsaved(self) -> bool:
        """Return whether any process has messages that wait in memory."""
        return bool(self._unsaved_counts(self.state.read()))

    def recent_losses(self) -> int:
        """Return how many messages have been lost, or 0 if the last loss is more than a day ago."""
        state = self.state.read()
        is_recent = state.get("last_loss_time", 0) > time.time() - LOSS_WARNING_SECONDS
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

    def wait_to_become_sender(self, subject: str) -> None:
        """Return when this process is the only sender, which it stays until it exits."""
        while self._sender_lock is None:
            try:
                try:
                    make_directory(self.settings, self.directory)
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
            if self._sender_lock is None:
                time.sleep(ELECTION_SECONDS)
