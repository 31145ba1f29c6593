"""Queues and shared values for extensions, in files, so that all workers share them."""

import contextlib
import itertools
import json
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from zs3 import (
    LOG,
    ClientDisconnected,
    S3Error,
    Settings,
    discard,
    fcntl,
    flocked,
    is_on_network,
    json_text,
    make_flushed,
    no_sync,
    open,
    os,
    sync,
    unix_time,
    warn_once,
    write_all,
)

from .guards import check_data_directory, check_writable
from .shared_directories import drop_cached_content, renew_lock


def shared_value(settings: Settings, name: str, change: Callable[[Any], Any]) -> Any:
    """Replace the JSON value in the file .NAME with change(value), and return the new value.

    The value is None at first. Other threads and processes wait until the call has finished.
    """
    check_data_directory(settings)
    check_writable(settings)
    path = f"{settings.options['data_dir']}/.{name}"
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with flocked(path) as file:
        drop_cached_content(settings.options["data_dir"], file.fileno())
        old = file.readall().partition(b"\n")[0]  # the rest is left over from a longer value
        value = None
        with contextlib.suppress(ValueError):  # the file is new, or a power failure damaged it
            value = json.loads(old)
        value = change(value)
        if (new := json_text(value).encode()) != old:
            file.seek(0)
            write_all(file.fileno(), memoryview(new + b"\n"))
        return value


class QueueEntry(NamedTuple):
    """A queued message. It is unconfirmed if the server crashed before its change was finished."""

    name: str
    message: Any
    is_confirmed: bool


MAX_UNSAVED = 10_000  # messages that a process keeps in memory while the disk cannot store them
EMPTY_FILE_SECONDS = 60.0  # a file without a message is a leftover after this time
ELECTION_SECONDS = 0.5  # how often the other processes try to become a queue's sender
MESSAGE_NAME = re.compile(r"[0-9]{20}-\w+")  # from new_name; a NAS can add names such as @eaDir
MESSAGE_LINE = re.compile(rb"(?m)^[^\0\n]+\n")  # a power failure can leave zeros


class Outbox:
    """A queue of JSON messages in the directory .NAME. Each is delivered at least once.

    A message is a file that is named after its time. It has one line of JSON that is written before
    the change that it describes, and a second line after it. While the disk is full, messages wait
    in the memory of the process that added them.
    """

    numbers = itertools.count()  # orders messages with equal timestamps: tests can stop the clock
    waiting: dict[str, list[QueueEntry]] = {}  # directory -> the messages in memory, if any
    waiting_lock = threading.Lock()  # guards `waiting`

    def __init__(self, settings: Settings, name: str) -> None:
        self.settings = settings
        self.directory = f"{settings.options['data_dir']}/.{name}"
        self.flush = sync if settings.options["fsync"] else no_sync

    @classmethod
    def new_name(cls, suffix: str = "") -> str:
        """Return a file name that sorts after the names of all earlier messages."""
        suffix = suffix or f"{next(cls.numbers):012x}{secrets.token_hex(4)}"
        return f"{time.time_ns():020}-{suffix}"

    # --- Adding messages ---

    def make_directory(self) -> None:
        """Create the directory, unless the data directory's disk is unmounted. Raises OSError."""
        check_writable(self.settings)
        make_flushed(self.directory, self.flush)

    def _create(self, name: str, text: str, stack: contextlib.ExitStack) -> int:
        """Write a new file, which stays locked until `stack` is closed. Raises OSError."""
        path = f"{self.directory}/{name}"
        self.make_directory()
        file = stack.enter_context(flocked(path)).fileno()
        try:
            write_all(file, memoryview(text.encode()))
            self.flush(file, self.directory)
        except OSError:
            discard(path)
            raise
        return file

    def save(self, entry: QueueEntry) -> None:
        """Store a message whose change is over. Raises OSError."""
        lines = 2 if entry.is_confirmed else 1
        with contextlib.ExitStack() as stack:
            self._create(entry.name, f"{json_text(entry.message)}\n" * lines, stack)

    def unsaved(self) -> list[QueueEntry]:
        """Return the messages that wait in this process's memory, oldest first."""
        return list(self.waiting.get(self.directory, ()))

    def add(self, message: Any, is_confirmed: bool = True) -> None:
        """Queue a message whose change is over."""
        entry = QueueEntry(self.new_name(), message, is_confirmed)
        # Try the disk first: while any message waits in memory, adding() writes nothing ahead.
        if self.directory not in self.waiting:
            with contextlib.suppress(OSError):  # save_unsaved() reports it
                self.save(entry)
                return
        with self.waiting_lock:
            unsaved = self.waiting.setdefault(self.directory, [])
            has_room = len(unsaved) < MAX_UNSAVED
            if has_room:
                unsaved.append(entry)
        if not has_room:
            self.count_loss(f"cannot write to {self.directory}")
        self.save_unsaved()

    def save_unsaved(self) -> OSError | None:
        """Move the messages that wait in memory to the disk. Return the error that stopped it."""
        with self.waiting_lock:
            unsaved = self.waiting.get(self.directory, [])
            try:
                while unsaved:
                    self.save(unsaved[0])
                    del unsaved[0]
            except OSError as error:
                text = "cannot write to %s: %s; changes are queued in memory until there is room"
                warn_once(text, self.directory, error.strerror)
                return error
            self.waiting.pop(self.directory, None)
        return None

    def count_loss(self, reason: str) -> None:
        """Report a message that could not be queued."""
        LOG.error("lost a message: %s", reason)

    @contextlib.contextmanager
    def adding(self, message: Any) -> Iterator[int | None]:
        """Queue a message before a change, and confirm it afterwards, with what was added to it.

        The message is withdrawn if the change certainly did not happen. Yields the descriptor of
        the message's locked file, or None if the message has to wait in memory.
        """
        name = self.new_name()
        path = f"{self.directory}/{name}"
        with contextlib.ExitStack() as stack:
            file = None
            with contextlib.suppress(OSError):  # go on, because the change may free space
                if self.directory not in self.waiting:  # or this message would overtake others
                    file = self._create(name, f"{json_text(message)}\n", stack)
            try:
                yield file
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
            try:
                write_all(file, memoryview(f"{json_text(message)}\n".encode()))
                os.rename(path, f"{self.directory}/{self.new_name(name.partition('-')[2])}")
            except OSError:  # the message stays unconfirmed
                if not os.path.exists(path) and os.path.isdir(self.directory):
                    self.add(message)  # its lock was lost, so the sender took it too early

    # --- Reading messages ---

    def names(self) -> list[str]:
        """Return the names of the messages on disk, oldest first. Raises OSError."""
        try:
            return sorted(filter(MESSAGE_NAME.fullmatch, os.listdir(self.directory)))
        except FileNotFoundError, NotADirectoryError:
            return []

    def settled_names(self) -> list[str]:
        """Like names(), but without gaps: a listing can miss files that are added while it runs."""
        last = max(self.names(), default="")
        return [name for name in self.names() if name <= last] if last else []

    def read(self, name: str) -> QueueEntry | None:
        """Return a message, or None if it is gone or its change is unfinished. Raises OSError."""
        path = f"{self.directory}/{name}"
        try:
            with open(path, "rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                status = os.stat(path)  # fails if the change has just confirmed and renamed it
                lines = MESSAGE_LINE.findall(file.read(status.st_size))
        except BlockingIOError, FileNotFoundError:
            return None
        for line in reversed(lines):
            with contextlib.suppress(ValueError):  # a power failure has corrupted this line
                return QueueEntry(name, json.loads(line), is_confirmed=len(lines) > 1)
        if status.st_mtime < unix_time() - EMPTY_FILE_SECONDS:  # otherwise, it is being created
            self.remove(name)
        return None

    def remove(self, name: str) -> None:
        """Remove a finished message. Raises OSError."""
        discard(f"{self.directory}/{name}")

    def __iter__(self) -> Iterator[tuple[Any, bool]]:
        """Yield (message, is_confirmed) in order. Continuing the loop deletes the message."""
        self.save_unsaved()
        for name in self.settled_names():
            if entry := self.read(name):
                yield entry.message, entry.is_confirmed
                self.remove(name)

    def keep_sending(self, send: Callable[[], bool], pause: float = 0.0) -> None:
        """Call send() forever, in one process at a time. Back off while it returns False."""
        may_lose_lock = is_on_network(self.settings.options["data_dir"])
        while True:
            self.save_unsaved()
            try:
                self.make_directory()
                lock = flocked(f"{self.directory}.lock", fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:  # another process is the sender, or the disk is full
                time.sleep(ELECTION_SECONDS)
                continue
            try:
                while not may_lose_lock or renew_lock(lock):
                    pause = 0.2 if send() else min(2 * pause + 0.2, 10.0)
                    time.sleep(pause)
            finally:
                with contextlib.suppress(OSError):  # its mount has died
                    lock.close()
