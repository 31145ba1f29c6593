"""Guards the buckets on other disks, whether mounted in the data directory or linked from it.

Without its disk, such a bucket is an empty directory, and a sync tool would delete its user's
other copy. So the file .disks/BUCKET remembers the disk. While that disk is mounted, the owner
may do anything to its directories and links. The bucket also gets a marker, by which a copy on
another disk is recognized. The operator deletes .disks/BUCKET if the disk is gone permanently.
"""

import contextlib
import errno
import functools
import json
import secrets
import select
import shutil
import sys
import time
import weakref
from typing import NamedTuple

from zs3 import (
    BRIEF_SECONDS,
    FSTAB,
    LOG,
    MOUNTINFO,
    RACE_TRIES,
    TEMP_DIRECTORY,
    XATTR,
    BucketUnavailable,
    Files,
    S3Error,
    Service,
    cached_briefly,
    directory_status,
    fcntl,
    find_mount,
    forget_buckets,
    is_bucket_name,
    is_zfs_control,
    json_text,
    open,
    os,
    save,
    sorted_names,
    sync,
    sync_attribute,
    walk_tree,
)

from .mounts import (
    current_mounts,
    is_disk_at,
    missing_mount,
    missing_mounts,
    mount_point_of,
    mount_table,
)

FS_IOC_GETFSUUID = 0x80111500  # the ioctl that returns a file system's UUID, since Linux 6.9
LINK_MARK = f"{XATTR}._link"  # tells commands that a directory elsewhere is served as a bucket


class MissingDisk(BucketUnavailable):
    """The error for a bucket whose disk is missing."""

    def __init__(self, bucket: str, advice: str) -> None:
        super().__init__(bucket, f"The disk of the bucket {bucket} is not mounted.", advice)


class KnownDisk(NamedTuple):
    """What the file .disks/BUCKET says about a bucket's disk."""

    mount_point: str = ""  # "" if it is unknown
    is_linked: bool = False
    identity: str = ""  # see disk_identity; 1.8.0 stored more digits before it, and "-INODE"
    marker: str = ""  # the name of an empty directory in TEMP_DIRECTORY; "" on a read-only disk

    def covers(self, path: str) -> bool:
        """Return whether a path without links is at or below the mount point."""
        point = self.mount_point
        return bool(point) and os.path.join(path, "").startswith(os.path.join(point, ""))

    def marks(self, path: str) -> bool:
        """Return whether a directory has the marker."""
        return bool(self.marker) and os.path.isdir(f"{path}/{TEMP_DIRECTORY}/{self.marker}")

    def is_other_path_to(self, disk: KnownDisk, path: str) -> bool:
        """Return whether this is `disk`, as a server that doesn't reach it at `path` sees it."""
        is_same = (self.identity, self.marker) == (disk.identity, disk.marker)
        return is_same and bool(self.marker) and not self.covers(os.path.realpath(path))

    def is_mounted(self) -> bool:
        """Return whether this file system, as far as its ID shows, is at its mount point."""
        point = self.mount_point
        try:
            if not (point and is_disk_at(point)):
                return False
            if not self.identity:
                return has_entries(point)  # at least, it is not a blank disk
            return self.identity.partition("-")[0].zfill(8)[-8:] == disk_identity(point)
        except OSError:  # the disk or its server has failed
            return False

    def was_self_bind(self, path: str) -> bool:
        """Return whether this is no disk, but a self-bind, which 1.14.0 recorded too.

        The bucket's directory `path` is then still the same, although nothing is mounted.
        """
        table = mount_table()
        is_bound = self.mount_point in table.mounts.keys() - table.disks
        # Without an ID, the marker may be a leftover below the mount point of a missing disk. But
        # NFS has no ID, and its self-binds look like disks, so they are recorded to this day.
        is_on_nfs = find_mount(path)[0].startswith("nfs")
        is_known = is_bound or bool(self.marker and (self.identity or is_on_nfs))
        is_same = self.identity == disk_identity(self.mount_point)
        is_marked = self.marks(path) or not self.marker
        return is_known and is_same and is_marked and not missing_mount(path)


def disk_identity(path: str) -> str:
    """Return eight hex digits that identify a directory's file system, or "". Raises OSError."""
    number = getattr(os.statvfs(path), "f_fsid", 0)
    if number and number != os.stat(path).st_dev:  # XFS and FAT only repeat the device number
        return f"{number % 2**32:08x}"  # on btrfs, the other bits differ between subvolumes
    with contextlib.suppress(AttributeError, OSError), contextlib.ExitStack() as stack:  # no UUID
        stack.callback(os.close, directory := os.open(path, os.O_RDONLY))
        if any(uuid := fcntl.ioctl(directory, FS_IOC_GETFSUUID, bytes(17))[1:]):
            return uuid[:4].hex()
    return ""


def has_entries(path: str) -> bool:
    """Return whether a bucket's directory has more in it than a blank disk. Raises OSError."""
    with os.scandir(path) as entries:
        names = (entry.name for entry in entries if not is_zfs_control(entry.path))
        return any(name not in ("lost+found", TEMP_DIRECTORY) for name in names)


def make_temp_directory(path: str, status: os.stat_result, name: str = TEMP_DIRECTORY) -> None:
    """Create `name` in the directory that had this status, but not below its mount point.

    Raises OSError.
    """
    with contextlib.suppress(FileExistsError):  # created earlier, or by another worker
        os.mkdir(f"{path}/{name}")
        if not os.path.samestat(status, os.stat(path)):  # the disk has just been unmounted
            os.rmdir(f"{path}/{name}")


def inode_key(status: os.stat_result | None) -> tuple[int, int] | None:
    """Return what identifies a directory. Unmounting a bind mount may not change the device."""
    return (status.st_dev, status.st_ino) if status else None


def _is_disk_missing(path: str, disk: KnownDisk | None) -> bool:
    """Return whether a bucket that was last seen on `disk` lacks its disk. Raises OSError.

    The owner may have deleted the bucket, moved it, or put a copy in place of its disk instead.
    """
    target = os.path.realpath(path)
    is_in_place = disk is not None and disk.covers(target)
    if disk and is_in_place and disk.is_mounted():
        return False  # whatever the owner has done to the directories on it
    if not os.path.isdir(path):
        # Its link has no target, or an automounter has removed the mount point with the disk.
        return os.path.islink(path) or bool(disk and not disk.is_linked)
    if disk and is_in_place:
        if disk.was_self_bind(path):
            return False
        is_leftover = not is_disk_at(disk.mount_point) and not has_entries(path)
        return is_leftover or not disk.marks(path)  # a copy has the marker
    if missing_mount(path) and not has_entries(path):
        return True
    if not disk or has_entries(path):
        return False
    # An empty directory can be a mount point that has moved with the data directory.
    is_relinked = disk.is_linked and disk.is_mounted()
    return not (is_relinked or disk.marks(path) or os.path.ismount(target))


class _DiskState(NamedTuple):
    """What BucketDisks found out about a bucket while its directory was `inode`."""

    disk: KnownDisk | None  # None if it is the disk of the data directory
    is_missing: bool = False
    inode: tuple[int, int] | None = None


class BucketDisks:
    """Remembers which buckets of a data directory are on other disks, and recognizes them."""

    def __init__(self, files: Files) -> None:
        self._root = files.root
        self._files = weakref.proxy(files)
        self._unsaved: dict[str, KnownDisk] = {}  # while the data directory cannot be written
        self._stored: dict[str, KnownDisk] = {}  # what this process has stored last
        self._missing: set[str] = set()  # the buckets whose absence has been logged

    def names(self) -> set[str]:
        """Return the buckets that are known to be on other disks."""
        return {*self._unsaved, *filter(is_bucket_name, sorted_names(f"{self._root}/.disks"))}

    def known(self, bucket: str) -> KnownDisk | None:
        """Return a bucket's disk, or None if it is not known to have one. Raises OSError."""
        try:
            with open(self._files.directory(bucket, ".disks"), "rb") as file:
                disk = KnownDisk(**json.load(file))
        except FileNotFoundError:
            return self._unsaved.get(bucket)
        except TypeError, ValueError, PermissionError:  # the file is damaged
            return KnownDisk()
        return disk if [*map(type, disk)] == [str, bool, str, str] else KnownDisk()

    def check(
        self, bucket: str, is_cached: bool = True, status: os.stat_result | None = None
    ) -> None:
        """Raise ServiceUnavailable if a bucket's disk is missing. May raise OSError.

        Pass the `status` of the bucket's directory if you have just read it.
        """
        if not is_bucket_name(bucket):
            return
        disk, is_missing, inode = cached_briefly(BucketDisks._look_at, self, bucket)
        found = inode_key(status or directory_status(self._files.directory(bucket)))
        # A missing disk is looked at again, so that a remedy works at once in every worker.
        if is_missing or inode != found or not is_cached:
            if disk or inode or not is_cached:  # skip this for new buckets, because it is slow
                missing_mounts.cache_clear()
            disk, is_missing, _ = self._look_at(bucket)
        if not is_missing:
            if self._missing and bucket in self._missing:
                self._missing.discard(bucket)
                LOG.warning("the bucket %s is available again", bucket)
            return
        error = MissingDisk(bucket, self._advice(bucket, disk))
        if bucket not in self._missing:
            self._missing.add(bucket)
            LOG.error("%s", error.advice)
        self._mark_as_removed(bucket)
        raise error

    def _mark_as_removed(self, bucket: str) -> None:
        """Keep another disk's files from being published or expired; see "Removed buckets"."""
        gone = f"{self._files.directory(bucket, '.meta')}/gone"
        with contextlib.suppress(OSError):  # no disk is there, or the data directory is read-only
            has_files = has_entries(self._files.directory(bucket))
            if has_files and not (self._files.read_only or os.path.exists(gone)):
                save(gone, "", sync)

    def _advice(self, bucket: str, disk: KnownDisk) -> str:
        """Return what the operator can do about a bucket whose disk is missing."""
        path = self._files.directory(bucket)
        place = f" at {disk.mount_point}" if disk.mount_point else ""
        remedy = f"the file {self._root}/.disks/{bucket}"
        if os.path.islink(path) and not os.path.exists(path):
            remedy = f"the link {path}"
        elif missing_mount(path):
            remedy = f"its line in {FSTAB}, and {remedy} if it exists"
        return (
            f"The disk of the bucket {bucket} is missing, so its requests get 503. Mount the disk"
            f"{place} again. If it is gone permanently, or you have replaced it, delete {remedy}."
        )

    def _look_at(self, bucket: str) -> _DiskState:
        """Find out whether a bucket's disk is missing. If it is not, record where the bucket is."""
        path = self._files.directory(bucket)
        disk = self.known(bucket)
        for _ in range(RACE_TRIES):
            status = directory_status(path)
            # If the bucket or its disk goes in the meantime, look again.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if _is_disk_missing(path, disk):
                    missing = disk or KnownDisk(missing_mount(path))
                    return _DiskState(missing, True, inode_key(status))
                found = self._present_disk(path, status, disk) if status else disk
                if inode_key(status) == inode_key(directory_status(path)):
                    self._record(bucket, disk, found if os.path.lexists(path) else None)
                    return _DiskState(found, False, inode_key(status))
        raise S3Error("SlowDown", "The bucket's directory keeps changing.")

    def _present_disk(
        self, path: str, status: os.stat_result, known: KnownDisk | None
    ) -> KnownDisk | None:
        """Return the disk that a bucket is on, or None if that disk cannot go missing alone."""
        if os.path.islink(path) and not self._files.read_only:
            with contextlib.suppress(AttributeError, OSError):  # it is marked, or cannot be
                os.setxattr(path, LINK_MARK, b"", os.XATTR_CREATE)
                sync_attribute(path, LINK_MARK)
        point = self._separate_mount_point(path)
        if point != (known.mount_point if known else None):
            current_mounts.cache_clear()  # an outdated cache must not change .disks/BUCKET
            point = self._separate_mount_point(path)
        if point is None:
            return None
        marker = self._mark(path, status, known)
        return KnownDisk(point, os.path.islink(path), disk_identity(point), marker)

    def _separate_mount_point(self, path: str) -> str | None:
        """Return a path's mount point, or None if it is "/" or the data directory's mount point."""
        point = mount_point_of(path)
        return None if point in (cached_briefly(root_mount_point, self, self._root), "/") else point

    def _record(self, bucket: str, known: KnownDisk | None, found: KnownDisk | None) -> None:
        """Update .disks/BUCKET."""
        if found and (found != known or bucket in self._unsaved):
            path = self._files.directory(bucket)
            is_repeated = known and known.is_other_path_to(found, path)
            self._remember(bucket, found, not (is_repeated and self._stored.get(bucket) == found))
        elif known and not found:
            self.forget(bucket)
            if known.marker and not self._files.read_only:  # a disk may be mounted over this copy
                with contextlib.suppress(OSError):  # the copy has no marker
                    os.rmdir(f"{self._files.directory(bucket)}/{TEMP_DIRECTORY}/{known.marker}")

    def _mark(self, path: str, status: os.stat_result, disk: KnownDisk | None) -> str:
        """Return the marker of a bucket's directory, which is created if necessary and possible."""
        for name in sorted_names(f"{path}/{TEMP_DIRECTORY}"):
            if name.startswith("disk-") and (not disk or disk.marker in ("", name[:-1])):
                return name[:-1]
        marker = disk.marker if disk and disk.marker else f"disk-{secrets.token_hex(8)}"
        if not self._files.read_only:
            with contextlib.suppress(OSError):  # the disk is read-only or full
                make_temp_directory(path, status)
                make_temp_directory(path, status, f"{TEMP_DIRECTORY}/{marker}")
                sync(f"{path}/{TEMP_DIRECTORY}", path)
                return marker
        return ""

    def _remember(self, bucket: str, disk: KnownDisk, is_news: bool) -> None:
        """Store a bucket's disk. It is no news if only another server's path had replaced it.

        Without their caches, such servers would replace each other's record on every request.
        """
        self._unsaved[bucket] = disk
        if not self._files.read_only:
            with contextlib.suppress(OSError, S3Error):  # it is tried again in a second
                self._files.guard()
                with self._files.lock("disks"):
                    save(self._files.directory(bucket, ".disks"), json_text(disk._asdict()), sync)
                self._unsaved.pop(bucket, None)
                self._stored[bucket] = disk
                if is_news:
                    forget_buckets()  # or check() would accept the bare mount point for a second

    def forget(self, bucket: str) -> None:
        """Stop expecting a bucket on another disk."""
        self._unsaved.pop(bucket, None)
        self._stored.pop(bucket, None)
        if not self._files.read_only:
            with contextlib.suppress(OSError):  # it is missing, or the disk is read-only
                os.unlink(self._files.directory(bucket, ".disks"))


def root_mount_point(_disks: BucketDisks, root: str) -> str:
    """Return the mount point of the data directory, for cached_briefly()."""
    return mount_point_of(root)


def watch_mounts(service: Service) -> None:
    """Record the disks that are mounted while the server runs, even if no request uses them."""
    if service.store.local_files is None or sys.platform != "linux" or not mount_table().mounts:
        return
    with open(MOUNTINFO, "rb") as table:
        changes = select.poll()
        changes.register(table, select.POLLPRI)  # see proc_pid_mounts(5)
        while True:
            time.sleep(BRIEF_SECONDS)  # until cached_briefly() has forgotten what it saw before
            with contextlib.suppress(OSError, S3Error):  # the data directory is missing
                service.store.list_buckets()
            changes.poll()


@functools.lru_cache(4096)
def is_on_other_disk(directory: str, temp: str, *_identity: int) -> bool:
    """Return whether renaming from `temp` to `directory` would cross disks, mounts or quotas.

    This is tested with an empty directory, once per `_identity` (device and inode). Raises OSError.
    """
    name = f"{TEMP_DIRECTORY}-{secrets.token_hex(8)}"
    paths = (f"{temp}/{name}", f"{directory}/{name}")
    os.makedirs(paths[0], exist_ok=True)  # on NFS, the call may be sent twice
    try:
        os.rename(*paths)
    except OSError as error:
        return error.errno == errno.EXDEV
    finally:
        for path in paths:
            with contextlib.suppress(FileNotFoundError):  # only one of the two exists
                os.rmdir(path)
    return False


def remove_empty_folders(directory: str) -> None:
    """Remove a directory, or a symlink to one, that has only empty directories and temporary files.

    Raises OSError, with ENOTEMPTY if there are other files.
    """
    temp = os.path.join(directory, TEMP_DIRECTORY)  # joined the same way as in os.walk
    for path in reversed([path for path, _, _ in walk_tree(directory)]):
        if path != directory and temp not in (path, os.path.dirname(path)):
            with contextlib.suppress(FileNotFoundError):  # removed by a concurrent DELETE
                os.rmdir(path)
    with contextlib.suppress(FileNotFoundError):  # the directory does not exist
        is_empty = os.path.exists(temp) and os.listdir(directory) == [TEMP_DIRECTORY]
        if is_empty and not is_disk_at(directory):  # a mount point stays, and needs its marker
            shutil.rmtree(temp, ignore_errors=True)
        if not os.path.islink(directory):
            return os.rmdir(directory)
        target = os.readlink(directory)
        path = os.path.realpath(directory)
        os.unlink(directory)  # from now on, no file can be added
        with contextlib.suppress(OSError):  # the directory is unreadable
            if not os.listdir(path):
                return None
        os.symlink(target, directory)
        raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), directory)
