"""When a node may leave, give up blocks, or replace its metadata."""

import contextlib
import shutil
from collections import Counter

import pytest

import zs3_dist
from support.corruption import flip_bit
from zs3_tools.cluster.node.members import wanted_voters
from zs3_tools.cluster.repair.anchor import check_end


@pytest.mark.parametrize(
    ("zones", "count"), [("xxy", 3), ("xyz", 3), ("xxyz", 3), ("xxxyz", 3), ("xxyyz", 5)]
)
def test_the_voters_keep_a_majority_without_any_one_zone(zones, count):
    nodes = [zs3_dist.node_hex(number) for number in range(1, len(zones) + 1)]
    record = {
        "members": {node: f"node{node[-1]}:9000" for node in nodes},
        "zones": dict(zip(nodes, zones, strict=True)),
    }
    with contextlib.closing(zs3_dist.Log(":memory:")) as log:
        log.bootstrap("c", record)
        voters = Counter(log.zones[node] for node in wanted_voters(log))
    assert voters.total() == count and voters.keys() == set(zones)


# --- Leaving ---


def begin_leaving(cluster, name):
    cluster.launch(name, f"--forget={cluster.ping(name)['id']}")


def has_left(cluster, seconds):
    return cluster.run(seconds, lambda: cluster.stopped)


def test_a_node_does_not_leave_while_the_only_copy_of_a_block_is_out_of_sight(copies):
    cluster = copies("--", "--replicas=1")
    text = cluster.new_text("b")
    cluster.upload("a", "key", text)
    hidden = cluster.path("b", text).rename(cluster.folder / "hidden")
    begin_leaving(cluster, "b")
    assert not has_left(cluster, 20)
    hidden.rename(cluster.path("b", text))
    begin_leaving(cluster, "b")
    assert has_left(cluster, 120) and cluster.holders(text) == "a"


def test_a_node_does_not_leave_while_it_has_queued_messages_or_a_member_is_offline(copies):
    cluster = copies("---")
    queue = cluster.folder / "c/.events/target"
    queue.mkdir(parents=True)
    (queue / f"{1:020}-message").write_text("unsent")
    begin_leaving(cluster, "c")
    assert not has_left(cluster, 15)
    cluster.stop("b")
    shutil.rmtree(queue)
    assert not has_left(cluster, 15)
    cluster.launch("b")
    assert has_left(cluster, 120)


# --- Full disks ---


def test_a_full_node_gives_up_a_block_only_for_two_verified_copies(copies):
    cluster = copies("---")
    safe, at_risk = cluster.new_text(), cluster.new_text()
    cluster.upload("a", "safe", safe)
    cluster.upload("a", "at risk", at_risk)
    cluster.stop("c")
    cluster.free_bytes["a"] = 0
    cluster.run(10)
    assert cluster.holders(safe) == cluster.holders(at_risk) == "abc"
    flip_bit(cluster.path("c", at_risk))
    cluster.garbled = {"c"}  # so the corrupted copy cannot be replaced
    cluster.free_bytes["c"] = zs3_dist.RESERVED_BYTES
    cluster.launch("c")
    cluster.run(10)
    assert (cluster.holders(safe), cluster.holders(at_risk)) == ("bc", "ab")


def test_a_full_node_gives_up_the_only_copy_in_its_zone_last(copies):
    cluster = copies("xyy")
    text = cluster.new_text()
    cluster.upload("a", "key", text)
    verified = []
    cluster.tap = lambda _, question: verified.append(b'"verify"' in bytes(question.body))
    cluster.free_bytes["a"] = 0
    assert cluster.run(10, lambda: cluster.holders(text) == "bc")
    assert verified.count(True) == 2 * 2, "it asks both nodes in each of two passes"


def test_a_node_gives_up_blocks_only_until_its_metadata_has_room(copies):
    cluster = copies("--")
    texts = [cluster.new_text() for _ in range(zs3_dist.VERIFIED_AT_ONCE + 1)]
    for number, text in enumerate(texts):
        cluster.upload("a", f"key{number}", text)
    store = cluster.stores["a"]
    cluster.free_bytes["a"] = zs3_dist.RESERVED_BYTES
    assert not store.cluster.blocks.ask_for_room(1)
    store.cluster.log.note_failure(OSError("the disk is full"))
    [reclaim] = (job for job, _ in store.jobs if job.__name__ == "reclaim")
    store.run_job(reclaim)
    assert Counter(map(cluster.holders, texts)) == {"b": zs3_dist.VERIFIED_AT_ONCE, "ab": 1}


# --- Corrupted metadata ---


@pytest.mark.parametrize("evidence", ["digests", "marks", "members"])
def test_a_corrupted_node_copies_only_a_log_that_continues_its_own(copies, monkeypatch, evidence):
    cluster = copies("--")
    first, second = (cluster.ping(name)["id"] for name in "ab")
    cluster.apart = {"b"}
    cluster.launch("a", f"--forget={second}")
    cluster.launch("b", f"--forget={first}")
    assert cluster.run(60, lambda: all(cluster.ping(name)["members"] == 1 for name in "ab"))
    corrupted, other = sorted("ab", key=lambda name: cluster.ping(name)["id"], reverse=True)
    cluster.upload(corrupted, "ours", "1")
    with monkeypatch.context() as patch:
        if evidence != "digests":  # the other node compacts its log
            patch.setattr(zs3_dist, "BATCH", 1)
            patch.setattr(zs3_dist, "KEPT_BYTES", 0)
        for _ in range(10):
            cluster.upload(other, "theirs", "2")
    cluster.stores[other].cluster.snapshot.make()
    node = cluster.stores[corrupted].cluster
    if evidence == "members":
        node.log.rows("UPDATE results SET checksum = 0 WHERE id GLOB ?", f"{zs3_dist.MARK}*")
        node.log.read()
    node.log.rows("UPDATE versions SET head = head || ' '")
    node.log.corrupted("a row does not match its checksum")
    node.meet(f"{other}:9000")
    cluster.apart = set()
    assert cluster.run(120, cluster.whole), cluster.describe()
    assert cluster.objects("a") == {"ours": "1", "theirs": "2"}


@pytest.mark.parametrize(
    ("fsync", "memory", "is_corrupted"),
    [(True, "earlier here", True), (False, "earlier here", False), (True, "earlier copy", False)],
)
def test_flushed_entries_that_a_power_failure_has_removed_count_as_corruption(
    fsync, memory, is_corrupted
):
    anchor = {"members": '{"cluster": "c"}', "done": [2, ""], "fsync": fsync, "memory": memory}
    with contextlib.closing(zs3_dist.Log(":memory:", memory="now here")) as log:
        log.bootstrap("c", {"cluster": "c"})
        check_end(log, anchor)
        assert bool(log.damage) == is_corrupted
