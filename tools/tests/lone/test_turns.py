"""Every client of the lone file gets its turn. These tests check an order, and measure no time."""

import contextlib
import random
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.client import signed_get
from support.servers import ACL, lone_server, reachable, wait_until

# A read logs its key. While a file with the key's name exists, it sleeps or computes.
HOLDING = """
import time
def open_object(store, bucket, key, real=zs3.FileStore.open_object):
    os.write(2, f"turn {key}\\n".encode())
    while os.path.exists(key):
        if key.startswith("stuck"):
            time.sleep(0.01)
    return real(store, bucket, key)
zs3.FileStore.open_object = open_object
"""


@pytest.fixture
def server(data):
    """A server that takes no turn away."""
    change = HOLDING + "zs3.TURN_SECONDS = 3600"
    with lone_server(ACL, "--bucket=photos", data=data, change=change) as started:
        yield started


@pytest.fixture
def stack(server):
    """Closes connections before the server stops."""
    with contextlib.ExitStack() as opened:
        yield opened


def ask(stack, s3, key):
    connection = stack.enter_context(s3.connect())
    connection.send(signed_get(s3, key))
    return connection


def turns(server):
    return [line.split()[1] for line in server.lines if line.startswith("turn ")]


def test_requests_are_served_in_the_order_of_their_arrival(data, closing, server, stack):
    s3 = closing(server.client("photos"))
    (data.parent / "stuck").touch()
    keys = ["stuck", *map(str, range(5))]
    connections = []
    for key in keys:
        connections.append(ask(stack, s3, key))
        time.sleep(0.1)
    assert turns(server) == ["stuck"]
    (data.parent / "stuck").unlink()
    assert {connection.answer().status for connection in connections} == {404}
    wait_until(lambda: len(turns(server)) == len(keys))
    assert turns(server) == keys


def test_a_connection_that_was_idle_waits_for_its_turn(data, closing, server, stack):
    s3 = closing(server.client("photos"))
    idle = stack.enter_context(s3.connect())
    for _ in range(2):
        idle.send(signed_get(s3, "earlier"))
        assert idle.answer().status == 404
        time.sleep(0.1)  # so that the server has to wait for the next request
    (data.parent / "stuck").touch()
    ask(stack, s3, "stuck")
    server.wait_for_line("turn stuck")
    idle.send(signed_get(s3, "later"))
    time.sleep(0.2)
    served = turns(server)
    (data.parent / "stuck").unlink()
    assert "later" not in served and idle.answer().status == 404


def test_a_pipelining_client_gets_one_request_for_each_turn(data, closing, server, stack):
    s3 = closing(server.client("photos"))
    (data.parent / "stuck").touch()
    pipelining = stack.enter_context(s3.connect())
    pipelining.send(signed_get(s3, "stuck") + signed_get(s3, "pipelined"))
    server.wait_for_line("turn stuck")
    ask(stack, s3, "other")
    time.sleep(0.2)  # for it to join the queue
    (data.parent / "stuck").unlink()
    wait_until(lambda: len(turns(server)) == 3)
    assert turns(server) == ["stuck", "other", "pipelined"]


def test_a_stop_serves_the_requests_that_wait_for_a_turn(data, closing, server, stack):
    s3 = closing(server.client("photos"))
    (data.parent / "stuck").touch()
    held = ask(stack, s3, "stuck")
    server.wait_for_line("turn stuck")
    waiting = stack.enter_context(s3.connect())
    waiting.send(signed_get(s3, "first") + signed_get(s3, "second"))
    server.process.terminate()
    wait_until(lambda: not reachable("127.0.0.1", server.port))
    (data.parent / "stuck").unlink()
    assert [each.answer().status for each in (held, waiting, waiting)] == [404] * 3
    assert server.process.wait(20) == 0


def test_many_stuck_reads_cost_the_others_one_wait(data, closing):
    # A wait ends when the test allows it, and finds the process idle.
    waiting = """
def idles_for(seconds):
    while not os.path.exists("tick"):
        time.sleep(0.01)
    os.unlink("tick")
    return True
zs3.idles_for = idles_for
"""
    with (
        lone_server(ACL, "--bucket=photos", data=data, change=HOLDING + waiting) as server,
        contextlib.ExitStack() as stack,
    ):
        s3 = closing(server.client("photos"))
        (data.parent / "stuck").touch()
        stack.callback((data.parent / "stuck").unlink)
        for _ in range(12):
            ask(stack, s3, "stuck")
        ticks = 0
        while len(turns(server)) < 12:
            (data.parent / "tick").touch()
            wait_until(lambda: len(turns(server)) == 12 or not (data.parent / "tick").exists())
            time.sleep(0.05)  # for the requests that have not joined the queue yet
            ticks += 1
        assert ticks < 10


def test_a_stuck_read_loses_its_turn_after_a_shortage_of_memory(data, closing):
    short = """
def idles_for(seconds, real=zs3.idles_for):
    zs3.idles_for = real
    os.write(2, b"no memory\\n")
    raise MemoryError
zs3.idles_for = idles_for
"""
    with (
        lone_server(ACL, "--bucket=photos", data=data, change=HOLDING + short) as server,
        contextlib.ExitStack() as stack,
    ):
        s3 = closing(server.client("photos"))
        (data.parent / "stuck").touch()
        stack.callback((data.parent / "stuck").unlink)
        ask(stack, s3, "stuck")
        server.wait_for_line("turn stuck")
        ask(stack, s3, "first")
        server.wait_for_line("no memory")
        ask(stack, s3, "second")
        wait_until(lambda: {"first", "second"} <= set(turns(server)))


def test_a_request_that_does_not_end_loses_its_turn_once(data, closing):
    counting = "zs3.idles_for = lambda s, real=zs3.idles_for: os.write(2, b'tick\\n') and real(s)"
    with (
        lone_server(ACL, "--bucket=photos", data=data, change=HOLDING + counting) as server,
        contextlib.ExitStack() as stack,
    ):
        s3 = closing(server.client("photos"))
        for key in "stuck", "busy":
            (data.parent / key).touch()
            held = ask(stack, s3, key)
            server.wait_for_line(f"turn {key}")
            before = server.lines.count("tick")
            assert {s3.get("other").status for _ in range(40)} == {404}
            assert server.lines.count("tick") - before < 30  # not one wait for each request
            (data.parent / key).unlink()
            assert held.answer().status == 404


def test_each_client_of_a_crowd_gets_its_own_responses(data, closing):
    # No turn is taken away, so a connection that keeps one stops the test.
    with lone_server(ACL, "--bucket=photos", data=data, change="zs3.TURN_SECONDS = 3600") as server:
        s3 = closing(server.client("photos"))
        keys = [*map(str, range(12))]
        for key in keys:
            s3.put(key, key.encode())

        def visit(key):
            chance = random.Random(key)
            for _ in range(8):
                with s3.connect() as connection:
                    for _ in range(chance.randrange(12)):
                        pipelined = chance.choice((1, 1, 1, 3))
                        connection.send(signed_get(s3, key) * pipelined)
                        for _ in range(pipelined):
                            assert connection.answer().body == key.encode()
                        time.sleep(chance.choice((0, 0, 0.005)))

        with s3.connect(), ThreadPoolExecutor(len(keys)) as pool:  # one client never speaks
            list(pool.map(visit, keys))


def test_a_request_after_urgent_data_is_served(data, closing):
    # Linux counts no unread bytes behind an urgent one, which telnet sends for Ctrl-C.
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        with s3.connect() as connection:
            connection.socket.send(b"!", socket.MSG_OOB)
            connection.send(signed_get(s3, "missing"))
            assert connection.answer().status == 404
