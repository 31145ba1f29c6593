"""A node deletes a block only on evidence, and is healthy only if nothing speaks against it."""

import contextlib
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
            node.verified = machines.now
        housekeeping.check_blocks()
        return not node.blocks.touched(BLOCK)

    assert not collect(0)
    return collect


def test_garbage_stays_for_the_grace_period(is_collected):
    assert not is_collected(99) and is_collected(2)


def test_a_new_use_restarts_the_grace_period(is_collected, node):
    os.utime(node.blocks.path(BLOCK), (1, 1))
    assert not is_collected(101) and is_collected(101)


def test_garbage_stays_until_the_metadata_has_been_verified_again(is_collected):
    assert not is_collected(101, is_verified=False) and is_collected(0)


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
    assert set(locked) == {True}


FINDINGS = {
    "health.under_replicated": {1},
    "health.unavailable": {1},
    "health.lost": {BLOCK},
    "health.lacks_copies": True,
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
