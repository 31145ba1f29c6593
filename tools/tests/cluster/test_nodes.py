"""Whom a node listens to, and when it serves or runs its jobs."""

import socket
from unittest.mock import MagicMock

import pytest

import zs3
import zs3_dist
from support.patches import patch_cluster
from support.peers import options
from support.stores import raises
from zs3_tools.cluster.directory_lock import lock_directory
from zs3_tools.cluster.membership.discovery import Discovery
from zs3_tools.cluster.secret import cluster_secret

PEER = zs3_dist.Contact(7, "b:9000")


def test_the_clusters_secret_comes_only_from_an_admin_of_all_buckets():
    args = options(credentials=zs3.parse_acl("admin@bucket:KEY:secret"))
    with pytest.raises(SystemExit, match="--cluster-secret"):
        cluster_secret(args)


@pytest.mark.parametrize("secret", ["secret", "another secret"])
def test_a_node_follows_only_a_signed_announcement(lonely, monkeypatch, secret):
    def receive(_size):
        lonely.store.closing.set()
        contact = zs3_dist.pack(PEER.as_json())
        return zs3_dist.Seal(PEER, secret).sign(contact) + contact

    group = MagicMock(recv=receive, getsockname=lambda: ("127.0.0.1", 0))
    group.__enter__.return_value = group
    network = MagicMock(wraps=socket, socket=lambda *_: group)
    patch_cluster(monkeypatch, "socket", network)
    patch_cluster(monkeypatch, "DISCOVERY_SECONDS", 3600)
    Discovery(lonely.store, options()).discover()
    assert (PEER.address in lonely.cluster.requests.to_meet) == (secret == "secret")


def test_a_node_locks_its_directory(tmp_path):
    (tmp_path / ".index").mkdir()
    with lock_directory(tmp_path), pytest.raises(BlockingIOError):
        zs3.flocked(f"{tmp_path}/.index/lock", zs3.fcntl.LOCK_SH | zs3.fcntl.LOCK_NB)


def test_a_corrupted_node_neither_serves_nor_runs_the_jobs_of_a_member(copies):
    def tick():
        runs.append(True)

    runs = []
    store = copies("-").stores["a"]
    store.run_job(tick)
    store.cluster.log.corrupted("a flipped bit")
    store.run_job(tick)
    assert len(runs) == 1
    with raises("SlowDown"):
        store.list_buckets()


def test_a_read_does_not_share_a_round_that_began_in_the_same_tick_of_the_clock(copies):
    cluster = copies("---")
    store = cluster.stores["c"]
    cluster.apart = {"c"}
    cluster.upload("a", "key", "old")  # so a leads, and further writes take no time
    cluster.apart = set()
    assert store.stat_object("bucket", "key").size == len("old")
    began = cluster.now
    cluster.apart = {"c"}
    cluster.upload("a", "key", "newer")
    cluster.apart = set()
    assert cluster.now == began
    with store.reading(began, lambda: None):
        assert store.stat_object("bucket", "key").size == len("newer")


def test_a_node_fetches_one_snapshot_at_a_time(copies):
    cluster = copies("--")
    source, node = (cluster.stores[name].cluster for name in "ab")
    source.snapshot.make()
    second = []
    assert node.snapshot.fetch(
        source.own, lambda _: second.append(node.snapshot.fetch(source.own, print))
    )
    assert second == [False]
