"""Which calls to a peer go first, and what counts as their progress."""

import contextlib
import socket
import time
import types

import pytest

import zs3_dist
from support.patches import patch_cluster
from zs3_dist import BLOCK_BYTES, SMALL_BYTES, Call, Contact, Question

PEER = Contact(7, "127.0.0.1:7")  # no call to it is ever sent
BLOCK = "0" * 64


@pytest.fixture
def clock(monkeypatch):
    """A clock that stands still, and calls that begin without a connection."""
    clock = types.SimpleNamespace(now=1000.0, monotonic=lambda: clock.now, time=time.time)
    patch_cluster(monkeypatch, "time", clock)
    monkeypatch.setattr(Call, "finish_in_thread", lambda call: None)
    return clock


def enter(node, question):
    call = Call(node.peers, question, zs3_dist.BLOCK_SECONDS, lambda outcome: None)
    call.lane.enter(call)
    return call


def question_of(node, action, *arguments):
    """Return the request that a method of `BlockCopies` makes."""
    asked = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.cluster.log, "members", [PEER])
        patch.setattr(node.peers, "ask", lambda questions, *_: asked.extend(questions) or {})
        getattr(node.cluster.storage, action)(BLOCK, *arguments)
    return asked[0]


def upload(node, size):
    return enter(node, question_of(node, "store_out", bytes(size), [PEER], 1, 1))


def refill(node, count):
    question = question_of(node, "pull", [zs3_dist.node_hex(PEER.node)])
    return [enter(node, question) for _ in range(count)][-1].lane


def test_a_download_does_not_wait_behind_a_refill(lonely, clock):
    lane = refill(lonely, 32)
    download = enter(lonely, question_of(lonely, "fetch_from", [PEER]))
    assert download in download.lane.running and lane.waiting


def test_a_refill_continues_while_downloads_are_queued(lonely, clock):
    for _ in range(32):
        enter(lonely, question_of(lonely, "fetch_from", [PEER]))
    assert refill(lonely, 1).running


def test_a_refill_fills_a_distant_link_and_backs_off_on_a_busy_link(lonely, clock):
    lonely.peers.routes[PEER.address].round_trips.extend([0.2] * 4)
    lane = refill(lonely, 400)
    most = zs3_dist.LANE_CALLS
    for seconds, size, expected in (
        (0.49, BLOCK_BYTES, most),
        (0.51, 9000, most),
        (0.51, BLOCK_BYTES, 1),
    ):
        for _ in range(5):
            clock.now += seconds
            for call in lane.running.copy():
                lane.leave(call, size)
        assert len(lane.running) == expected


def test_smaller_uploads_overtake_large_uploads_but_not_forever(lonely, clock):
    lane = [upload(lonely, BLOCK_BYTES) for _ in range(8)][-1].lane
    small = upload(lonely, SMALL_BYTES)
    assert small in small.lane.running
    assert upload(lonely, SMALL_BYTES + 1) is lane.waiting[0]
    clock.now += zs3_dist.BLOCK_SECONDS
    assert upload(lonely, SMALL_BYTES + 1) is lane.waiting[-1]


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_block_extends_a_messages_timeout_only_if_it_arrives(lonely, clock, is_confirmed):
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as stack:
        silent = Contact(7, f"127.0.0.1:{listener.getsockname()[1]}")

        def send(path):
            call = enter(lonely, Question(silent, path, b"x"))
            call.silence_seconds = zs3_dist.CONNECT_SECONDS
            call.begin(zs3_dist.Link(silent.address, 60))
            stack.enter_context(call.link.socket)
            call.advance()
            return call

        message = send("propose")
        clock.now += zs3_dist.CONNECT_SECONDS + 0.1
        block = send(f"store/{BLOCK}")
        if is_confirmed:
            block.route.working[block.mac] = clock.now
        block.advance(is_ready=False)
        assert message.advance(is_ready=False) != is_confirmed
