"""Check and list a stopped server's data directory, and notice if it changes. Nothing writes."""

import contextlib
import functools
import heapq
import itertools
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import zs3
import zs3_dist

from ...program.data_directory import check_owner
from ...server.accounts import accounts_path
from ...server.formatting import format_bytes, object_name, plural
from .._command_line.data_directory import server_locks
from .._copying import disks
from .._copying.errors import run_as
from .._copying.layout import MANIFEST
from .._copying.listing import SinglePass
from .._integrity.stored_files import ReadOnlyFiles, State, StoredFile
from .progress import Step

MAX_OBJECT_BYTES = zs3_dist.MAX_OBJECT_BLOCKS * zs3_dist.BLOCK_BYTES
KEPT_DIRECTORIES = 64


def check_source(root: str) -> None:
    """Raise ValueError unless a path is a standalone server's data directory. May raise OSError."""
    disks.check_mounted(root)
    if os.path.exists(f"{root}/.node_id"):
        raise ValueError(f"{root} belongs to a cluster node. Name a standalone server's directory")
    if os.path.isfile(f"{root}/{MANIFEST}"):
        raise ValueError(
            f"{root} is a backup. Run `zs3 restore-backup`, which verifies it, and convert the"
            " restored directory"
        )
    os.listdir(root)  # its error is about the path or the permissions, unlike the next error
    try:
        check_owner(root, distributed=False)
    except FileExistsError as error:
        raise ValueError(f"cannot convert {root}: {error.strerror}") from None
    status = zs3.directory_status(f"{root}/.locks") or zs3.directory_status(f"{root}/.meta")
    if not status:
        raise ValueError(
            f"no server has used {root}. Check the path, and that its disk is mounted. If it has"
            " buckets that you have copied there, start and stop a server on it first"
        )
    if os.geteuid() == 0 and status.st_uid != 0:
        raise ValueError(
            "the node could not use files that root has written. Run this command as the server's"
            f" user: {run_as(status.st_uid)}"
        )


def check_stopped(root: str) -> None:
    """Raise ValueError if a server can write to a data directory."""
    if server_locks(root):
        raise ValueError(f"a server is running on {root}. Stop it, and repeat this command")


class AtRest(SinglePass):
    """Keeps the directories that are in use, because finding a file looks it up in each parent."""

    def __init__(self, on_denied: Callable[[str, str], None], avoided: str) -> None:
        """No link may lead to the path `avoided`, or to a directory above it."""
        super().__init__(on_denied)
        self._avoided = avoided
        real = Path(os.path.realpath(avoided))
        self._above = [*filter(None, (zs3.directory_status(str(each)) for each in real.parents))]
        self._above += filter(None, [zs3.directory_status(avoided)])
        self._recent = functools.lru_cache(KEPT_DIRECTORIES)(self._read_once)

    def names(self, directory: str, may_watch: Callable[[], bool] = lambda: False) -> zs3.Names:
        return self._recent(directory)

    def _read_once(self, directory: str) -> zs3.Names:
        status = zs3.directory_status(zs3.file_name("", directory))
        if status and any(os.path.samestat(status, each) for each in self._above):
            raise ValueError(
                f"{directory} leads to {self._avoided}, so the old server would serve the copy as"
                " objects. Choose a directory outside every bucket"
            )
        return super().names(directory)


class OldDirectory(ReadOnlyFiles):
    """One reading of the old files. on_denied(path, reason) gets each unreadable directory."""

    def __init__(self, root: str, new: str, on_denied: Callable[[str, str], None]) -> None:
        super().__init__(root)
        self.directories = AtRest(on_denied, new)

    def present_buckets(self) -> list[str]:
        """Return the buckets. Raises MissingDisk or OSError."""
        names = self.bucket_names()
        for name in names:
            self.disks.check(name, is_cached=False)
        return [name for name in names if os.path.lexists(self.directory(name))]

    def all_keys(self, bucket: str) -> Iterator[StoredFile]:
        """Yield the current file of each key that has any version. Without one, its path is ""."""
        saved = (
            StoredFile(bucket, key, "", "", (bucket, key))
            for key, _ in self.saved_keys(bucket, "")("")
        )
        merged = heapq.merge(self.current_files(bucket), saved, key=lambda file: file.key)
        for _, same in itertools.groupby(merged, lambda file: file.key):
            yield next(same)

    def all_files(self, bucket: str) -> Iterator[StoredFile]:
        """Yield a bucket's files, including delete markers, as far as they can be listed."""
        yield from self.current_files(bucket)
        for key, _ in self.saved_keys(bucket, "")(""):
            with contextlib.suppress(OSError):  # the copy names the key
                yield from [self.saved_file(bucket, key, name) for name in self.saved(bucket, key)]


@dataclass
class Survey:
    """The totals of a data directory's files. Any change to a file changes the fingerprint."""

    buckets: list[str]
    files: int = 0
    size_bytes: int = 0
    fingerprint: int = 0

    def add(self, path: str) -> int:
        """Add a file to the fingerprint, and return its size. Raises OSError."""
        status = zs3.file_status(path)
        # The ctime also changes with the extended attributes. Inode numbers are not stable on FAT.
        state = f" {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
        self.fingerprint ^= zs3_dist.row_hash(os.fsencode(path), state)
        return status.st_size


def survey(root: str, new: str, step: Step) -> Survey:
    """Look at each file, without reading it. Raises ValueError, OSError or MissingDisk."""
    directory = OldDirectory(root, new, lambda *_: None)  # the copy names what is unreadable
    found = Survey(directory.present_buckets())
    too_large = 0
    for file in itertools.chain.from_iterable(map(directory.all_files, found.buckets)):
        with contextlib.suppress(OSError):  # it is no object, or the copy names it
            size = found.add(file.path)
            found.files += 1
            found.size_bytes += size
            if size > MAX_OBJECT_BYTES:
                too_large += 1
                step.progress.say(f"too large: {object_name(file.bucket, file.key, file.version)}")
        step.add_file(file, State.UNCHECKED, "")
    if too_large:
        raise ValueError(
            f"a cluster cannot store {plural(too_large, 'object')} of more than"
            f" {format_bytes(MAX_OBJECT_BYTES)}. Move each to another server, or split it"
        )
    for parent, _, names in os.walk(f"{root}/.meta"):  # the configurations and the sidecar files
        for name in names:
            with contextlib.suppress(OSError):  # the copy names what it belongs to
                found.add(f"{parent}/{name}")
    with contextlib.suppress(OSError):  # there are no stored access keys
        found.add(accounts_path(root))
    return found
