"""Reads the rows that are still intact in a corrupted database."""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import zs3_dist
from zs3_dist import (
    COLUMNS,
    MALFORMED,
    STAMP_SHIFT,
    Log,
    as_text,
    blocks_of,
    checksum,
    parse_json,
    parse_summary,
    parse_tail,
    read_setting,
    skipping_corruption,
)


def readable_rows(db: sqlite3.Connection, table: str, columns: str) -> Iterator[Any]:
    """Yield the rowid and columns of every row that SQLite can read. Rows may be repeated.

    If the scan stops at a corrupted page, the rest is read backwards, and then row by row."""
    query = f"SELECT rowid, {columns} FROM {table} NOT INDEXED"
    for order in "ASC", "DESC":
        with skipping_corruption():
            yield from db.execute(f"{query} ORDER BY rowid {order}")
            return
    for rowid in _possible_rowids(db, table):
        with skipping_corruption():
            yield from db.execute(f"{query} WHERE rowid = ?", (rowid,))


def _possible_rowids(db: sqlite3.Connection, table: str) -> Iterable[int]:
    """Return the rowids that a table may have, without reading the table itself."""
    with skipping_corruption():
        if table == "log":  # its rowids are positions
            _, end = parse_summary(read_setting(db, "summary").value or "")
            max_entries = zs3_dist.KEPT_BYTES // 32  # an entry has at least 32 bytes
            return range(max(0, end.position - max_entries), end.position + 1)
        # The primary key's index has the rowids too, on pages of its own.
        index = f"{table} INDEXED BY sqlite_autoindex_{table}_1"
        return [rowid for [rowid] in db.execute(f"SELECT rowid FROM {index}")]
    return ()  # the summary or the index is corrupted too


def created_at(rowid: int) -> int:
    """Return the position of the entry that created a bucket or a version: see STAMP_SHIFT."""
    return rowid >> STAMP_SHIFT


def intact_rows(log: Log, table: str) -> Iterator[tuple[int, list[Any], int]]:
    """Yield the rowid, the COLUMNS and the checksum of each row that matches its checksum."""
    with log.second_connection() as db:
        db.text_factory = as_text
        for rowid, *values, stored in readable_rows(db, table, f"{COLUMNS[table]}, checksum"):
            if checksum(*values) == stored:
                yield rowid, values, stored


def rows_after(log: Log) -> list[tuple[str, int, int]]:
    """Return the table, rowid and checksum of intact rows that are newer than the end of a log.

    A rowid encodes the position of the entry that created the row. So such a row shows that the log
    has lost its last entries, unless the rowid, which the checksum does not cover, is corrupted."""
    return [
        (table, rowid, crc)
        for table in ("buckets", "versions")
        for rowid, _, crc in intact_rows(log, table)
        if created_at(rowid) > log.applied.position
    ]


def end_of_results(log: Log) -> int:
    """Return the last position that a log once had, according to the results of its commands.

    If entries are lost, their results are the only trace of updates and deletions. Only consecutive
    positions count: a position after a gap may be corrupted despite its checksum, because an
    upgrade may have added the checksum after the corruption."""
    positions = {position for _, (_id, position, _result), _ in intact_rows(log, "results")}
    end = log.applied.position
    while end + 1 in positions:
        end += 1
    return end


def lacks_rows(log: Log, rows: Iterable[tuple[str, int, int]]) -> bool:
    """Return whether `log` lacks any of the `rows` that were created after its last applied entry.

    `rows` come from another database, as (table, rowid, checksum). A rowid encodes the log position
    at which the row was created. A corrupted rowid can make an old row look new, so each row is
    also looked up by its checksum."""
    missing = {
        (table, crc) for table, rowid, crc in rows if created_at(rowid) > log.applied.position
    }
    for table in {table for table, _ in missing}:
        present = {(table, crc) for [crc] in log.rows(f"SELECT checksum FROM {table}")}
        missing -= present
    return bool(missing)


def is_malformed(table: str, values: Sequence[Any]) -> bool:
    """Return whether a row of the table `buckets` or `versions` cannot be parsed.

    A valid checksum does not rule that out: an upgrade adds checksums to damaged rows too."""
    try:
        if table == "buckets":
            _, record = values
            return "settings" not in parse_json(record)
        if table == "versions":
            *_, head, tail = values  # a version's fields are split over these two columns
            value = parse_json(head) | parse_tail(tail)
            bytes.fromhex("".join(blocks_of(value)))  # raises ValueError for a malformed hash
    except MALFORMED:
        return True
    return False
