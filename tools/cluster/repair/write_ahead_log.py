"""Rescues the committed changes that SQLite would drop from a corrupted write-ahead log."""

import contextlib
import os
import shutil
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from zs3_dist import (
    PAGE_SIZE,
    Message,
    check_database,
    connect,
    read_setting,
    remove_database,
    skipping_corruption,
)

from ..database.free_space import require_room_for_copy

SECTOR_BYTES = 512  # a disk saves at least this much at once


class Frame(NamedTuple):
    """A page in SQLite's write-ahead log (sqlite.org/fileformat.html, section 4)."""

    number: int
    pages: int  # the size of the database if this frame ends a transaction, otherwise 0
    offset: int  # of the page in the write-ahead log
    is_intact: bool
    error: tuple[int, int]  # the halves of its stored checksum, minus the computed halves

    @property
    def has_flipped_bit(self) -> bool:
        """Whether a single flipped bit explains `error`.

        `frame_checksum` only adds, so its steps can be undone. At the step that has read a flipped
        bit, each half of the error is 0 or the value of that bit."""
        first, second = self.error
        for _ in range(PAGE_SIZE // 8 + 2):  # the page, the first fields, the previous checksum
            sizes = [min(half % 2**32, -half % 2**32) for half in (first, second)]
            if (sizes[0] | sizes[1]).bit_count() <= 1:
                return True
            first, second = 2 * first - second, second - first
        return False


def frame_checksum(data: bytes, order: str, first: int, second: int) -> tuple[int, int]:
    """Extend the checksum of SQLite's write-ahead log over `data` (sqlite.org/fileformat.html).

    `first` and `second` are the halves of the checksum so far. `order` is the byte order."""
    for even, odd in struct.iter_unpack(f"{order}II", data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second


def read_frames(path: str) -> tuple[list[Frame], bool]:
    """Return a write-ahead log's frames up to the last commit, and whether its header is intact.

    The file has a header of 32 bytes. Each frame has a header of 24 bytes and a page, and its
    checksum continues the previous checksum."""
    frames: list[Frame] = []
    with open(path, "rb") as file:
        header = file.read(32).ljust(32, b"\0")
        order = ">" if header[3] & 1 else "<"  # the magic number gives the checksums' byte order
        salts = struct.unpack(">II", header[16:24])
        previous_checksum = frame_checksum(header[:24], order, 0, 0)
        is_header_intact = previous_checksum == struct.unpack(">II", header[24:])
        while len(data := file.read(24 + PAGE_SIZE)) == 24 + PAGE_SIZE:
            number, db_pages, salt1, salt2, sum1, sum2 = struct.unpack(">6I", data[:24])
            # If both salts differ, the frame is left over from an earlier use of the file.
            if salt1 == salts[0] or salt2 == salts[1]:
                computed = frame_checksum(data[:8] + data[24:], order, *previous_checksum)
                is_intact = (salt1, salt2) == salts and computed == (sum1, sum2)
                error = sum1 - computed[0], sum2 - computed[1]
                frames.append(Frame(number, db_pages, file.tell() - PAGE_SIZE, is_intact, error))
            previous_checksum = sum1, sum2
    # Drop the unfinished transaction. Only a commit frame has the size of the database in `pages`.
    while frames and not frames[-1].pages:
        frames.pop()
    return frames, is_header_intact


def apply_frames(path: str, frames: Sequence[Frame], copy: str) -> str:
    """Copy a database to `copy`, and apply these frames of its write-ahead log to the copy.

    Returns what is wrong with the copy, or "" if it is intact."""
    remove_database(copy)
    require_room_for_copy(path)
    shutil.copyfile(path, copy)
    with open(f"{path}-wal", "rb") as source, open(copy, "r+b") as target:
        # Each frame adds at most one page, so a higher page number is corrupted.
        max_page_number = os.path.getsize(path) // PAGE_SIZE + len(frames)
        for frame in frames:
            if 0 < frame.number <= max_page_number:
                page = os.pread(source.fileno(), PAGE_SIZE, frame.offset)
                os.pwrite(target.fileno(), page, (frame.number - 1) * PAGE_SIZE)
    with contextlib.closing(connect(copy)) as db:
        return check_database(db)


def is_torn(path: str, frames: Sequence[Frame], fsync: bool) -> bool:
    """Return whether these frames, from the first bad frame on, may never have been flushed.

    A disk saves the sectors of a flush in any order. With fsync, no transaction begins until the
    previous transaction is flushed, unless it has only applied the pending entry."""
    uri = f"{Path(path).absolute().as_uri()}?mode=ro"  # this leaves the write-ahead log as it is
    # Only a commit sets `pages`. But if a sector ends between that and the salts, it may be old.
    commits = sum(f.pages > 0 for f in frames if f.is_intact or (f.offset - 16) % SECTOR_BYTES)
    with skipping_corruption(), contextlib.closing(connect(uri, uri=True)) as db:
        # SQLite shows the database as it was before the first bad frame.
        return not fsync or commits <= (2 if read_setting(db, "pending").value else 1)
    return False


def rescue_frames(path: str, copy: str, anchor: Message, memory: str) -> bool:
    """If SQLite would drop committed changes at a corrupted frame, write a copy that has them.

    A *frame* is a page in the write-ahead log. SQLite assumes that a bad frame is an interrupted
    write. That can be true only for the last frame, or after a power failure for frames that were
    not flushed. And such a write lacks whole sectors, rather than one bit.

    `memory` identifies this boot: see `memory_of`. Returns whether the database at `copy` should
    replace the database at `path`. An interrupted write is cut off."""
    if not anchor or not os.path.exists(f"{path}-wal"):
        return False
    frames, is_header_intact = read_frames(f"{path}-wal")
    corrupted = [index for index, frame in enumerate(frames) if not frame.is_intact]
    if not frames or (is_header_intact and not corrupted):
        return False
    # SQLite would drop this frame and all later frames. It is 0 if only the header is bad.
    first_bad = min(corrupted, default=0)
    may_be_interrupted = is_header_intact and not all(frames[i].has_flipped_bit for i in corrupted)
    may_have_lost_power = anchor["memory"] != memory or memory.startswith("unknown")
    if may_be_interrupted and (
        (may_have_lost_power and is_torn(path, frames[first_bad:], anchor["fsync"]))
        or (first_bad == len(frames) - 1 and apply_frames(path, frames, copy) != "")
    ):
        # After another crash, what is left of that write would seem to follow the new frames.
        os.truncate(f"{path}-wal", frames[first_bad].offset)
        return False
    if apply_frames(path, frames, copy) == "":  # the damage has not affected any data
        return True
    # Try without the bad page: a checkpoint may have copied an intact version to the database.
    earlier = [frame for frame in frames[:first_bad] if frame.number != frames[first_bad].number]
    if apply_frames(path, earlier + frames[first_bad + 1 :], copy) != "":
        apply_frames(path, frames, copy)  # keep all frames, and let `Recovery` repair the page
    return True


def remove_foreign_frames(path: Path, anchor: Message) -> None:
    """Remove a write-ahead log that belongs to another database than the file at `path`.

    That happens if a node has started with a new, empty database, and the operator has then put the
    old file back. SQLite would apply the write-ahead log to that file, perhaps the only copy."""
    wal = Path(f"{path}-wal")
    # `anchor` describes the database that was last in use, including the ID of its node.
    was_empty = anchor and not anchor["members"]
    if not was_empty or not wal.exists():
        return
    uri = f"{path.absolute().as_uri()}?immutable=1"  # this ignores the write-ahead log
    with skipping_corruption(), contextlib.closing(connect(uri, uri=True)) as db:
        node_in_file = read_setting(db, "node").value
        is_replaced = node_in_file not in (None, "", anchor["node"])
        if is_replaced and anchor["node"].encode() in wal.read_bytes():
            wal.unlink()
