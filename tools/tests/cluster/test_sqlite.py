"""A node uses SQLite as its documentation requires, and claims a saved copy only if it exists."""

import contextlib
import os
import sqlite3
import threading
import types
from pathlib import Path

import pytest

import zs3_dist
from tools.tests.cluster.statements import watch_connections


@pytest.mark.parametrize("mode", ["PASSIVE", "TRUNCATE"])
def test_no_checkpoint_copies_pages_of_a_log_that_has_just_started_over(lonely, monkeypatch, mode):
    """That is the race in which SQLite before 3.51.3 loses pages."""
    log = lonely.cluster.log
    database = Path(log.path)
    change = threading.Thread(target=lonely.store.create_bucket, args=["bucket"])
    seen = []

    def state():
        salts = Path(f"{log.path}-wal").read_bytes()[16:24]  # they change at each new start
        return salts, database.read_bytes()

    def commit_meanwhile(_, query):
        if "wal_checkpoint" in query:
            change.start()
            change.join(0.2)
            seen.append(state())

    log.checkpoint()  # so that the next commit starts the write-ahead log over
    old_salts, _ = state()
    watch_connections(monkeypatch, commit_meanwhile)
    log.checkpoint(mode)
    change.join()
    [(salts, pages)] = seen
    assert salts == old_salts or pages == database.read_bytes()
    assert [bucket.name for bucket in lonely.store.list_buckets()] == ["bucket"]


def test_every_connection_flushes_fully_and_needs_no_temporary_directory(machines, monkeypatch):
    settings = set()

    def note_settings(db, query):
        if not query.startswith("PRAGMA") or "checkpoint" in query:
            names = "fullfsync", "temp_store"
            settings.add(tuple(db.execute(f"PRAGMA {name}").fetchone()[0] for name in names))

    watch_connections(monkeypatch, note_settings)
    machines.start("a")
    assert machines.run(30, lambda: machines.put("a", "key", "x"))
    machines.run(3)
    machines.stop("a")
    machines.start("a")
    assert settings == {(1, 2)}  # on, and MEMORY


def test_a_removed_database_is_saved_once_there_is_room_and_not_called_saved_before(
    machines, monkeypatch
):
    machines.start("a")
    assert machines.run(30, lambda: machines.put("a", "the-only-photo", "x"))
    index = machines.folder / "a" / ".index"
    with monkeypatch.context() as patch:
        space = types.SimpleNamespace(f_bavail=12 << 20, f_blocks=64 << 20, f_frsize=1)
        patch.setattr(os, "statvfs", lambda _: space)
        for path in index.glob("records.db*"):
            path.unlink()
        machines.run(12)
        status = str(machines.ping("a"))
        assert "Keep the node running" in status and "17 MiB free" in status
        assert "Stop the node" not in status and "Keep this copy" not in status
    machines.run(20)
    status = str(machines.ping("a"))
    assert "Stop the node" in status and "Keep this copy" in status
    [directory] = index.glob("set-aside/*")
    with contextlib.closing(zs3_dist.Log(str(directory / "records.db"))) as copy:
        assert copy.find("bucket", "the-only-photo")


def test_a_new_database_has_pages_of_4096_bytes_whatever_sqlites_default(tmp_path, monkeypatch):
    def connect(*given, real=sqlite3.connect, **named):
        db = real(*given, **named)
        db.execute("PRAGMA page_size=8192")
        return db

    monkeypatch.setattr(sqlite3, "connect", connect)
    zs3_dist.Log(str(tmp_path / "records.db")).close()
    assert int.from_bytes((tmp_path / "records.db").read_bytes()[16:18], "big") == 4096


def test_a_version_that_is_replaced_in_place_refers_only_to_its_new_blocks(lonely):
    """The garbage collector deletes every block to which no version refers."""
    log = lonely.cluster.log
    for block, etag in (("a" * 64, "first"), ("b" * 64, "second"), ("b" * 64, "same blocks")):
        value = {"info": {"size": 9, "etag": etag, "modified": 1.0}, "blocks": [[9, block]]}
        with log.lock:
            log.add("bucket", "key", "null", value)
        assert list(log.used_blocks()) == [block]
