"""Holds the names of a large directory in little memory: packed, or a window at a time."""

import functools
import heapq
import itertools
import os
import zlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from zs3 import MiB, Names, names_from, read_changing

from ..memory import memory_limit_bytes

WINDOW_NAMES = 4096  # a larger directory is packed, or a listing holds only this many of its names,
WIDEST_WINDOW_NAMES = 65_536  # or up to this many if it goes on for long
BLOCK_NAMES = 256  # the names that are compressed together
RUN_NAMES = 16_384  # the names that are sorted at once
MAX_PACKED_BYTES = 128 * MiB  # the names of one large directory, and of all watched directories
PACKED_SHARE = 1 / 16  # they take at most this share of the memory limit


def max_packed_bytes() -> float:
    """Return MAX_PACKED_BYTES, or less if there is little memory."""
    return min(MAX_PACKED_BYTES, PACKED_SHARE * memory_limit_bytes())


class NameBlock(NamedTuple):
    """A few hundred sorted names, compressed."""

    first: str
    data: bytes


def _pack(names: Iterable[str], count: int) -> Iterator[NameBlock]:
    """Compress sorted names into blocks of `count`. Repeated names must be adjacent."""
    unique = (name for name, _ in itertools.groupby(names))
    while block := list(itertools.islice(unique, count)):
        yield NameBlock(block[0], zlib.compress("\0".join(block).encode(errors="surrogatepass"), 1))


@functools.lru_cache(maxsize=8)  # a listing with a delimiter returns to a block for each prefix
def _unpack(block: NameBlock) -> list[str]:
    """Return the names in a block. Don't modify the result."""
    return zlib.decompress(block.data).decode(errors="surrogatepass").split("\0")


def _packed_bytes(blocks: Iterable[NameBlock]) -> int:
    """Estimate the memory that blocks take."""
    return sum(160 + len(first) + len(data) for first, data in blocks)


class PackedNames:
    """Sorted names in little memory: a million numbered names take 3 MB, and a list takes 70 MB.

    They never change, so a listing sees the directory as it was at one moment.
    """

    def __init__(self, blocks: list[NameBlock]) -> None:
        self._blocks = blocks
        self.size_bytes = _packed_bytes(blocks)

    def __len__(self) -> int:
        """Return roughly how many names there are."""
        return len(self._blocks) * BLOCK_NAMES

    def __call__(self, first: str) -> Iterator[str]:
        """Yield the names that are >= `first`, in order."""
        numbers = range(self._block_of(first), len(self._blocks))
        lists = map(_unpack, map(self._blocks.__getitem__, numbers))
        head = names_from(next(lists, []), first)
        return itertools.chain(head, itertools.chain.from_iterable(lists))

    def _block_of(self, name: str) -> int:
        """Return the number of the block to which a name belongs."""
        return max(bisect_left(self._blocks, (name + "\0",)) - 1, 0)

    def updated(self, exists: Mapping[str, bool]) -> PackedNames:
        """Return a copy in which these names have been added or removed."""
        blocks = self._blocks.copy()
        # Begin at the end, because a block can split or vanish.
        for at, changed in itertools.groupby(sorted(exists, reverse=True), self._block_of):
            old = [name for block in blocks[at : at + 1] for name in _unpack(block)]
            names = sorted(name for name in (*old, *changed) if exists.get(name, True))
            count = len(names) if len(names) < 2 * BLOCK_NAMES else BLOCK_NAMES
            blocks[at : at + 1] = _pack(names, count)
        return PackedNames(blocks)


type AllNames = list[str] | PackedNames  # of a directory


def sort_and_pack(names: Iterator[str]) -> PackedNames | None:
    """Sort names, or return None if they take more than max_packed_bytes().

    This is a merge sort of compressed runs, so that the names are never all unpacked at once.
    """

    def consume(run: list[NameBlock]) -> Iterator[str]:
        run.reverse()
        while run:
            yield from _unpack(run.pop())

    runs = []
    size_bytes = 0
    while run := list(_pack(sorted(itertools.islice(names, RUN_NAMES)), BLOCK_NAMES)):
        runs.append(run)
        size_bytes += _packed_bytes(run)
        if size_bytes > max_packed_bytes():
            return None
    return PackedNames(list(_pack(heapq.merge(*map(consume, runs)), BLOCK_NAMES)))


class NameWindow:
    """The names of a large directory that is changing and cannot be watched, for one listing.

    A listing has to read all of such a directory. For a page, it keeps and sorts only the next few
    thousand names. If it needs more, it reads the directory again, and keeps all names if they fit.
    """

    def __init__(self, directory: str, status: os.stat_result) -> None:
        self._read = functools.partial(read_changing, directory, status)
        self._readings = 0
        self._first = ""  # the window has all names from this one on,
        self._end: str | None = ""  # up to but not including this one, or to the last if None
        self._names: Names = []

    def __call__(self, first: str) -> Iterator[str]:
        """Yield the names that are >= `first`, in order."""
        position: str | None = first
        while position is not None:
            if position < self._first or (self._end is not None and position >= self._end):
                self._move_to(position)
            names = names_from(self._names, position)
            position = self._end
            yield from names

    def _move_to(self, first: str) -> None:
        """Read the directory, and keep at least the first few names that are >= `first`."""
        size = min(WINDOW_NAMES * 4**self._readings, WIDEST_WINDOW_NAMES)
        self._readings += 1
        if self._readings == 2 and (names := sort_and_pack(self._read())):
            self._first = ""
            self._end = None
            self._names = names
            return
        kept: set[str] = set()
        end = None
        for name in self._read():
            if name >= first and (end is None or name < end):
                kept.add(name)
                if len(kept) > 1.25 * size:
                    ordered = sorted(kept)
                    kept = set(ordered[:size])
                    end = ordered[size]
        self._first = first
        self._end = end
        self._names = sorted(kept)
