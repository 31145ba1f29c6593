"""List a whole bucket in constant memory.

A client's listing is sorted, so the store keeps the names of a large directory in memory, and it
caches what it has read. A count needs no order, and would fill those caches for nobody.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator
from typing import Any, cast

from zs3 import FileStore, Found, Names, ObjectInfo, Store, read_names, versions_in

MAX_SORTED_NAMES = 1000  # a smaller directory is read at once, so a deep tree needs few descriptors


class UncachedDirectories:
    """Takes the place of zs3.DirectoryCache. A large directory's names come in the disk's order."""

    def names(self, directory: str, may_watch: object = None) -> Names:
        few = sorted(itertools.islice(read_names(directory), MAX_SORTED_NAMES))
        if len(few) < MAX_SORTED_NAMES:
            return few
        return lambda first: (name for name in read_names(directory) if name >= first)


class UncachedFiles:
    """A view of a store's files for listings without a prefix, which then come in any order."""

    def __init__(self, files: Any) -> None:
        self._files = files  # looking up a single key may need sorted names
        self._walker = copy.copy(files)
        self._walker.directories = UncachedDirectories()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def keys(self, bucket: str, prefix: str, delimiter: str) -> Any:
        return self._walker.keys(bucket, prefix, delimiter)

    def describer(self, bucket: str) -> Any:
        return self._files.stat


class SavedKeys(UncachedFiles):
    """The same view, in which a listing of versions finds only the keys with saved versions."""

    def keys(self, bucket: str, prefix: str, delimiter: str) -> Callable[[str], Iterator[Found]]:
        return lambda start: iter(())

    def saved_keys(self, bucket: str, prefix: str) -> Any:
        return self._walker.saved_keys(bucket, prefix)


def view_of(store: FileStore, kind: type[UncachedFiles]) -> FileStore:
    """Return a copy of a store that lists through a view of its files."""
    view = copy.copy(store)
    view.files = cast(Any, kind(store.files))
    view.versions = store.files.versions_for(view)
    return view


def stored_objects(store: Store, bucket: str) -> Iterator[tuple[ObjectInfo, bool]]:
    """Yield a bucket's versions, without delete markers, and whether each version is current."""
    if isinstance(store, FileStore):
        return stored_files(store, bucket)
    versions = versions_in(store, bucket)
    if versions is None:  # a cluster's listing holds only a page in memory
        return ((info, True) for info in store.scan(bucket, "", "", ""))
    found = versions.scan(bucket, "", "", "", "")
    return ((each.info, each.is_latest) for each in found if not each.is_marker)


def stored_files(store: FileStore, bucket: str) -> Iterator[tuple[ObjectInfo, bool]]:
    """Like stored_objects, for a standalone server.

    The current versions come first. So a version that is replaced meanwhile may count twice, but
    it cannot escape a quota.
    """
    for info in view_of(store, UncachedFiles).scan(bucket, "", "", ""):
        yield info, True
    if versions := versions_in(view_of(store, SavedKeys), bucket):
        for version in versions.scan(bucket, "", "", "", ""):
            if not (version.is_latest or version.is_marker):
                yield version.info, False
