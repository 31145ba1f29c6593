"""Checks whether servers on several machines can safely share a data directory."""

import contextlib
import errno
import functools
import io
import re
import sys
import time
from collections.abc import Iterator

from zs3 import (
    MOUNTINFO,
    TOKEN_PREFIX,
    DirectoryGuard,
    FileStore,
    S3Error,
    Service,
    delete_leftovers,
    fcntl,
    find_mount,
    flocked,
    has_locks,
    is_locked,
    is_on_network,
    open,
    os,
    server_names,
    warn_once,
)

from .corrupted_objects import delete_outdated_notes
from .mounts import mount_point_of, mount_table

SWEEP_SECONDS = 3600.0  # how often to remove incomplete uploads and temporary files
MEET_SECONDS = 5.0  # how often servers on a network file system check for each other
MAX_POLL_SECONDS = 1.0  # the longest pause between two tries for a file lock on NFS
# The mount options that servers need in order to share a directory. Without them, two conditional
# writes can both succeed. Each row has a file system type, the file in its root that shows its
# options ("" to use the mount table), a pattern for the right options, and the names of those
# options.
NEEDED_OPTIONS = (
    ("nfs", "", "acregmax=0,acdirmin=0,acdirmax=0", "actimeo=0"),
    ("nfs", "", "local_lock=(none|posix)", "lock and local_lock=none"),
    (
        "fuse.glusterfs",
        ".meta/root/private",
        r"((entry|attribute)_timeout = 0\.0+\n.*){2}",
        "--entry-timeout=0 --attribute-timeout=0",
    ),
    (
        "fuse.juicefs",
        ".config",
        r'("(Attr|DirEntry|Entry)Timeout": 0\b.*){3}',
        "--attr-cache=0 --entry-cache=0 --dir-entry-cache=0",
    ),
)


def drop_cached_content(root: str, file: int) -> None:
    """Call this before you read a file that other servers overwrite in place. Raises OSError.

    GlusterFS keeps serving a file's cached content until its size changes, even under a file lock.
    """
    if is_on_network(root) and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)


class SharedDirectoryGuard(DirectoryGuard):
    """A data directory in which other servers may delete our lock files while our mount is lost."""

    def _read_marks(self) -> set[str]:
        """Add the identity of a file that never changes. A copy of the directory lacks it."""
        marks = super()._read_marks()
        with contextlib.suppress(OSError):  # the mount is lost, or the directory is read-only
            status = os.stat(f"{self.path}/.locks/bucket")
            marks.add(f"{status.st_ino} {status.st_mtime_ns}")
        return marks


@functools.cache
def is_nfs(device: int) -> bool:
    """Return whether a device belongs to NFS. Raises OSError if the mount table can't be read."""
    if not (mounts := mount_table().mounts.values()):
        raise OSError(f"cannot read {MOUNTINFO}")
    number = f"{os.major(device)}:{os.minor(device)}"
    return any(mount.device == number and mount.kind.startswith("nfs") for mount in mounts)


def poll_lock_on_nfs(file: int | io.FileIO, operation: int) -> bool:
    """Take a file lock by polling if the file is on NFS. Return False on other file systems.

    An NFS server doesn't have to tell a waiting client that a lock is free (RFC 8881, 20.11.4), and
    Linux 6.12 doesn't. A blocking flock then sleeps for 30 seconds, although most locks are held
    for milliseconds. The pause grows with the wait, because some locks are held permanently.
    """
    descriptor = file if isinstance(file, int) else file.fileno()
    try:
        if sys.platform != "linux" or not is_nfs(os.fstat(descriptor).st_dev):
            return False
    except OSError:  # no /proc, or too many open files: ask again next time
        return False
    pause = 0.001
    while True:
        with contextlib.suppress(BlockingIOError):  # it is still locked
            fcntl.flock(file, operation | fcntl.LOCK_NB)
            return True
        time.sleep(pause)
        pause = min(pause * 1.05, MAX_POLL_SECONDS)


def renew_lock(file: int | io.FileIO) -> bool:
    """Take a file's exclusive lock again, and return False if that is no longer possible.

    A network file system drops its locks silently when a mount dies, or when its servers restart.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno == errno.EACCES  # on SMB, a lock conflicts with itself
    return True


def mount_problems(root: str) -> Iterator[str]:
    """Yield the reasons why other servers must not share this data directory."""
    kind, _, options = find_mount(root)
    point = mount_point_of(root) if kind else ""  # and not a self-bind inside that mount
    if os.access(root, os.W_OK) and not has_locks(root):
        yield "file locks do not work on it"
    mount = mount_table().mounts.get(point)
    for _, name, pattern, needed in (row for row in NEEDED_OPTIONS if kind.startswith(row[0])):
        if name and mount and mount.source != "/":
            continue  # a container has only a subdirectory, so it can't see the options
        try:
            if name:
                with open(f"{point}/{name}", encoding="latin-1") as file:
                    options = file.read()
            if not re.search(pattern, options, re.DOTALL):
                yield f"{point} ({kind}) is not mounted with {needed}"
        except OSError as error:
            yield f"{point} ({kind}) may not be mounted with {needed}: {name}: {error.strerror}"


def other_server_names(root: str) -> list[str]:
    """Like server_names, but without the workers of this server."""
    return [name for name in server_names(root) if not name.startswith(TOKEN_PREFIX)]


def sweep_leftovers(service: Service) -> None:
    """Periodically delete what crashed servers left behind, and outdated notes. Runs forever."""
    while (files := service.store.local_files) and not files.read_only:
        with contextlib.suppress(OSError, S3Error):  # the data directory is missing
            files.guard()
            delete_leftovers(files.root)
            delete_outdated_notes(files)
        time.sleep(SWEEP_SECONDS)


def keep_in_use(store: FileStore, in_use: flocked) -> flocked:
    """Return a store's lock file, which is replaced if it was lost. Raises OSError or S3Error."""
    path = f"{store.files.root}/.locks/{store.token}"
    if renew_lock(in_use) and os.path.exists(path):
        return in_use
    store.files.guard()
    store.in_use = flocked(path, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with contextlib.suppress(OSError):  # its mount has died
        in_use.close()
    return store.in_use


def meet_servers(service: Service) -> None:
    """Warn if another server shares a network file system whose locks do not work across machines.

    Each server touches its own lock file periodically. If another server's file is being touched
    but does not appear locked, that server's locks are not visible on this machine.
    """
    store = service.store
    if not (isinstance(store, FileStore) and is_on_network(store.files.root)):
        return
    root = store.files.root
    before = dict[str, float]()
    while in_use := store.in_use:
        # The mount is lost, or a server has just exited. If it is this server, `in_use` is closed.
        with contextlib.suppress(OSError, S3Error, ValueError):
            in_use = keep_in_use(store, in_use)
            dates = {
                name: os.stat(f"{root}/.locks/{name}").st_mtime
                for name in other_server_names(root)
                if is_locked(root, name) is False
            }
            if dates:  # a server that is alone writes nothing
                os.utime(in_use.fileno())
            if any(before.get(name, date) != date for name, date in dates.items()):
                warn_once(
                    "WARNING: another server is using %s, but its file locks are not visible on"
                    " this machine. Stop one of the servers. On NFS, each machine needs its own"
                    " host name",
                    root,
                )
            before = dates
        time.sleep(MEET_SECONDS)
