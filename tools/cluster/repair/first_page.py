"""Reopens a database whose first pages are corrupted, with the help of its anchor file."""

import contextlib
import math
import os
import re
import sqlite3
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import cast

from zs3_dist import (
    COLUMNS,
    COPY_OF,
    PAGE_SIZE,
    SCHEMA,
    SETTINGS,
    LogPoint,
    Message,
    Summary,
    checksum,
    connect,
    format_summary,
    has_entry_after,
    need,
    parse_summary,
    read_setting,
    remove_database,
    run_script,
    second_row,
    skipping_corruption,
)

from .anchor import ANCHORED_SETTINGS

CHANGES_MEMBERS = re.compile('"do":"(found|join|vote|retire|zone|leave|imported)"')


def first_page(path: str, roots: Mapping[str, int]) -> tuple[bytearray, dict[str, int]]:
    """Have SQLite build a database's first page in the scratch file `path`.

    `roots` maps tables and indexes to the numbers of their root pages. Any that it omits get the
    same root as in a new database. Returns the page, and the root of every table and index."""
    remove_database(path)
    try:
        with contextlib.closing(connect(path)) as db:
            db.execute("PRAGMA journal_mode=WAL")
            run_script(db, f"BEGIN; {SCHEMA} PRAGMA writable_schema=ON")
            for name, root in roots.items():
                db.execute("UPDATE sqlite_master SET rootpage = ? WHERE name = ?", (root, name))
            all_roots = dict(db.execute("SELECT name, rootpage FROM sqlite_master"))
            db.execute("COMMIT")
        page = bytearray(Path(path).read_bytes()[:PAGE_SIZE])
    finally:
        remove_database(path)
    # These bytes of the header hold the page count and describe the free pages. Zeros mean that the
    # count is unknown, and that no page is free (sqlite.org/fileformat.html).
    page[28:40] = bytes(12)
    return page, all_roots


def set_roots(path: str, roots: Mapping[str, int]) -> None:
    """Rewrite the first page of a closed SQLite database, which has the header and the schema.

    `roots` maps tables and indexes to their root pages: the page numbers at which they begin."""
    page, all_roots = first_page(f"{path}-page", roots)
    with open(path, "r+b") as file:
        file.write(page)
        pages_in_file = math.ceil(file.seek(0, os.SEEK_END) / PAGE_SIZE)
        # Extend a file that was cut short, so that it has whole pages and every root.
        file.truncate(PAGE_SIZE * max(pages_in_file, *all_roots.values()))


def end_after_anchor(db: sqlite3.Connection, anchored: LogPoint) -> LogPoint:
    """Return where a log ends, by reading on from the place saved in the file .index/anchor.

    Raises ValueError if a row is corrupted, or if the anchor is of no use: it belongs to another
    log, or a later entry has changed the members."""
    query = f"SELECT {COLUMNS['log']}, checksum, entry FROM log WHERE position >= ?"
    places = []
    for position, digest, total, stored_checksum, entry in db.execute(query, (anchored.position,)):
        need(checksum(position, digest, total) == stored_checksum, "row")
        if position == anchored.position:
            need(digest == anchored.digest, "anchor")
        else:
            need(not CHANGES_MEMBERS.search(entry), "anchor")
        places.append(LogPoint(position, digest))
    need(places, "log")
    return max(anchored, *places)


def recover_settings(db: sqlite3.Connection, anchor: Message) -> dict[str, str]:
    """Return the settings of a database, from its table `meta` or else from its anchor and rows.

    Raises ValueError or sqlite3.DatabaseError if that is not possible."""
    with skipping_corruption():
        found = {name: read_setting(db, name).value for name in SETTINGS}
        _, end = parse_summary(found["summary"] or "")
        has_lost_members = anchor.get("members") and not found["members"]
        is_damaged = None in found.values() or has_lost_members  # None is a corrupted setting
        # If the log goes on after the end that the summary records, the settings are out of date.
        if not is_damaged and not has_entry_after(db, end):
            return cast("dict[str, str]", found)
    return _settings_from_anchor(db, anchor)


def _settings_from_anchor(db: sqlite3.Connection, anchor: Message) -> dict[str, str]:
    """Return the settings of a database whose table `meta` is corrupted or out of date.

    `anchor` is the content of the anchor file, which has an earlier copy of the main settings."""
    need(anchor, "anchor")  # raises ValueError if there is no anchor
    settings = {name: anchor[name] for name in ANCHORED_SETTINGS}
    anchored_end = LogPoint(*anchor["done"])  # where the log ended when the anchor was written
    end = end_after_anchor(db, anchored_end)
    if end == anchored_end and "summary" in anchor:
        summary, _ = parse_summary(anchor["summary"])
    else:
        # The summary is what the rows are verified against. Computing it from those same rows
        # would make stale rows look correct.
        summary = Summary.unknown()
    # The term and the pending entry are gone, so the node may have forgotten a promise.
    # "lost" is the stored form of `Log.has_amnesia`.
    return settings | {"summary": format_summary(summary, end), "lost": "yes"}


def reopen(path: str, anchor: Message) -> None:
    """Give a corrupted database a new first page and new settings, so that `Log` can open it.

    `anchor` is the content of the anchor file. This is not a full repair: the pages of the old
    settings are left orphaned, so `Audit` still finds the database corrupted, and `Recovery` then
    repairs it. Raises ValueError or sqlite3.DatabaseError if the database cannot be opened."""
    roots = anchor.get("roots", {})  # the page at which each table and index begins
    set_roots(path, roots)  # this writes the new first page
    with contextlib.closing(connect(path)) as db, skipping_corruption():
        # After a read, SQLite applies and deletes the write-ahead log when the connection closes.
        db.execute("SELECT 1 FROM sqlite_master")
    was_wal_applied = not os.path.exists(f"{path}-wal")
    need(was_wal_applied, "write-ahead log")
    set_roots(path, roots)  # again, because the write-ahead log may have overwritten that page
    with contextlib.closing(connect(path)) as db:
        settings = recover_settings(db, anchor)
    _append_settings_table(path, roots, settings)


def _append_settings_table(path: str, roots: dict[str, int], settings: dict[str, str]) -> None:
    """Give a database that is not open a new table `meta`, on two new pages at its end."""
    with open(path, "ab") as file:
        page_count = file.tell() // PAGE_SIZE
        table_leaf = 13  # page types: see sqlite.org/fileformat.html
        index_leaf = 10
        for page_type in table_leaf, index_leaf:
            # An empty page has no free blocks and no cells, and its content begins at its end.
            header = struct.pack(">BHHH", page_type, 0, 0, PAGE_SIZE)
            file.write(header.ljust(PAGE_SIZE, b"\0"))
    set_roots(path, roots | {"meta": page_count + 1, "sqlite_autoindex_meta_1": page_count + 2})
    with contextlib.closing(connect(path)) as db:
        for name, value in settings.items():
            if value:
                # Each setting has a second row with its checksum and a copy.
                rows = [(name, value), (COPY_OF + name, second_row(name, value))]
                db.executemany("INSERT INTO meta VALUES (?, ?)", rows)
