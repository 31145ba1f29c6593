"""Which address a node takes, and how --discover finds it, on simulated machines."""

import contextlib
import socket
import sys

import pytest

from support.patches import patch_cluster
from tools.tests.cluster.simulated_lan import SimulatedLan
from zs3_tools.cluster.membership import discovery
from zs3_tools.cluster.membership.discovery import join_group
from zs3_tools.commands._status.cluster import node_lines

USUAL = {"a": "10.0.0.1", "b": "10.0.0.2"}
OFFLINE = {"a": "", "b": ""}
CANNOT_FIND = "other machines cannot find this node"


@pytest.fixture
def lan(monkeypatch):
    with contextlib.closing(SimulatedLan(monkeypatch)) as found:
        yield found


@pytest.fixture
def pair(lan):
    """A cluster on two hosts, with an object. Only its member list has the address of b."""
    lan.start("a")
    lan.start("b", "--bootstrap=10.0.0.1:9000")
    lan.settle()
    assert lan.put("a", "key", "text")
    return lan


def start_laptop(lan, first="localhost"):
    lan.start("a1", "--port=9001")
    lan.start("a2", "--port=9002", f"--bootstrap={first}:9001")
    lan.settle()


def problems(lan, name):
    return " ".join(lan.ping(name)["problems"])


# --- A late network ---


@pytest.mark.parametrize("has_gateway", [True, False])
def test_nodes_that_boot_before_their_network_resume(pair, has_gateway):
    pair.flags["b"] = ()
    pair.reboot(**OFFLINE)
    pair.run(2)
    assert pair.addresses() == ["127.0.0.1:9000"] * 2
    for host in pair.hosts.values():
        host.has_gateway = has_gateway
    pair.lease(**USUAL)
    pair.settle()
    assert pair.addresses() == ["10.0.0.1:9000", "10.0.0.2:9000"]
    assert pair.put("b", "new", "x" * 5000)
    assert pair.objects("a") == {"key": "text", "new": "x" * 5000}


@pytest.mark.parametrize(
    ("flags", "a", "b"),
    [
        ((), "10.0.0.2", "10.0.0.1"),
        ((), "10.0.0.2", "10.0.0.12"),
        (("--discover",), "10.0.0.2", "10.0.0.1"),
        (("--discover",), "10.0.0.11", "10.0.0.12"),
    ],
    ids=str,
)
def test_nodes_resume_if_the_late_network_changes_their_addresses(pair, flags, a, b):
    for name in "ab":
        pair.flags[name] = flags
        pair.hosts[name].has_gateway = False
    pair.reboot(**OFFLINE)
    pair.lease(a=a, b=b)
    pair.settle()
    assert pair.addresses() == [f"{a}:9000", f"{b}:9000"]


def test_without_a_response_a_node_takes_only_its_previous_address(pair):
    pair.stop("b")
    pair.reboot(a="")
    for leased, taken in [("10.7.7.7", "127.0.0.1"), ("10.0.0.2", "127.0.0.1"), ("10.0.0.1",) * 2]:
        pair.lease(a=leased)
        pair.run(1)
        assert pair.addresses() == [f"{taken}:9000"]


@pytest.mark.parametrize("at_boot", ["", "169.254.0.1"])
def test_a_link_local_address_does_not_count_as_a_network(pair, at_boot):
    pair.reboot(a=at_boot)
    pair.lease(a="169.254.0.1")
    pair.run(2)
    pair.lease(**USUAL)
    pair.settle()


def test_the_member_list_never_gets_loopback_if_the_network_comes_up_during_a_job(pair):
    pair.reboot(a="")
    pair.run(1)
    cluster = pair.stores["a"].cluster
    hello_at = cluster.hello_at
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "hello_at", lambda address: pair.lease(**USUAL) or hello_at(address))
        for _ in range(10):
            pair.run(0.1)
            assert "127.0.0.1" not in [m.address[:9] for m in pair.stores["b"].cluster.log.members]
    pair.settle()


def test_a_first_node_that_started_offline_moves_when_another_machine_joins(lan):
    lan.lease(a="")
    lan.start("a")
    lan.settle()
    lan.lease(**USUAL)
    lan.run(2)
    assert lan.addresses() == ["127.0.0.1:9000"]
    lan.start("b", "--bootstrap=10.0.0.1:9000")
    lan.settle()


@pytest.mark.parametrize("flag", ["--host=127.0.0.1", "--advertise=127.0.0.1:9000"])
def test_a_node_keeps_a_loopback_address_that_its_owner_chose(lan, flag):
    lan.start("a", flag, "--bootstrap=10.0.0.2:9000")
    lan.run(2)
    assert lan.addresses() == ["127.0.0.1:9000"]


@pytest.mark.parametrize("first", ["localhost", "a"])
def test_the_nodes_of_a_laptop_that_started_offline_stay_on_loopback(lan, first):
    lan.lease(a="")
    start_laptop(lan, first)
    lan.lease(**USUAL)
    lan.run(1)
    assert lan.addresses() == ["127.0.0.1:9001", "127.0.0.1:9002"]
    lan.stop("a2")
    lan.start("a2")
    for address in ("10.0.0.1", "10.7.7.7"):  # the second network has a route, but no node
        lan.lease(a=address)
        lan.run(2)
        assert lan.addresses() == ["127.0.0.1:9001", "10.0.0.1:9002"]


def test_the_nodes_of_a_laptop_that_restarts_offline_stay_on_loopback_in_the_next_network(lan):
    start_laptop(lan)
    lan.reboot(a="")
    lan.settle()
    lan.run(1)
    lan.lease(a="192.168.0.5")
    lan.run(1)
    assert lan.addresses() == ["127.0.0.1:9001", "127.0.0.1:9002"]


# --- An address that goes away ---


@pytest.mark.parametrize("started_offline", [False, True])
def test_a_node_keeps_its_real_address_and_says_when_it_has_gone(pair, caplog, started_offline):
    if started_offline:
        pair.reboot(a="")
        pair.lease(**USUAL)
        pair.settle()
    pair.hosts["a"].vpn = "10.8.0.2"
    pair.lease(a="")
    pair.run(2)
    advice = "Unless that address returns, restart this node."
    assert pair.addresses()[0] == "10.0.0.1:9000"
    assert advice in pair.ping("a")["problems"][0] and caplog.text.count(advice) == 1
    assert "restart this node" not in problems(pair, "b")
    pair.lease(**USUAL)
    pair.settle()
    assert problems(pair, "a") == ""


@pytest.mark.parametrize(
    ("advertised", "is_reported"), [("10.0.0.1", True), ("192.0.2.7", False), ("a", False)]
)
def test_an_advertised_address_has_gone_only_if_the_machine_had_it(lan, advertised, is_reported):
    lan.start("a", f"--advertise={advertised}:9000", "--bootstrap=10.0.0.2:9000")
    lan.run(1)
    lan.lease(a="10.0.0.11")
    lan.run(1)
    assert ("restart this node, with its new address" in problems(lan, "a")) == is_reported


def test_a_node_that_only_its_peers_cannot_reach_gives_its_lost_address_as_the_reason(pair):
    pair.lease(a="10.0.0.11")
    pair.run(10)
    assert problems(pair, "a").count("restart this node.") == 1
    assert "check --advertise" not in problems(pair, "a")


def test_a_single_node_does_not_miss_its_address(lan, caplog):
    lan.start("a")
    lan.settle()
    lan.lease(a="192.168.0.5")
    lan.run(2)
    assert problems(lan, "a") == "" and "restart" not in caplog.text


# --- A node at another node's address ---


def start_three(lan):
    lan.start("a")
    for name in "bc":
        lan.start(name, "--bootstrap=10.0.0.1:9000")
    lan.settle()


def status_of(lan, name):
    ping = lan.ping(name)
    return "\n".join([*node_lines({"cluster": ping}), *ping["problems"]])


def test_an_offline_node_is_only_offline_if_another_member_gets_its_address(lan):
    start_three(lan)
    lan.stop("b")
    lan.stop("c")
    lan.lease(b="", c="10.0.0.2")
    lan.start("c")
    lan.run(3)
    status = status_of(lan, "a")
    assert "2 of 3 online" in status and "is offline" in status
    assert "NOT JOINED" not in status and "previous metadata" not in status


def test_a_node_that_has_lost_its_metadata_is_not_called_empty(pair):
    pair.stop("b")
    pair.replace("b")
    pair.start("b")
    pair.run(3)
    assert "NEW ID, NOT JOINED YET" in status_of(pair, "a")


# --- Discovery ---


@pytest.mark.parametrize("advertised", [("", ""), ("a:9000", "b:9000"), ("", "10.0.0.2:9000")])
def test_nodes_discover_each_other_without_a_warning(lan, caplog, advertised):
    for name, address in zip("ab", advertised, strict=True):
        lan.start(name, "--discover", f"--advertise={address}")
    lan.settle()
    assert CANNOT_FIND not in caplog.text


@pytest.mark.skipif(sys.platform != "linux", reason="it imitates other platforms on Linux")
@pytest.mark.parametrize("option", ["needed", "missing", "rejected"])
def test_two_nodes_share_the_discovery_port_on_every_platform(monkeypatch, option):
    if option == "needed":  # as on macOS, where SO_REUSEADDR is not enough
        monkeypatch.setattr(socket, "SO_REUSEADDR", socket.SO_BROADCAST)
    elif option == "missing":
        monkeypatch.delattr(socket, "SO_REUSEPORT")
    else:
        monkeypatch.setattr(socket, "SO_REUSEPORT", 9999)
    port = 0
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            patch_cluster(monkeypatch, "DISCOVERY_GROUP", (discovery.DISCOVERY_GROUP[0], port))
            group = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            join_group(group, "127.0.0.1")
            port = group.getsockname()[1]


def test_without_a_gateway_discovery_works_with_advertised_addresses(lan, caplog):
    for name, address in USUAL.items():
        lan.hosts[name].has_gateway = False
        lan.start(name, "--discover", f"--advertise={address}:9000")
    lan.settle()
    assert CANNOT_FIND not in caplog.text


def test_new_nodes_discover_each_other_once_their_network_is_up(lan):
    lan.lease(**OFFLINE)
    for name in "ab":
        lan.start(name, "--discover")
    lan.run(2)
    lan.lease(**USUAL)
    lan.settle()


def test_nodes_that_discover_each_other_on_a_laptop_stay_on_loopback(lan):
    lan.lease(a="")
    for number in 1, 2:
        lan.start(f"a{number}", "--discover", f"--port=900{number}")
    lan.settle()
    lan.lease(**USUAL)
    lan.run(3)
    assert lan.addresses() == ["127.0.0.1:9001", "127.0.0.1:9002"]


def test_a_laptop_does_not_mistake_its_own_last_announcements_for_another_machine(lan):
    lan.lease(a="")
    for number in 1, 2:
        lan.start(f"a{number}", "--discover", f"--port=900{number}")
    lan.settle()
    for network in range(1, 5):  # as when a VPN comes and goes, without a moment offline
        lan.lease(a=f"10.{network}.0.2")
        lan.run(1)
    assert lan.addresses() == ["127.0.0.1:9001", "127.0.0.1:9002"]


def test_a_node_that_moves_from_a_laptop_to_another_machine_is_discovered(lan):
    lan.lease(a="")
    for number in 1, 2:
        lan.start(f"a{number}", "--discover", f"--port=900{number}")
    lan.settle()
    lan.stop("a2")
    (lan.folder / "a2").rename(lan.folder / "b")
    lan.lease(**USUAL)
    lan.start("b", "--discover", "--port=9002")
    lan.settle()
    assert lan.addresses() == ["10.0.0.1:9001", "10.0.0.2:9002"]


DEFAULT_CREDENTIALS = "--acl=admin:minioadmin:minioadmin"


@pytest.mark.parametrize(
    ("machine", "flags", "advice"),
    [
        ({}, ["--host=127.0.0.1", DEFAULT_CREDENTIALS], "Replace the default credentials"),
        ({}, ["--host=127.0.1.1"], "listens only on 127.0.1.1. Leave out --host"),
        ({}, ["--advertise=localhost:9000"], "Put the machine's address into --advertise"),
        ({"has_gateway": False}, [], "Without a gateway, put"),
        ({"has_gateway": False}, ["--advertise=a:9000"], "Without a gateway, put"),
        ({"address": ""}, ["--advertise=10.0.0.1:9000"], "leave the node running"),
        ({"address": ""}, ["--advertise=[fd00::1]:9000"], "With IPv6 alone, use --bootstrap"),
    ],
)
def test_a_node_that_cannot_be_discovered_says_why_once(lan, caplog, machine, flags, advice):
    vars(lan.hosts["a"]).update(machine)
    lan.start("a", "--discover", *flags)
    lan.run(2)
    [warning] = [text for text in caplog.messages if CANNOT_FIND in text]
    assert advice in warning


def test_a_node_that_cannot_use_multicast_says_so_once(lan, caplog):
    lan.blocks_multicast = True
    lan.start("a", "--discover")
    lan.run(2)
    [warning] = [text for text in caplog.messages if CANNOT_FIND in text]
    assert "No such device" in warning and "--bootstrap" in warning
