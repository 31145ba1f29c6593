"""Members of a cluster that join, fail, leave and return, and their blocks, as operators and
clients see them. test_losses.py has the losses of several nodes."""

import contextlib
import json
import random
import shutil
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import zs3
from cluster import Client, wait_until
from cluster import Cluster as Processes
from support.patches import patch_cluster
from support.stores import raises, stored
from tools.tests.cluster.machines import Cluster, Machines, start
from zs3 import S3Error
from zs3_tools.cluster.status.overview import FORGET_ADVICE_SECONDS


def restart_all(cluster: Cluster, *flags: str) -> None:
    for name in "abc":
        cluster.restart(name, *flags)
        cluster.settle()


@pytest.mark.heavy
@pytest.mark.parametrize(("flag", "logged"), [
    ("--bootstrap=gone:9000", "gone:9000"),
    ("--advertise=elsewhere:9000", "cannot reach itself at elsewhere:9000: check --advertise"),
])  # fmt: skip
def test_a_new_node_with_a_wrong_address_names_it_and_does_not_join(
    cluster: Cluster, flag: str, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    start(cluster, "d", "--bootstrap=a:9000", flag)
    cluster.run(60)
    assert logged in caplog.text
    assert not cluster.ping("d")["joined"] and cluster.ping("a")["members"] == 3
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    cluster.settle()


@pytest.mark.heavy
def test_all_nodes_take_writes_while_one_joins(cluster: Cluster) -> None:
    start(cluster, "d", "--bootstrap=a:9000")
    for _ in range(20):
        cluster.run(1)
        cluster.write(*"abcd")
    assert len(cluster.written) == 6 + 20 * 8
    cluster.settle()


def test_a_new_node_that_dies_is_removed_while_another_node_is_dead(cluster: Cluster) -> None:
    cluster.stop("c")
    start(cluster, "d", "--bootstrap=a:9000")
    assert cluster.run(30, lambda: cluster.ping("a")["members"] == 4)
    cluster.stop("d")
    assert cluster.run(30, lambda: cluster.ping("a")["members"] == 3)
    cluster.start("c")
    cluster.settle()


@pytest.mark.heavy
@pytest.mark.parametrize("other", ["d", "de"])
def test_two_clusters_that_meet_stay_separate(
    cluster: Cluster, other: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A node of the first has the address of the second in --bootstrap."""
    start(cluster, "d")
    assert cluster.run(30, lambda: cluster.put("d", "a0", "other"))
    for name in other[1:]:
        start(cluster, name, "--bootstrap=d:9000")
        assert cluster.run(60, lambda: cluster.ping("d")["members"] == 2)
    cluster.stop("a")
    start(cluster, "a", "--bootstrap=b:9000,d:9000")
    cluster.run(120)
    assert [cluster.ping(name)["members"] for name in "abcd"] == [3, 3, 3, len(other)]
    assert cluster.objects("a") == cluster.written and cluster.objects("d") == {"a0": "other"}
    assert "another cluster has the same secret" in caplog.text


@pytest.mark.heavy
def test_a_node_that_responds_within_ten_seconds_is_not_forgotten(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    name, cluster.apart = cluster.identity("c"), {"c"}
    cluster.restart("a", f"--forget={name}")
    cluster.run(5)
    cluster.apart = set()
    cluster.run(60)
    assert f"--forget: node {name} is responding; stop it" in caplog.text
    cluster.settle()


@pytest.mark.heavy
def test_forget_applies_to_one_start_only(cluster: Cluster) -> None:
    """It can stay in the command. After a start without it, it is a new order."""
    order = f"--forget={cluster.identity('c')}"
    for flags, count in (([order], 2), ([order], 3), ([], 3), ([order], 2)):
        cluster.stop("c")
        cluster.restart("a", *flags)
        cluster.run(60)
        assert cluster.ping("a")["members"] == count
        cluster.start("c")
        cluster.settle()


@pytest.mark.heavy
def test_a_node_stays_a_member_if_only_one_peer_cannot_reach_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    restart_all(cluster, "--tombstone-grace=60s")
    reached, cut = cluster.reached, {"a:9000", "c:9000"}
    monkeypatch.setattr(cluster, "reached", lambda *at: None if {*at} == cut else reached(*at))
    for _ in range(20):
        cluster.run(10)
        cluster.write("b")
    assert len(cluster.written) == 6 + 20 * 2 and cluster.ping("b")["members"] == 3


@pytest.mark.heavy
def test_the_error_names_the_missing_node_that_still_has_its_disk(cluster: Cluster) -> None:
    """The other one has lost its disk, and runs."""
    order = "--forget=" + ",".join(sorted(map(cluster.identity, "ab")))
    for name in "ab":
        cluster.stop(name)
    cluster.replace("a")
    cluster.start("a")
    cluster.run(FORGET_ADVICE_SECONDS + 10)
    for text in (cluster.ping(name)["waiting"] for name in "ac"):
        assert "b:9000" in text and "a:9000" not in text and order in text
    cluster.start("b")
    cluster.settle()


def test_disks_replaced_one_after_another_lose_nothing(cluster: Cluster) -> None:
    """The next one when the cluster is complete."""
    for name, other in ("ab", "bc", "ca"):
        cluster.stop(name)
        cluster.replace(name)
        cluster.write(other)
        cluster.start(name)
        assert cluster.run(300, cluster.whole)
    cluster.settle()


def test_a_node_gets_its_old_id_back_when_its_disk_is_mounted_again(cluster: Cluster) -> None:
    identity, own, unmounted = cluster.identity("c"), cluster.folder / "c", cluster.folder / "disk"
    cluster.stop("c")
    own.rename(unmounted)
    cluster.start("c")
    cluster.settle()
    cluster.delete("a", "a0")
    del cluster.written["a0"]
    cluster.stop("c")
    cluster.replace("c")
    unmounted.rename(own)
    cluster.start("c")
    cluster.settle()
    assert cluster.identity("c") == identity


@pytest.mark.heavy
@pytest.mark.parametrize("order", ["abc", "cba", "bca"])
def test_after_all_nodes_were_reverted_they_have_what_any_of_them_has(
    cluster: Cluster, order: str
) -> None:
    """To copies that are minutes apart. Later changes stay."""
    copies: dict[str, Path] = {}
    for name in "abc":
        copies[name], expected = cluster.copy(name), dict(cluster.written)
        cluster.write("c")
        cluster.run(60)
    for name in "abc":
        cluster.stop(name)
        cluster.replace(name, copies[name])
    for name in order:
        cluster.start(name)
    cluster.written = expected
    cluster.settle()
    cluster.write("a")
    cluster.delete("b", "b2")
    del cluster.written["b2"]
    cluster.settle()


@pytest.mark.heavy
@pytest.mark.parametrize("flags", [[], ["--no-fsync"]])
def test_two_nodes_that_lost_power_wait_for_the_third_unless_with_fsync(
    cluster: Cluster, flags: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or until an operator says that it is lost."""
    restart_all(cluster, *flags)
    order, read = f"--forget={cluster.identity('c')}", Path.read_text
    folders = [cluster.folder / name / ".index" for name in "ab"]
    for folder in folders:  # as they are when the power fails: nothing was closed
        shutil.copytree(folder, f"{folder}-copy")
    for name in "abc":
        cluster.stop(name)
    monkeypatch.setattr(
        Path, "read_text", lambda at, **more: "2" if at.name == "boot_id" else read(at, **more)
    )
    for name, folder in zip("ab", folders, strict=True):
        shutil.rmtree(folder)
        Path(f"{folder}-copy").rename(folder)
        cluster.start(name, *flags)
    cluster.run(60)
    if flags:
        cluster.run(FORGET_ADVICE_SECONDS)
        assert all(order in cluster.ping(name)["waiting"] for name in "ab")
        with raises("SlowDown"):
            cluster.objects("a")
        cluster.restart("a", order)
        cluster.settle()
    cluster.write("a", "b")
    assert len(cluster.written) == 10 and cluster.objects("b") == cluster.written


def copies(cluster: Cluster) -> list[int]:
    """The number of nodes that have each block."""
    return [*Counter(path.name for path in cluster.folder.glob("*/.cas/??/*.blob")).values()]


@pytest.mark.slow
def test_after_the_loss_of_a_node_each_block_has_three_copies_again(cluster: Cluster) -> None:
    start(cluster, "d", "--bootstrap=a:9000")
    cluster.settle()
    cluster.write(*"abcd" * 3)
    assert cluster.run(600, lambda: copies(cluster) == [3] * 15)
    order = f"--forget={cluster.identity('c')}"
    cluster.stop("c")
    cluster.replace("c")
    cluster.restart("a", order)
    assert cluster.run(600, lambda: copies(cluster) == [3] * 15)


@pytest.mark.heavy
def test_unused_blocks_are_deleted_only_while_all_nodes_respond(cluster: Cluster) -> None:
    restart_all(cluster, "--gc-grace=1s")
    cluster.stop("c")
    cluster.run(30)
    for key in [*cluster.written]:
        cluster.delete("a", key)
    cluster.run(300)
    assert copies(cluster) == [3] * 3
    cluster.start("c", "--gc-grace=1s")
    assert cluster.run(300, lambda: not copies(cluster))


def test_a_full_disk_takes_deletions_but_no_objects(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last RESERVED_BYTES are for deletions: without them, nothing could make room."""
    patch_cluster(monkeypatch, "RESERVED_BYTES", 1 << 60)
    for size in (5000, 1):
        with raises("InsufficientStorage"):
            stored(cluster.stores["a"], b"x" * size)
    cluster.delete("a", "a0")
    assert "a0" not in cluster.objects("b")
    assert cluster.ping("a")["waiting"] == "The disk of a:9000 is full."


@pytest.mark.heavy
def test_an_idle_cluster_is_quiet_however_many_nodes_and_blocks_it_has(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with contextlib.closing(Machines(monkeypatch, 1)) as cluster:
        for name in "abcdefghi":
            cluster.start(name, *["--bootstrap=a:9000"] * (name > "a"))
            assert cluster.run(60, lambda name=name: cluster.ping(name)["joined"])
        assert all(cluster.put("a", f"{number}", f"{number}" * 5000) for number in range(50))
        assert cluster.run(600, cluster.whole)
        cluster.run(60)  # a new disk asks for fresh reports until one round after it is filled
        sent, reached = [], cluster.reached
        monkeypatch.setattr(cluster, "reached", lambda *ends: sent.append(ends) or reached(*ends))
        cluster.run(300)
        assert len(sent) / 9 / 5 <= 12  # messages of each node in a minute


@pytest.mark.heavy
def test_a_node_that_was_offline_gets_all_versions_of_a_key(cluster: Cluster) -> None:
    """Their content is inline, since it has less than 4 KiB."""
    cluster.stop("c")
    cluster.run(30)
    cluster.stores["a"].versions.set_state("bucket", zs3.ENABLED)
    ids = [stored(cluster.stores[name], b"x" * 4000).headers[zs3.VERSION_ID] for name in "ab" * 20]
    cluster.start("c")
    assert cluster.run(300, cluster.whole)
    cluster.stop("a")
    cluster.run(30)
    versions = cluster.stores["c"].versions
    assert [version.id for version in versions.scan("bucket", "k", "k", "", "")] == ids[::-1]
    for deleted in ids[1::2]:
        versions.select("bucket", "k", deleted).delete_object("bucket", "k", zs3.NO_CONDITION)
    assert [version.id for version in versions.scan("bucket", "k", "k", "", "")] == ids[-2::-2]


@pytest.mark.heavy
def test_a_node_with_a_wrong_clock_says_so_and_deletes_no_upload() -> None:
    with Processes(3) as cluster:
        wrong, client = cluster.nodes[0], Client(cluster.nodes[1])
        client.retry("PUT", "/bucket")
        client.retry("POST", "/bucket/k", query={"uploads": ""})
        wrong.skew = 1200
        wrong.kill()
        wrong.start("--upload-expiry=1s")
        assert wait_until(lambda: "clock differs from the other nodes" in wrong.log.read_text(), 60)
        time.sleep(2)
        pings = [Client(node).retry("GET", "/_zs3/ping").body for node in cluster.nodes]
        assert [json.loads(ping)["clock_is_wrong"] for ping in pings] == [True, False, False]
        assert client.retry("GET", "/bucket", query={"uploads": ""}).texts("UploadId")


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(2))
def test_no_response_is_wrong_while_nodes_fail_one_at_a_time(cluster: Cluster, seed: int) -> None:
    """A 503 may take effect until the next change of its key. The text "" is that of no object."""
    pick, possible = random.Random(seed), {key: {text} for key, text in cluster.written.items()}

    def read(name: str) -> None:
        found = cluster.objects(name)
        assert all(found.get(key, "") in texts for key, texts in possible.items())
        assert found.keys() <= possible.keys()

    for number in range(80):
        cluster.run(pick.choice([0, 1, 20]))
        at, key, event = pick.choice([*cluster.stores]), pick.choice([*possible]), pick.random()
        if event < 0.1:
            cluster.apart = pick.choice([{at}, set()])
        elif event < 0.2 and len(cluster.stores) == 3:
            is_replaced = cluster.whole() and pick.random() < 0.3
            cluster.stop(at)
            if is_replaced:
                cluster.replace(at)
        elif event < 0.4:
            for name in {*"abc"} - {*cluster.stores}:
                cluster.start(name, "--gc-grace=1s", "--tombstone-grace=60s")
        elif event < 0.7:
            text = pick.choice(["", f"{number}", f"{number}" * 5000, "shared block" * 500])
            is_done = False
            with contextlib.suppress(S3Error):
                is_done = cluster.put(at, key, text) if text else not cluster.delete(at, key)
            possible[key] = {text} if is_done else {text, *possible[key]}
        else:
            with contextlib.suppress(S3Error):
                read(at)
    cluster.apart = set()
    for name in {*"abc"} - {*cluster.stores}:
        cluster.start(name)
    assert cluster.run(300, cluster.whole)
    read(pick.choice("abc"))


def test_an_empty_cluster_starts_over_if_its_only_voter_loses_its_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """There is no bucket yet, so nothing is lost."""
    with contextlib.closing(Machines(monkeypatch, 1)) as machines:
        machines.start("a")
        assert machines.run(30, lambda: machines.ping("a")["joined"])
        machines.start("b", "--bootstrap=a:9000")
        jobs = machines.jobs["b"]
        machines.jobs["b"] = [job for job in jobs if job[1].__name__ == "join"]
        assert machines.run(30, lambda: machines.ping("b")["members"] == 2)
        machines.jobs["b"] = jobs
        machines.stop("a")
        machines.replace("a")
        machines.start("a")
        machines.start("c", "--bootstrap=a:9000,b:9000")
        assert machines.run(300, machines.whole), [*map(machines.ping, "abc")]


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "abc"])
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.heavy_after_first
def test_a_backup_from_a_single_node_cluster_brings_no_old_value_back(
    monkeypatch: pytest.MonkeyPatch, names: str, writes: bool
) -> None:
    """It does not know the others. Its previous object is under another key."""
    with contextlib.closing(Cluster(monkeypatch, count=1)) as cluster:
        cluster.stop("a")
        copy = cluster.copy("a")
        for name in names:
            cluster.start(name)
            cluster.settle()
        assert cluster.put("b", "a0", "newer")
        cluster.written["a0"] = "newer"
        cluster.stop("a")
        cluster.replace("a", copy)
        cluster.start("a")
        if writes:
            assert cluster.run(30, lambda: cluster.put("a", "own", "x"))
            cluster.written["own"] = "x"
        cluster.run(60)
        found = cluster.objects("b").items()
        cluster.written |= {key: text for key, text in found if ".conflict-" in key}
        cluster.settle()


def test_a_new_node_can_forget_one_of_two_members(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(Cluster(monkeypatch, count=2)) as cluster:
        gone = cluster.identity("b")
        cluster.stop("b")
        start(cluster, "c", "--bootstrap=a:9000", f"--forget={gone}")
        cluster.settle()


def test_when_two_members_forget_the_same_node_the_slower_member_logs_no_error(cluster, caplog):
    """This also happens when several members take over the --forget of a new node."""
    gone = cluster.identity("c")
    cluster.stop("c")
    for name in "ab":
        cluster.restart(name, f"--forget={gone}")
        cluster.run(5)
    cluster.run(60)
    assert f"node {gone} was removed from the cluster" in caplog.text
    assert f"--forget: {gone} has already been removed from the cluster" in caplog.text
    assert "is not a member" not in caplog.text


def test_forgetting_a_node_that_was_never_a_member_logs_its_id(cluster, caplog):
    stranger = "1" * 40
    cluster.restart("a", f"--forget={stranger}")
    cluster.run(30)
    assert f"--forget: {stranger} is not a member of this cluster" in caplog.text


def test_without_a_quorum_a_mistyped_id_next_to_a_correct_id_is_logged_once(cluster, caplog):
    lost = [cluster.identity(name) for name in "bc"]
    mistyped = "2" * 40
    for name in "bc":
        cluster.stop(name)
    cluster.restart("a", f"--forget={lost[0]},{mistyped}")
    cluster.run(60)
    assert caplog.text.count("is not a member") == 1
    assert f"--forget: {mistyped} is not a member of this cluster" in caplog.text
    cluster.restart("a", f"--forget={','.join(lost)}")
    assert cluster.run(60, lambda: cluster.ping("a")["members"] == 1)


def test_forget_with_a_short_id_says_where_to_find_the_full_id(cluster):
    short = cluster.identity("c")[:8]
    with pytest.raises(SystemExit, match=f"40 hex digits .*zs3 nodes --json.* not {short}"):
        cluster.restart("a", f"--forget={short}")


def test_the_only_node_does_not_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(Cluster(monkeypatch, count=1)) as cluster:
        cluster.restart("a", f"--forget={cluster.identity('a')}")
        cluster.run(30)
        cluster.write("a")
        assert len(cluster.written) == 4
        cluster.settle()


def test_a_node_that_leaves_while_it_looks_for_others_does_not_join_again(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its --bootstrap names a machine that is off, so that takes long."""
    own = cluster.identity("c")
    cluster.stop("c")
    start(cluster, "c", "--bootstrap=0.off:9000,a:9000", f"--forget={own}")
    jobs = {job.__name__: job for _, job, _ in cluster.jobs["c"]}
    reached = cluster.reached

    def reach(sender: str, address: str) -> Any:
        if (sender, address) == ("c:9000", "0.off:9000") and cluster.ping("a")["members"] == 3:
            jobs["depart"]()
            cluster.objects("a")  # so that this node knows it, too
        return reached(sender, address)

    monkeypatch.setattr(cluster, "reached", reach)
    cluster.run(30)
    assert cluster.ping("a")["members"] == 2
    assert "has left its cluster" in cluster.ping("c")["waiting"]
