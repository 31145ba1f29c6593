"""The files of the full server: those of zs3.py, with several disks, caches and batches."""

import contextlib
import copy
import errno
import functools
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Self

from zs3 import (
    CONTROL_NAMES,
    HARD_NAMES,
    LOST_RECORD,
    MAX_KEY_BYTES,
    OLD_CODES,
    OWN_DATE,
    QUOTED,
    TEMP_DIRECTORY,
    XATTR,
    AnyOf,
    BucketInfo,
    Deletion,
    Files,
    Found,
    Lock,
    Names,
    NewValue,
    ObjectInfo,
    Request,
    Response,
    S3Error,
    Service,
    any_files,
    cached_briefly,
    closest_directory,
    corrupted,
    directory_status,
    discard,
    encode_key,
    file_status,
    flocked,
    guarded_look,
    is_path,
    is_zfs_control,
    keeps_names,
    mark_configured,
    no_sync,
    object_date,
    os,
    sync,
    with_change,
)

from .bucket_disks import (
    BucketDisks,
    inode_key,
    is_on_other_disk,
    make_temp_directory,
    remove_empty_folders,
)
from .damaged_files import remember_damage
from .disk_space import reserve_space
from .flushes import BATCHED_KEYS, Batch, SharedFlushes, slot_in
from .large_deletions import LARGE_FILE_BYTES, close_later, freeing_later, has_ample_space
from .listing_caches import DirectoryCache, ObjectCache
from .mounts import is_on_local_disk
from .permissions import excluded_from_key, settle_permissions
from .removed_buckets import BucketStamps

MAX_REMEMBERED_FOLDERS = 4096  # see ServerFiles.unsorted
_PUT_OFF = ContextVar[Batch | None]("_PUT_OFF", default=None)  # see ServerFiles.flushing_once


# Unlike the cache of cached_briefly(), this cache outlasts a second.
lasting_cache = functools.lru_cache(1024)(guarded_look)


def noted_time(files: Files, name: str) -> int:
    """Return the mtime of a file in the data directory in nanoseconds, or 0 if it is missing."""
    path = f"{files.root}/{name}"
    return os.stat(path).st_mtime_ns if os.path.exists(path) else 0


def copy_content(path: str, copy: str) -> None:
    """Copy a file and its mtime.

    Extended attributes are left out, because the other disk may have less room for them.
    """
    shutil.copy(path, copy)
    os.utime(copy, ns=(os.stat(path).st_mtime_ns,) * 2)


def _path_and_status(path: str, *_place: str) -> tuple[str, os.stat_result]:
    """For Files.find: return a file's path, and its status or that of the symlink to it."""
    file_status(path)  # raises for a directory
    return path, os.lstat(path)


class ServerFiles(Files):
    """Files whose buckets can be on several disks, and whose metadata can be changed in place."""

    batch: Batch | None = None  # in the view that deleting() yields

    def __init__(self, root: str, sync: Callable[..., None]) -> None:
        super().__init__(root, sync)
        self.disks = BucketDisks(self)
        self.stamps = BucketStamps(self)
        self.flushes = SharedFlushes(self)
        self.directories = DirectoryCache()
        self._objects = ObjectCache(self)
        self._last_found: dict[str, Found] = {}  # a folder's path -> a file in it; see unsorted()
        self._versioned: set[str] = set()  # the buckets in which this process has written versions
        self._excluded: dict[str, int] = {}  # a file on its way to .keys -> the mode bits it loses

    # --- Buckets and their disks ---

    def other_disks(self) -> Iterable[str]:
        return self.disks.names()

    def confirm_disk(self, bucket: str) -> None:
        self.disks.check(bucket)
        self.guard()  # last, because the data directory has the records of disks

    def bucket_status(self, bucket: str) -> os.stat_result:
        """Like Files.bucket_status, but raise ServiceUnavailable if the disk is missing."""
        status = None
        try:
            status = super().bucket_status(bucket)
        finally:  # checking afterward shows that the status is the disk's, not the mount point's
            self.disks.check(bucket, is_cached=status is not None, status=status)
        return status

    def bucket_names(self) -> list[str]:
        names = super().bucket_names()
        self.stamps.note_missing(names)
        return names

    def read_bucket(self, bucket: str, created: float) -> BucketInfo:
        self.stamps.take_back(bucket)
        return self.stamps.in_force(super().read_bucket(bucket, created))

    def create_bucket(self, bucket: str) -> None:
        self.flushes.count_new([self.directory(bucket)], 1)  # others can upload to it at once
        super().create_bucket(bucket)
        self.stamps.stamp(bucket)
        self.temp_folder(bucket)  # detects whether the bucket is on another disk

    def delete_bucket(self, bucket: str) -> None:
        super().delete_bucket(bucket)
        self.disks.forget(bucket)

    def remove_empty(self, directory: str) -> None:
        remove_empty_folders(directory)

    # --- Reading ---

    def names(self, directory: str, bucket: str = "") -> Names:
        return self.directories.names(directory, lambda: bool(bucket) and self.is_exact(bucket))

    def unsorted(self, bucket: str, is_loop: Callable[[str], bool]) -> AnyOf:
        """Begin with the file at which the last listing of a folder has stopped.

        A listing skips a file that is gone. So one that is still there saves reading the folder.
        """

        def files(path: str, name: str) -> Iterator[Found]:
            if (known := self._last_found.get(path)) and not is_loop(known[1]):
                yield known
            for found in any_files(path, name, is_loop):
                if len(self._last_found) >= MAX_REMEMBERED_FOLDERS:
                    self._last_found.clear()
                self._last_found[path] = found
                yield found
            self.confirm_disk(bucket)

        return files

    def _directory_of(self, bucket: str, prefix: str) -> str:
        """Return the directory that holds all literal keys with a prefix, such as "a/" for "a/b".

        A listing starts there, and so does not read the directories above it, however large they
        are. The result is "" if the disk could mistake another directory for it.
        """
        path, slash, _ = prefix.rpartition("/")
        is_plain = len(prefix) < MAX_KEY_BYTES and is_path(path) and not QUOTED.search(path)
        is_direct = is_plain and self.is_exact(bucket) and self.keeps(bucket, path + slash)
        return path + slash if is_direct else ""

    def describer(self, bucket: str) -> Callable[[str, str, str], ObjectInfo]:
        return self._objects.describer(bucket)

    def _is_ordinary(self, bucket: str, path: str) -> bool:
        """Like Files._is_ordinary, but read a directory only if nothing else tells."""
        directory, name = os.path.split(path)
        status = directory_status(path) if name in CONTROL_NAMES else None
        if status is None or is_zfs_control(path) or is_on_local_disk(directory):
            return not is_zfs_control(path)
        try:
            os.scandir(directory).close()
        except PermissionError:  # the other file systems reserve their name in every directory
            return keeps_names(self.temp_folder(bucket), (name,))
        # The directory may be large and changing. An inode that it has listed once stays ordinary.
        was_listed = lasting_cache(type(self)._is_listed, self, path, inode_key(status))
        return was_listed or self._is_listed(path)

    def note_damage(self, bucket: str, key: str, rotten: Sequence[int] = ()) -> None:
        remember_damage(self, bucket, key, rotten)

    # --- Writing ---

    def temp_folder(self, bucket: str) -> str:
        """Return the temporary directory on a bucket's disk: .tmp, or its TEMP_DIRECTORY."""
        status = self.bucket_status(bucket)
        path = self.directory(bucket)
        directory = f"{self.root}/.tmp"
        try:
            is_apart = is_on_other_disk(path, directory, status.st_dev, status.st_ino)
            if inode_key(directory_status(path)) != inode_key(status):  # its disk may have gone
                is_on_other_disk.cache_clear()
                self.confirm_disk(bucket)
            if is_apart:
                directory = f"{path}/{TEMP_DIRECTORY}"
                make_temp_directory(path, status)
            self._exact[bucket] = keeps_names(directory, HARD_NAMES, status.st_dev)
        except FileNotFoundError:
            self.bucket_status(bucket)  # raises if the bucket or its disk has just gone
            raise
        return directory

    def create(self, bucket: str, name: str) -> tuple[str, int]:
        """Like Files.create, but look up the temporary directory only once a second.

        If the directory has disappeared, create it again.
        """
        try:
            path = f"{cached_briefly(type(self).temp_folder, self, bucket)}/{name}"
            if TEMP_DIRECTORY in path:  # there can be a leftover below the mount point
                self.disks.check(bucket)
            return path, os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
        except FileNotFoundError:
            return super().create(bucket, name)

    def reserve(self, file: int, sizes: Sequence[int], source: int | None = None) -> None:
        reserve_space(file, sizes, source)

    def now(self) -> int:
        """Like Files.now, but never earlier than the mtime of .locks/time.

        A clock without a battery starts in the past.
        """
        now = super().now()
        noted = cached_briefly(noted_time, self, ".locks/time")
        return now if noted <= now else noted + now % 10**9  # vary the fraction, so rsync sees it

    def settle_permissions(
        self, temp: str, path: str, bucket: str, old: os.stat_result | None
    ) -> None:
        settle_permissions(self, temp, path, bucket, old, self._excluded.get(temp, 0))

    def _place_encoded(
        self, temp: str, encoded: str, bucket: str, info: ObjectInfo, current: str
    ) -> bool:
        """Like Files._place_encoded, but the file may come from another disk.

        In .keys, the permissions of its bucket no longer hide the file, so it loses mode bits.
        """
        source = f"{self.root}/.tmp/{os.path.basename(temp)}" if TEMP_DIRECTORY in temp else temp
        needs_sidecar = False
        try:
            if source != temp:
                copy_content(temp, source)
                if needs_sidecar := bool(self.write(source, info, os.stat(source).st_mtime_ns)):
                    self.add_sidecar(bucket, info, source, current)
                self.sync(source)
            if bucket[0] != ".":
                self._excluded[source] = excluded_from_key(self, bucket, info.key)
            super()._place_encoded(source, encoded, bucket, info, current)
        finally:
            self._excluded.pop(source, 0)
            if source != temp:
                discard(source)
        if source != temp:
            os.unlink(temp)
        return needs_sidecar

    # --- Flushing ---

    def _make_directories(self, directory: str, bucket: str) -> None:
        """Like Files._make_directories, but flush all the new names in one step."""
        missing = []
        tops = self.directory(bucket), f"{self.root}/.keys"
        while directory not in tops and not os.path.lexists(directory):
            missing.append(directory)
            directory = os.path.dirname(directory)
        self.flushes.count_new(missing, 1)
        try:
            for path in reversed(missing):
                with contextlib.suppress(FileExistsError):  # another request has just created it
                    os.mkdir(path)
        except OSError:
            self.flushes.count_new([path for path in missing if not os.path.lexists(path)], -1)
            raise
        self.sync_directories({*map(os.path.dirname, missing)}, missing)

    def sync_directory(self, directory: str, created: Sequence[str] = ()) -> None:
        if self.sync is not no_sync:
            self.sync_directories({directory}, created)

    def sync_directories(self, directories: set[str], created: Sequence[str] = ()) -> None:
        """Like SharedFlushes.sync. In a batch, that waits until its end: see deleting()."""
        if batch := self.batch or _PUT_OFF.get():
            batch.unflushed |= directories
            batch.created += created
        else:
            self.flushes.sync(directories, created)

    @contextlib.contextmanager
    def flushing_once(self) -> Iterator[None]:
        """Enclose changes of one locked key that may reach the disk in any order.

        Their directories are flushed at the end, so a file system with a journal commits only once.
        This is no view, as in deleting(), because cached_briefly() would have nothing for a view.
        """
        token = _PUT_OFF.set(batch := Batch())
        try:
            yield
        finally:
            _PUT_OFF.reset(token)
            if batch.unflushed:
                self.sync_directories(batch.unflushed, batch.created)
        for _, place, key, status in batch.unused_sidecars:
            self._delete_sidecar_if_unused(place, key, status)

    # --- Changing metadata ---

    def change(self, path: str, bucket: str, key: str, name: str, value: NewValue) -> bool:
        """Set a stored header of an object, or remove it if `value` is "". Always returns True."""
        info = self.stat(path, bucket, key)
        if LOST_RECORD in info.headers:  # someone may yet mend the record
            raise corrupted(info)
        self.update(path, bucket, replace(info, headers=with_change(info.headers, name, value)))
        self.sync(path)
        return True

    def unchanged(self, path: str, info: ObjectInfo) -> os.stat_result:
        """Stat the file that `info` describes. Raises SlowDown if another program has changed it.

        A record written with the new mtime would give the new content the old ETag.
        """
        status = os.stat(path)
        size = info.size if info.wrong_size is None else info.wrong_size
        date = object_date(info.headers, status.st_mtime_ns)
        if (status.st_size, date) != (size, info.modified):
            raise S3Error("SlowDown", "Another program has just changed the file.")
        return status

    def update(self, path: str, bucket: str, info: ObjectInfo) -> None:
        """Replace an object's metadata record without changing its content."""
        if self.read_only:
            raise OSError(errno.EROFS, "zs3 runs with --read-only")
        status = self.unchanged(path, info)
        if self.write(path, info, status.st_mtime_ns):
            self.add_sidecar(bucket, info, path, "")
            with contextlib.suppress(AttributeError, OSError):  # there is no attribute
                os.removexattr(path, XATTR)
            # The old attribute remains.
            if self.stat(path, bucket, info.key).headers != info.headers:
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        elif self.may_have_sidecar(bucket, info.key):
            sync(path)  # or a power failure could leave the file without either record
            self.delete_sidecar(bucket, info.key, status)

    def renew(self, bucket: str, info: ObjectInfo, opened: os.stat_result) -> ObjectInfo | None:
        """Give the file that was `opened` this metadata and a new date, and return the result.

        The mtime stays, because no system call changes it together with the record. Return None if
        the key has another file by now, or if the file has another name, as in someone's snapshot.
        """
        path, status = self.find(bucket, info.key, _path_and_status) or ("", opened)
        is_same = os.path.samestat(status, opened) and status.st_mtime_ns == opened.st_mtime_ns
        is_own = status.st_nlink == 1 and os.access(path, os.W_OK)
        if not (is_same and is_own and status.st_size == info.size):
            return None
        headers = info.headers | {OWN_DATE: f"{status.st_mtime_ns} {self.now()}"}
        info = replace(info, headers=headers, modified=object_date(headers, status.st_mtime_ns))
        self.update(path, bucket, info)
        sync(path)  # even with --no-fsync, like every copy: see sync_copy
        self.sync_directory(os.path.dirname(path))  # the file's upload may have failed to do that
        return info

    # --- Deleting ---

    def remove_file(self, path: str, status: os.stat_result) -> None:
        with freeing_later(path, status, self.batch.held if self.batch else None):
            super().remove_file(path, status)

    @contextlib.contextmanager
    def deleting(self, bucket: str, wanted: Sequence[Deletion]) -> Iterator[Self]:
        """Yield a view of the files that flushes its directories together, at the end.

        A single change flushes before it releases its key's lock. A batch doesn't, and it can't
        keep its locks, because a thousand keys would stop every other writer. So it counts its keys
        in BATCHED_KEYS, and whoever locks such a key meanwhile flushes it first (lock_key).
        """
        view = copy.copy(self)
        view.batch = batch = Batch()
        if has_ample_space(self.directory(bucket), LARGE_FILE_BYTES):
            batch.held = []
        slots = [*{slot_in(BATCHED_KEYS, (bucket, key)) for key, _, _ in wanted}]
        self.flushes.count(BATCHED_KEYS, slots, 1)
        try:
            yield view
        finally:
            try:
                remaining = {closest_directory(path)[0] for path in batch.unflushed}
                self.sync_directories(remaining, batch.created)
                self.flushes.count(BATCHED_KEYS, slots, -1)
            finally:
                if batch.held:
                    close_later(*batch.held)
        self._delete_unused_sidecars(bucket, batch)

    def lock_key(self, bucket: str, key: str) -> Lock:
        """Also flush what a batch that is still running, in any worker, has done to the key.

        So an extension can make what it has read durable by taking the lock afterward.
        """
        lock = super().lock_key(bucket, key)
        if self.batch:
            self.batch.key = key
        # The usual case. A file lock is held already, so no batch can change the key from now on.
        if isinstance(lock, flocked) and not self._is_in_other_batch(bucket, key):
            return lock
        return self._lock_and_sync(lock, bucket, key)

    def _is_in_other_batch(self, bucket: str, key: str) -> bool:
        own_count = 1 if self.batch else 0
        return BATCHED_KEYS[slot_in(BATCHED_KEYS, (bucket, key))] > own_count

    @contextlib.contextmanager
    def _lock_and_sync(self, lock: Lock, bucket: str, key: str) -> Iterator[None]:
        """Lock a key, and flush it if another batch has it. A batch does even that at its end."""
        with lock:
            if self._is_in_other_batch(bucket, key):
                directories = self.key_directories(bucket, key)
                self.sync_directories({closest_directory(path)[0] for path in directories})
            yield

    def key_directories(self, bucket: str, key: str) -> list[str]:
        """Return the directories that can hold a key's files, whether or not they exist."""
        literal = self._literal_path(bucket, key, is_new=True)
        old = f"{self.directory(bucket, '.keys')}/{encode_key(key, OLD_CODES)}"
        return [
            os.path.dirname(path)
            for path in (literal, self._encoded_path(bucket, key), old)
            if path
        ]

    def delete_sidecar(self, bucket: str, key: str, status: os.stat_result, first: int = 0) -> None:
        """In a batch, wait for the flush, or a power failure could bring back a bare object."""
        if not (batch := self.batch or _PUT_OFF.get()):
            super().delete_sidecar(bucket, key, status, first)
        elif self.may_have_sidecar(bucket, key):
            batch.unused_sidecars.append((batch.key, bucket, key, status))

    def _delete_sidecar_if_unused(self, bucket: str, key: str, status: os.stat_result) -> None:
        if not self.find(bucket, key, self.stat):
            self.delete_sidecar(bucket, key, status)

    def _delete_unused_sidecars(self, bucket: str, batch: Batch) -> None:
        for locked, place, key, status in batch.unused_sidecars:
            # An upload may be storing the key again, or saving its current version again. If this
            # fails, the leftover sidecar file does no harm.
            with contextlib.suppress(S3Error, OSError), self.lock_key(bucket, locked):
                self._delete_sidecar_if_unused(place, key, status)


def stamp_buckets(service: Service) -> None:
    """Stamp the buckets that an earlier release created, or whose directory was rebuilt."""
    files = service.store.local_files
    if isinstance(files, ServerFiles) and not files.read_only:
        with contextlib.suppress(S3Error, OSError):  # the data directory is missing
            for info in service.store.list_buckets():
                with contextlib.suppress(S3Error, OSError):  # the bucket cannot be served
                    if service.store.stat_bucket(info.name).settings:
                        mark_configured(files.settings_path(info.name))
                    files.stamps.stamp(info.name)


def note_removed_bucket(service: Service, request: Request, response: Response) -> None:
    """Remember that a bucket is gone once a client has been told so."""
    if response.error == "NoSuchBucket" and isinstance(service.store.local_files, ServerFiles):
        service.store.local_files.stamps.note_if_gone(request.bucket)


def probe_disks(service: Service) -> None:
    """Test each disk's file names at startup, so that no background job writes for that later."""
    if files := service.store.local_files:
        for bucket in (".", *files.other_disks()):
            with contextlib.suppress(S3Error):  # its disk is missing
                files.is_exact(bucket)
