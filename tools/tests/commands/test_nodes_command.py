"""`zs3 nodes` with real nodes. cluster/test_removal.py has the rules, and generated histories."""

import json
import random
import re
import signal
import subprocess

import pytest

from certificates import Authority
from ports import reserve_port
from releases import RELEASES
from support.environment import clean_environment
from support.nodes import NODES, Process, start_cluster
from support.processes import pause
from support.releases import unpack
from support.servers import CHANGED, QUICK_KEY, Server, program, run_zs3, wait_until
from zs3_tools.program.commands import run_command

pytest.importorskip("blake3", reason="blake3 is not installed")

PATIENT = "--tombstone-grace=3600"
OBJECTS = {f"/photos/{number}": random.Random(number).randbytes(20_000) for number in range(12)}


@pytest.fixture(autouse=True)
def no_process_stays():
    yield
    while NODES:
        NODES.pop().kill()


def address(node):
    return f"127.0.0.1:{node.port}"


def nodes_command(asked, *arguments, status=0, **environment):
    done = run_zs3("nodes", *arguments, f"--port={asked.port}", **environment)
    assert done.returncode == status and "Traceback" not in done.stderr, done.stderr
    return done


def begin_removal(asked, node):
    """Start `zs3 nodes remove`, and return the process once it has printed its first progress."""
    command = [*program(), "nodes", "remove", address(node), f"--port={asked.port}"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = subprocess.Popen(command, env=clean_environment(), text=True, **pipes)
    assert "handing over its blocks" in process.stderr.readline()
    return process


def wait_until_complete(nodes):
    for node in nodes:
        node.wait(lambda ping: ping["members"] == len(nodes) and ping["complete"])


def fill(nodes):
    assert nodes[0].ask("PUT", "/photos")[0] == 200
    for path, body in OBJECTS.items():
        assert nodes[0].ask("PUT", path, body)[0] == 200
    wait_until_complete(nodes)
    return nodes


def check_objects(nodes):
    wait_until_complete(nodes)
    for node in nodes:
        assert {path: node.ask("GET", path)[1] for path in OBJECTS} == OBJECTS
        assert len(list(node.data.glob(".cas/*/*.blob"))) == len(OBJECTS)


@pytest.mark.parametrize(
    "words",
    ["remove", "remove a b", "add a", "--yes", "list --cancel", "remove é", "admin:a:hunter2"],
)
def test_other_words_are_an_error_that_does_not_repeat_them(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        run_command("nodes", [*words.split(), f"--port={reserve_port()}"])
    message = capsys.readouterr().err
    assert "one address or ID" in message and "hunter2" not in message


@pytest.mark.slow
def test_a_standalone_server_has_no_nodes(tmp_path):
    with Server(data=tmp_path / "data") as server:
        for words in (), ("remove", address(server)):
            assert "is a standalone server" in nodes_command(server, *words, status=1).stderr


@pytest.mark.slow
def test_a_node_that_has_not_joined_yet_says_to_try_again(tmp_path):
    flags = "--distributed", f"--bootstrap=127.0.0.1:{reserve_port()}"
    with Server(*flags, data=tmp_path / "data") as server:
        assert "try again in a few seconds" in nodes_command(server, status=1).stderr


@pytest.mark.slow
def test_only_an_admin_lists_or_removes_nodes(tmp_path):
    others = [("writer", "wanda", "wanda-secret"), ("admin@photos", "tenant", "tenant-secret")]
    acl = ",".join(["admin:minioadmin:minioadmin", *map(":".join, others)])
    first, second = start_cluster(tmp_path, 2, f"--acl={acl}")
    path = f"/_zs3/removal?confirmed=true&node={second.ping()['id']}"
    for credential in None, *others:
        for method in "GET", "PUT", "DELETE", "POST":
            assert first.ask(method, path, credential=credential)[0] == 403
    done = nodes_command(
        first, "remove", address(second), "--acl=admin:wanda:wanda-secret", status=1
    )
    assert "denied access" in done.stderr and "wanda-secret" not in done.stderr
    listed = json.loads(nodes_command(first, "--json").stdout)["nodes"]
    assert [(node["address"], node["leaving"]) for node in listed] == [
        (address(first), False),
        (address(second), False),
    ]


@pytest.mark.heavy
def test_a_dead_node_is_replaced_as_the_help_says(tmp_path):
    *nodes, dead = fill(start_cluster(tmp_path, 3, PATIENT))
    assert nodes_command(nodes[0]).stdout.endswith("\nThe cluster is complete.\n")
    dead.kill()
    [short_id] = re.findall(rf"{address(dead)} +(\w+) +OFFLINE", nodes_command(nodes[0]).stdout)
    assert "No node has that" in nodes_command(nodes[0], "remove", "x:1", status=1).stderr
    assert "has been removed" in nodes_command(nodes[0], "remove", short_id).stdout
    text = nodes_command(nodes[1]).stdout
    assert "Add a node" in text and "is complete" not in text and address(dead) not in text
    again = json.loads(nodes_command(nodes[1], "remove", address(dead), "--json").stdout)
    assert (again["state"], again["members"]) == ("removed", 2)
    nodes.append(Process(tmp_path / "new", PATIENT, bootstrap=nodes[0]))
    wait_until(lambda: nodes_command(nodes[0]).stdout.count(" yes\n") == 3)
    check_objects(nodes)


@pytest.mark.heavy
def test_without_a_quorum_it_prints_the_whole_option_forget(tmp_path):
    survivor, *lost = fill(start_cluster(tmp_path, 3, PATIENT))
    option = "--forget=" + ",".join(sorted(node.ping()["id"] for node in lost))
    for node in lost:
        node.kill()
    assert option in nodes_command(survivor, "remove", address(lost[0]), status=1).stderr
    assert nodes_command(survivor).stdout.count("OFFLINE") == 2


@pytest.mark.heavy
def test_a_handover_survives_a_crash_of_both_nodes_and_a_later_start(tmp_path):
    *nodes, leaver = fill(start_cluster(tmp_path, 4, PATIENT))
    with begin_removal(nodes[0], leaver) as command:
        for node in leaver, nodes[0]:
            node.kill()
        for node in nodes[0], leaver:
            node.join = [f"--bootstrap={address(nodes[1])}"]
            node.start()
        assert "has left the cluster" in command.communicate(timeout=90)[0]
    assert (command.returncode, leaver.process.wait(30)) == (0, 0)
    check_objects(nodes)
    leaver.start()
    leaver.wait(lambda ping: "has left its cluster" in ping["waiting"])
    assert "is not a member" in nodes_command(leaver, status=1).stderr
    assert "has left the cluster" in nodes_command(nodes[1], "remove", address(leaver)).stdout
    check_objects(nodes)


@pytest.mark.heavy
def test_an_interrupted_command_says_how_to_keep_the_node(tmp_path):
    nodes = fill(start_cluster(tmp_path, 4, PATIENT))
    with begin_removal(nodes[0], nodes[3]) as command:
        pause(nodes[1].process)  # so that the handover cannot finish
        command.send_signal(signal.SIGINT)
        [advice] = re.findall("`zs3 nodes (.*)`", command.communicate(timeout=30)[1])
    assert command.returncode == 130
    assert "LEAVING" in nodes_command(nodes[2]).stdout
    assert "stays in the cluster" in nodes_command(nodes[2], *advice.split()).stdout
    nodes[1].process.send_signal(signal.SIGCONT)
    wait_until_complete(nodes)


@pytest.mark.heavy
def test_a_node_with_https_removes_itself(tmp_path):
    authority = Authority(tmp_path / "ca.pem")
    authority.issue(tmp_path / "server.pem", name="127.0.0.1")
    flags = ("--extension=https", f"--certificate={tmp_path}/server.pem")
    *nodes, leaver = fill(start_cluster(tmp_path, 3, PATIENT, *flags))
    words = ("remove", address(leaver), "--https")
    trust = {"SSL_CERT_FILE": str(authority.path)}
    assert "is not trusted" in nodes_command(leaver, *words, status=1).stderr
    assert "--yes" in nodes_command(leaver, *words, status=1, **trust).stderr
    result = json.loads(nodes_command(leaver, *words, "--yes", "--json", **trust).stdout)
    assert (result["state"], result["members"], leaver.process.wait(30)) == ("left", 2, 0)
    check_objects(nodes)


@pytest.fixture
def release(tmp_path):
    """The command that runs the last release without `zs3 nodes`."""
    unpack(RELEASES["2.0.0"], tmp_path / "release", "zs3.py", "zs3_dist.py", "tools")
    return program(CHANGED.format(QUICK_KEY), tmp_path / "release")


@pytest.mark.heavy
def test_a_node_that_has_left_rejoins_with_2_0_0_and_stays_after_its_upgrade(tmp_path, release):
    nodes = fill(start_cluster(tmp_path, 3, PATIENT))
    leaver = nodes[2]
    nodes_command(nodes[0], "remove", address(leaver), "--yes")
    assert leaver.process.wait(30) == 0
    for command in release, Process.program:
        leaver.stop()
        leaver.program = command
        leaver.start()
        check_objects(nodes)


@pytest.mark.heavy
def test_a_node_of_2_0_0_is_listed_takes_blocks_and_is_told_how_to_leave(tmp_path, release):
    *nodes, leaver = start_cluster(tmp_path, 3, PATIENT)
    old = type("Old", (Process,), {"program": release})(tmp_path / "old", PATIENT, bootstrap=leaver)
    old.members(4)
    fill([*nodes, leaver, old])
    assert re.search(rf"{address(old)} \(this\) +\w+ +online +2\.0\.0", nodes_command(old).stdout)
    assert "Ask a newer node" in nodes_command(old, "remove", address(leaver), status=1).stderr
    option = f"--forget={old.ping()['id']}"
    assert option in nodes_command(leaver, "remove", address(old), status=1).stderr
    assert "has left the cluster" in nodes_command(nodes[0], "remove", address(leaver)).stdout
    check_objects([*nodes, old])
    old.kill()
    assert "has been removed" in nodes_command(nodes[0], "remove", address(old)).stdout
    check_objects(nodes)
