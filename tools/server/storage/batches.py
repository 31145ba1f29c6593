"""Lets the keys of a batch share their flushes, as in a database's group commit.

A hard disk or an SD card needs 10 ms or more for each flush.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import mmap
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from zs3 import (
    MAX_NEW_DIRECTORIES,
    NEW_DIRECTORIES,
    NO_NEW_DIRECTORIES,
    Deletion,
    FileStore,
    KiB,
    _DirectoryFlush,
    _no_sync,
    _slot,
    closest_directory,
    is_on_local_disk,
    syncfs,
)

from ..system import os
from .files import EditableFiles

FEW_FLUSHES = 16  # see sync_together
# The same for each hash of an object key: it counts the batches that have yet to flush such a key.
BATCHED_KEYS = mmap.mmap(-1, 256 * KiB)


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


class _FlushingFiles(EditableFiles):
    """Files whose writers share the flushes of directories."""

    unflushed: set[str] | None = None  # in the view for a batch: the directories to flush later
    created: list[str]  # in the view for a batch: the directories that it has created

    def __init__(self, root: str, sync: Callable[..., None]) -> None:
        super().__init__(root, sync)
        new_flush = functools.partial(_DirectoryFlush, super().sync_directory)
        self._flush_of = functools.lru_cache(maxsize=1024)(new_flush)

    def _make_directories(self, directory: str, bucket: str) -> None:
        """Like Files._make_directories, but flush all the new names in one step."""
        missing = []
        tops = self.directory(bucket), f"{self.root}/.keys"
        while directory not in tops and not os.path.lexists(directory):
            missing.append(directory)
            directory = os.path.dirname(directory)
        self._count_new(missing, 1)
        try:
            for path in reversed(missing):
                with contextlib.suppress(FileExistsError):  # another request has just created it
                    os.mkdir(path)
        except OSError:
            self._count_new([path for path in missing if not os.path.lexists(path)], -1)
            raise
        self.sync_directories({*map(os.path.dirname, missing)}, missing)

    def _count_new(self, directories: Sequence[str], step: int) -> None:
        """Add `step` to the counts of these directories in NEW_DIRECTORIES."""
        self._count(NEW_DIRECTORIES, [_slot(NEW_DIRECTORIES, path) for path in directories], step)

    def _count(self, counts: mmap.mmap, slots: Sequence[int], step: int) -> None:
        """Add `step` to some counts in NEW_DIRECTORIES or BATCHED_KEYS."""
        if slots and self.sync is not _no_sync:
            with self.lock("new-directories"):  # guards both tables
                for slot in slots:
                    if counts[slot] < MAX_NEW_DIRECTORIES:
                        # A subclass that replaces create_bucket() has not counted its directory.
                        counts[slot] = max(counts[slot] + step, 0)

    def create_bucket(self, bucket: str) -> None:
        self._count_new([self.directory(bucket)], 1)  # other clients can upload to it at once
        super().create_bucket(bucket)

    def sync_new_bucket(self, bucket: str) -> None:
        self.sync_directories({self.root}, [self.directory(bucket)])

    def sync_directory(self, directory: str) -> None:
        if self.sync is not _no_sync:
            self.sync_directories({directory})

    def sync_directories(self, directories: set[str], created: Sequence[str] = ()) -> None:
        """Flush directories, so that the names in them survive a power failure.

        A directory's own name is stored in its parent. Suppose that one request has just created
        a/, and has not flushed the bucket's directory yet. A second request stores a/b. If it
        flushed only a/, a power failure could still lose a/, and the acknowledged object with it.
        So NEW_DIRECTORIES counts the directories whose names are not flushed, and every request
        also flushes the parent of each such directory on its path.

        `created` are the directories that this request has counted in NEW_DIRECTORIES.
        """
        if self.unflushed is not None:  # in a batch, which flushes once at its end: see deleting()
            self.unflushed |= directories
            self.created += created
        elif self.sync is not _no_sync:
            new = {*created, *self._new_on_the_way(directories)}
            parents = map(os.path.dirname, new)
            sync_together(directories.union(parents), lambda path: self._flush_of(path).run())
            self._count_new(created, -1)

    def _new_on_the_way(self, directories: set[str]) -> list[str]:
        """Return these directories and their parents, as far as their names are not flushed."""
        if NEW_DIRECTORIES[:] == NO_NEW_DIRECTORIES:
            return []
        way = set[str]()
        while directories := {path for path in directories - way if len(path) > len(self.root)}:
            way |= directories
            directories = {*map(os.path.dirname, directories)}
        return [path for path in way if NEW_DIRECTORIES[_slot(NEW_DIRECTORIES, path)]]

    @contextlib.contextmanager
    def deleting(
        self, store: FileStore, bucket: str, wanted: Sequence[Deletion]
    ) -> Iterator[FileStore]:
        """Yield a view of the store that flushes its directories together, at the end.

        A single change flushes before it releases its key's lock. A batch doesn't, and it can't
        keep its locks, because a thousand keys would stop every other writer. So it counts its keys
        in BATCHED_KEYS, and whoever locks such a key meanwhile flushes it first (lock_key).
        """
        files = copy.copy(self)
        files.unflushed = set()
        files.created = []
        view = copy.copy(store)
        view.files = files
        view.versions = files.versions_for(view)
        slots = [*{_slot(BATCHED_KEYS, (bucket, key)) for key, _, _ in wanted}]
        self._count(BATCHED_KEYS, slots, 1)
        try:
            yield view
        finally:
            remaining = {closest_directory(path)[0] for path in files.unflushed}
            self.sync_directories(remaining, files.created)
            self._count(BATCHED_KEYS, slots, -1)
