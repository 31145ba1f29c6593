"""What the nodes do for `zs3 nodes remove`. commands/test_nodes_command.py runs the command."""

import re
import shutil
from types import SimpleNamespace

import pytest

import zs3_dist
from support.patches import patch_cluster
from tools.tests.cluster.machines import Wire
from tools.tests.cluster.removal_histories import History
from zs3 import S3Error
from zs3_dist import Room
from zs3_tools.cluster.database.set_aside import new_aside_directory, saved_files
from zs3_tools.commands import nodes


def refusal(cluster, asked, node, **query):
    """Return why a removal is refused, which must change nothing."""
    members = cluster.ping(asked)["members"]
    with pytest.raises(S3Error) as caught:
        cluster.remove_node(asked, node, **query)
    cluster.run(3)
    ping = cluster.ping(asked)
    assert ping["members"] == members
    assert not any(row["leaving"] for row in ping["nodes"] if row["address"] == node)
    return caught.value.message


def wait_until_left(cluster, name):
    assert cluster.run(300, lambda: name in cluster.stopped), cluster.describe()


def lose(cluster, name):
    cluster.stop(name)
    shutil.rmtree(cluster.folder / name)


# --- A running node ---


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("asked", ["n0", "n1"])
def test_a_running_node_hands_over_its_blocks_and_no_restart_undoes_that(sites, asked):
    cluster = sites("----")
    assert cluster.remove_node(asked, "n1:9000") == "leaving"
    cluster.launch("n1")
    wait_until_left(cluster, "n1")
    assert cluster.removal(asked, "GET", "n1:9000")["state"] == "left"
    assert all(holders == {"n0", "n2", "n3"} for holders in cluster.holders().values())
    cluster.launch("n1")
    cluster.run(30)
    assert cluster.ping("n0")["members"] == 3 and cluster.ping("n0")["complete"]
    assert "has left its cluster" in cluster.ping("n1")["waiting"]
    assert cluster.remove_node("n0", "n1:9000") == "left"


@pytest.mark.slow
def test_a_canceled_node_gets_its_blocks_back_and_stays_after_a_restart(sites):
    cluster = sites("----")
    before = cluster.holders()
    cluster.remove_node("n0", "n1:9000")
    assert cluster.run(60, lambda: not cluster.block_files("n1"))
    assert cluster.removal("n2", "DELETE", "n1:9000")["state"] == "member"
    cluster.settle()
    assert cluster.holders() == before
    cluster.launch("n1")
    assert not cluster.run(20, lambda: cluster.stopped)


def test_the_command_fails_if_another_admin_cancels_the_handover(sites, monkeypatch, capsys):
    cluster = sites("--")

    def removal(method, **query):
        if method == "GET":
            cluster.removal("n1", "DELETE", "n1:9000")
        return cluster.removal("n0", method, **query)

    connection = SimpleNamespace(status=lambda: {"cluster": cluster.ping("n0")}, removal=removal)
    monkeypatch.setattr(nodes, "AdminClient", lambda _: connection)
    assert nodes.main(["remove", "n1:9000", "--yes"]) == 1
    assert "has been canceled" in capsys.readouterr().err


def test_a_copy_of_a_leaving_node_joins_as_a_new_node_and_stays(sites):
    cluster = sites("--")
    cluster.remove_node("n0", "n1:9000", confirmed="true")
    cluster.stop("n1")
    cluster.replace("copy", cluster.copy("n1"))
    cluster.remove_id("copy")
    cluster.launch("n1")
    cluster.zones["copy"] = ""
    cluster.launch("copy")
    assert not cluster.ping("copy")["nodes"][0]["leaving"]
    wait_until_left(cluster, "n1")
    assert cluster.stopped == ["n1"] and cluster.ping("copy")["joined"]


def test_a_node_with_its_own_id_in_forget_says_how_to_cancel(sites):
    cluster = sites("--")
    cluster.launch("n1", f"--forget={cluster.ping('n1')['id']}")
    assert cluster.run(30, lambda: cluster.ping("n1")["ready"])
    with pytest.raises(S3Error, match="Restart it without that option"):
        cluster.removal("n0", "DELETE", "n1:9000")


@pytest.mark.slow
def test_an_option_forget_that_was_applied_stays_applied(sites, caplog):
    cluster = sites("---")
    option = f"--forget={cluster.ping('n2')['id']}"
    lose(cluster, "n2")
    cluster.launch("n1", option)
    cluster.settle()
    cluster.remove_node("n0", "n1:9000", confirmed="true")
    caplog.set_level("INFO", "zs3")
    cluster.launch("n1", option)
    assert "--forget was already applied" in caplog.text
    wait_until_left(cluster, "n1")


def test_fewer_than_three_nodes_need_a_confirmation_and_the_last_node_stays(sites):
    cluster = sites("--")
    assert "--yes" in refusal(cluster, "n0", "n1:9000")
    cluster.remove_node("n0", "n1:9000", confirmed="true")
    wait_until_left(cluster, "n1")
    lose(cluster, "n1")
    assert "only node" in refusal(cluster, "n0", "n0:9000", confirmed="true")
    assert cluster.objects("n0") == cluster.written


def stop_another(cluster, _):
    cluster.stop("n3")


def break_a_link(cluster, _):
    cluster.broken = {("n2", "n3"), ("n3", "n2")}
    cluster.run(15)


def remove_another(cluster, _):
    cluster.remove_node("n0", "n3:9000")


def fill_another(cluster, monkeypatch):
    monkeypatch.setattr(cluster.stores["n3"].cluster.blocks, "room", lambda: Room.NONE)


def save_files(cluster, _):
    new_aside_directory(cluster.folder / "n1/.index", "A merge has set it aside.")
    cluster.stores["n1"].cluster.audit.saved = saved_files(cluster.folder / "n1")


def lose_an_object(cluster, _):
    block = zs3_dist.block_hash(cluster.written["key0"].encode())
    for path in cluster.folder.glob(f"*/.cas/??/{block}.blob"):
        path.unlink()
    for name in [*cluster.stores]:
        cluster.launch(name)
    assert cluster.run(60, lambda: cluster.ping("n0")["lost_blocks"])


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        (stop_another, "start, repair or remove n3:9000"),
        (break_a_link, "cannot reach"),
        (remove_another, "n3:9000 is leaving"),
        (fill_another, "Free space, or add a node"),
        (save_files, "saved files"),
        (lose_an_object, "zs3 verify"),
    ],
)
def test_a_handover_that_could_not_finish_does_not_begin(sites, monkeypatch, cause, advice):
    cluster = sites("----")
    cause(cluster, monkeypatch)
    assert advice in refusal(cluster, "n0", "n1:9000")


@pytest.mark.heavy
def test_a_node_that_dies_during_a_handover_can_be_removed_so_that_it_finishes(sites):
    cluster = sites("-----")
    cluster.remove_node("n0", "n1:9000")
    lose(cluster, "n2")
    assert not cluster.run(30, lambda: cluster.stopped)
    assert "remove n2:9000" in cluster.removal("n0", "GET", "n1:9000")["waiting"]
    assert cluster.remove_node("n0", "n2:9000") == "removed"
    wait_until_left(cluster, "n1")
    assert all(holders == {"n0", "n3", "n4"} for holders in cluster.holders().values())


# --- A silent node ---


@pytest.mark.slow
def test_the_advice_for_a_dead_node_gives_its_vote_to_its_replacement(sites):
    cluster = sites("---")
    lose(cluster, "n2")
    cluster.zones["new"] = ""
    cluster.launch("new")
    assert cluster.run(30, lambda: "nodes remove" in cluster.stores["new"].unreplicated_reason())
    [node] = re.findall(r"`zs3 nodes remove (\w+)`", cluster.stores["new"].unreplicated_reason())
    assert cluster.remove_node("new", node) == "removed"
    cluster.settle()
    assert cluster.voters() == "---"
    assert cluster.objects("new") == cluster.written


def test_a_node_that_is_only_restarting_is_not_taken_for_dead(sites):
    cluster = sites("---")
    cluster.stop("n2")
    cluster.run(3)
    assert cluster.removal("n0", "PUT", "n2:9000")["state"] == "checking"
    assert cluster.ping("n0")["members"] == 3


@pytest.mark.parametrize("layout", ["--", "---"])
def test_without_a_quorum_the_refusal_has_an_option_forget_that_works(sites, layout):
    cluster = sites(layout)
    lost = sorted(cluster.ping(name)["id"] for name in cluster.stores if name != "n0")
    for name in cluster.stores.keys() - {"n0"}:
        lose(cluster, name)
    [option] = re.findall(r"--forget=[\w,]+", refusal(cluster, "n0", "n1:9000"))
    assert option == f"--forget={','.join(lost)}"
    cluster.launch("n0", option)
    assert cluster.run(60, lambda: cluster.ping("n0")["members"] == 1)


@pytest.mark.slow
def test_a_node_that_is_cut_off_cannot_remove_the_others(sites):
    cluster = sites("---")
    cluster.apart = {"n0"}
    cluster.run(15)
    assert "no quorum" in refusal(cluster, "n0", "n1:9000")
    cluster.apart = set()
    cluster.settle()


def test_a_node_that_another_member_reaches_is_not_removed(sites):
    cluster = sites("---")
    cluster.broken = {("n0", "n2"), ("n2", "n0")}
    assert "responds to n1:9000" in refusal(cluster, "n0", "n2:9000")


def test_a_node_that_rejects_the_messages_is_not_taken_for_dead(sites, monkeypatch):
    cluster = sites("---")
    cluster.stop("n2")
    deliver = Wire.deliver

    def deliver_or_reject(wire, question, to):  # as a much older or newer release would
        return zs3_dist.Reply(400) if to.address == "n2:9000" else deliver(wire, question, to)

    monkeypatch.setattr(Wire, "deliver", deliver_or_reject)
    assert "cannot talk to it" in refusal(cluster, "n0", "n2:9000")


@pytest.mark.parametrize("search_seconds", [-1, 60])
def test_a_node_with_the_only_copy_of_a_block_is_not_removed(sites, monkeypatch, search_seconds):
    cluster = sites("---", "--replicas=1")
    last = max(cluster.written, key=lambda key: zs3_dist.block_hash(cluster.written[key].encode()))
    [holder] = cluster.holders()[last]
    for key, holders in cluster.holders().items():
        if holder in holders and key != last:
            cluster.delete("n0", key)
    identity = cluster.ping(holder)["id"]
    cluster.stop(holder)
    asked = next(iter(cluster.stores))
    monkeypatch.setattr(zs3_dist, "BATCH", 4)
    patch_cluster(monkeypatch, "SEARCH_SECONDS", search_seconds)
    message = refusal(cluster, asked, f"{holder}:9000")
    assert f"such as bucket/{last}." in message and f"--forget={identity}" in message
    cluster.delete(asked, last)
    assert cluster.remove_node(asked, f"{holder}:9000") == "removed"


@pytest.mark.slow
def test_a_dropped_node_is_taken_off_the_status(sites):
    cluster = sites("----", "--tombstone-grace=5")
    lose(cluster, "n3")
    assert cluster.run(60, lambda: "was dropped after a long time" in str(cluster.ping("n0")))
    [node] = re.findall(r"`zs3 nodes remove (\w+)`", str(cluster.ping("n0")["problems"]))
    assert cluster.remove_node("n0", node) == "removed"
    cluster.settle()
    assert [len(cluster.ping(name)["nodes"]) for name in cluster.stores] == [3, 3, 3]


def test_only_a_whole_address_or_eight_digits_name_a_node(sites):
    cluster = sites("--")
    identity = cluster.ping("n1")["id"]
    for name in "", "n1", "n1:900", "n9:9000", identity[:7], f"{identity}0", "0" * 8:
        assert "No node has that" in refusal(cluster, "n0", name, confirmed="true")
    for name in "N1:9000", identity[:8].upper(), identity:
        assert cluster.removal("n0", "GET", name)["id"] == identity


def test_an_address_that_two_members_have_had_names_neither(sites):
    cluster = sites("---")
    moved, dead = (cluster.ping(name)["id"] for name in ("n1", "n2"))
    lose(cluster, "n2")
    cluster.stop("n1")
    (cluster.folder / "n1").rename(cluster.folder / "n2")
    cluster.launch("n2")
    cluster.run(15)
    message = refusal(cluster, "n0", "n2:9000", confirmed="true")
    assert "Several nodes match" in message and moved in message and dead in message
    assert cluster.remove_node("n0", dead) == "removed"
    assert cluster.objects("n2") == cluster.written


# --- Generated histories ---


@pytest.mark.parametrize(
    ("seed", "steps"),
    [
        pytest.param(0, 12, marks=pytest.mark.slow),
        *(pytest.param(seed, 40, marks=pytest.mark.heavy) for seed in range(1, 13)),
    ],
)
def test_no_history_of_removals_and_faults_loses_an_object(monkeypatch, seed, steps):
    history = History(monkeypatch, seed)
    try:
        history.live(steps)
        assert history.counts["departures"] + history.counts["removed"], "\n".join(history.story)
    finally:
        history.close()
