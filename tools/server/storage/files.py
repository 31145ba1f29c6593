"""The files of the full server: those of zs3.py, with several disks, caches and batches."""

from __future__ import annotations

import contextlib
import errno
import functools
import heapq
import itertools
import shutil
import stat
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

from zs3 import (
    BLOCK_BYTES,
    CONTROL_NAMES,
    DAMAGED_RECORD,
    DEVICE,
    HARD_NAMES,
    LOST_RECORD,
    MAX_KEY_BYTES,
    NO_ATTRIBUTE,
    NO_LOCK,
    OLD_CODES,
    OS_MESSAGES,
    PROCESS_LOCKS,
    QUOTED,
    RACE_TRIES,
    RAW_BYTE,
    ST_RDONLY,
    TEMP_DIRECTORY,
    TOO_LONG,
    UPLOADS,
    XATTR,
    Deletion,
    FileContent,
    Files,
    FileStore,
    Found,
    Lock,
    LoopCheck,
    Names,
    NewValue,
    ObjectInfo,
    S3Error,
    Service,
    _attribute_names,
    _best_record,
    _check_open,
    _encodings,
    _first_file,
    _listed_name,
    _look_up_for_long,
    _slot,
    _write_settings,
    closest_directory,
    corrupted,
    directory_status,
    discard,
    encode_key,
    encoded_files,
    extra_flush,
    file_name,
    file_state,
    flocked,
    has_sides,
    is_on_local_disk,
    is_path,
    is_zfs_control,
    json_text,
    keeps_names,
    make_own_folders,
    names_from,
    read_settings,
    recent,
    save,
    sync,
    sync_if_overtaken,
    unix_time,
    walk,
    walk_tree,
    warn_once,
    with_change,
)

from ..system import fcntl, open, os
from .batches import BATCHED_KEYS, _FlushingFiles
from .bucket_disks import BucketDisks, _inode, is_on_other_disk, make_temp_directory
from .damaged_files import _note_damage
from .disk_space import FICLONE, RECORD_BYTES, SHARED_BYTES, allocate
from .listing_caches import _CachingFiles, any_files
from .mounts import is_disk_at
from .permissions import exclude_users, excluded_from_key, settle_permissions
from .removed_buckets import _StampedFiles


class EditableFiles(Files):
    """Files whose metadata records can be changed in place."""

    def update(self, path: str, bucket: str, info: ObjectInfo) -> None:
        """Replace an object's metadata record without changing its content."""
        self.write(path, info, self.unchanged(path, info).st_mtime_ns)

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
        if (status.st_size, status.st_mtime_ns / 1e9) != (size, info.modified):
            raise S3Error("SlowDown", "Another program has just changed the file.")
        return status

    def edit(self, store: FileStore, bucket: str, key: str, name: str, value: NewValue) -> None:
        if key:
            self.bucket_status(bucket)
            change = functools.partial(self.change, name=name, value=value)
            with store.lock(bucket, key):
                if not self.find(bucket, key, change):
                    raise S3Error("NoSuchKey", Key=key)
            return
        with self.lock("bucket"):
            info = store.stat_bucket(bucket)
            settings = with_change(read_settings(self.settings_path(bucket)), name, value)
            # The mtime is the creation date. A new fraction shows rsync that the file has changed.
            mtime = int(info.created) + unix_time() % 1
            _write_settings(self.settings_path(bucket), settings, sync, mtime)  # always flushed


class _SidecarFiles(EditableFiles):
    """Files whose metadata records can be in sidecar files."""

    def may_have_side(self, bucket: str, key: str) -> bool:
        """Return whether the directory for a key's sidecar file exists. It usually does not."""
        return os.access(self.sidecar_path(bucket, key).rpartition("/")[0], os.F_OK)

    def _side_paths(self, bucket: str, key: str, status: os.stat_result) -> Iterator[str]:
        """Yield a key's sidecar path, then the path that release 1 used for this file."""
        if self.may_have_side(bucket, key):
            yield (path := self.sidecar_path(bucket, key))
            yield f"{path}-{status.st_mtime_ns:x}-{status.st_size:x}"

    def read(self, file: str | int, status: os.stat_result, bucket: str, key: str) -> bytes:
        try:
            return os.getxattr(file, XATTR) or DAMAGED_RECORD
        except (AttributeError, OSError) as error:
            if isinstance(error, OSError) and error.errno not in NO_ATTRIBUTE:
                raise  # the record may exist, but cannot be read right now
            if isinstance(error, PermissionError) and XATTR in _attribute_names(file):
                return DAMAGED_RECORD
        if not self.may_have_side(bucket, key):
            return b""
        try:
            sides = self._read_sides(bucket, key, status)
            return _best_record(key, status.st_mtime_ns, status.st_size, *sides)
        except (ValueError, PermissionError, IsADirectoryError):
            return DAMAGED_RECORD

    def _read_sides(self, bucket: str, key: str, status: os.stat_result) -> Iterator[bytes]:
        """Yield the contents of a key's sidecar files. Raises OSError."""
        for path in self._side_paths(bucket, key, status):
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:  # it has none
                yield file.read()

    def stat(self, path: str, bucket: str, key: str) -> ObjectInfo:
        """Like Files.stat, but retry if another machine has just replaced the file (ESTALE)."""
        for _ in range(RACE_TRIES):
            try:
                info = super().stat(path, bucket, key)
                if info.is_damaged:
                    _note_damage(self, bucket, key)
                return info
            except OSError as error:
                if error.errno != errno.ESTALE:
                    raise
        return super().stat(path, bucket, key)

    def open(self, path: str, bucket: str, key: str) -> tuple[ObjectInfo, FileContent]:
        """Like Files.open, but retry on ESTALE or if the file and its sidecar were replaced."""
        for _ in range(RACE_TRIES):
            try:
                info, content = super().open(path, bucket, key)
            except OSError as error:
                if error.errno != errno.ESTALE:
                    raise
                continue
            except S3Error:  # it is corrupted, or its successor has the same mtime
                if self.stat(path, bucket, key).wrong_size is not None:
                    raise
                continue
            if not info.is_foreign:
                return info, content
            if info.is_damaged:
                _note_damage(self, bucket, key)
            with contextlib.suppress(OSError):  # deleted: the next call raises the same error
                if file_state(os.stat(path)) == file_state(content.status):
                    return info, content
            content.close()
        return super().open(path, bucket, key)  # another program keeps writing the file

    def write(self, file: str | int, info: ObjectInfo, mtime: int) -> dict[str, Any]:
        try:
            return super().write(file, info, mtime)
        except (AttributeError, OSError):
            return info.record() | {"mtime": mtime}

    def add_side(self, bucket: str, info: ObjectInfo, temp: str, current: str) -> None:
        """Write the sidecar file for `temp`, which will replace the file `current` ("" if none).

        Records are told apart by size and mtime, so if both are equal, `temp` gets a later mtime.
        """
        record = info.record() | {"mtime": os.stat(temp).st_mtime_ns}
        records = [record]
        is_upload = os.path.basename(temp).startswith("temp-")  # see FileStore.token
        flush = self.sync if is_upload else sync  # an old object's record is not a recent write
        # If both are links to one file, a later mtime would invalidate the file's other records.
        if current and not os.path.samefile(temp, current):
            status = os.stat(current)
            while (record["mtime"], record["size"]) == (status.st_mtime_ns, status.st_size):
                os.utime(temp, ns=(record["mtime"] + 2 * 10**9,) * 2)  # FAT counts in 2 s steps
                flush(temp)  # with its earlier date, it would get the replaced file's record
                record["mtime"] = os.stat(temp).st_mtime_ns
            replaced = self.stat(current, bucket, info.key)
            records.append(replaced.record() | {"mtime": status.st_mtime_ns})
        save(self.sidecar_path(bucket, info.key), json_text(records), flush)
        info.modified = record["mtime"] / 1e9

    def update(self, path: str, bucket: str, info: ObjectInfo) -> None:
        if self.read_only:
            raise OSError(errno.EROFS, "zs3 runs with --read-only")
        status = self.unchanged(path, info)
        if self.write(path, info, status.st_mtime_ns):
            self.add_side(bucket, info, path, "")
            with contextlib.suppress(AttributeError, OSError):  # there is no attribute
                os.removexattr(path, XATTR)
            # The old attribute remains.
            if self.stat(path, bucket, info.key).headers != info.headers:
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        else:
            self.delete_side(bucket, info.key, status)

    def delete_side(self, bucket: str, key: str, status: os.stat_result, first: int = 0) -> None:
        """Delete the sidecar files of a deleted or replaced object, whose file had this status.

        The `first` paths are kept, because the new object uses them.
        """
        for path in [*self._side_paths(bucket, key, status)][first:]:
            discard(path)  # missing if the record was in an extended attribute


def noted_time(files: Files, name: str) -> int:
    """Return the mtime of a file in the data directory in nanoseconds, or 0 if it is missing."""
    path = f"{files.root}/{name}"
    return os.stat(path).st_mtime_ns if os.path.exists(path) else 0


class _DiskFiles(EditableFiles):
    """Files whose buckets can be on several disks, which may be full or missing."""

    def __init__(self, root: str, sync: Callable[..., None]) -> None:
        super().__init__(root, sync)
        self._exact: dict[str, bool] = {}  # bucket -> whether its disk preserves all names
        self.disks = BucketDisks(self)

    def other_disks(self) -> Iterable[str]:
        return self.disks.names()

    def confirm_disk(self, bucket: str) -> None:
        self.disks.check(bucket)
        self.guard()  # last, because the data directory has the records of disks

    def bucket_status(self, bucket: str) -> os.stat_result:
        """Like Files.bucket_status, but raise ServiceUnavailable if the bucket's disk is missing.

        If the internal directories are missing, create them again.
        """
        if not os.access(f"{self.root}/.tmp", os.F_OK):
            self.guard()
            if not self.read_only:
                make_own_folders(self.root)
        if bucket == UPLOADS and not os.access(f"{self.root}/{UPLOADS}", os.F_OK):
            return os.stat(self.root)  # a read-only directory has no uploads
        status = None
        try:
            status = super().bucket_status(bucket)
        finally:  # checking afterward shows that the status is the disk's, not the mount point's
            self.disks.check(bucket, is_cached=status is not None, status=status)
        return status

    def is_exact(self, bucket: str) -> bool:
        """Return whether a bucket's file system preserves all names.

        This is tested once for each disk, so a read usually writes nothing, and again on uploads.
        """
        place = UPLOADS if bucket[0] == "." else bucket  # internal directories are on the main disk
        if place not in self._exact and not self.read_only:
            with contextlib.suppress(OSError):  # the disk is full or read-only
                device = self.bucket_status(place).st_dev
                if place != UPLOADS and device == os.stat(self.root).st_dev:
                    self._exact[place] = self.is_exact(".")
                else:
                    self.temp_folder(place)
        return self._exact.setdefault(place, False) or bucket == UPLOADS

    def temp_folder(self, bucket: str) -> str:
        """Return the temporary directory on a bucket's disk: .tmp, or its TEMP_DIRECTORY."""
        status = self.bucket_status(bucket)
        path = self.directory(bucket)
        directory = f"{self.root}/.tmp"
        try:
            is_apart = is_on_other_disk(path, directory, status.st_dev, status.st_ino)
            if _inode(directory_status(path)) != _inode(status):  # it may be the mount point now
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
            path = f"{recent(type(self).temp_folder, self, bucket)}/{name}"
            if TEMP_DIRECTORY in path:  # there can be a leftover below the mount point
                self.disks.check(bucket)
            return path, os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
        except FileNotFoundError:
            return super().create(bucket, name)

    def reserve(self, file: int, sizes: Sequence[int], source: int | None = None) -> None:
        """Allocate the space for a copy, to detect a full disk before a slow operation sends 200.

        On btrfs and XFS, a kernel copy needs no space: it shares the source's blocks, provided that
        it starts at a multiple of the block size (ioctl_ficlonerange(2)).
        """
        if (size := sum(sizes)) <= BLOCK_BYTES:
            return  # a small copy finishes before the status is sent
        has_kernel_copy = hasattr(os, "copy_file_range")  # conda's builds of Python lack it
        is_aligned = not any(part % SHARED_BYTES for part in sizes[:-1])
        if source is not None and has_kernel_copy and is_aligned:
            with contextlib.suppress(OSError):  # the file system cannot share blocks
                fcntl.ioctl(file, FICLONE, source)
                return
        allocate(file, size + RECORD_BYTES)
        os.ftruncate(file, size)

    def now(self) -> int:
        """Like Files.now, but never earlier than the mtime of .locks/time.

        A clock without a battery starts in the past.
        """
        now = super().now()
        noted = recent(noted_time, self, ".locks/time")
        return now if noted <= now else noted + now % 10**9  # vary the fraction, so rsync sees it

    def lock(self, name: str, operation: int = 0) -> Lock:
        """Like Files.lock, but fall back to a thread lock if there can be no lock file.

        The fallback does not exclude other processes.
        """
        try:
            if self.read_only and not os.access(f"{self.root}/.locks/{name}", os.W_OK):
                raise OSError(errno.EROFS, "zs3 runs with --read-only")
            return super().lock(name, operation)
        except OSError as error:
            is_unused = error.errno == errno.ENOENT and os.statvfs(self.root).f_flag & ST_RDONLY
            if error.errno not in NO_LOCK and not is_unused:
                raise
            return PROCESS_LOCKS.setdefault(f"{self.root}/{name}", threading.Lock())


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


def copy_content(path: str, copy: str) -> None:
    """Copy a file and its mtime.

    Extended attributes are left out, because the other disk may have less room for them.
    """
    shutil.copy(path, copy)
    os.utime(copy, ns=(os.stat(path).st_mtime_ns,) * 2)


class PortableFiles(_SidecarFiles, _CachingFiles, _DiskFiles, _StampedFiles, _FlushingFiles):
    """Files that can store any key, under its literal or encoded name.

    Each base class has one job, and their order doesn't matter.
    """

    unknown_directories: tuple[str, ...] = (".versions",)
    _excluded: dict[str, int] = {}  # a temporary file on its way to .keys -> the mode bits it loses
    # In the view for a batch: the sidecar files that wait for its flush (see delete_side), and the
    # object key of each deleted version, by its internal key.
    unused_sides: list[tuple[str, str, os.stat_result]]
    owners: dict[str, str]

    def keeps(self, bucket: str, key: str, is_new: bool = False) -> bool:
        """Return whether a bucket has exactly this path or, if `is_new`, could have it.

        A name that can be opened but is not listed belongs to another key, such as one that differs
        in case, or to the file system itself.
        """
        names = key.split("/")
        is_exact = self.is_exact(bucket)
        if is_exact and CONTROL_NAMES.isdisjoint(names):
            return True
        directory = self.directory(bucket)
        while names and os.path.lexists(path := f"{directory}/{names[0]}"):
            if self._is_ordinary(bucket, path) if is_exact else self._is_listed(path):
                directory = path
                names = names[1:]
            elif os.path.lexists(path):  # it has not just been deleted
                return False
        names = [name for name in names if name in CONTROL_NAMES or not is_exact]
        temp = self.temp_folder(bucket) if is_new else ""
        return not names or (is_new and all(keeps_names(temp, (name,)) for name in names))

    def _is_listed(self, path: str) -> bool:
        directory, _, name = path.rpartition("/")
        name = _listed_name(name) + "/" * os.path.isdir(path)
        return next(names_from(self.directories.names(f"{directory}/"), name), None) == name

    def _is_ordinary(self, bucket: str, path: str) -> bool:
        """Return whether a path that exists is anything but a control directory."""
        directory, name = os.path.split(path)
        status = directory_status(path) if name in CONTROL_NAMES else None
        if status is None or is_zfs_control(path) or is_on_local_disk(directory):
            return not is_zfs_control(path)
        try:
            os.scandir(directory).close()
        except PermissionError:  # the other file systems reserve their name in every directory
            return keeps_names(self.temp_folder(bucket), (name,))
        # The directory may be large and changing. An inode that it has listed once stays ordinary.
        was_listed = _look_up_for_long(type(self)._is_listed, self, path, _inode(status))
        return was_listed or self._is_listed(path)

    def encoded(self, directory: str, key: str, change: Callable[[str], str] = str) -> str:
        """Return a key's encoded path within .keys/BUCKET or .versions/BUCKET.

        The encoding of earlier releases is used if that path exists. `change` is applied to the
        encoded key.
        """
        old, new = _encodings(key, change)
        if os.access(f"{self.directory(directory)}/{old}", os.F_OK) and self.keeps(directory, old):
            return old
        return f"!/{new}!!" if DEVICE.fullmatch(new) else f"!/{new}"

    def _literal_path(self, bucket: str, key: str, is_new: bool = False) -> str:
        """Return the path in a bucket that a listing would show as this key, or "" if none does."""
        directory = self.directory(bucket) + "/"
        name = key
        if not key.isascii():
            if RAW_BYTE.search(key):  # it is not text, and could spell the bytes of another key
                raise S3Error("InvalidArgument", "An object key must be valid UTF-8.")
            name = file_name(directory, key)
        is_plain = self._exact.get(bucket) and "/." not in f"/{name}"  # it has no CONTROL_NAMES
        if is_path(name) and (is_plain or self.keeps(bucket, name, is_new)):
            return directory + name
        return ""

    def _encoded_path(self, bucket: str, key: str) -> str:
        """Return a key's path in .keys."""
        return f"{self.directory(bucket, '.keys')}/{self.encoded(f'.keys/{bucket}', key)}"

    def paths(self, bucket: str, key: str) -> Iterator[str]:
        """Yield a key's possible paths. The literal path takes precedence over the encoded path."""
        if literal := self._literal_path(bucket, key):
            yield literal
        if os.access(self.directory(bucket, ".keys"), os.F_OK):
            yield self._encoded_path(bucket, key)

    def lock_key(self, name: str, bucket: str, key: str) -> Lock:
        lock = self.lock(name)
        # The usual case. A file lock is held already, so no batch can change the key from now on.
        if isinstance(lock, flocked) and not self._is_in_other_batch(bucket, key):
            return lock
        return self._lock_and_sync(lock, bucket, key)

    def _is_in_other_batch(self, bucket: str, key: str) -> bool:
        own_count = 0 if self.unflushed is None else 1
        return BATCHED_KEYS[_slot(BATCHED_KEYS, (bucket, key))] > own_count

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

    def keys(self, bucket: str, prefix: str, delimiter: str) -> Callable[[str], Iterator[Found]]:
        """Like Files.keys, but merge the literal and the encoded keys."""
        directory = f"{self.directory(bucket)}/"
        _check_open(directory, self.directory(bucket, ".keys"))
        base = self._directory_of(bucket, prefix)
        is_loop = LoopCheck(self.root)
        may_watch = functools.partial(self.is_exact, bucket)
        recent_names = functools.lru_cache(64)(lambda path: self.directories.names(path, may_watch))

        def unsorted_files(path: str, name: str) -> Iterator[Found]:
            yield from any_files(path, name, is_loop)
            self.confirm_disk(bucket)

        def literal_names(path: str) -> Names:
            if len(path) >= len(directory) + MAX_KEY_BYTES:
                warn_once(TOO_LONG, path)
                return []
            names = [] if path != directory and is_loop(path) else recent_names(path)
            if not names:  # confirm that now, because the disk may be back before the end
                self.confirm_disk(bucket)
            return names

        def files(start: str) -> Iterator[Found]:
            found: Iterable[Found] = ()
            if start.startswith(base):
                any_of = unsorted_files if delimiter == "/" else None
                found = walk(literal_names, directory + base, prefix, start, base, any_of)
            encoded_directory = f"{self.directory(bucket, '.keys')}/"
            if os.access(encoded_directory, os.F_OK):
                encoded = encoded_files(recent_names, encoded_directory, prefix, start)
                merged = heapq.merge(found, encoded, key=lambda pair: pair[0])
                groups = itertools.groupby(merged, lambda pair: pair[0])
                found = (_first_file(*same) for _, same in groups)
            safe_length = MAX_KEY_BYTES // 4  # a character has up to four bytes
            for key, path in found:
                if path.isascii() and len(key) <= safe_length:  # the usual case
                    yield key, path
                elif len(key.encode()) <= MAX_KEY_BYTES:
                    yield key, file_name("", path)
                else:
                    warn_once(TOO_LONG, path)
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

    def rename(self, temp: str, path: str, bucket: str) -> bool:
        """Like Files.rename, but return False if `path` is a symlink to a directory.

        rename() would replace the symlink. The file first gets its final permissions.
        """
        try:
            old = os.stat(path)
        except OSError:  # it is a new file, or the rename will report the error
            old = None
        if old and stat.S_ISDIR(old.st_mode):
            return False
        if old and recent(extra_flush, self, temp.rpartition("/")[0]) == "overwrites":
            sync_if_overtaken(self, temp, old)
        settle_permissions(self, temp, path, bucket, old, self._excluded.get(temp, 0))
        return super().rename(temp, path, bucket)

    def place(self, temp: str, bucket: str, info: ObjectInfo, record: dict[str, Any]) -> None:
        """Like Files.place, but allow for NFS reporting a successful rename as failed.

        See "BUGS" in rename(2).
        """
        try:
            self._place(temp, bucket, info, record)
        except FileNotFoundError:
            for path in filter(os.path.isfile, self.paths(bucket, info.key)):
                status = os.stat(path)
                if (status.st_mtime_ns / 1e9, status.st_size) == (info.modified, info.size):
                    return self.sync_directory(os.path.dirname(path))
            text = "Another program has deleted the temporary file."
            raise S3Error("SlowDown", text) from None

    def _place(self, temp: str, bucket: str, info: ObjectInfo, record: dict[str, Any]) -> None:
        is_exact = self._exact.get(bucket) or self.is_exact(bucket)
        has_side = recent(has_sides, self, bucket) and self.may_have_side(bucket, info.key)
        has_keys = os.access(self.directory(bucket, ".keys"), os.F_OK)
        if is_exact and not (record or has_side or has_keys):
            literal = self._literal_path(bucket, info.key)
            if literal and self.rename(temp, literal, bucket):
                return
        # Take the bucket lock, because delete_bucket checks only the bucket's own directory. It is
        # exclusive if the disk alters names, because two new keys could then map to one path.
        with self.lock("bucket", fcntl.LOCK_SH if is_exact else fcntl.LOCK_EX):
            self.bucket_status(bucket)
            literal = self._literal_path(bucket, info.key, is_new=True)
            encoded = self._encoded_path(bucket, info.key)
            current = next(filter(os.path.isfile, [literal, encoded]), "")
            replaced = os.stat(current) if current and has_side else None
            if record:
                self.add_side(bucket, info, temp, current)
            # An encoded key stays encoded until it is deleted: a listing could miss a moving file.
            if literal and current != encoded and self.rename(temp, literal, bucket):
                self.unlink(encoded, bucket)  # it was shadowed by another program's file
            elif TEMP_DIRECTORY in temp:
                record = self._copy(temp, encoded, bucket, info, current)
            else:
                self._rename_encoded(temp, encoded, bucket, info.key)
            if replaced:
                self.delete_side(bucket, info.key, replaced, first=bool(record))

    def _rename_encoded(self, temp: str, encoded: str, bucket: str, key: str) -> None:
        """Rename a file into .keys, where the permissions of its bucket no longer hide it."""
        excluded = 0 if bucket[0] == "." else excluded_from_key(self, bucket, key)
        # A subclass may rename the file by itself. For the bucket ".keys", this only removes bits.
        settle_permissions(self, temp, encoded, ".keys", None, excluded)
        self._excluded[temp] = excluded  # not an argument, because subclasses override rename()
        try:
            if not self.rename(temp, encoded, bucket):
                raise S3Error("KeyTooLongError", OS_MESSAGES[errno.ENAMETOOLONG])
        finally:
            del self._excluded[temp]
        exclude_users(encoded, excluded)  # a subclass's rename() may have widened the mode

    def _copy(
        self, temp: str, encoded: str, bucket: str, info: ObjectInfo, current: str
    ) -> dict[str, Any]:
        """Copy a temporary file from another disk to its encoded path, and return its record."""
        copy = f"{self.root}/.tmp/{os.path.basename(temp)}"
        try:
            copy_content(temp, copy)
            record = self.write(copy, info, os.stat(copy).st_mtime_ns)
            if record:
                self.add_side(bucket, info, copy, current)
            self.sync(copy)
            self._rename_encoded(copy, encoded, bucket, info.key)
        finally:
            discard(copy)
        os.unlink(temp)
        return record

    def delete(self, bucket: str, key: str) -> Mapping[str, str] | None:
        """Delete a key's files. The encoded file goes first, or it would briefly be visible."""
        paths = list(self.paths(bucket, key))
        deleted = [status for path in reversed(paths) if (status := self.unlink(path, bucket))]
        for status in deleted:
            self.delete_side(bucket, key, status)
        if not deleted and bucket != UPLOADS:
            self.confirm_disk(bucket)
            self._sync_deletion(bucket, key)
        return None

    def delete_side(self, bucket: str, key: str, status: os.stat_result, first: int = 0) -> None:
        """In a batch, wait for the flush, or a power failure could bring back a bare object."""
        if self.unflushed is None:
            super().delete_side(bucket, key, status, first)
        elif self.may_have_side(bucket, key):
            self.unused_sides.append((bucket, key, status))

    @contextlib.contextmanager
    def deleting(
        self, store: FileStore, bucket: str, wanted: Sequence[Deletion]
    ) -> Iterator[FileStore]:
        """Like _FlushingFiles.deleting, but then delete the sidecar files of the deleted files."""
        with super().deleting(store, bucket, wanted) as view:
            files = cast(PortableFiles, view.files)
            files.unused_sides = []
            files.owners = {}
            yield view
        for place, key, status in files.unused_sides:
            # An upload may be storing the key again, or saving its current version again.
            owner = key if place == bucket else files.owners.get(key)
            if owner:  # or the batch has only replaced that version's file
                # A leftover sidecar file does no harm.
                with contextlib.suppress(S3Error, OSError), store.lock(bucket, owner):
                    if not self.find(place, key, self.stat):
                        self.delete_side(place, key, status)

    def _sync_deletion(self, bucket: str, key: str) -> None:
        """Flush a deletion that an earlier request may have made, but failed to flush."""
        for path in self.paths(bucket, key):
            self.sync_directory(closest_directory(path)[0])

    def create_bucket(self, bucket: str) -> None:
        super().create_bucket(bucket)
        self.stamp(bucket)
        self.temp_folder(bucket)  # detects whether the bucket is on another disk

    def delete_bucket(self, bucket: str) -> None:
        """Delete the bucket's own directory last. While it exists, .keys can get new files."""
        remove_empty_folders(self.directory(bucket, ".keys"))
        remove_empty_folders(self.directory(bucket))
        self.disks.forget(bucket)


def probe_disks(service: Service) -> None:
    """Test each disk's file names at startup, so that no background job writes for that later."""
    files = service.store.local_files
    if isinstance(files, PortableFiles):
        for bucket in (".", *files.other_disks()):
            with contextlib.suppress(S3Error):  # its disk is missing
                files.is_exact(bucket)
