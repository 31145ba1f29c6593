"""A busy server serves its connections in rounds: see the docstring of zs3.Server.

The quick tests check the order of requests, and measure no time."""

import contextlib
import os
import select
import sys
import threading

import pytest

from support.client import head_bytes, signed_get, signed_put
from support.servers import ACL, CHANGED, QUICK_KEY, Server, distributed, run_zs3, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs epoll")

# A request logs its name. With "is-slow", the clock jumps, so that only such requests are slow.
# With "is-held", it holds up its thread until a file with its name exists.
GATES = """
import time
zs3.LEAD_SECONDS = 3600
skipped = [0]
time.monotonic = lambda real=time.monotonic: real() + skipped[0]
zs3.SOCKET_SECONDS = 10**6
@zs3.step(zs3.RECEIVED, first=True)
def hold(service, request):
    if name := request.header("name"):
        os.write(2, f"turn {name}\\n".encode())
    if request.header("is-slow"):
        skipped[0] += 2 * zs3.LEAD_SECONDS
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
        gate, writer = crowd.established(), crowd.established()
        crowd.write(writer, "first", *traits)
        writer.answer().ok()
        crowd.hold_leader(gate, "gate")
        crowd.write(writer, "second")
        if traits:
            assert not has_response(writer)
            crowd.release("gate")
        writer.answer().ok()
        crowd.release("gate")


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


def test_a_new_connection_from_another_node_skips_the_line(folder):
    with Crowd(folder, *distributed([]), change=SLOW_ACCEPT + QUICK_KEY) as crowd:
        gate, pause, last = (crowd.established() for _ in range(3))
        crowd.hold_leader(gate, "gate")
        crowd.read(pause, "pause", "is-held")
        crowd.read(last, "last", "is-held")
        crowd.release("gate")
        wait_until(lambda: len(crowd.turns()) == 2)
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


@pytest.mark.slow
def test_the_command_for_health_checks_waits_for_its_turn(folder):
    with Crowd(folder) as crowd:
        crowd.hold_leader(crowd.established(), "gate")
        threading.Timer(7, crowd.release, ["gate"]).start()
        assert run_zs3("--check", f"--port={crowd.server.port}").returncode == 0
