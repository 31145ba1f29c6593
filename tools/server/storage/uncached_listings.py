"""Lists an idle bucket in little memory.

For a client's listing, the store caches what it has read, and keeps all names of a large directory.
A count would fill those caches for nobody.
"""

import copy
import functools
import itertools
import math
from collections.abc import Iterator
from typing import Any, cast

from zs3 import FileStore, Names, file_name, os, read_changing, read_names

from .large_directories import NameWindow, sort_and_pack
from .listing_caches import few_names
from .version_reads import FileVersions

FEW_NAMES = 1000  # a directory with up to this many names is sorted without compression
RANGE_NAMES = 125_000  # a larger directory is sorted in ranges of about this many names,
MAX_RANGES = 8  # or in this many larger ranges, because each range costs a reading of all names
SAMPLE_STEP = 500  # one name in this many helps to choose the ranges


def range_starts(directory: str) -> list[str]:
    """Return the names at which to split a directory into ranges of a similar size."""
    sample = sorted(itertools.islice(read_names(directory), 0, None, SAMPLE_STEP))
    step = max(RANGE_NAMES // SAMPLE_STEP, math.ceil(len(sample) / MAX_RANGES))
    return sample[step::step]


def names_in_range(
    directory: str, status: os.stat_result, start: str, end: str | None
) -> Iterator[str]:
    """Yield the names from `start` up to but not including `end`, in order."""

    def is_in_range(name: str) -> bool:
        return start <= name and (end is None or name < end)

    packed = sort_and_pack(filter(is_in_range, read_changing(directory, status)))
    if packed is None:  # the memory limit is too low
        return itertools.takewhile(is_in_range, NameWindow(directory, status)(start))
    return packed(start)


def sorted_names(directory: str, status: os.stat_result, first: str) -> Iterator[str]:
    """Yield the names that are >= `first`, in order, with only one range in memory at a time."""
    later = [name for name in range_starts(directory) if name > first]
    for start, end in zip([first, *later], [*later, None], strict=True):
        yield from names_in_range(directory, status, start, end)


class UncachedDirectories:
    """Takes the place of the DirectoryCache of listing_caches.py."""

    def names(self, directory: str, may_watch: object = None) -> Names:
        directory = file_name("", directory)
        try:
            status = os.stat(directory)
        except OSError:
            return sorted(read_names(directory))  # read_names handles the error
        names = few_names(directory, status, FEW_NAMES)
        return functools.partial(sorted_names, directory, status) if names is None else names


class UncachedFiles:
    """A view of a store's files whose listings use no caches."""

    def __init__(self, files: Any) -> None:
        self._files = files  # looking up a single key must not sort a directory each time
        walker = copy.copy(files)
        walker.directories = UncachedDirectories()
        self.keys = walker.keys
        self.saved_keys = walker.saved_keys

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def describer(self, bucket: str) -> Any:
        return self._files.stat


def without_caches(store: FileStore) -> FileStore:
    """Return a copy of a store whose listings use no caches."""
    view = copy.copy(store)
    view.files = cast(Any, UncachedFiles(store.files))
    view.versions = FileVersions(view)
    return view
