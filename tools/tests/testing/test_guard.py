"""The guard that keeps requests from reaching Amazon S3.

Nothing is sent even if the guard fails: every name resolves to a listener on this machine.
"""

import asyncio
import contextlib
import functools
import random
import socket
import ssl
import types
import urllib.request

import pytest
import trustme
from botocore.httpsession import URLLib3Session

import zs3
from support.visits import visit
from zs3_tools.testing.guard import GUARD, WrongEndpointError

HOST = "photos.s3.amazonaws.com"
PUT = f"PUT /cat HTTP/1.1\r\nAccept: */*\r\nhost: {HOST}:80\r\n\r\n".encode()


@pytest.fixture(autouse=True)
def listener(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", listener.getsockname())]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        yield listener


@pytest.mark.parametrize(
    ("host", "is_blocked"),
    [
        ("s3.amazonaws.com", True),
        ("S3.Amazonaws.com.", True),
        ("photos.s3.eu-west-1.amazonaws.com", True),
        ("photos.s3-website-us-east-1.amazonaws.com", True),
        ("a.b.s3-fips.dualstack.us-gov-west-1.amazonaws.com", True),
        ("s3.cn-north-1.amazonaws.com.cn", True),
        ("s3.eusc-de-east-1.amazonaws.eu", True),
        ("s3.us-iso-east-1.c2s.ic.gov", True),
        ("fast--use1-az4--x-s3.s3express-use1-az4.us-east-1.amazonaws.com", True),
        ("s3express-control.us-east-1.amazonaws.com", True),
        ("a.mrap.accesspoint.s3-global.amazonaws.com", True),
        ("bucket.vpce-1a2b.s3.us-east-1.vpce.amazonaws.com", True),
        ("sqs.us-east-1.amazonaws.com", False),
        ("s3.execute-api.us-east-1.amazonaws.com", False),
        ("123456789012.s3-control.us-east-1.amazonaws.com", False),
        ("s3.amazonaws.com.localhost", False),
        ("127.0.0.1", False),
    ],
)
def test_only_the_hosts_of_amazon_s3_are_blocked(host, is_blocked, monkeypatch):
    monkeypatch.setattr(URLLib3Session, "send", lambda session, request: "passed on")
    request = types.SimpleNamespace(url=f"https://{host}/")
    for call in (lambda: URLLib3Session.send(None, request), lambda: socket.getaddrinfo(host, 1)):
        blocked = pytest.raises(WrongEndpointError, match="zs3_autostart")
        with GUARD.blocking(), blocked if is_blocked else contextlib.nullcontext():
            call()
        assert call()


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("has_proxy", [False, True])
def test_a_client_without_botocore_is_blocked(scheme, has_proxy):
    proxies = {scheme: "http://proxy.test"} if has_proxy else {}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxies))
    with GUARD.blocking(), pytest.raises(WrongEndpointError):
        opener.open(f"{scheme}://{HOST}/cat", timeout=5)


@pytest.mark.parametrize("data", [PUT, memoryview(PUT), f"CONNECT {HOST}:443 HTTP/1.1".encode()])
def test_an_open_connection_sends_nothing(listener, data):
    with socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as peer:
        with GUARD.blocking():
            for send in (client.send, client.sendall):
                with pytest.raises(WrongEndpointError):
                    send(data)
            client.sendall(b"a body that names " + PUT)
        assert peer.recv(6) == b"a body"


@pytest.mark.skipif(not hasattr(socket.socket, "sendmsg"), reason="Windows has no sendmsg")
def test_an_iterator_of_buffers_is_checked_and_not_used_up(listener):
    client = socket.create_connection(listener.getsockname())
    with client, listener.accept()[0] as peer, GUARD.blocking():
        with pytest.raises(WrongEndpointError):
            client.sendmsg(iter([PUT, b"body"]))  # as asyncio sends since Python 3.12
        client.sendmsg(iter([b"a", b"b"]))
        assert peer.recv(2) == b"ab"


def test_a_test_server_can_have_amazons_host_name(monkeypatch):
    monkeypatch.undo()  # the request goes to an address
    options = {"domain": "s3.amazonaws.com", "bucket": "photos", "public_read": "photos"}
    with zs3.start(**options) as server, GUARD.blocking():
        assert visit(server, "/?list-type=2", headers={"Host": HOST}).status == 200


def test_an_open_tls_connection_sends_nothing():
    authority = trustme.CA()
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert(HOST).configure_cert(server_context)
    context = ssl.create_default_context()
    authority.configure_trust(context)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(down, up, server_hostname=HOST)
    server = server_context.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    with GUARD.blocking(), pytest.raises(WrongEndpointError):
        client.write(b"secret")
    client.write(b"later")
    assert server.read() == b"later"


def test_tls_to_an_address_that_is_known_already_is_blocked(listener):
    context = ssl.create_default_context()
    address = listener.getsockname()
    with GUARD.blocking(), socket.create_connection(address, timeout=5) as client:
        with pytest.raises(WrongEndpointError):
            context.wrap_socket(client, server_hostname=HOST)
        with pytest.raises(WrongEndpointError):
            asyncio.run(asyncio.open_connection(*address, ssl=context, server_hostname=HOST))


def test_blocks_can_end_in_any_order_and_leave_no_patch():
    owners = (socket, socket.socket, ssl.SSLContext, ssl.SSLSocket, ssl.SSLObject, URLLib3Session)
    before = [dict(vars(owner)) for owner in owners]
    first = contextlib.ExitStack()
    first.enter_context(GUARD.blocking())
    with GUARD.blocking("Second."):
        first.close()
        with pytest.raises(WrongEndpointError, match="Second"):
            socket.getaddrinfo(HOST, 443)
    assert [dict(vars(owner)) for owner in owners] == before


def test_a_patch_that_outlives_the_guard_stays_and_restores_no_block():
    with pytest.MonkeyPatch.context() as patch:
        with GUARD.blocking():
            patch.setattr(socket, "getaddrinfo", lambda *_: "patched")
        assert socket.getaddrinfo(HOST, 443) == "patched"
    assert socket.getaddrinfo(HOST, 443)


@pytest.mark.parametrize("seed", range(5))
def test_requests_are_blocked_exactly_while_a_block_is_open(seed):
    """Blocks begin and end in any order, between patches that do not replace the guard."""
    choose = random.Random(seed).choice
    blocks, patches = [], []
    for _ in range(100):
        action = choose(("begin", "end", "end", "patch", "undo"))
        if action == "begin":
            blocks.append(contextlib.ExitStack())
            blocks[-1].enter_context(GUARD.blocking())
        elif action == "end" and blocks:
            blocks.pop(choose(range(len(blocks)))).close()
        elif action == "patch":
            patches.append(pytest.MonkeyPatch())
            patches[-1].setattr(socket, "getaddrinfo", functools.partial(socket.getaddrinfo))
        elif action == "undo" and patches and not blocks:
            patches.pop().undo()
        with pytest.raises(WrongEndpointError) if blocks else contextlib.nullcontext():
            socket.getaddrinfo(HOST, 443)
    for block in blocks:
        block.close()
    for patch in reversed(patches):
        patch.undo()
