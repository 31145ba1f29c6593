"""Reads directories, even if they are huge or keep changing, and caches what listings need.

A listing must show every file that existed when its request arrived. DirectoryCache gets the
names of a directory from the first of these sources that can guarantee that:

1. An earlier reading, if the directory's dates show that it has not changed since.
2. For a large directory, an earlier reading plus the changes that Linux reports (WatchedNames).
3. A new reading, of which a large directory keeps only the next names (NameWindow).

Source 1 needs reliable dates, which among FUSE file systems only CephFS, GlusterFS and JuiceFS
have. Source 2 is not used with --read-only, or beyond fs.inotify.max_user_instances or
max_queued_events. Neither keeps names that exceed a sixteenth of the available memory.

A name may be listed although it has no file, because a listing looks at each file anyway.
"""

import contextlib
import enum
import itertools
import math
import stat
import threading
import time
import weakref
from collections.abc import Callable

from zs3 import (
    MAX_SKEW_SECONDS,
    UPLOADS,
    Files,
    Names,
    ObjectInfo,
    file_name,
    file_state,
    find_mount,
    has_sidecars,
    has_valid_record,
    os,
    parse_record,
    read_changing,
    read_names,
    unix_time,
    warn_once,
)

from .large_directories import (
    WINDOW_NAMES,
    AllNames,
    NameWindow,
    PackedNames,
    max_packed_bytes,
    sort_and_pack,
)
from .mounts import LOCAL_DISK_TYPES
from .watched_directories import IDLE_WATCH_SECONDS, WatchedNames

MAX_CACHED_NAMES = 2_000_000  # the names of unchanged directories; up to about 100 bytes each
MAX_CACHED_OBJECTS = 5000  # the metadata cached for listings; about 1.5 KB each
RENEWAL_SECONDS = 10.0  # a full cache of objects is kept this long, or long listings would churn it
DIRECTORY_NAMES = 8  # the overhead of a cached directory, in units of one name
MAX_WATCHES = 8  # the directories that a worker watches; each takes a descriptor and a thread
RACY_SECONDS = 2.0  # for this long, a directory can change again without getting a new mtime
NOT_CACHED: tuple[tuple[int, ...], float, None] = ((), 0.0, None)
SLOW_LISTINGS = "listings of %a are slow, because each page reads it: %s"  # no fault for verify
DATED_FUSE_TYPES = ("fuse.ceph-fuse", "fuse.glusterfs", "fuse.juicefs")  # see trust_in


def has_settled(status: os.stat_result, since: float) -> bool:
    """Return whether any further change to a file or directory will change its timestamps.

    That is so once its state, first seen at the monotonic time `since`, has lasted RACY_SECONDS.
    Its timestamps may come from another machine's clock, so they prove it only if they are old.
    """
    if time.monotonic() - since > RACY_SECONDS:
        return True
    return unix_time() - max(status.st_mtime, status.st_ctime) > 2 * MAX_SKEW_SECONDS


class Trust(enum.IntEnum):
    """What a file system reveals about the changes in a directory."""

    NOTHING = 0
    DATES = 1  # each change gives the directory new dates
    EVENTS = 2  # and inotify reports it


def trust_in(directory: str) -> Trust:
    """Return how far the file system of a directory can be trusted to reveal changes.

    inotify misses the changes that other machines make. A FUSE program can show any dates: mergerfs
    shows the dates of only one of its disks, and a mounted bucket has none. `zfs rollback` and
    `zfs receive` replace a directory's contents without an event.
    """
    kind = find_mount(directory)[0]
    if kind in LOCAL_DISK_TYPES and kind != "zfs":
        return Trust.EVENTS
    if kind.partition(".")[0] == "fuse" and kind not in DATED_FUSE_TYPES:
        return Trust.NOTHING
    return Trust.DATES


def few_names(directory: str, status: os.stat_result, limit: int) -> list[str] | None:
    """Return the sorted names of a directory that may be changing, or None if it has too many."""
    found = set()
    for name in read_changing(directory, status):
        found.add(name)
        if len(found) > limit:
            return None
    return sorted(found)


class DirectoryCache:
    """Provides the sorted names of directories, and reuses them for as long as that is safe."""

    def __init__(self) -> None:
        # Directory -> its state, when that state was first seen, and its names if they are safe to
        # reuse.
        self._unchanged: dict[str, tuple[tuple[int, ...], float, AllNames | None]] = {}
        self._cached_names = 0
        self._watches: list[WatchedNames] = []  # may include watches that have ended
        self._failures: dict[str, float] = {}  # large directory -> when to try packing it again
        # Held while a large directory is packed, so that concurrent listings share its names. It
        # guards the changes to _watches and _failures.
        self._packing = threading.Lock()
        self._last_trust = (0, 0), Trust.NOTHING  # for one device and second

    def names(self, directory: str, may_watch: Callable[[], bool] = lambda: False) -> Names:
        """Return the names in a directory.

        may_watch() must be false if the disk could take one of these names for another name.
        """
        directory = file_name("", directory)
        try:
            status = os.stat(directory)
        except OSError:
            return sorted(read_names(directory))  # read_names handles the error
        state = file_state(status)
        known, since, cached = self._unchanged.get(directory, NOT_CACHED)
        if known == state and cached is not None:
            return cached
        if known != state:
            since = time.monotonic()
            self._remember(directory, state, since, None)
        if self._watches and (watched := self._watched_names(directory, status)):
            return watched
        may_cache = has_settled(status, since) and self._trust_in(directory, status) >= Trust.DATES
        if may_cache and (names := self._fill_cache(directory, state, since)):
            return names
        return self._read(directory, status, may_watch)

    def _read(self, directory: str, status: os.stat_result, may_watch: Callable[[], bool]) -> Names:
        """Read a directory that may be changing."""
        if (names := few_names(directory, status, WINDOW_NAMES)) is not None:
            return names
        if self._trust_in(directory, status) >= Trust.EVENTS and may_watch():
            return self._watch(directory, status) or NameWindow(directory, status)
        return NameWindow(directory, status)

    def _trust_in(self, directory: str, status: os.stat_result) -> Trust:
        """Like trust_in, but a walk through many directories asks only once a second."""
        known, trust = self._last_trust
        now = status.st_dev, int(time.monotonic())
        if known != now:
            trust = trust_in(directory)
            self._last_trust = now, trust
        return trust

    def _fill_cache(self, directory: str, state: tuple[int, ...], since: float) -> Names | None:
        """Cache and return a directory's names. Return None if it changed or is too large."""
        first = sorted(itertools.islice(read_names(directory), WINDOW_NAMES))
        if len(first) < WINDOW_NAMES:
            return self._keep_if_unchanged(directory, state, since, first)
        with self._packing:
            known, _, cached = self._unchanged.get(directory, NOT_CACHED)
            if known == state and cached:
                return cached
            if self._has_failed(directory):
                return None
            if names := sort_and_pack(read_names(directory)):
                return self._keep_if_unchanged(directory, state, since, names)
            self._note_failure(directory, "it has too many names")
        return None

    def _keep_if_unchanged(
        self, directory: str, state: tuple[int, ...], since: float, names: AllNames
    ) -> Names | None:
        with contextlib.suppress(OSError):  # it has just been removed
            if file_state(os.stat(directory)) == state:
                self._remember(directory, state, since, names)
                return names
        return None

    def _remember(
        self, directory: str, state: tuple[int, ...], since: float, names: AllNames | None
    ) -> None:
        """Replace a directory's entry in the cache, which is emptied when it is full."""
        if previous := self._unchanged.pop(directory, None):
            self._cached_names -= DIRECTORY_NAMES + len(previous[2] or ())
        size = DIRECTORY_NAMES + len(names or ())
        if self._cached_names + size > MAX_CACHED_NAMES:
            self._unchanged = {}
            self._cached_names = 0
        self._cached_names += size
        self._unchanged[directory] = state, since, names

    def _watched_names(self, directory: str, status: os.stat_result) -> PackedNames | None:
        """Return a directory's names if it is being watched."""
        for watch in self._watches:
            if watch.covers(status):
                names = watch.current_names(directory)
                self._limit_watches(MAX_WATCHES)  # the directory may have grown
                return names
        return None

    def _watch(self, directory: str, status: os.stat_result) -> PackedNames | None:
        """Begin to watch a directory, and return its names. Return None if that fails."""
        with self._packing:
            if names := self._watched_names(directory, status):
                return names
            if self._has_failed(directory):
                return None
            self._watches = self._limit_watches(MAX_WATCHES - 1)
            try:
                self._watches = [*self._watches, WatchedNames(directory, status)]
            except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started
                self._note_failure(directory, str(error))
            return self._watched_names(directory, status)

    def _limit_watches(self, count: int) -> list[WatchedNames]:
        """Keep and return the watches that were used last, up to `count` and max_packed_bytes()."""
        kept: list[WatchedNames] = []
        size_bytes = 0
        for watch in sorted(self._watches, key=lambda each: each.used, reverse=True):
            size_bytes += watch.names.size_bytes
            if len(kept) >= count or size_bytes > max_packed_bytes():
                watch.end()
            if not watch.has_ended.is_set():
                kept.append(watch)
        return kept

    def _has_failed(self, directory: str) -> bool:
        return time.monotonic() < self._failures.get(directory, -math.inf)

    def _note_failure(self, directory: str, reason: str) -> None:
        """Don't try to pack a directory for a while, because each attempt costs a reading."""
        if os.path.isdir(directory):
            warn_once(SLOW_LISTINGS, directory, reason)
        self._failures = {path: at for path, at in self._failures.items() if self._has_failed(path)}
        self._failures[directory] = time.monotonic() + IDLE_WATCH_SECONDS

    def close(self) -> None:
        """End all watches."""
        self._limit_watches(0)


class ObjectCache:
    """Caches the metadata of listed objects."""

    def __init__(self, files: Files) -> None:
        self._files: Files = weakref.proxy(files)
        # Path -> its file's state, when that state was first seen, and its metadata once that is
        # safe to reuse.
        self._objects: dict[str, tuple[tuple[int, ...], float, ObjectInfo | None]] = {}
        self._renewal = 0.0  # when a full cache of objects may be emptied again

    def describer(self, bucket: str) -> Callable[[str, str, str], ObjectInfo]:
        """Use the cache, unless metadata may be in sidecar files, which stat() does not cover."""
        if len(self._objects) >= MAX_CACHED_OBJECTS and time.monotonic() > self._renewal:
            self._objects = {}
            self._renewal = time.monotonic() + RENEWAL_SECONDS
        with contextlib.suppress(OSError):  # without an answer, do without the cache
            if bucket != UPLOADS and not has_sidecars(self._files, bucket):
                return self._stat_cached
        return self._files.stat

    def _stat_cached(self, path: str, bucket: str, key: str) -> ObjectInfo:
        """Like Files.stat, with one system call if the file is unchanged. Don't modify the result.

        Changing a file's content or its extended attributes changes its ctime, so an edit by
        another program shows at once.
        """
        try:
            status = os.stat(path)
            state = status.st_ctime_ns, status.st_mtime_ns, status.st_ino, status.st_size
            known, since, info = self._objects.get(path, NOT_CACHED)
            if known == state and info:
                return info
            has_room = known or len(self._objects) < MAX_CACHED_OBJECTS
            if has_room:
                since = since if known == state else time.monotonic()
                is_reusable = has_settled(status, since)
            info = parse_record(key, status, self._files.read(path, status, bucket, key))
            # Without a record, the file may have been replaced between the two calls.
            is_sure = has_valid_record(info) or (
                not info.is_damaged and file_state(os.stat(path)) == file_state(status)
            )
        except OSError:
            return self._files.stat(path, bucket, key)  # retries or raises the error
        if not (is_sure and stat.S_ISREG(status.st_mode)):
            return self._files.stat(path, bucket, key)
        if has_room:
            is_small = not info.parts and len(info.headers) <= 4
            self._objects[path] = state, since, info if is_reusable and is_small else None
        return info
