"""Nodes that join a cluster with metadata of their own, or need a snapshot."""

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import zs3
import zs3_dist
from tools.tests.cluster.machines import QUICK, STEP_SECONDS, Cluster, Machines, start
from zs3_tools.cluster.membership.discovery import DISCOVERY_SECONDS, Discovery
from zs3_tools.cluster.merging.merge import Merge
from zs3_tools.cluster.merging.rejoin import Rejoin
from zs3_tools.server.storage.versions import SUSPENDED


def forget_long_log(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, name: str = "a") -> None:
    """Write so much through a node that its cluster cuts the logs."""
    monkeypatch.setattr(zs3_dist, "KEPT_BYTES", 20_000)
    monkeypatch.setattr(zs3_dist, "BATCH", 10)
    for number in range(100):
        assert cluster.put(name, f"long-{name}", f"{number}" * 200)
    cluster.written[f"long-{name}"] = "99" * 200


def miss_a_deletion(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node is offline until the others have compacted their logs."""
    cluster.stop("c")
    cluster.delete("a", "a0")
    del cluster.written["a0"]
    forget_long_log(cluster, monkeypatch)
    cluster.start("c")
    cluster.settle()


def alone(cluster: Cluster) -> None:
    """A fourth node with objects, which has a cluster of its own until it gets a --bootstrap."""
    start(cluster, "d")
    cluster.run(10)
    cluster.write("d")


@pytest.mark.slow
def test_a_node_that_was_forgotten_once_brings_no_deleted_object_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = cluster.identity("c")
    cluster.stop("c")
    cluster.restart("a", f"--forget={gone}")
    cluster.settle()
    cluster.start("c")
    cluster.settle()
    miss_a_deletion(cluster, monkeypatch)


@pytest.mark.slow
def test_a_node_that_left_and_comes_back_brings_no_deleted_object_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.restart("c", f"--forget={cluster.identity('c')}")
    assert cluster.run(60, lambda: cluster.ping("a")["members"] == 2)
    cluster.run(20)
    miss_a_deletion(cluster, monkeypatch)


@pytest.mark.heavy
def test_a_snapshot_is_made_again_after_its_blocks_were_collected(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zs3_dist, "COPY_KEPT_SECONDS", 10)
    for name in "abc":
        cluster.restart(name, "--gc-grace=1s")
        cluster.settle()
    forget_long_log(cluster, monkeypatch)
    for name in "de":
        start(cluster, name, "--bootstrap=a:9000", "--gc-grace=1s")
        cluster.settle()
        cluster.run(120)


def test_a_snapshot_is_unpacked_beside_the_database_and_fails_no_read(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unpacking a large snapshot under the database's lock would look like a disk that hangs."""
    cluster.apart = {"c"}
    monkeypatch.setattr(zs3_dist, "KEPT_BYTES", 1000)
    monkeypatch.setattr(zs3_dist, "BATCH", 2)
    cluster.write(*"aaaa")
    for name in "ab":
        cluster.stores[name].cluster.snapshot.make()
    log = cluster.stores["c"].cluster.log
    term, inode = log.term, os.stat(log.path).st_ino
    cluster.apart = set()
    assert cluster.objects("c") == cluster.written
    assert os.stat(log.path).st_ino != inode
    assert (log.term, log.has_amnesia, log.is_confirmed) == (term, False, True)
    assert not [*cluster.folder.glob("c/.index/repair-*"), *cluster.folder.glob("c/.index/set-*")]
    cluster.restart("c")
    cluster.settle()


def test_a_node_with_a_full_disk_makes_no_snapshot(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It has to stay usable: a new node waits until another one has room."""
    forget_long_log(cluster, monkeypatch)
    node = cluster.stores["a"].cluster
    room = zs3_dist.RESERVED_BYTES + 3 * node.log.file_bytes()
    disk = SimpleNamespace(f_bavail=room, f_blocks=room, f_frsize=1)
    monkeypatch.setattr(os, "statvfs", lambda folder: disk)
    count = node.blocks.count
    node.snapshot.make()
    assert node.blocks.count == count and "cannot make a snapshot" in caplog.text
    disk.f_bavail += 1
    node.snapshot.make()
    assert node.blocks.count > count and not [*cluster.folder.glob("a/.index/records.db.*")]


@pytest.mark.heavy
@pytest.mark.parametrize("is_long", [False, True])
def test_objects_that_are_deleted_during_an_import_stay_deleted(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_long: bool
) -> None:
    """The cluster is unresponsive for a moment, or for a long time, so the node starts over."""
    alone(cluster)
    monkeypatch.setattr(zs3_dist, "PAGE_BYTES", 1)
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    propose = Rejoin.propose_to
    keys = [key for key in cluster.written if key[0] == "d"]

    def propose_to(self: Any, answer: Any, commands: Any) -> bool:
        if keys and keys[0] in cluster.objects("a"):
            cluster.delete("a", keys[0])
            del cluster.written[keys.pop(0)]
            keys.clear()
            if is_long:
                forget_long_log(cluster, monkeypatch)
            return False
        return propose(self, answer, commands)

    monkeypatch.setattr(Rejoin, "propose_to", propose_to)
    cluster.settle()
    assert not keys


def test_a_write_that_ends_while_the_node_joins_is_kept(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node had begun it before."""
    alone(cluster)
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    copied, late = Merge.commands, ["late"]

    def copied_before_a_write(merge: Any) -> Any:
        commands = list(copied(merge))
        yield from commands
        if late and not commands:  # this is the last round of the merge
            node, key = cluster.stores["d"].cluster, late.pop()
            monkeypatch.setattr(node, "may_serve", lambda: True)  # it has passed this check
            assert cluster.put("d", key, "x")
            cluster.written[key] = "x"
            monkeypatch.undo()

    with monkeypatch.context() as patch:
        patch.setattr(Merge, "commands", copied_before_a_write)
        cluster.settle()


def test_a_node_that_moves_in_replaces_no_object_of_the_cluster(cluster: Cluster) -> None:
    """Both clusters had the object before there were versions."""
    alone(cluster)
    for name in "ad":
        assert cluster.put(name, "both", name)
        cluster.stores[name].versions.set_state("bucket", zs3.ENABLED)
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    assert cluster.run(300, cluster.whole)
    found = {key[:14]: text for key, text in cluster.objects("d").items() if "both" in key}
    assert found == {"both": "a", "both.conflict-": "d"}


def test_a_node_that_moves_in_brings_no_duplicate_and_no_deletion(cluster: Cluster) -> None:
    alone(cluster)
    for name in "ad":
        assert cluster.put(name, "same", "x") and cluster.put(name, "deleted", name)
    cluster.delete("d", "deleted")
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    cluster.written |= {"same": "x", "deleted": "a"}
    cluster.settle()
    assert not cluster.ping("d")["problems"]


@pytest.mark.slow
def test_a_node_that_moves_into_a_public_bucket_sets_its_objects_aside(cluster: Cluster) -> None:
    written = dict(cluster.written)
    alone(cluster)
    cluster.stores["a"].change("bucket", "", zs3.ACL, "public-read")
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    private = {text for key, text in cluster.written.items() if key not in written}
    cluster.written = written
    cluster.settle()
    saved = cluster.folder.glob("d/.index/set-aside/*/object-*")
    assert {path.read_text() for path in saved} == private


@pytest.mark.heavy
def test_a_snapshot_of_an_abandoned_log_is_not_sent(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two halves of a cluster went on apart. One of them joins the other."""
    start(cluster, "d", "--bootstrap=a:9000")
    cluster.settle()
    forget_long_log(cluster, monkeypatch)
    cluster.settle()
    names = {name: cluster.identity(name) for name in "abcd"}
    cluster.apart = {"c", "d"}
    cluster.run(15)
    cluster.restart("a", f"--forget={names['c']},{names['d']}")
    cluster.restart("c", f"--forget={names['a']},{names['b']}")
    assert cluster.run(100, lambda: all(cluster.ping(name)["members"] == 2 for name in "abcd"))
    for name in "abcd":
        cluster.stores[name].cluster.snapshot.make()
    cluster.write("a", "c")
    cluster.apart = set()
    cluster.settle()
    for name in "ef":
        start(cluster, name, "--bootstrap=a:9000,c:9000")
        cluster.settle()


def test_a_bucket_keeps_its_versions_when_a_node_joins_that_has_suspended_them(
    cluster: Cluster,
) -> None:
    alone(cluster)
    for name, state in ("a", zs3.ENABLED), ("d", SUSPENDED):
        cluster.stores[name].versions.set_state("bucket", state)
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    cluster.settle()
    assert cluster.stores["d"].versions.state("bucket") == zs3.ENABLED


def runs_without_disk(cluster: Cluster, name: str) -> None:
    """It was not mounted."""
    own, unmounted = cluster.folder / name, cluster.folder / "disk"
    cluster.stop(name)
    own.rename(unmounted)
    cluster.start(name)
    cluster.settle()
    cluster.stop(name)
    cluster.replace(name)
    unmounted.rename(own)
    cluster.start(name)


def is_forgotten_for_a_time(cluster: Cluster, name: str) -> None:
    gone = cluster.identity(name)
    cluster.stop(name)
    cluster.restart("a", f"--forget={gone}")
    assert cluster.run(60, lambda: cluster.ping("a")["members"] == 2)
    cluster.start(name)


def gets_another_disk(cluster: Cluster, name: str) -> None:
    cluster.stop(name)
    cluster.replace(name)
    cluster.start(name)


@pytest.mark.heavy
@pytest.mark.parametrize("events", [
    (runs_without_disk, is_forgotten_for_a_time), (gets_another_disk, gets_another_disk),
])  # fmt: skip
def test_a_restored_cluster_continues_when_a_node_with_newer_metadata_starts(
    cluster: Cluster, events: tuple[Callable[[Cluster, str], None], ...]
) -> None:
    """If it does not join with them, it does with an empty directory."""
    copies = cluster.copies()
    written = dict(cluster.written)
    for name, event in zip("bc", events, strict=True):
        event(cluster, name)
        cluster.settle()
    start(cluster, "d", "--bootstrap=a:9000")
    cluster.write("d")
    cluster.settle()
    for name in "abcd":
        cluster.stop(name)
    for name in "abc":
        cluster.replace(name, copies[name])
        cluster.start(name)
    cluster.written = written
    cluster.settle()
    cluster.run(60)
    start(cluster, "d", "--bootstrap=a:9000")
    for _ in range(10):
        cluster.run(1)
        assert cluster.put("a", "present", "x")
    cluster.written["present"] = "x"
    if gets_another_disk in events:
        cluster.stop("d")
        cluster.replace("d")
        start(cluster, "d", "--bootstrap=a:9000")
    cluster.settle()


@pytest.mark.heavy
def test_the_blocks_of_a_snapshot_are_not_replicated(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No object refers to them, and the other nodes need the space for their own metadata."""
    forget_long_log(cluster, monkeypatch)
    node = cluster.stores["a"].cluster
    node.snapshot.make()
    hashes = node.snapshot.offer(node.log.has_all_after)["hashes"]
    assert hashes
    cluster.run(60)
    for block in hashes:
        assert [name for name in "abc" if cluster.stores[name].cluster.blocks.touched(block)] == [
            "a"
        ]


@pytest.mark.heavy
def test_a_node_without_space_for_a_snapshot_says_so_before_it_fetches_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    forget_long_log(cluster, monkeypatch)
    fetched = list[str]()
    with monkeypatch.context() as patch:
        patch.setattr(
            zs3_dist.Blocks,
            "has_room",
            lambda blocks, size=0: not (size and blocks.root.parent.name == "d"),
        )
        patch.setattr(
            zs3_dist.BlockCopies, "fetch_from", lambda self, block, _: fetched.append(block)
        )
        start(cluster, "d", "--bootstrap=a:9000")
        cluster.run(30)
        assert "needs 18 MiB free" in cluster.ping("d")["waiting"] and not fetched
    cluster.settle()
    assert not cluster.ping("d")["waiting"]


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("writer", ["a", "c"])
@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("starts", [False, True])
def test_both_sides_of_a_split_cluster_keep_their_objects(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, writer: str, is_forgotten: bool, starts: bool
) -> None:
    """One node was cut off and got an order to forget the others, which may have forgotten it, too.
    Then one part writes so much that it cuts its log."""
    others, own = ",".join(map(cluster.identity, "ab")), cluster.identity("c")
    cluster.apart = {"c"}
    cluster.restart("c", f"--forget={others}")
    assert cluster.run(60, lambda: cluster.put("c", "c", "c"))
    cluster.written["c"] = "c"
    if is_forgotten:
        cluster.restart("a", f"--forget={own}")
        assert cluster.run(60, lambda: cluster.ping("b")["members"] == 2)
    cluster.write("a", "b", "c")
    forget_long_log(cluster, monkeypatch, writer)
    for name in "ab" * starts:
        cluster.restart(name)
    cluster.apart = set()
    cluster.settle()


def test_a_forgotten_node_gets_past_the_entries_of_both_logs_before_it_asks_to_join(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Up to there, it would also accept its old log from a node that was forgotten with it."""
    cluster.apart = {"c"}
    cluster.restart("c", f"--forget={','.join(map(cluster.identity, 'ab'))}")
    assert cluster.run(60, lambda: cluster.put("c", "c", "c"))
    cluster.written["c"] = "c"
    cluster.restart("a", f"--forget={cluster.identity('c')}")
    assert cluster.run(60, lambda: cluster.ping("b")["members"] == 2)
    forget_long_log(cluster, monkeypatch)
    cluster.apart, propose_to, missing = set(), Rejoin.propose_to, []

    def watched(self, answer, commands):
        if commands[0]["do"] == "join":
            missing.append(answer["done"][0] > self.log.applied.position)
        return propose_to(self, answer, commands)

    monkeypatch.setattr(Rejoin, "propose_to", watched)
    cluster.settle()
    assert missing and not any(missing)


def found_separate_clusters(machines: Machines, names: str) -> dict[str, str]:
    """Give each node a cluster of its own, oldest first, and stop it. Return all their objects."""
    written = {}
    for name in names:
        machines.start(name, QUICK)
        assert machines.run(30, lambda name=name: machines.ping(name)["joined"])
        for size in (1, 5000):
            written[f"{name}{size}"] = name * size
            assert machines.put(name, f"{name}{size}", name * size)
        machines.stop(name)
    return written


@pytest.mark.slow
@pytest.mark.parametrize("is_offline", [False, True])
def test_a_joining_node_follows_a_cluster_that_has_moved_into_another_cluster(
    machines: Machines, is_offline: bool
) -> None:
    """Node c has handed its objects to b, but is not a member yet when b joins a."""
    written = found_separate_clusters(machines, "abc")
    machines.start("b", QUICK)
    machines.start("c", QUICK, "--bootstrap=b:9000")
    logs = [machines.stores[name].cluster.log for name in "bc"]
    for _ in range(100):
        if logs[0].cluster != logs[1].cluster:
            machines.run(STEP_SECONDS / 2)
    assert logs[0].cluster == logs[1].cluster and len(logs[0].members) == 1
    for name in "bc":
        machines.stop(name)

    machines.start("a", QUICK)
    machines.start("b", QUICK, "--bootstrap=a:9000")
    assert machines.run(300, machines.whole), machines.describe()
    machines.delete("a", "c1")  # the old copy on c must not bring it back
    del written["c1"]

    if is_offline:  # c can learn of the move only from the other nodes
        machines.start("d", QUICK, "--bootstrap=a:9000")
        assert machines.run(300, machines.whole), machines.describe()
        machines.stop("b")
    machines.start("c", QUICK, "--bootstrap=a:9000,b:9000")
    assert machines.run(300, lambda: machines.ping("c")["joined"]), machines.describe()
    if is_offline:
        machines.start("b", QUICK, "--bootstrap=a:9000")
    assert machines.run(300, machines.whole), machines.describe()
    assert [machines.objects(name) for name in "abc"] == [written] * 3


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(20))
def test_single_node_clusters_that_meet_in_any_order_become_one_cluster(
    machines: Machines, seed: int
) -> None:
    """Nodes with --discover create a cluster each if they miss each other's first announcements."""
    machines.pick.seed(seed)
    written = found_separate_clusters(machines, "abc")
    for name in machines.pick.sample("abc", 3):
        machines.start(name, QUICK, "--bootstrap=a:9000,b:9000,c:9000")
        machines.run(machines.pick.uniform(0, 0.6))
    assert machines.run(300, machines.whole), machines.describe()
    assert [machines.objects(name) for name in "abc"] == [written] * 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_new_nodes_that_discover_each_other_create_only_one_cluster(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    """With a cluster each, they could end up as two clusters, which never merge."""
    next_announcement: dict[str, float] = {}

    def discover(self: Any) -> None:
        address = self.cluster.own.address
        if machines.now >= next_announcement.get(address, 0):
            next_announcement[address] = machines.now + DISCOVERY_SECONDS
            for store in machines.stores.values():
                if self.cluster.own not in store.cluster.log.members:
                    store.cluster.requests.to_meet.add(address)

    monkeypatch.setattr(Discovery, "discover", discover)
    caplog.set_level("INFO", "zs3")
    machines.pick.seed(seed)
    for name in "abcde":
        machines.start(name, QUICK, "--discover")
        machines.run(machines.pick.uniform(0, 0.2))
    assert machines.run(300, machines.whole), machines.describe()
    assert caplog.text.count("created a new, empty cluster") == 1
