"""A node asks for the space that a snapshot really needs, and logs why it cannot catch up."""

import contextlib
import errno

import pytest

import zs3_dist
from support.patches import patch_cluster
from support.peers import Lonely


@pytest.fixture
def receiver(lonely, tmp_path, monkeypatch):
    """A node that gets its snapshots from `lonely`."""
    node = Lonely(tmp_path / "receiver")
    sender = lonely.cluster
    monkeypatch.setattr(node.cluster, "call", lambda *_: sender.snapshot.offer(lambda _: True))
    monkeypatch.setattr(node.cluster.storage, "fetch_from", lambda at, _: sender.blocks.get(at))
    with contextlib.closing(node.store):
        yield node.cluster


@pytest.mark.parametrize("key_bytes", [100, 1024])  # the longest keys take a page of the index each
def test_the_requested_space_is_enough_and_not_excessive(
    lonely, receiver, tmp_path, monkeypatch, key_bytes
):
    patch_cluster(monkeypatch, "BLOCK_BYTES", 1 << 18)
    lonely.store.create_bucket("bucket")
    write = {"do": "write", "bucket": "bucket", "value": {"info": {}}, "moment": 1, "token": "x"}
    commands = [write | {"key": f"{number:0{key_bytes}}"} for number in range(600)]
    lonely.cluster.change("all", commands=commands)
    lonely.cluster.snapshot.make()
    requested = []
    used = []

    def measure(*_):
        used.append(sum(path.stat().st_size for path in tmp_path.glob("receiver/.index/*")))

    remove = zs3_dist.remove_database
    patch_cluster(monkeypatch, "remove_database", lambda path: measure() or remove(path))
    patch_cluster(monkeypatch, "sync", measure)
    monkeypatch.setattr(receiver.blocks, "ask_for_room", lambda n: requested.append(n) or True)
    measure()
    assert receiver.snapshot.fetch(lonely.own, receiver.install_snapshot)
    assert receiver.log.summary.objects == 600
    assert 0.7 * requested[0] < max(used) - used[0] <= requested[0]


def test_a_node_logs_why_it_cannot_catch_up(lonely, receiver, monkeypatch, caplog):
    def fail(_path):
        raise OSError(errno.ENOSPC, "No space left")

    lonely.cluster.snapshot.make()
    with pytest.raises(OSError):
        receiver.snapshot.fetch(lonely.own, fail)
    assert "No space left" in caplog.text
    monkeypatch.setattr(receiver.blocks, "space", lambda: (0, 0))
    assert not receiver.snapshot.fetch(lonely.own, fail)
    assert "cannot catch up: this node needs 18 MiB free" in caplog.text
