"""Lets the keys of a batch share their flushes, as in a database's group commit.

A hard disk or an SD card needs 10 ms or more for each flush.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from zs3 import KiB, closest_directory, is_on_local_disk, syncfs

from ..system import os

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


@dataclass
class Batch:
    """What the deletions of one request leave for its end."""

    unflushed: set[str] = field(default_factory=set)  # the directories to flush
    created: list[str] = field(default_factory=list)  # the directories that it has created
    # The sidecar files to delete after the flush: each file's bucket, key and status.
    unused_sides: list[tuple[str, str, os.stat_result]] = field(default_factory=list)
    owners: dict[str, str] = field(default_factory=dict)  # a deleted version's key -> its object's
    held: list[int] | None = None  # the deleted files that are still open; see freeing_later
