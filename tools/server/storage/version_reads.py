"""Reads, lists and prunes the versions that versioned_files.py stores."""

import contextlib
import functools
import heapq
import itertools
import math
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, cast

from zs3 import (
    LOG,
    NULL,
    VERSION_ID,
    VERSIONING,
    Condition,
    Content,
    FileStore,
    NewValue,
    ObjectInfo,
    S3Error,
    Seen,
    VersionName,
    common_prefix,
    file_state,
    file_status,
    has_locks,
    successor,
)

from .version_names import NAME_FORM, SINCE, Place, as_version, saved_names
from .versioned_files import VersionedFiles, versioning
from .versions import Version, missing_version


def _read_key(
    store: FileStore,
    place: Place,
    read: Callable[[], Seen],
    undo: Callable[[Seen], object] = bool,
) -> Seen:
    """Return read(), which looks at several files of a key, as of a single moment.

    A writer holds the key's lock while it flushes. So read without the lock first, and accept the
    result if the current version has not changed meanwhile.
    """

    def current_state() -> object:
        return store.files.find(*place, lambda path, *_: file_state(file_status(path)))

    before = current_state()
    with contextlib.suppress(S3Error):  # a concurrent write may have moved the version
        result = read()
        if current_state() == before:
            return result
        undo(result)
    store.files.confirm_disk(place[0])
    with store.lock(*place):
        return read()


class OneVersion:
    """A view of a store in which one key refers to a specific version."""

    def __init__(self, store: FileStore, place: Place, version: str) -> None:
        self._store = store
        self._object = place
        self._version = version
        self._files = cast(VersionedFiles, store.files)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def stat_object(self, bucket: str, key: str) -> ObjectInfo:
        read = functools.partial(self._find, self._files.stat)
        return self._shown(_read_key(self._store, self._object, read))

    def open_object(self, bucket: str, key: str) -> tuple[ObjectInfo, Content]:
        read = functools.partial(self._find, self._files.open)
        info, content = _read_key(self._store, self._object, read, lambda seen: seen[1].close())
        return self._shown(info), content

    def change(self, bucket: str, key: str, name: str, value: NewValue) -> None:
        with self._store.lock(bucket, key):
            self._find(functools.partial(self._files.change, name=name, value=value))

    def delete_object(self, bucket: str, key: str, condition: Condition) -> Any:
        with self._store.lock(bucket, key):
            return self._files.delete_version(bucket, key, self._version, condition)

    def _shown(self, info: ObjectInfo) -> ObjectInfo:
        """Return the version's metadata with its real key and ID."""
        headers = as_version(info.headers) | {VERSION_ID: self._version}
        return replace(info, key=self._object[1], headers=headers)

    def _find(self, look: Callable[[str, str, str], Any]) -> Any:
        """Like Files.find, but for this version.

        Raises NoSuchVersion, or MethodNotAllowed for a delete marker.
        """
        files = self._files
        place = self._object
        info = files.find(*place, files.stat)
        if not files.name_if_current(place, info, self._version, is_locked=False):
            name = files.counted_name(*place, info, files.named(*place, self._version))
            place = files.saved_place(*place, name)
            marker = files.find(*place, files.stat) if name.is_marker else None
            if marker:
                text = {"Method": "GET", "ResourceType": "DeleteMarker"}
                raise S3Error("MethodNotAllowed", AllowedMethods="DELETE", **text)
        if seen := files.find(*place, look):
            return seen
        raise missing_version(self._store, *self._object, self._version)


class _VersionReader:
    """Reads the versions of a bucket's keys, for listings, lifecycle rules and single requests."""

    def __init__(self, store: FileStore, bucket: str, is_listing: bool = False) -> None:
        self._store = store
        self._files = files = cast(VersionedFiles, store.files)
        self._bucket = bucket
        self._place = f".versions/{bucket}"
        self._top = f"{files.directory(self._place)}/"
        self._is_listing = is_listing
        self._describers = {
            place: files.describer(place) if is_listing else files.stat
            for place in (bucket, self._place)
        }

    def read(
        self, key: str, mark: str, path: str = "", directory: str = "", wanted: str = ""
    ) -> Iterator[Version]:
        """Yield a key's versions after `mark`, newest first.

        A listing passes the paths that it has found: the key's file, and its saved versions. With
        `wanted`, yield only the version with that ID.
        """
        if not directory.endswith("!!"):  # none was found, or it is another program's file
            directory = self._files.saved_directory(self._bucket, key)
        info, rows = self._current_and_names(key, path, directory, wanted)
        if not info and self._is_listing and rows and not rows[0].is_marker:
            # No version is the latest. Either the key's file is lost, or the key was undeleted and
            # deleted again between two looks at that file. Only the lock rules the latter out.
            with self._store.lock(self._bucket, key):
                info, rows = self._files.versions(self._bucket, key, is_locked=False)
        passed = 0
        if mark:
            marked = (at + 1 for at, name in enumerate(rows) if mark in (name, name.id))
            passed = next(marked, 0)
        is_mark_deleted = not passed and mark != NULL
        for at, name in enumerate(rows):
            if at < passed or (is_mark_deleted and name < mark):  # go on with the older versions
                continue
            if wanted and wanted != name.id:
                continue
            found = info if at == 0 else None
            if not found:
                saved = f"{directory}/{name}"
                found = self._describe(self._place, saved.removeprefix(self._top), saved)
            if not found and at == 0 and not wanted and name.is_marker:
                found = ObjectInfo(key, 0, "", 0.0)  # just removed, but it was the latest of `rows`
            if found:
                is_marker = name.is_marker
                found.key = key  # replace() is slow, and every listing makes the same changes
                found.parts = ()
                if is_marker:
                    found.modified = name.time / 1e9
                is_latest = at == 0 and (is_marker or info is not None)
                since = math.inf if is_latest else float(found.headers.get(SINCE, math.inf))
                yield Version(key, found, name.id, name, is_latest, is_marker, since)

    def _current_and_names(
        self, key: str, path: str, directory: str, wanted: str
    ) -> tuple[ObjectInfo | None, list[VersionName]]:
        """Return what VersionedFiles.versions() does, as of a single moment."""
        if wanted and NAME_FORM.fullmatch(wanted):
            read = functools.partial(self._files.latest_and, self._bucket, key, VersionName(wanted))
            return _read_key(self._store, (self._bucket, key), read)
        info = self._describe(self._bucket, key, path)
        saved = saved_names(directory)
        # A write or a delete first saves the current version. So if all saved versions are still
        # older, none has come in between. A null version's age is known only from saved versions.
        if info:
            current = info.headers.get(VERSION_ID)
            is_unchanged = not saved or (current and saved[0] > current)
        else:  # as in _read_key, it is enough that the key still has no current version
            is_unchanged = not self._describe(self._bucket, key, "")
        if is_unchanged:
            return info, self._files.counted_names(self._bucket, key, info, saved, False)
        read = functools.partial(self._files.versions, self._bucket, key, is_locked=False)
        return _read_key(self._store, (self._bucket, key), read)

    def _describe(self, bucket: str, key: str, path: str) -> ObjectInfo | None:
        """Like Files.find, but first try the path that the caller knows, if any."""
        describe = self._describers[bucket]
        try:
            if path:
                return describe(path, bucket, key)
        except OSError:
            pass  # find() tells a deleted file from a failed disk
        return self._files.find(bucket, key, describe)


class FileVersions:
    """Implements Versions for a FileStore."""

    def __init__(self, store: FileStore) -> None:
        self._store = store
        self._files = cast(VersionedFiles, store.files)

    def state(self, bucket: str) -> str:
        return versioning(self._files.root, bucket)

    def set_state(self, bucket: str, state: NewValue) -> None:
        """Raises NotImplemented without file locks: concurrent writes could lose a version."""
        if not has_locks(self._files.root):
            raise S3Error(
                "NotImplemented", "Versioning requires a file system that supports locks."
            )
        self._files.make_place(bucket)
        self._store.change(bucket, "", VERSIONING, state)

    def find(self, bucket: str, key: str, version: str) -> Version | None:
        info = None if version else self._files.find(bucket, key, self._files.stat)
        if info and VERSION_ID in info.headers:  # the current version needs no listing
            name = self._files.current_name(bucket, key, info, is_locked=False)
            return Version(key, replace(info, parts=()), name, name)
        return next(_VersionReader(self._store, bucket).read(key, "", wanted=version), None)

    def select(self, bucket: str, key: str, version: str) -> Any:
        return OneVersion(self._store, (bucket, key), version)

    def _versions_of(self, bucket: str, key: str, mark: str) -> Iterator[Version]:
        """Yield a key's versions after `mark`, newest first."""
        return _VersionReader(self._store, bucket).read(key, mark)

    def scan(
        self, bucket: str, prefix: str, start: str, mark: str, delimiter: str
    ) -> Iterator[Version]:
        files = self._files.keys(bucket, prefix, delimiter)
        saved = self._files.saved_keys(bucket, prefix)
        reader = _VersionReader(self._store, bucket, is_listing=True)
        position: str | None = max(prefix, start)
        while position is not None:
            found = heapq.merge(
                ((key, path, "") for key, path in files(position)),
                ((key, "", directory) for key, directory in saved(position)),
            )
            position = None
            for _, same in itertools.groupby(found, lambda row: row[0]):
                # As in Files.encoded, the earlier encoding wins, because it sorts last.
                key, path, directory = map(max, zip(*same, strict=True))
                if group := common_prefix(key, prefix, delimiter):
                    if not directory and not os.path.isfile(path):
                        continue  # it is a symlink that leads to no file
                    yield Version(key, ObjectInfo(key, 0, "", 0.0))
                    position = successor(group)
                    break
                yield from reader.read(key, mark if key == start else "", path, directory)

    def scan_saved(self, bucket: str, prefix: str) -> Iterator[Version]:
        """Like scan, but skip the keys that have only a current object, without looking at them."""
        reader = _VersionReader(self._store, bucket, is_listing=True)
        saved = self._files.saved_keys(bucket, prefix)(prefix)
        for key, same in itertools.groupby(saved, lambda row: row[0]):
            yield from reader.read(key, "", directory=max(same)[1])

    def prune(self, bucket: str, choose: Callable[[list[Version]], set[str]]) -> None:
        """Permanently delete the versions that `choose` selects, key by key.

        A key with only a current object has nothing to prune, so this visits just the keys that
        have saved versions. It chooses without the key's lock, so as not to hold up uploads.
        _prune_key then takes the lock, and leaves the key alone if it has changed. An error with
        one key is only logged, or a single unreadable file would keep all later keys forever.
        """
        for key, _ in self._files.saved_keys(bucket, "")(""):  # any prefix, from the first key
            try:
                if found := list(self._versions_of(bucket, key, "")):
                    self._prune_key(bucket, found, choose(found))
            except (S3Error, OSError) as error:
                LOG.info("cannot delete noncurrent versions of %s/%s: %s", bucket, key, error)

    def _prune_key(self, bucket: str, found: list[Version], chosen: set[str]) -> None:
        """Delete the chosen versions of a key, and any leftovers.

        Versions without SINCE are marked as noncurrent from now on.
        """
        files = self._files
        key = found[0].key
        seen = {each.mark: each.info.headers for each in found}
        with self._store.lock(bucket, key):
            info, rows = files.versions(bucket, key)
            now = {
                mark: files.find(*files.saved_place(bucket, key, mark), files.stat)
                for mark in chosen
            }
            has_changed = any(old and old.headers != seen[mark] for mark, old in now.items())
            if has_changed or rows != [*seen]:
                return  # the key has just changed, so leave it for the next sweep
            leftovers = {*files.saved(bucket, key)} - {*(rows if info is None else rows[1:])}
            if unwanted := leftovers | chosen:  # or every sweep would write to every directory
                files.forget(bucket, key, sorted(unwanted, reverse=True))  # the oldest first
            note = functools.partial(files.change, name=SINCE, value=str(files.now() // 10**9))
            for each in found:
                if not each.is_latest and each.since == math.inf and each.mark not in chosen:
                    files.find(*files.saved_place(bucket, key, each.mark), note)
