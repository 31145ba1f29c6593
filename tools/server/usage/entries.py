"""Finds what uses the space below a prefix: objects, noncurrent versions and uploads.

A listing would do, and does in a cluster. But it sorts each directory and reads each object's
metadata, which takes many times as long as `du`. So current objects in plain files only get a
stat(), unless a forecast needs their tags and dates. Like `du`, that can miss or repeat a file that
is replaced meanwhile.
"""

import heapq
import itertools
import math
import stat
from collections.abc import Iterable, Iterator
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple, cast

from zs3 import (
    MAX_KEY_BYTES,
    UNREADABLE,
    UPLOADS,
    Files,
    FileStore,
    Store,
    check_open,
    encoded_files,
    file_name,
    file_status,
    loop_check,
    names_from,
    os,
    read_names,
)

from ..storage.uncached_listings import UncachedDirectories, without_caches
from ..storage.version_reads import FileVersions
from ..storage.versions import Version, versions_in
from .figures import Figures
from .forecast import Forecast

BATCH_FILES = 2000  # the most files in one entry, so that a large directory shows progress
FEW_FOLDERS = 100_000  # more folders than this in one directory are sorted in ranges

by_key = attrgetter("key")


class Entry(NamedTuple):
    """Some space in use. An entry for several files has the prefix of their folder as its key."""

    key: str
    figures: Figures
    freed: float = math.inf  # see Forecast
    is_locked: bool = False


def find_entries(
    store: Store, bucket: str, prefix: str, forecast: Forecast | None
) -> Iterator[Entry]:
    """Yield all entries below a prefix, which is "" or ends with a slash, sorted by key.

    Raises S3Error or OSError.
    """
    uploads = upload_entries(store, bucket, forecast)
    sources: list[Iterable[Entry]] = [
        sorted((entry for entry in uploads if entry.key.startswith(prefix)), key=by_key)
    ]
    files = store.local_files
    if isinstance(store, FileStore):
        store = without_caches(store)
    versions = versions_in(store, bucket)
    if files and not (forecast and forecast.expires_objects(prefix)):
        sources += LiteralFiles(files, bucket).entries(prefix), _encoded(files, bucket, prefix)
        if versions:
            saved = cast(FileVersions, versions).scan_saved(bucket, prefix)
            sources.append(e for e in _version_entries(saved, forecast) if e.figures.noncurrent)
    elif versions:
        sources.append(_version_entries(versions.scan(bucket, prefix, "", "", ""), forecast))
    else:
        objects = (Version(info.key, info) for info in store.scan(bucket, prefix, "", ""))
        sources.append(_version_entries(objects, forecast))
    yield from heapq.merge(*sources, key=by_key)
    if files:
        files.confirm_disk(bucket)


def upload_entries(store: Store, bucket: str, forecast: Forecast | None = None) -> Iterator[Entry]:
    """Yield an entry for each incomplete upload. Parts that have lost their upload have no key."""
    found = store.scan(UPLOADS, f"{bucket}/", "", "")
    for _, group in itertools.groupby(found, lambda info: info.key.rpartition("/")[0]):
        parts = list(group)
        key = parts[0].headers.get("zs3-key", "")  # see find_upload
        figures = Figures(uploads=1 if key else 0, upload_bytes=sum(part.size for part in parts))
        record = replace(parts[0], key=key) if key else None
        yield Entry(key, figures, forecast.of_upload(record, parts) if forecast else math.inf)


def _version_entries(versions: Iterable[Version], forecast: Forecast | None) -> Iterator[Entry]:
    """Yield an entry for each version of a listing."""
    for key, history in itertools.groupby(versions, by_key):
        undated = ((version, math.inf) for version in history if not version.is_marker)
        for version, freed in forecast.of_versions(history) if forecast else undated:
            size = version.info.size
            if version.is_latest:
                yield Entry(key, Figures(1, size), freed)
            else:
                is_locked = bool(forecast and forecast.locked_until(version.info))
                yield Entry(key, Figures(noncurrent=1, noncurrent_bytes=size), freed, is_locked)


def _encoded(files: Files, bucket: str, prefix: str) -> Iterator[Entry]:
    """Yield the objects in .keys, except those that a file with the literal name hides."""
    directory = f"{files.directory(bucket, '.keys')}/"
    found = encoded_files(UncachedDirectories().names, directory, prefix, prefix)
    for key, path in found:
        seen = files.find(bucket, key, lambda winner, *_: (winner, file_status(winner).st_size))
        if seen and seen[0] == path:
            yield Entry(key, Figures(1, seen[1]))


class LiteralFiles:
    """Adds up the files in a bucket's own directory that Files.keys would list."""

    def __init__(self, files: Files, bucket: str) -> None:
        self._files = files
        self._bucket = bucket
        self._top = f"{files.directory(bucket)}/"
        self._is_loop = loop_check(files.root)

    def entries(self, prefix: str) -> Iterator[Entry]:
        """Yield the files directly in a prefix, and then those of each of its folders, in order."""
        check_open(self._top, self._files.directory(self._bucket, ".keys"))
        if prefix and not self._is_directory(prefix):
            return
        folders: set[str] = set()
        for figures in self._sizes(prefix, folders):
            yield Entry(prefix, figures)
        names: Iterable[str] = sorted(folders)
        if len(folders) >= FEW_FOLDERS:
            everything = names_from(UncachedDirectories().names(self._top + prefix), "")
            names = (name for name in everything if name[-1] == "/")
        for name in names:
            for figures in self._sizes(prefix + name):
                yield Entry(prefix + name, figures)

    def _is_directory(self, prefix: str) -> bool:
        """Return whether the keys with a prefix can be in the directory of that name."""
        path = next(self._files.paths(self._bucket, prefix[:-1]), "") if prefix != "/" else ""
        return path.startswith(self._top)

    def _sizes(self, prefix: str, folders: set[str] | None = None) -> Iterator[Figures]:
        """Yield sums of the files below a prefix. With `folders`, only note its subdirectories."""
        directory = self._top + prefix
        room = MAX_KEY_BYTES - len(prefix.encode())
        if room <= 0 or (prefix and self._is_loop(directory)):
            return
        count = 0
        size = 0
        for name in read_names(directory):
            if name[-1] == "/":
                if folders is None:
                    yield from self._sizes(prefix + name)
                elif len(folders) < FEW_FOLDERS:
                    folders.add(name)
                continue
            try:
                status = os.stat(file_name("", directory + name))
            except OSError as error:
                if error.errno in UNREADABLE:  # just deleted, or a link that leads nowhere
                    continue
                raise
            if stat.S_ISREG(status.st_mode) and len(name.encode()) <= room:
                count += 1
                size += status.st_size
                if count == BATCH_FILES:
                    yield Figures(count, size)
                    count = 0
                    size = 0
        yield Figures(count, size)
