"""Whom a node listens to, and when it serves, runs its jobs, or drops a write."""

import threading
from unittest.mock import MagicMock, Mock

import pytest

import zs3
import zs3_dist
from support.stores import raises
from zs3_dist import Cluster, Contact, DistributedStore, Writer

PEER = Contact(7, "b:9000")


def test_the_clusters_secret_comes_only_from_an_admin_of_all_buckets():
    args = Mock(cluster_secret="", credentials=zs3.parse_acl("admin@bucket:KEY:secret"))
    with pytest.raises(SystemExit, match="--cluster-secret"):
        zs3_dist.cluster_secret(args)


def test_a_node_that_requires_encryption_rejects_clear_text():
    store = Mock(**{"cluster.peers.transport.accepts.return_value": False})
    assert DistributedStore.internal(store, Mock(method="POST")).status == zs3_dist.NEEDS_TLS


@pytest.mark.parametrize("is_signed", [True, False])
def test_a_node_follows_only_a_signed_announcement(monkeypatch, is_signed):
    job = Mock(cluster=Mock(own=PEER, log=Mock(members=())))
    job.store.seal.sign = lambda _: b"s" * 32
    job.store.closing.is_set.side_effect = [False, True]
    network = MagicMock()
    packet = (b"s" if is_signed else b"x") * 32 + zs3_dist.pack(PEER.as_json())
    network.socket().__enter__().recv.return_value = packet
    for name in "socket", "join_group", "interface_of":
        monkeypatch.setattr(zs3_dist, name, network)
    monkeypatch.setattr(zs3_dist, "DISCOVERY_SECONDS", 3600)
    zs3_dist.Lookups.discover(job)
    assert job.cluster.meet.called == is_signed


def test_a_node_locks_its_directory(tmp_path):
    (tmp_path / ".index").mkdir()
    with zs3_dist.lock_directory(tmp_path), pytest.raises(BlockingIOError):
        zs3.flocked(f"{tmp_path}/.index/lock", zs3.fcntl.LOCK_SH | zs3.fcntl.LOCK_NB)


def test_a_node_handles_no_message_and_runs_no_job_that_its_phase_forbids(tmp_path, monkeypatch):
    store = MagicMock(cluster=Mock(allows=lambda _: False))
    assert Cluster.reply(store.cluster, "vote", {}, PEER, [""]) is None
    DistributedStore.run_job(store, lambda: pytest.fail("the job runs"))
    (tmp_path / "db").touch()
    store.cluster.log.path = f"{tmp_path}/db"
    monkeypatch.setattr(zs3_dist.Audit, "audit", lambda _: pytest.fail("the audit runs"))
    monkeypatch.setattr(zs3_dist.Audit, "_publish_saved_files", Mock())
    zs3_dist.Audit(store, Mock(gossip_interval_ms=1000, data_dir=str(tmp_path)))


def test_a_node_that_may_not_serve_waits_and_then_rejects_a_read(monkeypatch):
    monkeypatch.setattr(zs3_dist, "JOIN_WAIT_SECONDS", 0)
    node = Mock(
        may_serve=bool, explain=str, disk=Mock(running=()), log=Mock(changed=threading.Condition())
    )
    node.wait_until_serving = lambda: Cluster.wait_until_serving(node)
    with raises("SlowDown"):
        Cluster.refresh(node)


def test_a_read_does_not_share_a_round_that_began_in_the_same_tick_of_the_clock():
    node = Mock(last_read=(100, 1), log=Mock(generation=1), read_seconds=[60])
    node.reader = Mock(arrived=100, will_wait=None)
    Cluster.refresh(node)
    assert node.reads.join.called


def test_a_pause_drops_no_change_of_a_background_job():
    node = Mock(disk=Mock(stalled=200, delayed=200))
    assert not Cluster._has_given_up(node, Writer(100, None), zs3_dist.OPERATION_SECONDS)


def test_a_node_fetches_one_snapshot_at_a_time():
    shared = Mock(_fetching=threading.Lock())
    with shared._fetching:
        assert not zs3_dist.SharedFile.fetch(shared, PEER, Mock())
    assert not shared.cluster.call.called
