"""Count an idle bucket in little memory.

A client's listing is sorted, so the store keeps the names of a large directory in memory, and it
caches what it has read. Most counts need no order, and would fill those caches for nobody.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

from zs3 import (
    FileStore,
    Found,
    Names,
    NameWindow,
    ObjectInfo,
    Store,
    file_name,
    file_state,
    has_settled,
    moves_names,
    os,
    read_names,
    versions_in,
)

BATCH_NAMES = 1000  # a smaller directory is read at once, so a deep tree needs few descriptors


class Totals(NamedTuple):
    """A bucket's versions, without its delete markers."""

    objects: int
    noncurrent: int
    size: int


class NamesMoved(Exception):
    """A large directory has changed in a way that can hide names from its reader."""


def unsorted_names(directory: str, status: os.stat_result, first: str) -> Iterator[str]:
    """Yield the names that are >= `first`, in the disk's order. Raises NamesMoved or OSError."""
    names = read_names(directory)
    while True:
        batch = list(itertools.islice(names, BATCH_NAMES))
        if moves_names(status) and file_state(os.stat(directory)) != file_state(status):
            raise NamesMoved
        if not batch:
            return
        yield from (name for name in batch if name >= first)


class UncachedDirectories(NamedTuple):
    """Takes the place of zs3.DirectoryCache."""

    must_sort: bool  # large directories too, whose names then take memory during the listing

    def names(self, directory: str, may_watch: object = None) -> Names:
        few = sorted(itertools.islice(read_names(directory), BATCH_NAMES))
        directory = file_name("", directory)
        try:
            status = os.stat(directory)
        except OSError:
            return sorted(read_names(directory))  # read_names handles the error
        if len(few) < BATCH_NAMES:
            may_have_moved = moves_names(status) and not has_settled(status, time.monotonic())
            return NameWindow(directory, status) if may_have_moved else few
        if self.must_sort:
            return NameWindow(directory, status)
        return functools.partial(unsorted_names, directory, status)


class UncachedFiles:
    """A view of a store's files for listings without a prefix, which may come in any order."""

    def __init__(self, files: Any, must_sort: bool) -> None:
        self._files = files  # looking up a single key may need sorted names
        self._walker = copy.copy(files)
        self._walker.directories = UncachedDirectories(must_sort)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def keys(self, bucket: str, prefix: str, delimiter: str) -> Any:
        return self._walker.keys(bucket, prefix, delimiter)

    def saved_keys(self, bucket: str, prefix: str) -> Any:
        return self._walker.saved_keys(bucket, prefix)

    def describer(self, bucket: str) -> Any:
        return self._files.stat


class SavedKeys(UncachedFiles):
    """The same view, in which a listing of versions finds only the keys with saved versions."""

    def keys(self, bucket: str, prefix: str, delimiter: str) -> Callable[[str], Iterator[Found]]:
        return lambda start: iter(())


def view_of(store: FileStore, files: UncachedFiles) -> FileStore:
    """Return a copy of a store that lists through a view of its files."""
    view = copy.copy(store)
    view.files = cast(Any, files)
    view.versions = store.files.versions_for(view)
    return view


def stored_objects(store: Store, bucket: str) -> Iterator[tuple[ObjectInfo, bool]]:
    """Yield a bucket's versions, without delete markers, and whether each version is current."""
    versions = versions_in(store, bucket)
    if versions is None:
        return ((info, True) for info in store.scan(bucket, "", "", ""))
    found = versions.scan(bucket, "", "", "", "")
    return ((each.info, each.is_latest) for each in found if not each.is_marker)


def unsorted_objects(store: FileStore, bucket: str) -> Iterator[tuple[ObjectInfo, bool]]:
    """Like stored_objects, but without caches. Raises NamesMoved.

    The current versions come first. So a version that is replaced meanwhile may count twice, and
    a version that becomes current again may be missed.
    """
    current = view_of(store, UncachedFiles(store.files, must_sort=False))
    for info in current.scan(bucket, "", "", ""):
        yield info, True
    if versions_in(store, bucket):
        saved = stored_objects(view_of(store, SavedKeys(store.files, must_sort=False)), bucket)
        yield from ((info, False) for info, is_current in saved if not is_current)


def add_up(versions: Iterator[tuple[ObjectInfo, bool]]) -> Totals:
    objects = 0
    noncurrent = 0
    size = 0
    for info, is_current in versions:
        objects += 1
        noncurrent += not is_current
        size += info.size
    return Totals(objects, noncurrent, size)


def count_objects(store: Store, bucket: str, uses_caches: bool, has_quotas: bool) -> Totals:
    """List a bucket. Raises S3Error or OSError."""
    if uses_caches or not isinstance(store, FileStore):  # a cluster's listing needs little memory
        return add_up(stored_objects(store, bucket))
    # Only a sorted listing reads all versions of a key at one moment, which a quota relies on.
    if not (has_quotas and versions_in(store, bucket)):
        # An OSError can mean that a large directory is gone. A lasting error is raised below.
        with contextlib.suppress(NamesMoved, OSError):
            return add_up(unsorted_objects(store, bucket))
    in_order = view_of(store, UncachedFiles(store.files, must_sort=True))
    return add_up(stored_objects(in_order, bucket))
