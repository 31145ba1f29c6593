"""Find the files that belong to a bucket and to nothing else, and measure them.

The store's own listings would not do: they follow links, and they sort and cache every name.
"""

import contextlib
import stat
from collections.abc import Iterator
from os import stat_result
from pathlib import Path

from zs3 import (
    MAX_KEY_BYTES,
    UNREADABLE,
    Files,
    encoded_files,
    file_name,
    os,
    read_names,
    sorted_names,
)

from ...server.storage.mounts import mount_table

DISK_BLOCK_BYTES = 4096  # a directory counts as one block
JUNCTION = 0xA0000003  # the st_reparse_tag of Windows' other kind of link

type OwnFile = tuple[str, stat_result]  # an object key, and the status of its file


class Obstacle(Exception):
    """A bucket cannot be trimmed. The message tells the owner why, and what to do."""


def disk_bytes(status: stat_result) -> int:
    """Return a file's size in whole blocks, or its allocation if that is larger.

    The allocation alone would not do: ZFS reports it late, and Windows not at all.
    """
    blocks = -(-status.st_size // DISK_BLOCK_BYTES) or 1
    return max(blocks * DISK_BLOCK_BYTES, 512 * getattr(status, "st_blocks", 0))


def missing_directories(files: Files, bucket: str, key: str) -> list[str]:
    """Return the directories in a key that don't exist, before an upload or after a deletion."""
    missing = []
    while (key := key.rpartition("/")[0]) and not os.path.isdir(f"{files.directory(bucket)}/{key}"):
        missing.append(key)
    return missing


def link_status(path: str) -> stat_result | None:
    """Like os.lstat, but return None for a path that the store's listings would omit."""
    try:
        return os.lstat(path)
    except OSError as error:
        if error.errno not in UNREADABLE and os.path.lexists(path):
            raise
        return None


class OwnFiles:
    """A bucket's files, without the links, mounts and other buckets inside it."""

    def __init__(self, files: Files, bucket: str) -> None:
        """Raises OSError, or Obstacle if all of the bucket's files belong to something else too."""
        self.directories = 0  # how many directories with files the iteration has passed
        self._top = files.directory(bucket)
        self._encoded_top = files.directory(bucket, ".keys")
        self._device = os.stat(self._top).st_dev
        real = os.path.realpath(self._top)
        self._mounts = {  # the device does not reveal a bind mount
            self._top + point.removeprefix(real)
            for point in mount_table().mounts
            if point.startswith(f"{real}/")
        }
        self._foreign: dict[tuple[int, int], str] = {}  # a device and an inode -> what it is
        for name in files.bucket_names():
            if name != bucket:
                self._add_foreign(files.directory(name), f"the bucket {name}")
        for parent in Path(real).parents:
            self._refuse_foreign(str(parent))
        self._add_foreign(files.root, "the data directory")
        self._refuse_foreign(real)

    def _add_foreign(self, path: str, description: str) -> None:
        with contextlib.suppress(OSError):  # its disk is missing
            status = os.stat(path)
            if status.st_ino:  # some network drives have no inodes
                self._foreign[status.st_dev, status.st_ino] = description

    def _refuse_foreign(self, path: str) -> None:
        status = link_status(path)
        if status and (other := self._foreign.get((status.st_dev, status.st_ino))):
            raise Obstacle(f"its files also belong to {other}. Give it a directory of its own")

    def __iter__(self) -> Iterator[OwnFile]:
        """Yield the files in any order. Raises OSError."""
        os.scandir(self._top).close()  # read_names would take an unreadable bucket for empty
        yield from self._walk()
        for key, path in encoded_files(sorted_names, f"{self._encoded_top}/", "", ""):
            if status := self.status(path):
                yield key, status

    def _walk(self) -> Iterator[OwnFile]:
        """Yield the files with literal names. A key can have too many levels for recursion."""
        stack = [("", read_names(self._top))]  # each open directory's prefix and remaining names
        counted = 1  # how many of those are known to hold a file. No eviction removes the others
        while stack:
            prefix, names = stack[-1]
            for name in names:
                key = prefix + name
                path = file_name("", f"{self._top}/{key}")
                if len(key.encode()) > MAX_KEY_BYTES:
                    continue
                if name.endswith("/"):
                    if self._is_own_directory(path[:-1], self._device):
                        stack.append((key, read_names(path)))
                        break
                elif status := self._file_status(path):
                    self.directories += len(stack) - counted
                    counted = len(stack)
                    yield key, status
            else:
                stack.pop()
                counted = min(counted, len(stack))

    def status(self, path: str) -> stat_result | None:
        """Return the status of a key's path, or None unless it is one of these files right now."""
        top = self._top if path.startswith(f"{self._top}/") else self._encoded_top
        device = self._device if top == self._top else None  # only zs3 puts anything into .keys
        directory = path
        while (directory := directory.rpartition("/")[0]) != top:
            if not self._is_own_directory(directory, device):
                return None
        return self._file_status(path)

    def _file_status(self, path: str) -> stat_result | None:
        status = None if path in self._mounts else link_status(path)
        return status if status and stat.S_ISREG(status.st_mode) else None

    def _is_own_directory(self, path: str, device: int | None) -> bool:
        status = None if path in self._mounts else link_status(path)
        return (
            status is not None
            and stat.S_ISDIR(status.st_mode)
            and getattr(status, "st_reparse_tag", 0) != JUNCTION
            and device in (None, status.st_dev)
            and (status.st_dev, status.st_ino) not in self._foreign
        )
