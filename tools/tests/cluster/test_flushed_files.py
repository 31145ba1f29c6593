"""A node flushes its own files, and the steps of a repair, in the right order."""

import contextlib
import errno
import os
import sys
from pathlib import Path

import pytest

import zs3_dist
from support.cluster_logs import connection_of, new_log
from support.steps import record_steps
from zs3_tools.cluster.database.replaceable_log import ReplaceableLog, swap_database
from zs3_tools.cluster.database.set_aside import UNREADABLE
from zs3_tools.cluster.mending import mend, set_unreadable_aside
from zs3_tools.cluster.merging.rejoin import Rejoin
from zs3_tools.cluster.node.adopting import CAUGHT_UP, MERGED, adopt
from zs3_tools.cluster.node_id import node_id
from zs3_tools.cluster.repair.anchor import write_anchor

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def steps(tmp_path, monkeypatch):
    return record_steps(tmp_path, monkeypatch)


def fail(*_):
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def flushed_statements(log):
    """Return a list that gets each SQL statement of a transaction that SQLite flushes."""
    statements, modes = [], [log.one("PRAGMA synchronous") == 2]

    def note(statement):
        if statement.startswith("PRAGMA synchronous="):
            modes.append(statement.endswith("FULL"))
        elif modes[-1]:
            statements.append(statement)

    connection_of(log).set_trace_callback(note)
    return statements


@pytest.fixture
def machines(copies):
    return copies("-", "--no-fsync")


@pytest.fixture
def node(machines):
    return machines.stores["a"].cluster


@pytest.fixture
def node_steps(machines, monkeypatch):
    return record_steps(machines.folder / "a/.index", monkeypatch)


@pytest.fixture
def log(tmp_path):
    log = ReplaceableLog(f"{tmp_path}/records.db", memory="boot directory")
    with contextlib.closing(log):
        yield log


def test_each_step_of_swapping_a_database_is_flushed(steps, tmp_path):
    (tmp_path / "new").touch()
    swap_database(tmp_path / "new", f"{tmp_path}/db")
    assert steps.has("flush new, name db.next, flush ., flush ., name db, flush .")


def test_the_original_is_flushed_before_a_mended_copy_replaces_it(steps, tmp_path, monkeypatch):
    (tmp_path / "db").touch()
    monkeypatch.setattr(os, "link", fail)
    assert mend(tmp_path / "db", "a page", lambda copy: Path(copy).write_bytes(b"mended"))
    assert steps.has(
        "flush set-aside/*/reason.txt, flush set-aside/*, flush set-aside, flush ., "
        "flush set-aside/*/db, flush set-aside/*, name db.next"
    )


def test_an_intact_database_is_saved_and_flushed_before_a_lossy_one_is_adopted(
    node, node_steps, tmp_path
):
    node.log.save_as(tmp_path / "other")
    with contextlib.closing(ReplaceableLog(f"{tmp_path}/other")) as other:
        other.flush(lossy=7)
        adopt(node, other, CAUGHT_UP, node.log.applied)
    assert node_steps.has(
        "flush set-aside/*/records.db, flush set-aside/*, flush set-aside/*, name records.db"
    )


def test_a_marker_is_flushed_before_an_unreadable_database_is_moved(steps, tmp_path):
    (tmp_path / "records.db").touch()
    set_unreadable_aside(tmp_path / "records.db", "id", [])
    marker = f"set-aside/*/{UNREADABLE}"
    assert steps.has(f"flush {marker}, flush set-aside/*, name set-aside/*/records.db")


def test_a_rejoin_is_durable_and_flushes_what_it_sets_aside_before_it_ends(copies, monkeypatch):
    cluster = copies("--")
    keeping, merging = sorted("ab", key=lambda name: cluster.ping(name)["id"])
    ids = {name: cluster.ping(name)["id"] for name in "ab"}
    cluster.apart = {"b"}
    for name, other in "ab", "ba":
        cluster.launch(name, f"--forget={ids[other]}", "--no-fsync")
    assert cluster.run(60, lambda: all(cluster.ping(name)["members"] == 1 for name in "ab"))
    cluster.stores[keeping].delete_bucket("bucket")
    cluster.upload(merging, "key", "only here")
    index = cluster.folder / merging / ".index"
    steps = record_steps(index, monkeypatch)
    statements = flushed_statements(cluster.stores[merging].cluster.log)
    cluster.apart = set()
    assert cluster.run(120, cluster.whole), cluster.describe()
    assert any("'rejoining'" in each and f"{keeping}:9000" in each for each in statements)
    for file in "changes.jsonl", "object-*":
        assert steps.has(f"flush set-aside/*/{file}, flush set-aside/*, name records.db")
    assert [path.read_text() for path in index.glob("set-aside/*/object-1")] == ["only here"]


def test_a_node_that_starts_over_saves_its_metadata_first(machines, node, node_steps):
    machines.upload("a", "key", "only here")
    Rejoin(node).start_over()
    assert not node.log.members
    assert node_steps.has("flush set-aside/*, name records.db")
    [saved] = machines.folder.glob("a/.index/set-aside/*/records.db")
    assert b"only here" in saved.read_bytes()


def test_a_nodes_id_and_its_anchor_are_flushed(steps, log, tmp_path):
    node_id(tmp_path, "a:9000")
    write_anchor(log, tmp_path / "anchor")
    assert steps.has("flush .node_id, flush ., flush anchor.tmp, name anchor")


def test_the_removal_of_an_anchor_is_flushed_before_a_shorter_log_is_adopted(
    machines, node, node_steps, tmp_path
):
    with new_log(tmp_path / "shorter") as shorter:
        assert shorter.applied.position < node.log.applied.position
        adopt(node, shorter, MERGED, node.log.applied)
    assert node_steps.has("flush ., name records.db.next")
    assert not (machines.folder / "a/.index/anchor").exists()


def test_without_syncfs_a_node_flushes_everything(steps, monkeypatch):
    monkeypatch.setattr(zs3_dist, "LIBC", None)
    zs3_dist.syncfs(0)
    assert steps.has("flush everything")


def test_with_no_fsync_blocks_are_flushed_before_the_metadata(machines, monkeypatch):
    def is_in_database():
        return b"new key" in (machines.folder / "a/.index/records.db").read_bytes()

    seen = []
    monkeypatch.setattr(zs3_dist, "syncfs", lambda _: seen.append(is_in_database()))
    machines.upload("a", "new key", machines.new_text())
    machines.stores["a"].flush()
    assert seen == [False] and is_in_database()


def test_a_block_that_arrives_during_a_flush_is_flushed_too(machines, monkeypatch):
    def list_blocks_then_upload(_):
        flushed.update(blocks.walk())
        if late:
            machines.upload("a", "late", late.pop())

    blocks = machines.stores["a"].cluster.blocks
    flushed = set()
    machines.upload("a", "early", machines.new_text())
    late = [machines.new_text()]
    monkeypatch.setattr(zs3_dist, "syncfs", list_blocks_then_upload)
    machines.stores["a"].flush()
    assert not late and flushed == set(blocks.walk())


def test_forgetting_a_log_is_flushed_even_with_no_fsync(log):
    statements = flushed_statements(log)
    log.forget_all()
    assert "COMMIT" in statements


def test_a_replaced_database_keeps_the_nodes_term(log, tmp_path):
    with log.lock:
        log.advance_term(term := zs3_dist.next_term(log.term, 1))
    with contextlib.closing(ReplaceableLog(f"{tmp_path}/other.db")) as other:
        log.replace_with(other, lost="yes")
    assert log.term == term and log.has_amnesia


def test_the_flush_of_a_transaction_is_timed(log):
    log.fsync = True
    log.disk.flushes.clear()
    with log.transaction():
        assert not log.disk.flushes
    assert log.disk.flushes


def test_the_start_and_the_end_of_a_rejoin_are_flushed(node):
    statements = flushed_statements(node.log)
    node.begin_rejoining(["b:9000"])
    assert (node.log.meta("rejoining"), statements.count("COMMIT")) == ("b:9000", 1)
    node.end_rejoining()
    assert (node.log.meta("rejoining"), statements.count("COMMIT")) == ("", 2)


def test_a_disk_counts_as_failing_until_a_flush_succeeds(machines, node):
    machines.job_errors = zs3_dist.DISK_ERRORS
    node.log.rows("PRAGMA query_only=1")
    node.log.note_failure(OSError("the disk is full"))
    machines.run(3)
    assert "accepts no changes" in machines.stores["a"].unready_reason()
    node.log.rows("PRAGMA query_only=0")
    assert machines.run(10, lambda: not machines.stores["a"].unready_reason())
