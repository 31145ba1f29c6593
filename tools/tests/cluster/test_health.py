"""A cluster finds its own corruption, repairs what it can, and tells the truth about the rest."""

import json
import os
import sqlite3
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

import zs3
import zs3_dist
from support.nodes import BIG, start_cluster
from support.stores import raises
from tools.tests.cluster.machines import start
from zs3_dist import RESERVED_BYTES, block_hash
from zs3_tools.cluster.status.cluster_status import BLOCK_COUNTS


def files(cluster, text):
    return sorted(cluster.folder.glob(f"*/.cas/??/{block_hash(text.encode())}.blob"))


def copies(cluster):
    """How many blocks have each number of copies."""
    names = Counter(path.name for path in cluster.folder.glob("*/.cas/??/*.blob"))
    return dict(Counter(names.values()))


def row(cluster, name, at="a"):
    [found] = [each for each in cluster.ping(at)["nodes"] if each["address"] == f"{name}:9000"]
    return found


def add_node(cluster, name="d"):
    start(cluster, name, "--bootstrap=a:9000")
    cluster.settle()


# --- Blocks ---


@pytest.mark.slow
@pytest.mark.parametrize("found_by", ["restart", "audit", "read"])
@pytest.mark.heavy_after_first
def test_a_block_without_any_copy_is_reported_until_its_object_is_deleted(
    cluster, found_by, caplog
):
    add_node(cluster)
    for path in files(cluster, cluster.written["a1"]):
        path.unlink()
    if found_by == "restart":
        for name in "abc":
            cluster.restart(name)
    if found_by == "read":
        with raises("SlowDown"):
            cluster.objects("b")
    assert cluster.run(130 if found_by == "audit" else 5, lambda: cluster.ping("a")["lost_blocks"])
    cluster.run(10)
    for name in "abcd":
        ping = cluster.ping(name)
        assert (ping["complete"], ping["lost_blocks"]) == (False, 1)
        assert "no copy left" in ping["waiting"] and "bucket" not in json.dumps(ping)
        assert cluster.stores[name].nodes.lost_objects() == {
            "objects": [{"bucket": "bucket", "key": "a1", "version_id": "null", "lost_blocks": 1}],
            "truncated": False,
            "unreachable_nodes": [],
        }
    assert caplog.text.count("lost object: bucket bucket, key 'a1'") == 1
    cluster.delete("a", "a1")
    del cluster.written["a1"]
    cluster.settle()


def test_the_list_of_lost_objects_says_when_it_is_cut_short(cluster):
    for path in cluster.folder.glob("*/.cas/??/*.blob"):
        path.unlink()
    cluster.restart("a")
    assert cluster.run(30, lambda: cluster.ping("a")["lost_blocks"] == 3)
    lists = [cluster.stores["a"].nodes.lost_objects(limit) for limit in (2, 3)]
    assert [(len(each["objects"]), each["truncated"]) for each in lists] == [(2, True), (3, False)]
    cluster.stop("c")
    assert cluster.stores["a"].nodes.lost_objects()["unreachable_nodes"] == ["c:9000"]


def test_a_block_that_only_an_offline_node_has_is_unavailable_but_not_lost(cluster):
    cluster.stop("c")
    for path in files(cluster, cluster.written["a1"])[:2]:
        path.unlink()
    cluster.run(20)
    ping = cluster.ping("a")
    assert [ping[name] for name in BLOCK_COUNTS] == [2, 1, 0]
    cluster.start("c")
    cluster.settle()
    assert copies(cluster) == {3: 3}


@pytest.mark.slow
def test_only_an_administrator_can_list_lost_objects(tmp_path, no_process_stays):
    acl = "--acl=admin:minioadmin:minioadmin,writer:bob:bobs-secret"
    [node] = start_cluster(tmp_path, 1, acl)
    node.ask("PUT", "/bucket")
    node.ask("PUT", "/bucket/secret-name", BIG)
    next(node.data.glob(".cas/??/*.blob")).unlink()
    node.kill()
    node.start()
    node.wait(lambda ping: ping["lost_blocks"])
    status, body = node.ask("GET", "/_zs3/lost")
    assert (status, json.loads(body)["objects"][0]["key"]) == (200, "secret-name")
    for credential in None, ("writer", "bob", "bobs-secret"), ("admin", "minioadmin", "wrong"):
        status, body = node.ask("GET", "/_zs3/lost", credential=credential)
        assert status == 403 and b"secret-name" not in body
    for page in "ping", "peers":
        status, body = node.ask("GET", f"/_zs3/{page}", credential=None)
        assert status == 200 and b"secret-name" not in body


# --- Full disks ---


@pytest.fixture
def free(monkeypatch):
    """The free bytes of each node's disk of 1 GiB, by name. Other nodes have plenty."""
    sizes = {}

    def statvfs(path):
        available = sizes.get(path.parent.name, 1 << 29)
        return SimpleNamespace(f_bavail=available, f_blocks=1 << 30, f_frsize=1)

    monkeypatch.setattr(os, "statvfs", statvfs)
    return sizes


def write_blocks(cluster, count=20):
    for number in range(count):
        cluster.written[f"k{number}"] = f"{number} " * 3000
        assert cluster.put("a", f"k{number}", cluster.written[f"k{number}"])


HEADROOM = RESERVED_BYTES + (1 << 30) // 20


@pytest.mark.heavy
@pytest.mark.parametrize("space", [0, HEADROOM, HEADROOM + 1])
def test_the_blocks_of_a_full_node_go_to_other_nodes(cluster, free, space, caplog):
    add_node(cluster)
    assert cluster.run(60, lambda: copies(cluster) == {3: 3})
    before = len([*cluster.folder.glob("d/.cas/??/*.blob")])
    free["d"] = space
    write_blocks(cluster, 40)
    cluster.settle()
    cluster.run(60)
    is_full = space <= HEADROOM
    added = len([*cluster.folder.glob("d/.cas/??/*.blob")]) - before
    assert copies(cluster) == {3: 43} and (added <= 1) == is_full == row(cluster, "d")["full"]
    assert caplog.text.count("cannot be stored here") <= 1


def test_a_nearly_full_node_gets_blocks_if_no_other_node_can_take_them(cluster, free):
    free["c"] = RESERVED_BYTES + 1
    write_blocks(cluster)
    cluster.settle()
    assert copies(cluster) == {3: 23}


@pytest.mark.parametrize("extra", [0, 1])
def test_a_full_node_takes_uploads_while_it_has_room_for_their_metadata(cluster, free, extra):
    free["c"] = RESERVED_BYTES // 2 + extra
    assert cluster.put("c", "key", "x" * 5000) == bool(extra)


def test_too_few_nodes_with_space_are_reported_and_repaired_when_space_returns(
    cluster, free, caplog
):
    free["c"] = RESERVED_BYTES
    write_blocks(cluster)
    assert not cluster.ping("b")["complete"]
    cluster.run(120)
    ping = cluster.ping("b")
    assert ping["under_replicated_blocks"] == 20 and "Free space on c:9000" in ping["waiting"]
    assert caplog.text.count("cannot be stored here") <= 1
    del free["c"]
    cluster.settle()
    assert copies(cluster) == {3: 23}


def test_nodes_without_space_for_metadata_give_up_blocks_but_leave_two_copies(cluster, free):
    write_blocks(cluster)
    free.update(b=0, c=0)
    cluster.run(10)
    assert copies(cluster) == {2: 23} and not cluster.ping("a")["complete"]
    free.clear()
    cluster.settle()
    assert copies(cluster) == {3: 23} and "gave up copies" in str(cluster.ping("a")["problems"])


def test_a_full_node_keeps_a_block_whose_other_copies_are_corrupted(cluster, free):
    *others, own = files(cluster, cluster.written["a1"])
    for path in others:
        path.write_bytes(b"rot")
    free.update(a=RESERVED_BYTES, b=RESERVED_BYTES, c=0)
    cluster.run(10)
    assert own.read_text() == cluster.written["a1"]


def test_a_node_that_has_left_is_not_shown_as_full(cluster):
    cluster.restart("c", f"--forget={cluster.identity('c')}")
    assert cluster.run(60, lambda: "has left its cluster" in cluster.ping("c")["waiting"])
    own = row(cluster, "c", at="c")
    assert not (own["full"] or own["member"]) and "is full" not in str(cluster.ping("c"))


@pytest.fixture
def mount():
    """A function that mounts a tmpfs of some MiB at a new directory."""
    mounted = []

    def mount(path, size):
        path.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={size}m", "tmpfs", path]
        if sys.platform != "linux" or subprocess.run(command, check=False).returncode:
            pytest.skip("cannot mount a tmpfs")
        mounted.append(path)

    yield mount
    for path in filter(os.path.ismount, mounted):
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.heavy
def test_four_nodes_with_disks_of_different_sizes_keep_three_copies(
    tmp_path, mount, no_process_stays
):
    for number, size in enumerate((200, 120, 32, 110)):
        mount(tmp_path / str(number), size)
    nodes = start_cluster(tmp_path, 4, "--tombstone-grace=1h")
    nodes[0].ask("PUT", "/bucket")
    bodies = [os.urandom(4 << 20) for _ in range(16)]
    for number, body in enumerate(bodies):
        assert nodes[number % 4].ask("PUT", f"/bucket/{number}", body)[0] == 200

    def counts():
        return Counter(path.name for path in tmp_path.glob("*/.cas/??/*.blob")).values()

    for node in nodes:
        ping = node.wait(lambda ping: ping["complete"] and list(counts()) == [3] * 64)
        full = [row["address"] for row in ping["nodes"] if row["full"]]
        assert full == [f"127.0.0.1:{nodes[2].port}"]
    assert [nodes[2].ask("GET", f"/bucket/{number}")[1] for number in range(16)] == bodies


@pytest.mark.heavy
def test_a_node_whose_disk_is_unmounted_counts_as_offline_and_writes_nothing(
    tmp_path, mount, no_process_stays
):
    mount(tmp_path / "2", 64)
    nodes = start_cluster(tmp_path, 3, "--tombstone-grace=1h")
    nodes[0].ask("PUT", "/bucket")
    subprocess.run(["umount", "--lazy", nodes[2].data], check=True)
    assert nodes[0].ask("PUT", "/bucket/key", BIG)[0] == 200
    ping = nodes[0].wait(lambda ping: ping["under_replicated_blocks"] == 3)
    assert "was unmounted" in ping["problems"][0] and not [*nodes[2].data.iterdir()]


# --- The scrub ---


@pytest.mark.heavy
def test_the_scrub_waits_for_its_interval_and_reports_what_it_repaired(cluster):
    cluster.restart("c", "--scrub-interval=300s")
    finished = row(cluster, "c")["scrub"]["last_finished"]
    assert row(cluster, "c")["scrub"]["next_start"] == finished + 300
    path = files(cluster, cluster.written["a1"])[2]
    path.write_bytes(b"rot")
    cluster.run(finished + 295 - zs3_dist.time.time())
    assert path.read_bytes() == b"rot"
    cluster.run(10)
    scrub = row(cluster, "c")["scrub"]
    assert [scrub[f"{name}_blocks"] for name in ("checked", "corrupted", "repaired")] == [3, 1, 1]
    assert path.read_text() == cluster.written["a1"] and scrub["last_finished"] > finished


@pytest.mark.slow
def test_the_scrub_resumes_after_a_restart(cluster, monkeypatch):
    write_blocks(cluster)
    monkeypatch.setattr("zs3_tools.cluster.upkeep.scrub.SCRUB_STEP_BYTES", 1)
    verified = []

    def read_bytes(path, read=Path.read_bytes):
        if path.match("c/.cas/??/*.blob"):
            verified.append(path.stem)
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    cluster.restart("c", "--scrub-interval=1s")
    assert cluster.run(30, lambda: len(verified) >= 8)
    cluster.restart("c")
    scrub = row(cluster, "c")["scrub"]
    assert scrub["running"] and scrub["progress"] == zs3_dist.fraction(verified[-1])
    cluster.run(60)
    assert verified == sorted(path.stem for path in cluster.folder.glob("c/.cas/??/*.blob"))
    assert row(cluster, "c")["scrub"]["checked_blocks"] == 23


# --- The state of all nodes ---


def test_every_node_knows_the_state_of_all_nodes_without_asking(cluster, monkeypatch):
    cluster.run(10)
    monkeypatch.setattr(cluster, "reached", lambda *_: pytest.fail("a message was sent"))
    for store in cluster.stores.values():
        status = store.cluster_status()
        assert status["complete"] and status["ready"] and not status["problems"]
        assert (status["objects"], len(status["nodes"])) == (6, 3)
        assert not store.unready_reason() and not store.unreplicated_reason()
        for node in status["nodes"]:
            assert (node["state"], node["version"], node["blocks"]) == ("online", zs3.VERSION, 3)
            assert node["last_contact_seconds"] <= 4 and node["metadata"] == "ok"
            assert 0 < node["free_bytes"] <= node["total_bytes"]


def test_readiness_and_maintenance_follow_the_quorum(cluster):
    store = cluster.stores["a"]
    cluster.stop("c")
    cluster.run(5)
    assert not store.unready_reason() and "only 1 of 3" in store.maintenance_reason()
    status = store.cluster_status()
    assert "Node c:9000 is offline" in status["problems"][0] and not status["complete"]
    assert "If one more node fails" in status["problems"][1] and not row(cluster, "c")["complete"]
    cluster.stop("b")
    cluster.run(5)
    assert "no quorum" in store.unready_reason()
    cluster.start("b")
    assert cluster.run(10, lambda: not store.unready_reason())


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["returns", "is replaced", "is forgotten"])
def test_a_dropped_node_stays_listed(cluster, ending):
    gone = cluster.identity("c")
    cluster.stop("c")
    cluster.restart("a", "--tombstone-grace=20s")
    assert cluster.run(60, lambda: cluster.ping("b")["members"] == 2)
    cluster.restart("b")
    cluster.run(20)
    ping = cluster.ping("b")
    assert (row(cluster, "c", at="b")["state"], ping["missing_nodes"]) == ("dropped", 1)
    assert not ping["complete"] and "only 2 of 3 nodes" in str(ping["problems"])
    peers = cluster.stores["b"].nodes.peers()
    assert [(peer["member"], peer["silent"]) for peer in peers] == [(True, False), (False, True)]
    if ending == "is forgotten":
        cluster.restart("b", f"--forget={gone}")
    else:
        if ending == "is replaced":
            cluster.replace("c")
        cluster.start("c")
    cluster.settle()
    ping = cluster.ping("a")
    assert {node["state"] for node in ping["nodes"]} == {"online"}
    assert ("only 2 of 3 nodes" in str(ping["problems"])) == (ending == "is forgotten")


def test_a_node_that_cannot_apply_changes_makes_the_cluster_incomplete(cluster, monkeypatch):
    def fail(*entries):
        raise sqlite3.OperationalError("database or disk is full")

    assert cluster.put("a", "first", "x")
    [name, *_] = [name for name in "bc" if not cluster.stores[name].cluster.is_leader()]
    monkeypatch.setattr(cluster.stores[name].cluster.log, "commit", fail)
    assert cluster.put("a", "second", "x")
    cluster.run(30)
    assert f"Node {name}:9000 has not applied" in str(cluster.ping("a")["problems"])
    assert not cluster.ping("a")["complete"]


@pytest.mark.parametrize(("full", "is_explained"), [("a", True), ("b", True), ("c", False)])
def test_the_status_says_when_deletions_cannot_help_a_full_node(copies, full, is_explained):
    cluster = copies("---")
    cluster.free_bytes = {full: zs3_dist.RESERVED_BYTES}
    assert "frees no space" not in str(cluster.ping("a")["problems"])
    cluster.stop("c")
    assert ("frees no space" in str(cluster.ping("a")["problems"])) == is_explained
