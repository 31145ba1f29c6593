"""Stores object versions as files, once PutBucketVersioning has been called.

Each version is a file with a permanent NAME. The NAME is the time of the write, inverted so that
the newest sorts first, followed by random digits or, for the null version, by "null". A delete
marker is an empty file whose NAME ends with "m". The version ID is the NAME, or "null".

- The current version is the object's ordinary file, so all other code works as it does without
  versioning. Its metadata record holds the NAME, as VERSION_ID or NULL_NAME.
- Other versions are "saved" as .versions/BUCKET/KEY!!/NAME. Their records hold the NAME and
  SINCE, the time when they became noncurrent.

A change locks the key, and takes effect with a single rename or unlink of the object's file:

- A write saves the current version (as a hard link), and then replaces the file.
- A delete saves the current version, adds a delete marker, and then removes the file.
- Permanently deleting the latest version links the previous version to the object's path.

There is no index, so these requests read all of a key's NAMEs: listing its versions, reading it
while it is deleted, deleting its latest version, and naming the version "null". While the key is
deleted or its current version is null, so does a worker's first request for a saved version, and
with a mirror or a listener, each deletion of a version.

A crash, a power failure, a backup or another program can leave any combination of these files.
Reads, writes and lifecycle rules all interpret each state the same way, so no repair is needed:

- The object's file is the current version. A saved version with the same ID is a leftover.
- A file without a NAME is the null version. If there is another null version, it gets a new NAME.
- If several null versions are saved, the newest counts.
- A delete marker that is newer than the current version is left over from an unfinished change.
- A saved version without SINCE counts as noncurrent from the first sweep that finds it.
- A bucket with a directory in .versions is versioned, even if its configuration is lost.
"""

import contextlib
import copy
import functools
import itertools
import secrets
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from zs3 import (
    ENABLED,
    ERRORS,
    LOST_RECORD,
    MARKER,
    NO_CONDITION,
    NULL,
    OLD_CODES,
    RACE_TRIES,
    SMALL_BYTES,
    TEMP_DIRECTORY,
    VERSION_ID,
    VERSIONING,
    XATTR,
    Condition,
    Deletion,
    Found,
    Names,
    ObjectInfo,
    S3Error,
    VersionName,
    attribute_names,
    bucket_directory,
    cached_briefly,
    check_open,
    discard,
    encode_key,
    encoded_files,
    extra_flush,
    file_state,
    find_mount,
    is_bucket_name,
    make_flushed,
    names_from,
    no_sync,
    os,
    read_settings,
    sha256_hex,
    sync,
    sync_attribute,
    writes_null,
)

from .files import ServerFiles, copy_content
from .flushes import FEW_FLUSHES
from .permissions import exclude_users, excluded_from_key, keep_private
from .version_names import (
    NAMELESS,
    SINCE,
    Place,
    as_versions_directory,
    in_folders,
    keep_newest_time,
    leftover_markers,
    may_have_leftovers,
    name_header,
    newest_time,
    null_name_in,
    recorded_name,
    saved_names,
)
from .versions import APPEND_ONLY, check_appendable, is_the_object

type FoundFile = tuple[str, ObjectInfo]  # a file's path and its metadata
PREPARE_SECONDS = 20.0  # the time limit for the first step of a batch, which may copy files


def _has_other_links(path: str) -> bool:
    """Return whether a file has several hard links, as a current version does once it is saved."""
    try:
        return os.stat(path).st_nlink > 1
    except OSError:  # the key may be at another of its paths
        return False


def read_versioning(path: str, directory: str) -> str:
    """Read the versioning state from a bucket's settings file and its directory of versions."""
    if state := read_settings(path).get(VERSIONING):
        return state
    # The versions may have been restored without the settings.
    return ENABLED if os.access(directory, os.F_OK) else ""


@functools.lru_cache(maxsize=256)
def _cached_versioning(
    path: str, directory: str, seen: tuple[int, ...], _second: int
) -> str | None:
    """Like read_versioning, but return None unless the file_state() is still `seen` afterward.

    If the disk went in between, a cached "" would let writes destroy versions once it is back. The
    result lasts only a second, because restoring a backup can bring the versions back.
    """
    state = read_versioning(path, directory)
    return state if file_state(os.stat(path)) == seen else None


def versioning(root: str, bucket: str) -> str:
    """Return ENABLED, SUSPENDED, or "" if the bucket has never had versioning."""
    if not is_bucket_name(bucket):
        return ""
    path = bucket_directory(root, bucket, ".meta") + "/created"
    directory = bucket_directory(root, bucket, ".versions")
    try:
        seen = file_state(os.stat(path))
        state = _cached_versioning(path, directory, seen, int(time.monotonic()))
    except FileNotFoundError:
        return ENABLED if os.access(directory, os.F_OK) else ""
    return read_versioning(path, directory) if state is None else state


class VersionedFiles(ServerFiles):
    """Files that keep the versions of replaced and deleted objects. Callers must lock the key."""

    # In a batch: a key and a versioning state -> its marker's NAME, and the object that was saved.
    prepared: Mapping[tuple[str, str], tuple[VersionName, ObjectInfo | None]] = {}
    _last_newest = ""  # the NAME that newer_name() has found last, for any key

    @functools.cached_property
    def has_links(self) -> bool:
        """Whether hard links are safe. On ceph-fuse, replacing one link hides the other link."""
        return find_mount(self.root)[0] != "fuse.ceph-fuse"

    def versioning_for_write(self, bucket: str) -> str:
        """Return the state that the next write follows. `zs3 import-minio` overrides this."""
        state = versioning(self.root, bucket)
        if APPEND_ONLY.get() and is_bucket_name(bucket):
            check_appendable(bucket, state)
        return state

    def saved_place(self, bucket: str, key: str, name: str = "") -> Place:
        """Return the internal bucket and key of a saved version. They sort like the object keys."""
        place = f".versions/{bucket}"
        directory = self.encoded(place, key, as_versions_directory)
        return place, f"{directory}/{name}"

    def saved_directory(self, bucket: str, key: str) -> str:
        """Return the path of the directory that holds a key's saved versions."""
        return self._path_of(self.saved_place(bucket, key))

    def _path_of(self, folder: Place) -> str:
        """Return the path for the result of saved_place() without a NAME."""
        return f"{self.directory(folder[0])}/{folder[1][:-1]}"

    def key_directories(self, bucket: str, key: str) -> list[str]:
        old = as_versions_directory(encode_key(key, OLD_CODES))
        saved = self.saved_directory(bucket, key), f"{self.directory(bucket, '.versions')}/{old}"
        return [*super().key_directories(bucket, key), *saved]

    def saved(self, bucket: str, key: str) -> list[VersionName]:
        """Return the NAMEs of a key's saved versions and delete markers, newest first."""
        return saved_names(self.saved_directory(bucket, key))

    def saved_keys(self, bucket: str, prefix: str) -> Callable[[str], Iterator[Found]]:
        """Like Files.keys, but for the keys that have saved versions, with their directories."""

        @functools.lru_cache(64)
        def names_of(directory: str) -> Names:  # treat a key's directory as a file
            names = self.directories.names(directory, lambda: self.is_exact("."))
            return lambda first: (
                name[:-1] if name[-3:] == "!!/" else name for name in names_from(names, first)
            )

        directory = f"{self.directory(bucket, '.versions')}/"
        check_open(directory)
        return lambda start: encoded_files(names_of, directory, prefix, start, in_folders)

    def current_name(
        self,
        bucket: str,
        key: str,
        info: ObjectInfo,
        is_locked: bool = True,
        saved: list[VersionName] | None = None,
    ) -> VersionName:
        """Return the NAME of the current version, or NAMELESS for a null version without a NAME.

        If another version has that NAME, derive a new NAME. A caller that has locked the key stores
        it, because the other versions may change next. Pass the `saved` NAMEs if you have them.
        """
        if not (name := VersionName(info.headers.get(VERSION_ID, ""))):  # the null version
            own = null_name_in(info.headers, key)
            names = self.saved(bucket, key) if saved is None else saved
            name = min([own, *(each for each in names if each.id == NULL)])  # the newest
            name = NAMELESS if name.is_marker else name
        if saved is not None and name not in saved:
            return name
        other = self.find(*self.saved_place(bucket, key, name), self.stat)
        if other and other.etag != info.etag:
            newest = max((each.time for each in self.saved(bucket, key)), default=0)
            name = VersionName.of(newest + 1, sha256_hex(info.etag.encode())[:8])
            if is_locked and LOST_RECORD not in info.headers:
                self.find(bucket, key, functools.partial(self.change, name=VERSION_ID, value=name))
        return name

    def versions(
        self, bucket: str, key: str, is_locked: bool = True
    ) -> tuple[ObjectInfo | None, list[VersionName]]:
        """Return the current version's metadata, if any, and all NAMEs, newest first."""
        info = self.find(bucket, key, self.stat)
        return info, self.counted_names(bucket, key, info, self.saved(bucket, key), is_locked)

    def counted_names(
        self,
        bucket: str,
        key: str,
        info: ObjectInfo | None,
        saved: list[VersionName],
        is_locked: bool,
    ) -> list[VersionName]:
        """Return the NAME of the current version `info`, and the saved NAMEs without leftovers."""
        names = saved
        if info:
            current = self.current_name(bucket, key, info, is_locked, saved)
            names = [current, *saved[len(leftover_markers(saved, current)) :]]
        found: dict[str, VersionName] = {}
        for name in names:
            found.setdefault(name.id, name)
        return [*found.values()]

    def undone(self, bucket: str, key: str, current: VersionName) -> list[VersionName]:
        """Return the leftover delete markers that are newer than the NAME `current`."""
        if current == NAMELESS:  # without a NAME, it is as new as any marker
            return []
        directory = self.saved_directory(bucket, key)
        if may_have_leftovers(directory, newest_time(directory), current):
            return leftover_markers(saved_names(directory), current)
        return []  # the usual case, which needs no directory listing

    def name_if_current(
        self, place: Place, info: ObjectInfo | None, version: str, is_locked: bool
    ) -> VersionName | None:
        """Return the NAME of the current version `info` if it has this ID."""
        if info and is_the_object(version, lambda: versioning(self.root, place[0])):
            return NAMELESS  # even if the file is a copy of a version, with that version's record
        # The NAME of a null version takes a listing. But a derived NAME is newer than all others.
        needs_listing = info and VERSION_ID not in info.headers and version != NULL
        if not info or (needs_listing and self.newer_name(*place, version)):
            return None
        name = self.current_name(*place, info, is_locked)
        return name if name.id == version else None

    def latest_and(
        self, bucket: str, key: str, name: VersionName
    ) -> tuple[ObjectInfo | None, list[VersionName]]:
        """Like versions, but return only the NAME `name`, after a newer NAME if there is any."""
        info = self.find(bucket, key, self.stat)
        if self.name_if_current((bucket, key), info, name, is_locked=False):
            return info, [name]
        newer = recorded_name(info) if info else VersionName(self.newer_name(bucket, key, name))
        # The file may be an edited copy of the version `newer`, and then has a derived NAME.
        if name == newer or (info and name < newer and name in self.undone(bucket, key, newer)):
            return self.versions(bucket, key, is_locked=False)
        return info, [newer, name] if newer else [name]

    def newer_name(self, bucket: str, key: str, name: str) -> str:
        """Return a saved NAME of a key that is newer than `name`, or "" if there is none.

        DeleteObjects asks for each delete marker. Any newer file will do, so try the last NAME that
        was found before listing a directory that can have thousands of names.
        """
        directory = self.saved_directory(bucket, key)
        newest = self._last_newest
        if not ("" < newest < name and os.path.lexists(f"{directory}/{newest}")):
            newest = self._last_newest = min(saved_names(directory), default="")
        return newest if newest < name else ""

    def _path_and_info(self, path: str, bucket: str, key: str) -> FoundFile:
        return path, self.stat(path, bucket, key)

    def _temp_path(self, bucket: str, suffix: str) -> str:
        """Return a new path for a temporary file. The main disk's directory is checked rarely."""
        directory = cached_briefly(type(self).temp_folder, self, bucket)
        if TEMP_DIRECTORY in directory:
            directory = self.temp_folder(bucket)
        return f"{directory}/{secrets.token_hex(8)}{suffix}"

    def _link(self, path: str, temp: str) -> bool:
        """Hard-link a file, or return False if it is on another disk or a disk without links."""
        try:
            os.link(path, temp)
        except OSError:
            return os.access(temp, os.F_OK)  # NFS can report an error on success; see link(2)
        return True

    def add_name(
        self, source: FoundFile, target: Place, headers: dict[str, str], is_new: bool = False
    ) -> None:
        """Hard-link the file `source` as the object `target`, with additional stored headers.

        Copy it instead if the disk has no hard links, or if another program has linked the file.
        This changes the metadata in `source`. With `is_new`, there is no object `target` yet.
        """
        path, info = source
        temp = self._temp_path(target[0], ".link")
        # A batch need not flush a record that has had its NAME since the upload. But on btrfs, the
        # link needs a flush, because it may replace a newer file.
        is_named = (
            self.batch
            and VERSION_ID in info.headers
            and cached_briefly(extra_flush, self, os.path.dirname(temp)) != "overwrites"
        )
        info.key = target[1]  # replace() would be slow
        info.headers |= headers
        try:
            status = os.lstat(path)
        except FileNotFoundError:  # another program has just deleted it
            return
        try:
            old = None if is_new else self.find(*target, lambda other, *_: os.stat(other))
            has_date = old and old.st_mtime_ns == status.st_mtime_ns  # add_sidecar may change it
            names = 1  # how many links the file has if no other program has linked it
            if old and has_date:
                names = 2 if os.path.samestat(old, status) else 0
            may_link = stat.S_ISREG(status.st_mode) and status.st_nlink == names and self.has_links
            is_copy = not (may_link and self._link(path, temp))
            if is_copy:
                copy_content(path, temp)
                with contextlib.suppress(AttributeError, OSError):  # the disk has no permissions
                    keep_private(temp, path, os.stat(path))
            status = self.unchanged(path, info)  # raises if the file changed during the copy
            record = {}
            if LOST_RECORD not in info.headers or XATTR not in attribute_names(temp):
                record = self.write(temp, info, (os.stat(temp) if is_copy else status).st_mtime_ns)
            waiting = len(self.batch.unflushed) if self.batch else 0
            if is_copy:  # the original goes next, so flush even with --no-fsync
                sync(temp)
            elif SINCE not in headers and not is_named:  # only its record names a current version
                self.sync(temp)
            elif self.sync is not no_sync and waiting <= FEW_FLUSHES:
                sync_attribute(temp)  # a larger batch ends with syncfs; see sync_together
            super().place(temp, target[0], info, record)
            if is_copy and self.sync is no_sync:
                self.find(*target, lambda placed, *_: sync(os.path.dirname(placed)))
        finally:
            discard(temp)

    def add_sidecar(self, bucket: str, info: ObjectInfo, temp: str, current: str) -> None:
        """Also cover a saved link of the file, which shares the attribute that update() removes."""
        super().add_sidecar(bucket, info, temp, current)
        if _has_other_links(temp) and versioning(self.root, bucket):
            name = self.current_name(bucket, info.key, info, is_locked=False)
            place, key = self.saved_place(bucket, info.key, name)
            if self.find(place, key, lambda link, *_: os.path.samefile(link, temp)):
                super().add_sidecar(place, replace(info, key=key), temp, "")

    def make_place(self, bucket: str) -> None:
        """Create the directory for a bucket's saved versions."""
        if not os.access(directory := self.directory(bucket, ".versions"), os.F_OK):
            # A version must not be readable by people who cannot enter its bucket.
            mode = stat.S_IMODE(self.bucket_status(bucket).st_mode) | stat.S_IRWXU
            make_flushed(directory, sync, mode)

    def _hide_versions(self, bucket: str, key: str, directory: str) -> None:
        """Hide a key's saved versions from the people who cannot enter the key's directory."""
        excluded = excluded_from_key(self, bucket, key)
        if not excluded:
            return
        for _ in range(RACE_TRIES):
            with contextlib.suppress(FileNotFoundError):  # a DELETE has removed an empty parent
                self._make_directories(directory, f".versions/{bucket}")
                exclude_users(directory, excluded)
                return

    def save(self, bucket: str, key: str, state: str, for_marker: bool = False) -> VersionName:
        """Save the current version, and return the NAME for the next version.

        A null version is not saved if the next version will be null too.
        """
        self._versioned.add(bucket)
        now = self.now()
        place, folder = self.saved_place(bucket, key)
        directory = self._path_of((place, folder))
        if not (newest := newest_time(directory)):
            self.make_place(bucket)
        if found := self.find(bucket, key, self._path_and_info):
            name = recorded_name(found[1])
            if is_unusual := may_have_leftovers(directory, newest, name):
                name = self._settle_name(bucket, key, found[1], newest)
            newest = max(newest, name.time)
            if not (writes_null(state) and name.id == NULL):
                headers = name_header(name, key) | {SINCE: str(now // 10**9)}
                self._hide_versions(bucket, key, directory)
                self.add_name(found, (place, folder + name), headers, is_new=not is_unusual)
                keep_newest_time(directory, newest)
        return VersionName.of(max(now, newest + 1), NULL if writes_null(state) else "", for_marker)

    def _settle_name(self, bucket: str, key: str, info: ObjectInfo, newest: int) -> VersionName:
        """Return the NAME under which to save the current version, and delete leftover markers."""
        name = self.current_name(bucket, key, info)
        if name == NAMELESS:
            name = VersionName.of(max(newest + 1, int(info.modified * 1e9)), NULL)
        if newest and (markers := self.undone(bucket, key, name)):
            self.forget(bucket, key, markers)
        return name

    def named(self, bucket: str, key: str, version: str) -> list[VersionName]:
        """Return the NAMEs that a saved version or delete marker with this ID can have."""
        if version != NULL:
            return [VersionName(version)]
        return [name for name in self.saved(bucket, key) if name.id == NULL]

    def counted_name(
        self, bucket: str, key: str, info: ObjectInfo | None, names: list[VersionName]
    ) -> VersionName:
        """Return the NAME that counts among the result of named(), or NAMELESS if none does."""
        if info and len(names) > 1:  # a leftover null marker must not hide the null version
            undone = self.undone(bucket, key, recorded_name(info))
            names = [name for name in names if name not in undone]
        return next(iter(names), NAMELESS)

    def forget(self, bucket: str, key: str, names: Iterable[str]) -> None:
        """Delete saved versions."""
        place, folder = self.saved_place(bucket, key)
        newest = newest_time(directory := self._path_of((place, folder)))
        for name in names:
            super().delete(place, folder + name)
        keep_newest_time(directory, newest)

    def forget_leftovers(self, bucket: str, key: str, version: str) -> None:
        """If a version is current, delete its saved copy, after any newer delete markers.

        Flush that before you delete the version, or a crash in between would make them count.
        """
        info = self.find(bucket, key, self.stat)
        if name := self.name_if_current((bucket, key), info, version, is_locked=True):
            saved = self.saved(bucket, key)
            copies = [each for each in saved if each.id == version]
            self.forget(bucket, key, leftover_markers(saved, name) + copies)

    def sync_upload(self, file: int, bucket: str) -> None:
        """Leave a small version to place(), which has to flush it once it has its NAME."""
        is_small_version = (
            bucket in self._versioned
            and os.fstat(file).st_size <= SMALL_BYTES
            and self.versioning_for_write(bucket)
        )
        if not is_small_version:
            self.sync(file)

    def place(self, temp: str, bucket: str, info: ObjectInfo, record: dict[str, Any]) -> None:
        if state := self.versioning_for_write(bucket):
            with self.flushing_once():  # nothing counts until the rename below
                info.headers |= name_header(self.save(bucket, info.key, state), info.key)
                record = self.write(temp, info, os.stat(temp).st_mtime_ns)
                if record:  # any existing attribute holds the record without the NAME
                    with contextlib.suppress(AttributeError, OSError):  # there is none
                        os.removexattr(temp, XATTR)
                self.sync(temp)
        super().place(temp, bucket, info, record)
        if state and writes_null(state):
            self.forget(bucket, info.key, self.named(bucket, info.key, NULL))

    def add_marker(self, bucket: str, key: str, state: str) -> VersionName:
        """Save the current version, add a delete marker, and return the marker's NAME."""
        # Nothing counts until the object's file is removed. But btrfs could recover the marker
        # without the saved version that reveals it as a leftover: see may_have_leftovers.
        is_btrfs = cached_briefly(extra_flush, self, self.root) == "overwrites"
        with contextlib.nullcontext() if is_btrfs else self.flushing_once():
            name = self.save(bucket, key, state, for_marker=True)
            place, _ = folder = self.saved_place(bucket, key)
            directory = self._path_of(folder)
            temp = self._temp_path(place, ".marker")
            os.close(os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666))
            # NFS can report this on success; see rename(2).
            with contextlib.suppress(FileNotFoundError):
                self.rename(temp, f"{directory}/{name}", place)
            keep_newest_time(directory, name.time)
        return name

    @contextlib.contextmanager
    def deleting(self, bucket: str, wanted: Sequence[Deletion]) -> Iterator[VersionedFiles]:
        """Like ServerFiles.deleting, but first add and flush the delete markers of all keys.

        No client sees a marker until delete() removes the object's file. That first step also
        deletes the leftovers of current versions, for which delete_version() would flush each key.
        """

        @functools.cache
        def is_linked(key: str) -> bool:
            return any(map(_has_other_links, self.paths(bucket, key)))

        prepared = {}
        if state := self.versioning_for_write(bucket):
            deadline = time.monotonic() + PREPARE_SECONDS
            keys = {key for key, version, _ in wanted if not version}
            with super().deleting(bucket, wanted) as files:
                for key, version in [(key, version) for key, version, _ in wanted if version]:
                    with contextlib.suppress(S3Error, OSError):  # delete_version() tries again
                        if is_linked(key):
                            with files.lock_key(bucket, key):
                                files.forget_leftovers(bucket, key, version)
                for key in itertools.takewhile(lambda _: time.monotonic() < deadline, keys):
                    # delete() tries again, and reports the error for this key.
                    with contextlib.suppress(S3Error, OSError), files.lock_key(bucket, key):
                        if self.find(bucket, key, self.stat):
                            name = files.add_marker(bucket, key, state)
                            prepared[key, state] = name, self.find(bucket, key, self.stat)
        with super().deleting(bucket, wanted) as files:
            files.prepared = prepared
            yield files
            # An unused marker would look like a client's deletion if the object's file were lost.
            for (key, _), (name, saved) in prepared.items():
                # If this fails, the key's next write removes the marker.
                with contextlib.suppress(S3Error, OSError), files.lock_key(bucket, key):
                    if saved and self.find(bucket, key, self.stat) == saved:
                        files.forget(bucket, key, {name}.intersection(self.saved(bucket, key)[:1]))

    def _flushed_marker(self, bucket: str, key: str, state: str) -> VersionName:
        """Like add_marker, but in a batch, use the prepared marker unless the key has changed."""
        current = self.find(bucket, key, self.stat) if self.batch else None
        if current is None:
            return self.add_marker(bucket, key, state)
        name, saved = self.prepared.get((key, state), (NAMELESS, None))
        if saved == current and self.saved(bucket, key)[:1] == [name]:
            return name
        # The saved version must be on disk before the file is removed.
        return self._unbatched().add_marker(bucket, key, state)

    def _unbatched(self) -> VersionedFiles:
        """Return a view that flushes each change at once, even during a batch."""
        files = copy.copy(self)
        files.batch = None
        return files

    def delete(self, bucket: str, key: str) -> Mapping[str, str] | None:
        """Delete an object. In a versioned bucket, save it and add a delete marker."""
        if not (state := self.versioning_for_write(bucket)):
            return super().delete(bucket, key)
        name = self._flushed_marker(bucket, key, state)
        super().delete(bucket, key)  # only now does the marker count
        if writes_null(state):
            self.forget(bucket, key, {*self.named(bucket, key, NULL)} - {name})
        return {MARKER: "true", VERSION_ID: name.id}

    def delete_version(
        self, bucket: str, key: str, version: str, condition: Condition = NO_CONDITION
    ) -> Mapping[str, str]:
        """Permanently delete a version. If it was the latest, the previous one becomes current.

        For the `condition`, a delete marker is no object.
        """
        info = self.find(bucket, key, self.stat)
        if is_the_object(version, lambda: versioning(self.root, bucket)):
            self.bucket_status(bucket)
            condition.check(info)
            return super().delete(bucket, key) or {}
        same = self.named(bucket, key, version)
        name = self.name_if_current((bucket, key), info, version, is_locked=True)
        is_current = bool(name)
        old = self.counted_name(bucket, key, info, same) if same and not is_current else None
        saved = self.find(*self.saved_place(bucket, key, old), self.stat) if old else None
        is_marker = bool(old and saved and old.is_marker)
        found = info if is_current else saved
        if not found and condition != NO_CONDITION:
            self.bucket_status(bucket)
        condition.check(None if is_marker else found)
        is_latest_marker = is_marker and not info and not self.newer_name(bucket, key, same[0])
        if is_current or is_latest_marker:
            names = self.saved(bucket, key)
            same += leftover_markers(names, name) if name else []
            if is_current and not set(same).isdisjoint(names):
                self._unbatched().forget_leftovers(bucket, key, version)
            before = next((name for name in names if name not in same), None)
            if before and not before.is_marker:
                # Keep the saved link too, because a listing could miss a file that moves.
                if file := self.find(*self.saved_place(bucket, key, before), self._path_and_info):
                    self.add_name(file, (bucket, key), name_header(before, key))
            elif is_current:
                super().delete(bucket, key)
        elif not saved:
            self._sync_deletion(bucket, key)
        self.forget(bucket, key, reversed(same))  # or after a crash, a leftover would count
        return {VERSION_ID: version} | ({MARKER: "true"} if is_marker else {})

    def delete_bucket(self, bucket: str) -> None:
        """Delete a bucket. Raises BucketNotEmpty if it has saved versions or delete markers."""
        if any(names for _, _, names in os.walk(self.directory(bucket, ".versions"))):
            text = f"{ERRORS['BucketNotEmpty'][1]}. You must delete all versions in the bucket."
            raise S3Error("BucketNotEmpty", text, BucketName=bucket)
        super().delete_bucket(f".versions/{bucket}")
        super().delete_bucket(bucket)
