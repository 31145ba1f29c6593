"""A node deletes a block only on evidence, and is healthy only if nothing speaks against it."""

import contextlib
import errno
import itertools
import os
import sys
import types
from pathlib import Path

import pytest

import zs3_dist
from support.machines import Cluster
from support.stores import flushes, raises

DATA = b"garbage"
BLOCK = zs3_dist.block_hash(DATA)


@pytest.fixture
def machines(monkeypatch):
    with contextlib.closing(Cluster(monkeypatch, count=1)) as machines:
        yield machines


@pytest.fixture
def node(machines):
    return machines.stores["a"].cluster


@pytest.fixture
def is_collected(machines, node):
    """A function that lets time pass, collects garbage, and returns whether BLOCK is gone."""
    options = types.SimpleNamespace(gc_grace=100, gossip_interval_ms=1000)
    housekeeping = zs3_dist.Housekeeping(machines.stores["a"], options)
    node.blocks.put(BLOCK, DATA)

    def collect(seconds, is_verified=True):
        machines.now += seconds
        if is_verified:
            node.verified_at = machines.now
        housekeeping.check_blocks()
        return not node.blocks.touched(BLOCK)

    assert not collect(0)
    return collect


def test_garbage_stays_for_the_grace_period(is_collected):
    assert not is_collected(99) and is_collected(2)


def test_a_new_use_restarts_the_grace_period(is_collected, node):
    os.utime(node.blocks.path(BLOCK), (1, 1))
    assert not is_collected(101) and is_collected(101)


def test_garbage_stays_until_the_metadata_has_been_verified_again(is_collected, node):
    node.request_check = (requests := []).append
    assert not is_collected(101, is_verified=False) and requests and is_collected(0)


def test_the_block_of_a_running_request_is_not_garbage(is_collected, node):
    with zs3_dist.Pins(node.storage, [BLOCK]):
        assert not is_collected(101)
    assert not is_collected(1) and is_collected(101)


@pytest.mark.parametrize("doubt", ["keeps_all_blocks", "is_withdrawn"])
def test_a_node_in_doubt_collects_nothing(is_collected, node, doubt):
    node.keeps_all_blocks = node.is_withdrawn = lambda: False
    setattr(node, doubt, lambda: True)
    assert not is_collected(101)


def test_the_block_of_an_object_is_not_garbage(node):
    assert node.storage.unneeded([*node.log.used_blocks(), BLOCK]) == [BLOCK]


def test_a_block_file_changes_only_under_its_lock(tmp_path, monkeypatch):
    locked = []
    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks, monkeypatch.context() as patch:
        for owner, name in (Path, "replace"), (Path, "unlink"), (os, "utime"):

            def noted(*arguments, call=getattr(owner, name)):  # noqa: B008
                locked.append(blocks._lock(BLOCK).locked())
                return call(*arguments)

            patch.setattr(owner, name, noted)
        blocks.put(BLOCK, DATA)
        assert blocks.remove(BLOCK, blocks.touched(BLOCK)) and blocks.count == 0
        blocks.put(BLOCK, DATA)
        blocks.path(BLOCK).write_bytes(b"corrupted")
        assert blocks.get(BLOCK) is None
        blocks._take_back(BLOCK, len(DATA))
    assert set(locked) == {True}


FINDINGS = {
    "health.under_replicated": {1},
    "health.unavailable": {1},
    "health.lost": {BLOCK},
    "health.lacks_copies": True,
    "joining.leaves": True,
    "blocks.doubted": 1.0,
    "log.failure": "the disk is full",
    "storage.needs_repair": lambda: True,
    "overview.block_problem": lambda: "blocks are unreadable",
    "overview.metadata_state": lambda: "corrupted",
}


def test_each_finding_alone_makes_a_node_unhealthy(node, monkeypatch):
    for path, value in FINDINGS.items():
        assert node.overview.is_complete()
        owner, name = path.split(".")
        with monkeypatch.context() as patch:
            patch.setattr(getattr(node, owner), name, value)
            assert not node.overview.is_complete(), path


def test_a_block_with_one_copy_is_not_acknowledged(monkeypatch):
    with contextlib.closing(Cluster(monkeypatch)) as machines:
        storage = machines.stores["a"].cluster.storage
        machines.apart.add("c")
        assert not storage.unneeded([BLOCK])  # an upload to that node may need it
        storage.store(BLOCK, DATA)
        assert all(machines.stores[name].cluster.blocks.get(BLOCK) for name in "ab")
        machines.apart.add("b")
        with raises("SlowDown"):
            storage.store(zs3_dist.block_hash(b"other"), b"other")


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_directories_of_a_new_or_recovered_block_are_flushed(tmp_path, monkeypatch):
    paths = flushes(monkeypatch)
    root = tmp_path / ".cas"
    with contextlib.closing(zs3_dist.Blocks(root, fsync=True)) as blocks:
        blocks.put(BLOCK, DATA)
        assert {tmp_path, root, root / BLOCK[:2]} <= set(map(Path, paths))
        blocks.path(BLOCK).rename(root / "bad" / BLOCK)  # as after a read error
    with contextlib.closing(zs3_dist.Blocks(root)) as blocks:
        paths.clear()
        blocks.read_again()
        assert blocks.get(BLOCK) and str(root / BLOCK[:2]) in paths


def test_with_no_fsync_the_next_flush_covers_a_new_block(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(zs3_dist, "syncfs", calls.append)
    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks:
        blocks.put(BLOCK, DATA)
        blocks.flush()
    assert len(calls) == 1


def test_a_node_keeps_what_it_vouches_for_and_vouches_for_nothing_on_a_failing_disk(tmp_path):
    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks:
        blocks.put(BLOCK, DATA)
        os.utime(blocks.path(BLOCK), (1, 1))
        assert blocks.vouch(BLOCK) and not blocks.remove(BLOCK, touched=1)
        blocks.note_failure(OSError("a flush has failed"))
        assert not blocks.vouch(BLOCK)


def test_the_block_of_a_pending_entry_is_not_garbage(node):
    node.log.pending = node.log.term, f'["{BLOCK}"]'
    assert not node.storage.unneeded([BLOCK])


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_an_unreadable_block_is_no_copy_until_it_can_be_read_again(tmp_path, monkeypatch, number):
    def fail(_):
        assert blocks.disk.running, "a read that hangs would go unnoticed"
        raise OSError(number, os.strerror(number))

    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks:
        blocks.put(BLOCK, DATA)
        with monkeypatch.context() as patch:
            patch.setattr(Path, "read_bytes", fail)
            assert blocks.get(BLOCK) is None
        assert (blocks.bad / BLOCK).exists() if number == errno.EIO else BLOCK in blocks.unusable
        blocks.read_again()
        assert blocks.vouch(BLOCK)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_failed_disk_is_tested_with_a_timed_write_and_a_flush(tmp_path, monkeypatch):
    timed = []
    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks:
        blocks.note_failure(OSError("a flush has failed"))
        paths = flushes(monkeypatch)
        monkeypatch.setattr("zs3.write_all", lambda *_: timed.append(bool(blocks.disk.running)))
        blocks.recover()
        assert timed == [True] and str(tmp_path) in paths and not blocks.failure


def test_blocks_are_counted_under_their_lock(tmp_path, monkeypatch):
    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks:
        blocks.put(BLOCK, DATA)
        names = [blocks.path(BLOCK).name]
        monkeypatch.setattr("zs3.sorted_names", lambda _: names * blocks._lock(BLOCK).locked())
        assert blocks._list(BLOCK[:2]) == [(BLOCK, len(DATA))]


def test_a_node_that_is_still_sending_a_copy_or_is_no_member_is_not_complete(node):
    peer = zs3_dist.Contact(7, "b:9000")
    node.others = lambda: [peer]
    node.storage.needs_repair = lambda: False
    node.peers.lane(peer, "store_small").busy_seconds = lambda: zs3_dist.SLOW_SECONDS + 1
    assert not node.overview.is_complete()
    node.peers.lane(peer, "store_small").busy_seconds = lambda: zs3_dist.SLOW_SECONDS
    assert node.overview.is_complete()
    node.is_member = lambda: False
    assert not node.overview.is_complete()


def test_each_obstacle_alone_makes_a_node_unready(node, monkeypatch):
    for name in "disk_problem", "block_problem", "quorum_problem", "_is_behind":
        assert not node.overview.unready_reason()
        with monkeypatch.context() as patch:
            patch.setattr(node.overview, name, lambda **_: "an obstacle")
            assert node.overview.unready_reason(), name
    node.may_serve = lambda: False
    assert node.overview.unready_reason()


def test_each_fault_of_its_disk_makes_a_node_unready(node, monkeypatch):
    for owner, name, value in (
        (node.disk, "hangs", lambda: True),
        (node.log, "failure", "full"),
        (node.blocks, "failure", "full"),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, value)
            assert "The disk of" in node.overview.unready_reason()
    for wanted, lacks_snapshot_at, is_ready in (
        (1, None, True),
        (0, node.log.applied, True),
        (1, node.log.applied, False),
    ):
        monkeypatch.setattr(zs3_dist.Blocks, "wanted_bytes", wanted)
        node.lacks_snapshot_at = lacks_snapshot_at
        assert bool(node.overview.disk_problem()) != is_ready


def test_jobs_and_reads_hold_the_logs_lock_across_their_steps(machines, node, monkeypatch):
    def job(kind):
        return next(
            run.__self__ for run, _ in store.jobs if type(getattr(run, "__self__", 0)) is kind
        )

    def get(log, name):
        if name == step:
            held.append(lock._is_owned())
        return object.__getattribute__(log, name)

    store, lock = machines.stores["a"], node.log.lock
    actions = {  # a field or method of the log -> what has to use it under the lock
        "path": node.watch_disk,
        "newer_name": lambda: store.versions.find("bucket", "a0", ""),
        "changed_blocks": job(zs3_dist.Housekeeping)._take_unchecked,
        "restore_settings": job(zs3_dist.Audit).check_metadata,
        "summary": lambda: zs3_dist.write_anchor(node.log, machines.folder / "anchor"),
    }
    monkeypatch.setattr(type(node.log), "__getattribute__", get)
    for step, action in actions.items():
        held = []
        action()
        assert set(held) == {True}, step


def test_after_a_503_a_block_stays_while_its_command_may_still_arrive(machines, node):
    machines.now += 1000
    with raises("SlowDown"), zs3_dist.Pins(node.storage, [BLOCK]):
        raise node.no_majority()
    machines.now += zs3_dist.LATE_SECONDS - 1
    assert not node.storage.unneeded([BLOCK])
    machines.now += 2
    assert node.storage.unneeded([BLOCK])


def test_the_list_of_used_blocks_is_complete_and_in_order_across_pages():
    blocks = [f"{number:064x}" for number in range(zs3_dist.BATCH + 1)]
    with contextlib.closing(zs3_dist.Log(":memory:")) as log:
        for block in blocks:
            log.rows("INSERT INTO refs VALUES (?, 'bucket', 'k', 'null')", bytes.fromhex(block))
        assert list(itertools.islice(log.used_blocks(), len(blocks) + 1)) == blocks
