"""A busy server serves its connections in rounds: see the docstring of Server.

The quick tests check the order of requests, and measure no time."""

import contextlib
import os
import re
import select
import ssl
import sys
import threading

import pytest

import zs3
from certificates import NODE_NAME, Authority
from support.client import head_bytes, signed_get, signed_put
from support.docs import read
from support.servers import ACL, CHANGED, QUICK_KEY, Server, distributed, run_zs3, wait_until
from zs3_tools.program import health_check

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs epoll")

# A request logs its name. With "is-slow", the clock jumps, so that only such requests are slow.
# With "is-held", it holds up its thread until a file with its name exists.
GATES = """
import time
patch_names(LEAD_SECONDS=3600)
skipped = [0]
time.monotonic = lambda real=time.monotonic: real() + skipped[0]
patch_names(SOCKET_SECONDS=10**6)
@zs3.step(zs3.RECEIVED, first=True)
def hold(service, request):
    if name := request.header("name"):
        os.write(2, f"turn {name}\\n".encode())
    if request.header("is-slow"):
        skipped[0] += 2 * find_name("LEAD_SECONDS")
    while request.header("is-held") and not os.path.exists(name):
        time.sleep(0.005)
"""
# While the file "stop" exists, the accepting thread gets no CPU.
SLOW_ACCEPT = """
import socket
def accept(self, real=socket.socket.accept):
    while os.path.exists("stop"):
        time.sleep(0.005)
    return real(self)
socket.socket.accept = accept
"""
# While the file "stop" exists, accept() fails, and no idle connection can be closed.
NO_DESCRIPTORS = """
import errno, socket
def accept(self, real=socket.socket.accept):
    if os.path.exists("stop"):
        raise OSError(errno.EMFILE, "Too many open files")
    return real(self)
socket.socket.accept = accept
def shutdown(self, how, real=socket.socket.shutdown):
    if not os.path.exists("stop"):
        real(self, how)
socket.socket.shutdown = shutdown
"""


class Crowd(contextlib.ExitStack):
    def __init__(self, folder, *flags, change=""):
        super().__init__()
        self.files = folder.parent
        flags = ACL, "--workers=1", "--fsync", "--bucket=photos", *flags
        prelude = CHANGED.format(GATES + change)
        self.server = self.enter_context(Server(*flags, data=folder, prelude=prelude))
        self.s3 = self.server.client("photos")
        self.connect()  # a server's only connection would keep its thread

    def connect(self):
        return self.enter_context(self.s3.connect())

    def established(self):
        connection = self.connect()
        self.read(connection, "")
        connection.answer()
        return connection

    def read(self, connection, name, *traits):
        connection.send(signed_get(self.s3, "k", name=name, **dict.fromkeys(traits, "1")))

    def write(self, connection, name, *traits):
        connection.send(signed_put(self.s3, "k", 0, name=name, **dict.fromkeys(traits, "1")))

    def hold_leader(self, connection, name, *traits):
        self.read(connection, name, "is-held", *traits)
        self.server.wait_for_line(f"turn {name}")

    def hold_round(self):
        """Keep a round under way until "pause" and "last" are released."""
        gate, pause, last = (self.established() for _ in range(3))
        self.hold_leader(gate, "gate")
        self.read(pause, "pause", "is-held")
        self.read(last, "last", "is-held")
        self.release("gate")
        wait_until(lambda: len(self.turns()) == 2)

    def release(self, name):
        (self.files / name).touch()

    def turns(self):
        return [line.split()[1] for line in self.server.lines if line.startswith("turn ")]


def has_response(connection):
    """Give the server a moment. A slow machine can only hide a response that is out of turn."""
    return bool(select.select([connection.socket], [], [], 0.2)[0])


def test_a_reader_gets_no_second_turn_in_a_round(folder):
    with Crowd(folder) as crowd:
        gate, reader, pause, writer, last = (crowd.established() for _ in range(5))
        crowd.hold_leader(gate, "gate")
        crowd.read(reader, "first")
        crowd.read(pause, "pause", "is-held")
        crowd.write(writer, "")  # another thread then leads
        crowd.read(last, "last")
        crowd.release("gate")
        reader.answer()
        crowd.read(reader, "second")
        crowd.release("pause")
        wait_until(lambda: len(crowd.turns()) == 5)
        assert crowd.turns()[-1] == "second"


@pytest.mark.parametrize("traits", [(), ("is-slow",)], ids=["quick", "slow"])
def test_only_an_uploader_whose_requests_are_quick_skips_the_line(folder, traits):
    with Crowd(folder) as crowd:
        gate, writer, pause, last = (crowd.established() for _ in range(4))
        crowd.hold_leader(gate, "gate")
        crowd.write(writer, "first", *traits)
        crowd.read(pause, "pause", "is-held")
        crowd.read(last, "last")
        crowd.release("gate")
        writer.answer().ok()
        crowd.write(writer, "second")
        if traits:
            assert not has_response(writer)
            crowd.release("pause")
        writer.answer().ok()
        crowd.release("pause")


def test_a_slow_uploader_keeps_its_thread_if_nobody_is_waiting(folder):
    with Crowd(folder) as crowd:
        gate, writer = crowd.established(), crowd.established()
        crowd.write(writer, "first", "is-slow")
        writer.answer().ok()
        crowd.hold_leader(gate, "gate")
        crowd.write(writer, "second")
        writer.answer().ok()
        crowd.release("gate")


def test_a_slow_uploader_goes_back_in_line_while_a_newcomer_is_waiting(folder):
    with Crowd(folder, change=SLOW_ACCEPT) as crowd:
        gate, writer = crowd.established(), crowd.established()
        crowd.write(writer, "first", "is-slow", "is-held")
        crowd.server.wait_for_line("turn first")
        crowd.hold_leader(gate, "gate")
        crowd.release("stop")
        crowd.connect()
        crowd.release("first")
        writer.answer().ok()
        crowd.write(writer, "second")
        has_skipped_the_line = has_response(writer)
        os.unlink(crowd.files / "stop")
        crowd.release("gate")
        writer.answer().ok()
    assert not has_skipped_the_line


@pytest.mark.parametrize("traits", [(), ("is-slow",)], ids=["quick", "slow"])
def test_only_after_a_slow_round_does_the_next_round_wait_for_newcomers(folder, traits):
    with Crowd(folder, change=SLOW_ACCEPT) as crowd:
        reader = crowd.established()
        crowd.release("stop")
        crowd.connect()
        crowd.read(reader, "first", *traits)
        reader.answer()
        crowd.read(reader, "second")
        if traits:
            assert not has_response(reader)
            os.unlink(crowd.files / "stop")
        reader.answer()
        (crowd.files / "stop").unlink(missing_ok=True)


@pytest.mark.parametrize(
    "change",
    [SLOW_ACCEPT + "patch_names(LEAD_SECONDS=0.05)", NO_DESCRIPTORS],
    ids=["the pause runs out", "no descriptors"],
)
def test_a_newcomer_that_cannot_be_accepted_does_not_stop_the_rounds(folder, change):
    with Crowd(folder, change=change) as crowd:
        reader = crowd.established()
        crowd.release("stop")
        crowd.connect()
        for name in "first", "second":
            crowd.read(reader, name, "is-slow")
            reader.answer()
        os.unlink(crowd.files / "stop")


def test_a_new_connection_from_another_node_skips_the_line(folder):
    with Crowd(folder, *distributed([]), change=SLOW_ACCEPT + QUICK_KEY) as crowd:
        crowd.hold_round()
        crowd.release("stop")
        node, client = crowd.connect(), crowd.connect()
        headers = {"host": "zs3", "x-zs3-seal": "forged", "content-length": "0"}
        node.send(head_bytes("POST", "/_zs3/hello", headers))
        crowd.read(client, "client")
        os.unlink(crowd.files / "stop")
        assert node.answer().status == 403
        assert not has_response(client)
        crowd.release("pause")
        crowd.release("last")


def test_the_tls_handshake_of_another_node_skips_the_line(folder, tmp_path):
    Authority(tmp_path / "ca.pem").issue(tmp_path / "node.pem")
    files = f"--cluster-ca={tmp_path}/ca.pem", f"--cluster-certificate={tmp_path}/node.pem"
    flags = *distributed([]), "--extension=cluster-tls", *files
    hello = ssl.MemoryBIO()
    tls = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), hello, server_hostname=NODE_NAME)
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    with Crowd(folder, *flags, change=SLOW_ACCEPT + QUICK_KEY) as crowd:
        crowd.hold_round()
        crowd.release("stop")
        node = crowd.connect()
        node.send(hello.read())
        os.unlink(crowd.files / "stop")
        assert node.socket.recv(1) == b"\x16"  # a handshake record
        crowd.release("pause")
        crowd.release("last")


def test_docker_waits_longer_than_the_command_for_health_checks():
    [seconds] = re.findall(r"HEALTHCHECK .*--timeout=(\d+)s", read("tools/image/Dockerfile"))
    assert int(seconds) > health_check.CHECK_SECONDS


def test_the_command_for_health_checks_gives_up_at_its_own_limit(folder, monkeypatch):
    monkeypatch.setattr(health_check, "CHECK_SECONDS", 0.01)
    with Crowd(folder) as crowd:
        crowd.hold_leader(crowd.established(), "gate")
        late = threading.Timer(4, crowd.release, ["gate"])  # within the limit for connecting
        late.start()
        status = zs3.main(["--check", f"--port={crowd.server.port}"])
        late.cancel()
        crowd.release("gate")
    assert status == 1


@pytest.mark.slow
def test_the_command_for_health_checks_waits_for_its_turn(folder):
    with Crowd(folder) as crowd:
        crowd.hold_leader(crowd.established(), "gate")
        threading.Timer(7, crowd.release, ["gate"]).start()
        assert run_zs3("--check", f"--port={crowd.server.port}").returncode == 0
