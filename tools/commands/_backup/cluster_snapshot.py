"""Take a verified snapshot of a running node's metadata.

The functions raise ValueError or OSError.
"""

import contextlib
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Iterator
from typing import IO, NamedTuple

import zs3_dist

from ...cluster.node.identity import RESTORED
from .._copying.cluster_files import DATABASE, database, uri

# The rows keep their checksums, and the settings have the fingerprint of all rows, so that the copy
# can be verified on its own. The log looks compacted, so that no node ever tries to replay it.
COPY = """
BEGIN;
INSERT INTO main.meta SELECT * FROM node.meta
    WHERE REPLACE(name, 'copy of ', '') IN ('members', 'summary', 'unstamped');
INSERT INTO main.log
    SELECT position, digest, total, checksum, '' FROM node.log ORDER BY position DESC LIMIT 1;
INSERT INTO main.buckets (rowid, name, record, checksum) SELECT rowid, * FROM node.buckets;
INSERT INTO main.versions (rowid, bucket, key, name, head, head_checksum, checksum, tail)
    SELECT rowid, * FROM node.versions;
INSERT INTO main.refs SELECT * FROM node.refs;
COMMIT
"""
PROGRESS_STEPS = 100_000  # of SQLite's virtual machine, between two reports of progress


class Mark(NamedTuple):
    """How far a database has come in the log of a cluster."""

    cluster: str
    position: int


class Snapshot(NamedTuple):
    """A database, and its file, which has no name."""

    db: sqlite3.Connection
    file: IO[bytes]


def mark_of(db: sqlite3.Connection) -> Mark:
    members = zs3_dist.parse_json(zs3_dist.read_setting(db, "members").value or "{}")
    [position] = db.execute("SELECT MAX(position) FROM log").fetchone()
    return Mark(members.get("cluster", ""), position or 0)


def read_mark(root: str) -> Mark:
    with database(f"{root}/{DATABASE}", "mode=ro") as db:
        return mark_of(db)


@contextlib.contextmanager
def snapshot(
    root: str, least: Mark, key_fingerprint: str, on_progress: Callable[[], None]
) -> Iterator[Snapshot]:
    """Provide a copy of a node's metadata as of one moment, which is not before `least`.

    The copy is on the node's own disk, because the node's write-ahead log grows for as long as the
    copying takes, and a destination can hang."""
    path = f"{root}/{DATABASE}"
    index = os.path.dirname(path)
    if shutil.disk_usage(index).free < 2 * os.path.getsize(path):  # leave room for the node
        raise ValueError(
            f"{index} has too little space for a copy of the metadata. Free some space, or back"
            " up through another node"
        )
    with contextlib.ExitStack() as stack:
        # The file loses its name at once, so that even a killed command leaves nothing behind.
        with tempfile.NamedTemporaryFile(prefix="backup-", dir=index) as named:
            file = stack.enter_context(open(named.name, "rb"))
            db = stack.enter_context(database(named.name, "mode=rw"))
            db.execute("PRAGMA journal_mode=OFF")
            db.execute("PRAGMA synchronous=OFF")
        db.set_progress_handler(on_progress, PROGRESS_STEPS)
        copy_rows(path, db, key_fingerprint)
        check_copy(db, least)
        yield Snapshot(db, file)


def copy_rows(path: str, db: sqlite3.Connection, key_fingerprint: str) -> None:
    zs3_dist.run_script(db, zs3_dist.SCHEMA)
    # A node with this setting refuses the cluster's secret, and moves into no other cluster.
    name = RESTORED
    second = zs3_dist.COPY_OF + name, zs3_dist.second_row(name, key_fingerprint)
    db.executemany("INSERT INTO meta VALUES (?, ?)", [(name, key_fingerprint), second])
    db.execute("ATTACH ? AS node", [uri(path, "mode=ro")])
    zs3_dist.run_script(db, COPY)
    db.execute("DETACH node")


def check_copy(db: sqlite3.Connection, least: Mark) -> None:
    if finding := zs3_dist.check_database(db):
        raise ValueError(
            f"this node's metadata is corrupted: {finding}. Run `zs3 verify`, which makes the"
            " node repair it, and try again"
        )
    found = mark_of(db)
    if found.cluster != least.cluster or found.position < least.position:
        raise ValueError("the node has replaced its metadata meanwhile. Try again")
