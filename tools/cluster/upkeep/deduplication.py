"""Counts the bytes of all versions, and how many of them deduplication saves."""

import collections
import contextlib
import itertools
import sqlite3
from collections.abc import Iterable, Iterator

import zs3_dist
from zs3 import UPLOADS
from zs3_dist import WHOLE, VersionColumns, need, pages, slices

COUNTED_AT_ONCE = 128  # blocks in one query; older SQLite allows 999 parameters

LAST_OF_BATCH = """
SELECT MAX(rowid) FROM (SELECT rowid FROM versions WHERE rowid > ? ORDER BY rowid LIMIT ?)
"""
IN_RANGE = "FROM versions WHERE rowid > ? AND rowid <= ? AND bucket != ? AND TYPEOF(tail) = ?"
# The size of those of some references that are not their block's first. UPLOADS sorts before every
# other bucket.
REPEATED_BYTES = """
WITH used (hash, size, bucket, key, name) AS (VALUES {})
SELECT TOTAL(size) FROM used WHERE (bucket, key, name) > (
    SELECT bucket, key, name FROM refs WHERE hash = used.hash AND bucket > ?
    ORDER BY bucket, key, name LIMIT 1)
"""


def count_in_steps(db: sqlite3.Connection) -> Iterator[tuple[int, int]]:
    """Yield summands of the size of all versions, and of the bytes that deduplication saves.

    No read is open between two steps, so the sums are exact only if nothing changes meanwhile."""
    after = 0
    [last] = db.execute("SELECT IFNULL(MAX(rowid), 0) FROM versions").fetchone()
    while after < last:
        end = db.execute(LAST_OF_BATCH, [after, zs3_dist.BATCH]).fetchone()[0] or last
        query = f"SELECT rowid, {WHOLE} {IN_RANGE} ORDER BY rowid"
        with contextlib.closing(db.execute(query, [after, end, UPLOADS, "text"])) as cursor:
            found = ((rowid, VersionColumns(*columns)) for rowid, *columns in cursor)
            versions = dict(next(pages(found, lambda pair: len(pair[1].tail))))
        end = max(versions, default=end)
        need(end > after, "order of the rows")
        query = f"SELECT TOTAL(LENGTH(tail)) {IN_RANGE}"  # of inline objects: see `compact_tail`
        yield int(db.execute(query, [after, end, UPLOADS, "blob"]).fetchone()[0]), 0
        yield from count_blocks(db, versions.values())
        after = end


def count_blocks(
    db: sqlite3.Connection, versions: Iterable[VersionColumns]
) -> Iterator[tuple[int, int]]:
    """Like `count_in_steps`, for the blocks of some versions.

    A block counts for the first version that refers to it, so no list of all blocks is needed."""
    references = []
    total = 0
    saved = 0
    for columns in versions:
        row = columns.parse()
        size = 0 if row.is_marker else row.value["info"]["size"]
        total += size
        pieces = collections.Counter(slices(row.value.get("blocks", ()), 0, size))
        for (block, _, length), uses in pieces.items():
            saved += length * (uses - 1)
            references.append((bytes.fromhex(block), length, *columns[:3]))
    yield total, saved
    for some in itertools.batched(references, COUNTED_AT_ONCE):
        query = REPEATED_BYTES.format(", ".join(["(?, ?, ?, ?, ?)"] * len(some)))
        yield 0, int(db.execute(query, [*itertools.chain(*some), UPLOADS]).fetchone()[0])
