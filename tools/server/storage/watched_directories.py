"""Keeps the names of a large directory up to date with the changes that Linux reports."""

import contextlib
import ctypes
import errno
import io
import itertools
import stat
import threading
import time
from collections.abc import Iterator

from zs3 import (
    HIDDEN,
    LOG,
    NAME_EVENTS,
    QUOTED,
    SMALL_BYTES,
    event_names,
    file_name,
    file_state,
    os,
    read_names,
)

from .large_directories import PackedNames, sort_and_pack

IDLE_WATCH_SECONDS = 20.0  # a watch ends if no listing has used it for this long


# --- Watching a large directory; see inotify(7) ---

MAX_EVENT_READS = 32  # of SMALL_BYTES each; with more events, the directory is read again


def _listed_forms(directory: str, name: str) -> tuple[str, ...]:
    """Return what read_names would yield for one name in a directory. Raises OSError."""
    try:
        mode = os.lstat(directory + file_name(directory, name)).st_mode
    except FileNotFoundError:
        return ()
    if stat.S_ISLNK(mode) or QUOTED.search(name):  # two files can have the same quoted name
        return name, name + "/"
    if stat.S_ISDIR(mode):
        return (name + "/",)
    return (name,) if stat.S_ISREG(mode) else ()


class WatchedNames:
    """The names of a large directory that is changing: one reading, and the changes since then.

    Linux queues an event before the call that caused it returns, so a listing that first takes all
    events misses no name. An event only says which name to look at again.
    """

    def __init__(self, directory: str, status: os.stat_result) -> None:
        """Begin to watch a directory, and then read it. Raises OSError."""
        self._status = status
        self._process = os.getpid()  # a forked process must not take the events of its parent
        self._lock = threading.RLock()  # held while events are taken and applied
        self.names = PackedNames([])
        self.used = time.monotonic()
        self.has_ended = threading.Event()
        self._libc = ctypes.CDLL(None, use_errno=True)
        descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if descriptor < 0:
            raise OSError(ctypes.get_errno(), "inotify is not available")
        self._events = io.FileIO(descriptor)
        try:
            with self._opened(directory) as path:
                self._number = self._add_watch(path)
                if self._number < 0:
                    raise OSError(ctypes.get_errno(), "inotify cannot watch the directory")
                names = sort_and_pack(read_names(path))
                if not names:
                    raise OSError(errno.ENOMEM, "it has too many names, or is unreadable")
                self.names = names
                self._update(path, self._changed_names())
            threading.Thread(target=self._end_when_unused, name="watch", daemon=True).start()
        except BaseException:
            self.end()
            raise

    def _add_watch(self, path: str) -> int:
        """Watch a directory. Return the watch's number, which is new for a new directory, or -1."""
        return int(self._libc.inotify_add_watch(self._events.fileno(), path.encode(), NAME_EVENTS))

    @contextlib.contextmanager
    def _opened(self, directory: str) -> Iterator[str]:
        """Yield a path that leads to the watched directory even if that moves. Raises OSError."""
        file = os.open(directory, os.O_RDONLY | os.O_NONBLOCK)
        try:
            if not os.path.samestat(os.fstat(file), self._status):
                raise OSError(errno.ESTALE, "it has been replaced")
            yield f"/proc/self/fd/{file}/"
        finally:
            os.close(file)

    def _changed_names(self) -> set[str]:
        """Take all events, and return their names. Raises OSError if any event has been lost."""
        names: set[str] = set()
        for _ in range(MAX_EVENT_READS):
            data = self._events.read(SMALL_BYTES)
            if not data:
                return names
            names |= event_names(data)
            if "" in names:  # the queue has overflowed, or the directory is gone
                break
        raise OSError(errno.EOVERFLOW, "it changes too fast")

    def _update(self, path: str, changed: set[str]) -> None:
        """Look at the changed names again. Raises OSError."""
        self._status = os.stat(path)
        exists: dict[str, bool] = {}
        for name in itertools.filterfalse(HIDDEN.fullmatch, changed):
            forms = _listed_forms(path, name)
            exists |= {form: form in forms for form in (name, name + "/")}
        if exists:
            self.names = self.names.updated(exists)
        self.used = time.monotonic()

    def covers(self, status: os.stat_result) -> bool:
        """Return whether this watch can tell the names of the directory with this status."""
        is_running = self._process == os.getpid() and not self.has_ended.is_set()
        return is_running and os.path.samestat(status, self._status)

    def current_names(self, directory: str) -> PackedNames | None:
        """Return the directory's names, or None if the watch has ended or has missed a change."""
        with self._lock:
            names = None
            try:
                with self._opened(directory) as path:
                    has_same_dates = file_state(os.stat(path)) == file_state(self._status)
                    changed = self._changed_names()
                    # A btrfs snapshot can get the device and inode numbers of a deleted subvolume.
                    if (changed or has_same_dates) and self._add_watch(path) == self._number:
                        self._update(path, changed)
                        names = self.names
            except (OSError, ValueError) as error:  # ValueError: the watch has just ended
                LOG.debug("reading %a again: %s", directory, error)
            finally:
                if names is None:
                    self.end()
            return names

    def _end_when_unused(self) -> None:
        while not self.has_ended.wait(self.used + IDLE_WATCH_SECONDS - time.monotonic()):
            if time.monotonic() >= self.used + IDLE_WATCH_SECONDS:
                self.end()

    def end(self) -> None:
        """Release the descriptor and the names. Listings that have the names can go on."""
        with self._lock:
            self.has_ended.set()
            self._events.close()
            self.names = PackedNames([])
