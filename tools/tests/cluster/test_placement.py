"""Where the copies of a block go, when they suffice, and when a surplus copy may be deleted."""

import contextlib
import os
from unittest.mock import Mock

import pytest

import zs3_dist
from support.stores import raises
from zs3_dist import Contact, Room

BLOCK = zs3_dist.block_hash(b"data")
NODES = [Contact(node, f"{node}:9000") for node in (1, 2, 3, 4)]


class Storage(zs3_dist.Storage):
    """One of four nodes. A block belongs on the first three, and `failing` nodes don't store it."""

    def __init__(self, own=1, failing=(), full=(), slow=(), earlier=(), zones=""):
        cluster = Mock(own=NODES[own - 1], members=lambda: NODES, explain=str)
        cluster.log = Mock(members=NODES, replicas=3, zones=dict(enumerate(zones, 1)))
        cluster.peers.skipped = lambda _: False
        cluster.peers.lane = lambda to, _: Mock(is_slow=lambda: to.node in slow)
        super().__init__(cluster)
        self.failing = {*failing, *full}
        self.written = []
        self.room = lambda node: Room.NONE if node in full else Room.PLENTY
        self.staying = lambda: {1, 2, 3, 4}
        self.ordered = self.holders = lambda *_, **_rules: NODES
        self._earlier_copies = lambda *_: set(earlier)

    def write(self, contact):
        self.written.append(contact.node)
        return contact.node not in self.failing

    def store_here(self, *_):
        return self.write(self.own)

    def store_out(self, _block, _data, others, wanted, *_):
        return {contact: 200 if self.write(contact) else 0 for contact in others[:wanted]}


@pytest.mark.parametrize(
    ("situation", "written", "needs_repair"),
    [
        ({}, [1, 2, 3], False),
        ({"own": 4}, [1, 2, 3], False),
        ({"failing": [1]}, [1, 2, 3, 4], False),
        ({"failing": [3]}, [1, 2, 3], True),
        ({"own": 4, "failing": [3]}, [1, 2, 3, 4], False),
        ({"own": 4, "failing": [3, 4]}, [1, 2, 3, 4], True),
        ({"own": 4, "zones": "xxxy"}, [1, 2, 3, 4], False),
        ({"full": [4], "zones": "xxxy"}, [1, 2, 3], True),
        ({"full": [3, 4]}, [1, 2], True),
        ({"slow": [2], "earlier": [2]}, [1, 3], False),
    ],
    ids=str,
)
def test_a_block_gets_three_copies_in_two_zones_or_a_repair(situation, written, needs_repair):
    storage = Storage(**situation)
    storage.store(BLOCK, b"data")
    assert (storage.written, storage.blocks.suspect.called) == (written, needs_repair)


def test_a_block_in_one_zone_is_not_acknowledged_while_another_zone_responds():
    with raises("SlowDown"):
        Storage(failing=[3], zones="xxyy").store(BLOCK, b"data")


def test_a_zone_that_gets_room_during_a_write_does_not_fail_the_write():
    storage = Storage(full=[4], zones="xxxy")
    storage.rooms = lambda: dict.fromkeys(storage.staying(), Room.PLENTY)
    storage.store(BLOCK, b"data")
    assert storage.blocks.suspect.called


def test_one_copy_is_enough_if_the_other_nodes_have_just_begun_to_leave():
    storage = Storage(failing=[2, 3])
    storage.staying = lambda: {1} if storage.written else {1, 2, 3}
    storage.store(BLOCK, b"data")
    assert storage.blocks.suspect.called


def replicate(
    own=4, holders=(1, 2, 3, 4), copied=(), regular=3, vouchers=(1, 2, 3), cut_off=(), touched=1.0
):
    """Let a node check the copies of a block, and return what it does."""
    storage = Storage(own)
    storage.have = lambda *_, **_options: {BLOCK: set(holders)}
    storage.targets = lambda *_: NODES[:regular]
    storage.vouchers = lambda _, nodes: {BLOCK: zs3_dist.ids(nodes) & set(vouchers)}
    actions = []
    job = Mock(cluster=storage.cluster, _count=lambda *_: set())
    job._copy = lambda found: found[BLOCK].update(copied) or set()
    job.blocks.touched = lambda _: touched
    job.blocks.remove = lambda *_: actions.append("delete")
    job.cluster.storage = storage
    job.cluster.broken_links = lambda: [(None, NODES[node - 1]) for node in cut_off]
    job.cluster.call_all = lambda _, _fields, to: actions.extend(f"tell {c.node}" for c in to)
    if zs3_dist.Housekeeping._replicate(job, [BLOCK]):
        actions.append("retry")
    return actions


@pytest.mark.parametrize(
    ("situation", "actions"),
    [
        ({}, ["delete"]),
        ({"own": 1}, []),
        ({"own": 1, "cut_off": [2]}, []),
        ({"holders": [1, 2, 3]}, ["delete"]),
        ({"holders": [1, 2, 3], "touched": 0}, []),
        ({"holders": [1, 2, 4]}, []),
        ({"regular": 2}, []),
        ({"vouchers": [1, 2]}, ["retry"]),
        ({"cut_off": [2]}, ["retry"]),
        ({"own": 1, "holders": [1, 2, 4], "copied": [3]}, ["tell 4"]),
    ],
    ids=str,
)
def test_a_copy_is_surplus_only_beside_three_verified_regular_copies(situation, actions):
    assert replicate(**situation) == actions


@pytest.mark.parametrize("has_vouched", [False, True])
def test_a_surplus_copy_stays_if_another_node_has_just_relied_on_it(tmp_path, has_vouched):
    def vouchers(_hashes, nodes):
        if has_vouched:
            assert blocks.vouch(BLOCK)
        return {BLOCK: zs3_dist.ids(nodes)}

    storage = Storage(own=4)
    storage.have = lambda *_, **_options: {BLOCK: zs3_dist.ids(NODES)}
    storage.targets = lambda *_: NODES[:3]
    storage.vouchers = vouchers
    cluster = Mock(own=storage.own, storage=storage, broken_links=list)
    with contextlib.closing(zs3_dist.Blocks(tmp_path)) as blocks:
        blocks.put(BLOCK, b"data")
        os.utime(blocks.path(BLOCK), (1, 1))
        job = Mock(cluster=cluster, blocks=blocks, _copy=lambda _: set(), _count=lambda *_: set())
        zs3_dist.Housekeeping._replicate(job, [BLOCK])
        assert blocks.path(BLOCK).exists() == has_vouched
