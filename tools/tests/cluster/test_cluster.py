"""Clusters of real processes."""

import contextlib
import json
import re
import shutil
import signal
import socket
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zs3_dist
from ports import reserve_port
from support.nodes import BIG, Process, start_cluster
from support.patches import patch_cluster
from support.processes import pause
from support.servers import CHANGED, QUICK_KEY, program, wait_until
from zs3_tools.cluster.encryption import KeyTransport
from zs3_tools.cluster.membership.discovery import interface_of
from zs3_tools.cluster.membership.own_address import advertised
from zs3_tools.cluster.node_id import node_id as id_of_directory
from zs3_tools.program.arguments import parse_arguments

pytestmark = pytest.mark.usefixtures("no_process_stays")


@pytest.mark.heavy
def test_a_cluster_whose_nodes_all_have_new_addresses_reunites(
    tmp_path: Path,
) -> None:
    nodes = start_cluster(tmp_path, 3)
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    assert nodes[0].ask("PUT", "/bucket/k", BIG)[0] == 200
    nodes[0].wait(lambda ping: ping["complete"])
    blocks = sorted(tmp_path.glob("*/.cas/??/*.blob"))
    for node in nodes:
        node.kill()
    for node in nodes:
        node.port = reserve_port()
    addresses = ",".join(f"127.0.0.1:{node.port}" for node in nodes)
    for node in nodes:
        node.join = [f"--bootstrap={addresses}"]
        node.start()
    for node in nodes:
        node.members(3)
    for node in nodes:
        assert node.ask("GET", "/bucket/k") == (200, BIG)
    assert sorted(tmp_path.glob("*/.cas/??/*.blob")) == blocks


@pytest.mark.heavy
def test_a_write_on_any_node_is_read_and_listed_on_every_node_at_once(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 3)
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    for number, node in enumerate(nodes):
        assert node.ask("PUT", f"/bucket/{number}", BIG[number:])[0] == 200
        for other in nodes:
            assert other.ask("GET", f"/bucket/{number}") == (200, BIG[number:])
            assert f"<Key>{number}</Key>".encode() in other.ask("GET", "/bucket?list-type=2")[1]
    block = zs3_dist.block_hash(BIG[: 1 << 20])
    for node in nodes:
        assert len(json.loads(node.ask("GET", f"/_zs3/providers/{block}")[1])["providers"]) == 3
    assert not [path for node in nodes for path in node.data.glob(".cas/*.tmp")]


@pytest.mark.slow
def test_ping_and_peers_name_each_node_by_its_id_host_and_port(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 2)
    peers = json.loads(nodes[0].ask("GET", "/_zs3/peers")[1])["peers"]
    assert [(peer["id"], peer["addr"], peer["port"], peer["address"]) for peer in peers] == [
        (nodes[1].ping()["id"], "127.0.0.1", nodes[1].port, f"127.0.0.1:{nodes[1].port}")
    ]


@pytest.mark.heavy
def test_a_hung_node_and_a_dead_node_each_delay_requests_only_once(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 3)
    nodes[0].ask("PUT", "/bucket")
    for spoil in (lambda: pause(nodes[2].process), nodes[2].kill):
        spoil()
        began = time.monotonic()
        for number in range(20):
            assert nodes[0].ask("PUT", f"/bucket/{number}", BIG[: 20_000 + number])[0] == 200
            assert nodes[1].ask("GET", f"/bucket/{number}")[0] == 200
        assert time.monotonic() - began < 10
        nodes[2].process.send_signal(signal.SIGCONT)


@pytest.mark.heavy
def test_with_one_of_two_nodes_offline_reads_work_and_writes_say_what_to_do(tmp_path: Path) -> None:
    first, second = start_cluster(tmp_path, 2)
    first.ask("PUT", "/bucket")
    for node in (first, second):
        assert node.ask("PUT", f"/bucket/{node.port}", BIG)[0] == 200
    node_id = first.ping()["node"]
    first.kill()
    for port in (first.port, second.port):
        assert second.ask("GET", f"/bucket/{port}") == (200, BIG)
    status, text = second.ask("PUT", "/bucket/more", b"x")
    assert status == 503
    assert f"127.0.0.1:{first.port} ({node_id})".encode() in text
    assert b"--forget" not in text  # it is suggested only after minutes
    second.kill()
    second.start(f"--forget={node_id}")
    second.members(1)
    assert second.ask("PUT", "/bucket/more", b"x")[0] == 200
    assert second.ask("DELETE", f"/bucket/{first.port}")[0] == 204
    first.join = [f"--bootstrap=127.0.0.1:{second.port}"]
    first.start()
    first.wait(lambda ping: ping["epoch"] == second.ping()["epoch"])
    first.members(2)
    assert first.ask("GET", f"/bucket/{first.port}")[0] == 404  # as in the other's cluster
    assert first.ask("GET", "/bucket/more") == (200, b"x")


@pytest.mark.slow
def test_nodes_started_in_one_working_directory_get_separate_data_directories(
    tmp_path: Path,
) -> None:
    first = Process(tmp_path / "log", cwd=tmp_path)
    first.members(1)
    second = Process(tmp_path / "log", bootstrap=first, cwd=tmp_path)
    second.members(2)
    for node in (first, second):
        folder = tmp_path / f"data-{node.port}"
        assert (folder / ".node_id").read_text().strip() == node.ping()["node"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "flag",
    ["--bootstrap=here", "--bootstrap=a:1,b:0", "--advertise=here", "--advertise=a:65536",
     "--advertise=a b:1", "--forget=abc", f"--forget={'g' * 40}"],
)  # fmt: skip
def test_an_invalid_address_or_node_id_gets_a_clear_error(tmp_path: Path, flag: str) -> None:
    node = Process(tmp_path / "data", flag)
    assert node.process.wait(30) == 1
    node.kill()  # waits for the end of the log
    last = node.lines[-1]
    assert last.startswith(f"zs3: {flag.partition('=')[0]} takes ")


@pytest.mark.parametrize("junk", [b"", b"zz\n", b"\xff"])
def test_a_corrupted_node_id_is_restored_from_the_database(tmp_path: Path, junk: bytes) -> None:
    (tmp_path / ".index").mkdir()
    log = zs3_dist.Log(str(tmp_path / ".index/records.db"))
    log.set_meta("node", f"{7:040x}")
    log.close()
    (tmp_path / ".node_id").write_bytes(junk)
    assert id_of_directory(tmp_path, "sim:1") == (7, True)
    assert (tmp_path / ".node_id").read_text() == f"{7:040x}\n"


@pytest.mark.parametrize(
    ("host", "interface"),
    [("127.0.0.1", "127.0.0.1"), ("localhost", "127.0.0.1"), ("192.0.2.7", "0.0.0.0"),
     ("a..b", "0.0.0.0")],
)  # fmt: skip
def test_the_kernel_chooses_the_interface_if_the_address_is_not_local(
    host: str, interface: str
) -> None:
    assert interface_of(host) == interface


def test_without_a_network_the_log_suggests_advertise(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    patch_cluster(monkeypatch, "DISCOVERY_GROUP", ("256.0.0.1", 9083))
    arguments = parse_arguments(["--distributed", "--host=0.0.0.0", "--port=9000"])
    assert advertised(arguments) == "127.0.0.1:9000"
    assert "set --advertise" in caplog.text


@pytest.mark.heavy
def test_nodes_with_the_same_bootstrap_list_create_one_cluster(tmp_path: Path) -> None:
    nodes = [Process(tmp_path / str(number)) for number in range(3)]
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data, ignore_errors=True)  # it may not have come so far
    listed = ",".join(f"localhost:{node.port}" for node in nodes)  # they call themselves 127.0.0.1
    for node in nodes:
        node.join = [f"--bootstrap={listed}"]
        node.start()
    for node in nodes:
        node.members(3)


@pytest.mark.slow
def test_the_state_of_a_node_that_waits_for_its_cluster_is_shown_at_once(tmp_path: Path) -> None:
    node = Process(tmp_path / "0", "--bootstrap=127.0.0.1:1")
    node.wait(lambda ping: not ping["joined"])
    began = time.monotonic()
    assert not node.ping()["joined"] and time.monotonic() - began < 4
    assert node.ask("GET", "/bucket/key")[0] == 503  # waits once, not again for a version id
    assert time.monotonic() - began < 2 * zs3_dist.JOIN_WAIT_SECONDS


@pytest.mark.heavy
def test_a_node_that_started_alone_joins_when_it_gets_bootstrap(tmp_path: Path) -> None:
    """Of two without a bucket, the one that gives itself up may not know the other's address."""
    nodes = [Process(tmp_path / str(number)) for number in range(2)]
    for node in nodes:
        node.members(1)
    first, last = sorted(nodes, key=lambda node: node.ping()["node"])
    first.kill()
    first.join = [f"--bootstrap=127.0.0.1:{last.port}"]
    first.start()
    for node in nodes:
        node.members(2)


@pytest.mark.heavy
def test_a_cluster_that_joins_another_brings_its_versions(tmp_path: Path) -> None:
    nodes = [Process(tmp_path / str(number)) for number in range(2)]
    enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    for node in nodes:
        node.members(1)
        assert node.ask("PUT", "/bucket")[0] == 200
    first, last = sorted(nodes, key=lambda node: node.ping()["node"])
    assert first.ask("PUT", "/bucket?versioning", enabled)[0] == 200
    for size in (1, 5000, 2):
        assert first.ask("PUT", "/bucket/k", b"x" * size)[0] == 200
    assert first.ask("DELETE", "/bucket/k")[0] == 204
    assert last.ask("PUT", "/bucket/other", b"x")[0] == 200
    first.kill()
    first.join = [f"--bootstrap=127.0.0.1:{last.port}"]
    first.start()
    for node in nodes:
        node.members(2)
    for node in nodes:
        assert node.ask("GET", "/bucket/k")[0] == 404
        listed = node.ask("GET", "/bucket?versions")[1].decode()
        assert re.findall("<Size>([0-9]*)", listed) == ["2", "5000", "1", "1"]
        [version] = re.findall("<VersionId>([^<]*)</VersionId>(?:(?!Id>).)*<Size>5000", listed)
        assert node.ask("GET", f"/bucket/k?versionId={version}") == (200, b"x" * 5000)


@pytest.mark.heavy
def test_two_nodes_that_swapped_addresses_find_each_other(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 2)
    for node in nodes:
        node.kill()
    nodes[0].port, nodes[1].port = nodes[1].port, nodes[0].port
    for node in nodes:
        node.join = []
        node.start()
    for node in nodes:
        node.members(2)


@pytest.mark.slow
def test_a_second_node_cannot_use_the_directory_of_a_running_node(tmp_path: Path) -> None:
    first = Process(tmp_path / "data")
    first.members(1)
    second = Process(tmp_path / "data")
    second.logs("waiting for it to stop")
    second.process.send_signal(signal.SIGTERM)
    assert second.process.wait(30) == 1
    second.logs("give each its own")
    assert first.ask("PUT", "/bucket")[0] == 200


@pytest.mark.slow
def test_a_restarted_node_waits_for_the_previous_process_to_exit(tmp_path: Path) -> None:
    first = Process(tmp_path / "data")
    first.members(1)
    node = first.ping()["node"]
    second = Process(tmp_path / "data")
    second.logs("waiting for it to stop")
    first.kill()
    second.members(1)
    assert second.ping()["node"] == node


@pytest.mark.heavy
def test_a_first_node_that_lost_its_disk_undoes_no_acknowledged_change(tmp_path: Path) -> None:
    """Started by the command that created the cluster, it waits until the others have found it."""
    nodes = start_cluster(tmp_path, 3, "--gossip-interval-ms=30000")
    assert nodes[1].ask("PUT", "/bucket")[0] == 200
    for key in "abc":
        assert nodes[1].ask("PUT", f"/bucket/{key}", b"old")[0] == 200
    old = nodes[0].ping()["node"]
    nodes[0].kill()
    shutil.rmtree(nodes[0].data)
    nodes[0].start()
    nodes[0].wait(bool)
    assert nodes[0].ask("GET", "/bucket/a") == (200, b"old")
    assert nodes[0].ask("PUT", "/bucket/b", b"new")[0] == 200
    assert nodes[0].ask("DELETE", "/bucket/c")[0] == 204
    nodes[0].members(3)
    assert nodes[0].ping()["node"] != old
    for node in nodes:
        assert b".conflict-" not in node.ask("GET", "/bucket?list-type=2")[1]
        assert node.ask("GET", "/bucket/b") == (200, b"new")
        assert node.ask("GET", "/bucket/c")[0] == 404


@pytest.mark.heavy
def test_emptying_a_new_node_while_another_is_dead_does_not_block_the_cluster(
    tmp_path: Path,
) -> None:
    """Then --forget names the wrong node, and the right one."""
    nodes = start_cluster(tmp_path, 3, "--tombstone-grace=1h")
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    assert nodes[0].ask("PUT", "/bucket/key", BIG)[0] == 200
    names = [node.ping()["node"] for node in nodes]
    *live, dead = nodes
    dead.kill()
    live.append(Process(tmp_path / "new", "--tombstone-grace=1h", bootstrap=live[0]))
    live[2].wait(lambda ping: ping["joined"] and ping["members"] == 4)
    live[2].kill()
    shutil.rmtree(live[2].data)
    live[2].start()
    live[2].wait(lambda ping: ping["joined"] and ping["members"] == 4)
    for number, node in enumerate(live):
        assert node.ask("PUT", f"/bucket{number}")[0] == 200
        assert node.ask("GET", "/bucket/key") == (200, BIG)
    for number in (0, 2):  # node 0 responds
        live[1].kill()
        live[1].start(f"--forget={names[number]}")
        live[1].logs(f"{names[number]} {'was removed' if number else 'is responding; stop it'}")
    for node in live:
        node.members(3)
        assert node.ask("GET", "/bucket/key") == (200, BIG)


@pytest.mark.heavy
def test_a_cluster_is_complete_when_a_node_has_the_blocks_that_it_missed(tmp_path: Path) -> None:
    """If it said so too early, an operator may empty a disk with the last copy."""
    nodes = start_cluster(tmp_path, 3, "--tombstone-grace=1h")
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    for node in nodes:
        node.wait(lambda ping: ping["complete"])
    nodes[2].kill()
    assert nodes[0].ask("PUT", "/bucket/key", BIG)[0] == 200
    nodes[2].start()
    for node in nodes:
        node.wait(lambda ping: ping["complete"])
        assert len(list(nodes[2].data.glob(".cas/??/*.blob"))) == 3


@pytest.mark.heavy
def test_a_cloned_disk_does_not_become_a_second_node_with_the_same_id(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 3)
    nodes[2].kill()
    shutil.copytree(nodes[2].data, tmp_path / "copy")
    nodes[2].start()
    nodes[2].members(3)
    copy = Process(tmp_path / "copy", bootstrap=nodes[0])
    copy.logs("has the same ID, so this data directory is an old copy")
    time.sleep(2)
    assert not copy.ping()["joined"]
    assert "with an empty directory" in copy.ping()["waiting"]
    nodes[2].members(3)
    copy.kill()
    shutil.rmtree(copy.data)
    copy.start()
    copy.members(4)


@pytest.mark.heavy
def test_a_member_that_is_offline_for_the_grace_period_is_dropped_and_rejoins(
    tmp_path: Path,
) -> None:
    nodes = start_cluster(tmp_path, 3)
    nodes[0].ask("PUT", "/bucket")
    for number in range(5):
        nodes[0].ask("PUT", f"/bucket/{number}", b"x")
    nodes[2].kill()
    for number in range(5):
        assert nodes[0].ask("DELETE", f"/bucket/{number}")[0] == 204
    nodes[0].members(2)
    nodes[2].start()
    nodes[2].members(3)
    time.sleep(1)
    for node in nodes:
        assert b"<Key>" not in node.ask("GET", "/bucket?list-type=2")[1]
        assert node.ask("GET", "/bucket/0")[0] == 404


@pytest.mark.heavy
def test_corrupted_and_missing_blocks_are_repaired_and_deleting_frees_all_blocks(
    tmp_path: Path,
) -> None:
    nodes = start_cluster(tmp_path, 3)
    nodes[0].ask("PUT", "/bucket")
    for key in "abcde":
        nodes[ord(key) % 3].ask("PUT", f"/bucket/{key}", BIG)
    for node in nodes:
        assert node.wait(lambda ping: ping["blocks"] == 3)["bytes"] == len(BIG)
    for path in nodes[1].data.glob(".cas/*/*.blob"):
        path.write_bytes(b"!" + path.read_bytes()[1:])
    assert nodes[1].ask("GET", "/bucket/a") == (200, BIG)
    for path in nodes[1].data.glob(".cas/??/*.blob"):
        assert zs3_dist.block_hash(path.read_bytes()) == path.stem
    for path in nodes[2].data.glob(".cas/??/*.blob"):
        path.unlink()
    wait_until(lambda: len([*nodes[2].data.glob(".cas/??/*.blob")]) == 3)
    for key in "abcde":
        nodes[0].ask("DELETE", f"/bucket/{key}")
    for node in nodes:
        assert node.wait(lambda ping: ping["blocks"] == 0)["bytes"] == 0


@pytest.mark.heavy
def test_nodes_find_each_other_by_multicast(tmp_path: Path) -> None:
    secret = f"--cluster-secret={tmp_path}"  # not that of another cluster on this machine
    nodes = [Process(tmp_path / str(n), "--discover", secret) for n in range(3)]
    for node in nodes:
        node.members(3)


@pytest.mark.heavy
def test_ten_concurrent_puts_of_one_key_all_succeed(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 3)
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    with ThreadPoolExecutor(10) as clients:
        for number in range(40):
            bodies = [b"%d %d" % (number, client) for client in range(10)]
            puts = [
                clients.submit(nodes[client % 3].ask, "PUT", "/bucket/key", body)
                for client, body in enumerate(bodies)
            ]
            assert [put.result()[0] for put in puts] == [200] * 10, puts
            answers = [node.ask("GET", "/bucket/key") for node in nodes]
            assert len(set(answers)) == 1 and answers[0][1] in bodies


@pytest.mark.heavy
def test_writes_to_a_first_node_that_lost_its_disk_reach_the_cluster(
    tmp_path: Path,
) -> None:
    """It creates another cluster while it reaches no node. Two objects under one key both stay."""
    nodes = start_cluster(tmp_path, 3)
    assert nodes[1].ask("PUT", "/bucket")[0] == 200
    assert nodes[1].ask("PUT", "/bucket/both", b"old")[0] == 200
    nodes[0].kill()
    shutil.rmtree(nodes[0].data)
    for node in nodes[1:]:
        pause(node.process)
    nodes[0].start()
    nodes[0].members(1)
    for path, body in (("", b""), ("/both", b"new"), ("/big", BIG)):
        assert nodes[0].ask("PUT", f"/bucket{path}", body)[0] == 200
    for node in nodes[1:]:
        node.process.send_signal(signal.SIGCONT)
    for node in nodes:
        node.members(3)
        keys = re.findall("<Key>(.*?)</Key>", node.ask("GET", "/bucket?list-type=2")[1].decode())
        assert [key.partition(".conflict-")[0] for key in keys] == ["big", "both", "both"]
        assert [node.ask("GET", f"/bucket/{key}")[1] for key in keys] == [BIG, b"old", b"new"]


def flushed(node: Process) -> Path:
    """A copy of the metadata that this node has flushed."""
    copy = Path(f"{node.data}-flushed")
    pause(node.process)
    shutil.copytree(node.data / ".index", copy)
    node.process.send_signal(signal.SIGCONT)
    return copy


def lose_power(node: Process, flushed: Path) -> None:
    """The machine restarts, and what the node wrote since `flushed` was copied is gone."""
    node.kill()
    shutil.rmtree(node.data / ".index")
    shutil.copytree(flushed, node.data / ".index")
    with contextlib.closing(sqlite3.connect(node.data / ".index" / "records.db")) as database:
        inode = (node.data / ".node_id").stat().st_ino
        memory = ("memory", f"another-boot {inode}")
        database.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", memory)
        database.commit()
    node.start()


@pytest.mark.heavy
def test_a_node_that_lost_power_has_no_vote_until_it_has_caught_up(tmp_path: Path) -> None:
    # With the grace of these tests, an offline node would be dropped with its data.
    one, away, victim = nodes = start_cluster(tmp_path, 3, "--tombstone-grace=1h")
    assert one.ask("PUT", "/bucket")[0] == 200
    before = flushed(victim)
    away.kill()
    assert one.ask("PUT", "/bucket/key", b"there")[0] == 200  # accepted by `one` and `victim`
    pause(one.process)
    lose_power(victim, before)
    away.start()
    away.wait(lambda ping: ping["joined"])
    assert away.ask("GET", "/bucket/key")[0] == 503
    one.process.send_signal(signal.SIGCONT)
    for node in nodes:
        node.wait(lambda ping: ping["joined"])
        assert node.ask("GET", "/bucket/key") == (200, b"there")


@pytest.mark.heavy
def test_nodes_that_all_lost_power_serve_again_by_themselves(tmp_path: Path) -> None:
    nodes = start_cluster(tmp_path, 3)
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    assert nodes[0].ask("PUT", "/bucket/key", b"there")[0] == 200
    copies = [flushed(node) for node in nodes]
    for node in nodes:
        node.kill()
    for node, copy in zip(nodes, copies, strict=True):
        lose_power(node, copy)
    for node in nodes:
        node.wait(lambda ping: ping["joined"])
    deadline = time.monotonic() + 30
    while nodes[0].ask("GET", "/bucket/key") != (200, b"there"):
        assert time.monotonic() < deadline
    assert nodes[1].ask("PUT", "/bucket/key", b"new")[0] == 200


def test_the_first_bucket_can_be_created_while_the_node_starts(
    tmp_path: Path,
) -> None:
    node = Process(tmp_path / "data")
    node.wait(bool)
    assert node.ask("PUT", "/bucket")[0] == 200


@pytest.mark.heavy
def test_what_changed_while_a_node_hung_reaches_it_within_ten_seconds(tmp_path: Path) -> None:
    """Though each looks at what the others have only every 30 seconds."""
    nodes = start_cluster(tmp_path, 3, "--gossip-interval-ms=30000", "--tombstone-grace=1h")
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    pause(nodes[2].process)
    began, count = time.monotonic(), 0
    while time.monotonic() - began < 5:  # after the first two, it is not asked any more
        assert nodes[0].ask("PUT", f"/bucket/{count}", b"x")[0] == 200
        count += 1
        time.sleep(0.2)
    nodes[2].process.send_signal(signal.SIGCONT)
    nodes[2].wait(lambda ping: ping["objects"] == count, 10.0)


SHORT_LOG = f"{QUICK_KEY}; zs3_dist.KEPT_BYTES, zs3_dist.BATCH = 2000, 10"


@pytest.mark.heavy
def test_a_node_that_was_offline_for_long_gets_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others have cut their logs after the last entry that it has."""
    monkeypatch.setattr(Process, "program", program(CHANGED.format(SHORT_LOG)))
    nodes = start_cluster(tmp_path, 3, "--tombstone-grace=1h")
    assert nodes[0].ask("PUT", "/bucket")[0] == 200
    assert nodes[0].ask("PUT", "/bucket/old", BIG)[0] == 200
    nodes[2].kill()
    for number in range(60):
        assert nodes[number % 2].ask("PUT", f"/bucket/{number}", b"x" * number)[0] == 200
    assert nodes[0].ask("DELETE", "/bucket/old")[0] == 204
    nodes[2].start()
    nodes[2].wait(lambda ping: ping["objects"] == 60)
    assert nodes[2].ask("GET", "/bucket/old")[0] == 404
    nodes[0].kill()
    for number in range(60):
        assert nodes[2].ask("GET", f"/bucket/{number}") == (200, b"x" * number)
    assert nodes[2].ask("PUT", "/bucket/new", b"x")[0] == 200


class PeerConnection:
    """A connection of another node, after its first request."""

    def __init__(self, node: Process) -> None:
        self.to = zs3_dist.Contact(0, f"127.0.0.1:{node.port}")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(zs3_dist, "KEY_ROUNDS", 1)  # see QUICK_KEY
            self.seal = zs3_dist.Seal(zs3_dist.Contact(7, "127.0.0.1:7"), "secret")
        self.link = zs3_dist.Link(self.to.address, 10, KeyTransport(self.seal))
        assert self.ask(self.store(b"first")).status == 200

    def store(self, data: bytes) -> bytes:
        """The request that stores a block."""
        question = zs3_dist.Question(self.to, f"store/{zs3_dist.block_hash(data)}", data)
        return self.seal.request(question)[0] + data

    def ask(self, *pieces: bytes) -> zs3_dist.Reply:
        self.link.socket.settimeout(10)
        for piece in pieces:
            time.sleep(0.05)  # so that the node receives it alone
            self.link.socket.sendall(piece)
        self.link.unanswered.append("")
        return self.link.receive()

    def ends(self) -> bool:
        with self.link.socket:
            self.link.socket.settimeout(10)
            return self.link.socket.recv(1) == b""


@pytest.mark.slow
def test_a_peer_connection_accepts_frames_and_other_requests(tmp_path: Path) -> None:
    """A proxy can send both over one connection. A stop does not wait for the peer."""
    [node] = start_cluster(tmp_path, 1, "--cluster-secret=secret", "--gc-grace=600")
    peer = PeerConnection(node)
    frame, large = peer.store(b"frame"), peer.store(b"x" * zs3_dist.BLOCK_BYTES)
    for pieces in [frame], [large], [frame[:50], frame[50:]], [frame[:-2], frame[-2:]]:
        assert peer.ask(*pieces).proof
    assert peer.ask(frame + frame).proof and peer.ask().proof
    assert peer.ask(b"GET /bucket HTTP/1.1\r\nhost: zs3\r\n\r\n").status == 404
    assert peer.ask(frame.replace(b"\r\n\r\n", b"\r\nvia: proxy\r\n\r\n")).proof
    assert peer.ask(frame).proof and peer.ask(frame).proof
    node.process.terminate()
    assert peer.ends() and node.process.wait(10) == 0


def test_each_frame_needs_a_signature_and_has_a_size_limit(tmp_path: Path) -> None:
    [node] = start_cluster(tmp_path, 1, "--cluster-secret=secret", "--gc-grace=600")
    peer = PeerConnection(node)
    assert peer.ask(peer.store(b"x").replace(b":7 ", b":8 ")).status == 403 and peer.ends()
    peer = PeerConnection(node)
    assert peer.ask(peer.store(b"x" * (zs3_dist.BLOCK_BYTES + 1))[:999]).status == 400
    assert peer.ends()
    peer = PeerConnection(node)
    peer.link.socket.send(peer.store(b"incomplete")[:-1])
    peer.link.socket.shutdown(socket.SHUT_WR)
    assert peer.ends() and "Traceback" not in node.log
    assert [path.read_bytes() for path in node.data.glob(".cas/*/*.blob")] == [b"first"]
