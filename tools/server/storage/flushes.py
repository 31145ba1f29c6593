"""Lets concurrent requests, and the keys of a batch, share flushes, as in a group commit.

A hard disk or an SD card needs 10 ms or more for each flush. The lone file simply flushes every
directory above a file. This file flushes only those that need it.
"""

import contextlib
import functools
import itertools
import mmap
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from zs3 import Files, KiB, closest_directory, no_sync, os, syncfs

from .mounts import is_on_local_disk

# For each directory. If it were 1, most requests would sit out another flush before their own.
OVERLAPPING_FLUSHES = 3

FEW_FLUSHES = 16  # see sync_together
# The workers share one byte for each hash of a path. It counts the directories with that hash whose
# names are not flushed yet. A count that is too high, as after a failed flush, only costs flushes.
NEW_DIRECTORIES = mmap.mmap(-1, 4 * KiB)
NO_NEW_DIRECTORIES = NEW_DIRECTORIES[:]
# The same for each hash of an object key: it counts the batches that have yet to flush such a key.
BATCHED_KEYS = mmap.mmap(-1, 256 * KiB)
MAX_NEW_DIRECTORIES = 255  # in both tables, a count that gets this high stays there


def slot_in(counts: mmap.mmap, name: object) -> int:
    """Return the position of a directory in NEW_DIRECTORIES, or of a key in BATCHED_KEYS."""
    return hash(name) % len(counts)


def _sync_disk(directory: str) -> bool:
    """Flush a directory's whole file system, or return False if that fails."""
    if not is_on_local_disk(directory):
        return False  # the call may not reach the server of a network file system
    try:
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, file := os.open(directory, os.O_RDONLY))
            syncfs(file)
    except OSError:  # a DELETE may have just removed it
        return False
    return True


def sync_together(paths: set[str], flush: Callable[[str], None]) -> None:
    """Flush many files or directories in one step. Raises OSError.

    flush(path) handles a single path, which may have been removed meanwhile. For more than
    FEW_FLUSHES paths, their whole file system is flushed, including other programs' data. If that
    fails, the paths' own flushes tell whether the failure concerns them.
    """
    if len(paths) > FEW_FLUSHES:
        disks = {status.st_dev: path for path, status in map(closest_directory, paths)}
        if all(map(_sync_disk, disks.values())):
            paths = {*disks.values()}  # before Linux 5.8, only fsync reports a failed disk
    if len(paths) <= FEW_FLUSHES:
        for path in sorted(paths):
            flush(path)
        return
    with ThreadPoolExecutor(FEW_FLUSHES) as pool:
        list(pool.map(flush, paths))


def _sync_closest(flush: Callable[[str], None], directory: str) -> None:
    """Flush a directory or, if a concurrent DELETE has removed it, its closest parent."""
    while True:
        try:
            return flush(f"{directory}/")
        except FileNotFoundError, NotADirectoryError:
            directory = os.path.dirname(directory)


class _DirectoryFlush:
    """Flushes a directory once for each group of requests that had to wait together."""

    def __init__(self, flush: Callable[[str], None], directory: str) -> None:
        self._flush = functools.partial(flush, directory)
        self._group = threading.Lock()  # held by the first request of a group, until it has flushed
        self._turns = itertools.cycle([threading.Lock() for _ in range(OVERLAPPING_FLUSHES)])
        self._error: OSError | None = None  # from the latest flush that failed

    def run(self) -> None:
        """Wait for a flush that begins after this call. Raises OSError if any fails meanwhile."""
        earlier_error = self._error
        group = self._group
        with group:
            if group is self._group:
                with next(self._turns):
                    self._group = threading.Lock()  # later requests need a later flush
                    try:
                        self._flush()
                    except OSError as error:
                        self._error = error
        if self._error and self._error is not earlier_error:
            raise self._error


class SharedFlushes:
    """Flushes the directories of one data directory for all its writers."""

    def __init__(self, files: Files) -> None:
        self._files: Files = weakref.proxy(files)
        self._is_on = files.sync is not no_sync
        new_flush = functools.partial(_DirectoryFlush, functools.partial(_sync_closest, files.sync))
        self._flush_of = functools.lru_cache(maxsize=1024)(new_flush)

    def sync(self, directories: set[str], created: Sequence[str] = ()) -> None:
        """Flush directories, so that the names in them survive a power failure.

        A directory's own name is stored in its parent. Suppose that one request has just created
        a/, and has not flushed the bucket's directory yet. A second request stores a/b. If it
        flushed only a/, a power failure could still lose a/, and the acknowledged object with it.
        So NEW_DIRECTORIES counts the directories whose names are not flushed, and every request
        also flushes the parent of each such directory on its path.

        `created` are the directories that this request has counted in NEW_DIRECTORIES.
        """
        if self._is_on:
            new = {*created, *self._new_on_the_way(directories)}
            parents = map(os.path.dirname, new)
            sync_together(directories.union(parents), lambda path: self._flush_of(path).run())
            self.count_new(created, -1)

    def _new_on_the_way(self, directories: set[str]) -> list[str]:
        """Return these directories and their parents, as far as their names are not flushed."""
        if NEW_DIRECTORIES[:] == NO_NEW_DIRECTORIES:
            return []
        way = set[str]()
        while directories := {
            path for path in directories - way if len(path) > len(self._files.root)
        }:
            way |= directories
            directories = {*map(os.path.dirname, directories)}
        return [path for path in way if NEW_DIRECTORIES[slot_in(NEW_DIRECTORIES, path)]]

    def count_new(self, directories: Sequence[str], step: int) -> None:
        """Add `step` to the counts of these directories in NEW_DIRECTORIES."""
        self.count(NEW_DIRECTORIES, [slot_in(NEW_DIRECTORIES, path) for path in directories], step)

    def count(self, counts: mmap.mmap, slots: Sequence[int], step: int) -> None:
        """Add `step` to some counts in NEW_DIRECTORIES or BATCHED_KEYS."""
        if slots and self._is_on:
            with self._files.lock("new-directories"):  # guards the tables
                for slot in slots:
                    if counts[slot] < MAX_NEW_DIRECTORIES:
                        counts[slot] = max(counts[slot] + step, 0)


@dataclass
class Batch:
    """What the deletions of one request leave for its end."""

    unflushed: set[str] = field(default_factory=set)  # the directories to flush
    created: list[str] = field(default_factory=list)  # the directories that it has created
    key: str = ""  # the key that it has locked last
    # The sidecar files to delete after the flush: that key, and each file's bucket, key and status.
    unused_sidecars: list[tuple[str, str, str, os.stat_result]] = field(default_factory=list)
    held: list[int] | None = None  # the deleted files that are still open; see freeing_later
