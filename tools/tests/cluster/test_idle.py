"""An idle node lets its disk sleep, but still looks after its database."""

import contextlib
import os
import sqlite3

import pytest

from zs3 import S3Error
from zs3_dist import RESERVED_BYTES


def change_times(folder):
    return {path: path.stat().st_ctime_ns for path in folder.rglob("*")}


@pytest.mark.parametrize("free_bytes", [1 << 29, RESERVED_BYTES // 2 + 1], ids=["roomy", "full"])
@pytest.mark.parametrize("flag", ["--fsync", "--no-fsync"])
def test_an_idle_node_changes_no_file(copies, flag, free_bytes):
    cluster = copies("-", flag)
    cluster.upload("a", "key", cluster.new_text())
    cluster.free_bytes["a"] = free_bytes
    cluster.run(10)
    for path in cluster.folder.rglob("records.db*"):
        os.utime(path, ns=(0, 0))  # a later write within the same tick of the clock must show too
    before = change_times(cluster.folder)
    cluster.run(30)
    assert change_times(cluster.folder) == before
    assert {path.stat().st_mtime_ns for path in cluster.folder.rglob("records.db*")} == {0}


@pytest.mark.parametrize("name", ["records.db", "records.db-wal"])
def test_an_idle_node_notices_a_removed_database_file(copies, name):
    cluster = copies("-")
    cluster.run(3)
    index = cluster.folder / "a" / ".index"
    assert (index / "records.db-wal").stat().st_size == 0
    (index / name).unlink()
    with contextlib.suppress(S3Error):
        cluster.stores["a"].flush()
    assert cluster.ping("a")["nodes"][0]["metadata"] == "corrupted"


def test_a_full_node_finishes_a_checkpoint_that_a_long_read_has_held_back(copies):
    cluster = copies("-", "--no-fsync")
    cluster.run(3)
    database = cluster.folder / "a" / ".index" / "records.db"
    with contextlib.closing(sqlite3.connect(database)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM meta").fetchall()
        cluster.upload("a", "a late key", "text")
        cluster.free_bytes["a"] = RESERVED_BYTES // 2 + 1
        cluster.run(3)
    cluster.run(3)
    assert b"a late key" in database.read_bytes()


def test_a_full_node_flushes_a_write_that_arrives_at_the_end_of_a_checkpoint(copies):
    cluster = copies("-", "--no-fsync")
    cluster.upload("a", "an early key", "text")
    log = cluster.stores["a"].cluster.log

    @contextlib.contextmanager
    def connection_with_a_late_write():
        del log.second_connection
        with log.second_connection() as db:
            yield db
        cluster.upload("a", "a late key", "text")

    log.second_connection = connection_with_a_late_write
    log.checkpoint()
    cluster.free_bytes["a"] = RESERVED_BYTES // 2 + 1
    cluster.run(3)
    assert b"a late key" in (cluster.folder / "a" / ".index" / "records.db").read_bytes()


def test_a_node_empties_its_write_ahead_log_once_it_is_idle(copies):
    cluster = copies("-")
    cluster.upload("a", "key", "text")
    wal = cluster.folder / "a" / ".index" / "records.db-wal"
    assert wal.stat().st_size
    cluster.run(3)
    assert not wal.stat().st_size
