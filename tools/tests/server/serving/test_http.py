"""HTTP: framing, limits, timeouts, many connections, workers, stopping."""

import ast
import contextlib
import datetime
import importlib
import itertools
import os
import pty
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from ports import reserve_port
from support.checksums import md5_hex, multipart_etag
from support.client import (
    ORIGIN,
    Client,
    Connection,
    complete_document,
    head_bytes,
    http_chunked,
    preflight,
    race,
    signed_get,
    signed_put,
    unchanged,
)
from support.patches import LAYERS
from support.processes import children
from support.samples import DATA, FRAMING_ERRORS, MISSING_KEY
from support.servers import ACL, CHANGED, Server, program, reachable
from support.signatures import ADMIN, READER, http_date
from support.versions import set_versioning


def test_delete_objects_returns_SlowDown_for_the_keys_left_at_its_deadline(folder: Path) -> None:
    with Server(
        ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format("zs3.DELETE_SECONDS = 1.0")
    ) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        assert s3.delete_objects(["k"]).ok().texts("Deleted/Key") == ["k"]
        s3.close()
    with Server(ACL, data=folder, prelude=CHANGED.format("zs3.DELETE_SECONDS = -1.0")) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        answer = s3.delete_objects(["k", "l"]).ok()
        assert answer.texts("Error/Code") == ["SlowDown", "SlowDown"]
        assert s3.keys() == ["k"]
        s3.close()


def test_a_connection_stays_open_until_the_client_asks_to_close_it(disk: Client) -> None:
    disk.put("k", b"x").ok()
    with disk.connect() as connection:
        for _ in range(5):
            connection.send(signed_get(disk, "k"))
            assert connection.answer().ok().body == b"x"
            connection.send(signed_get(disk, MISSING_KEY))
            assert connection.answer().error == "NoSuchKey"
            connection.send(signed_get(disk, "k", "HEAD"))
            assert connection.answer("HEAD").headers["content-length"] == "1"
            connection.send(signed_get(disk, MISSING_KEY, "HEAD"))
            assert connection.answer("HEAD").status == 404
            connection.send(signed_put(disk, "l", 3) + b"abc")
            assert connection.answer().ok().body == b""
            connection.send(signed_get(disk, "l", "DELETE"))
            assert connection.answer().status == 204
            etag = f'"{md5_hex(b"x")}"'
            connection.send(signed_get(disk, "k", **{"if-none-match": etag}))
            assert connection.answer().status == 304
        connection.send(signed_get(disk, "k", connection="close"))
        assert connection.answer().ok().headers["connection"] == "close"
        assert connection.closed()


def test_pipelined_requests_get_their_responses_in_order(disk: Client) -> None:
    with disk.connect() as connection:
        wire = b"".join(signed_put(disk, f"k{n}", 2) + b"%02d" % n for n in range(10))
        wire += b"".join(signed_get(disk, f"k{n}") for n in range(10))
        connection.send(wire)
        for _ in range(10):
            connection.answer().ok()
        assert [connection.answer().ok().body for _ in range(10)] == [
            b"%02d" % n for n in range(10)
        ]


def test_a_request_that_arrives_byte_by_byte_is_served(disk: Client) -> None:
    with disk.connect() as connection:
        for byte in signed_put(disk, "k", 5) + b"hello" + signed_get(disk, "k"):
            connection.send(bytes([byte]))
        connection.answer().ok()
        assert connection.answer().ok().body == b"hello"


def test_empty_lines_before_a_request_are_ignored(disk: Client) -> None:
    """(RFC 9112, 2.2.)"""
    disk.put("k", b"x").ok()
    with disk.connect() as connection:
        connection.send(b"\r\n\r\n" + signed_get(disk, "k"))
        assert connection.answer().ok().body == b"x"


def test_every_response_has_its_ids_date_and_server(disk: Client) -> None:
    disk.put("k", b"x").ok()
    answers = [
        disk.get("k"), disk.head("k"), disk.get(MISSING_KEY), disk.head(MISSING_KEY),
        disk.delete("k"), disk.service(),
        disk.unsigned("GET", "/"), preflight(disk, ORIGIN), disk.unsigned("GET", "/_zs3/health"),
        disk.on_key("PATCH", "k"),
    ]  # fmt: skip
    for answer in answers:
        assert re.fullmatch(r"[0-9A-Za-z]{12,}", answer.headers["x-amz-request-id"])
        assert answer.headers["x-amz-id-2"] and "zs3" in answer.headers["server"]
        date = datetime.datetime.strptime(answer.headers["date"], "%a, %d %b %Y %H:%M:%S GMT")
        assert abs(date.replace(tzinfo=datetime.UTC).timestamp() - time.time()) < 5
    ids = {answer.headers["x-amz-request-id"] for answer in answers}
    assert len(ids) == len(answers)


@pytest.mark.parametrize("expect", ["100-continue", "100-Continue"])
def test_100_continue_comes_once_the_request_is_accepted(disk: Client, expect: str) -> None:
    with disk.connect() as connection:
        for _ in range(2):
            connection.send(signed_put(disk, "k", 5, expect=expect))
            assert connection.file.readline() == b"HTTP/1.1 100 Continue\r\n"
            assert connection.file.readline() == b"\r\n"
            connection.send(b"hello")
            connection.answer().ok()
    assert disk.get("k").body == b"hello"


def test_an_empty_body_with_expect_100_continue_is_stored(disk: Client) -> None:
    with disk.connect() as connection:
        connection.send(signed_put(disk, "k", 0, expect="100-continue"))
        connection.answer().ok()
    assert disk.get("k").ok().body == b""


def test_a_rejected_request_gets_no_100_continue(disk: Client) -> None:
    wrong = Client(disk.ports, disk.bucket, (*ADMIN[:2], "wrong"))
    nowhere = Client(disk.ports, "no-such-bucket")
    reader = disk.using(READER)
    for client, code in (
        (wrong, "SignatureDoesNotMatch"),
        (nowhere, "NoSuchBucket"),
        (reader, "AccessDenied"),
    ):
        with client.connect() as connection:
            connection.send(signed_put(client, "k", 5, expect="100-continue"))
            assert connection.file.peek(12)[:12] != b"HTTP/1.1 100"
            assert connection.answer().error == code
    disk.put("k", b"old").ok()
    for key, condition, code in (
        ("k", {"if-none-match": "*"}, "PreconditionFailed"), ("l", {"if-match": "x"}, "NoSuchKey"),
    ):  # fmt: skip
        with disk.connect() as connection:
            connection.send(signed_put(disk, key, 5, expect="100-continue", **condition))
            assert connection.answer().error == code
    assert unchanged(disk, "k", b"old")


def test_a_rejected_put_with_expect_leaves_the_connection_usable_or_closed(disk: Client) -> None:
    """The body was never sent: what follows is a request, or the server has closed."""
    disk.put("k", b"x").ok()
    nowhere = Client(disk.ports, "no-such-bucket")
    with disk.connect() as connection:
        connection.send(signed_put(nowhere, "k", 5, expect="100-continue"))
        answer = connection.answer()
        assert answer.error == "NoSuchBucket"
        if answer.headers.get("connection") == "close":
            assert connection.closed()
        else:
            connection.send(signed_get(disk, "k"))
            assert connection.answer().ok().body == b"x"


@pytest.mark.parametrize("expect", ["", "200-ok"])
def test_an_unknown_expect_header_is_ignored(disk: Client, expect: str) -> None:
    disk.put("k", b"hello", expect=expect).ok()
    assert disk.get("k").body == b"hello"


@pytest.mark.parametrize("body", [
    b"5\r\nhello\r\n0\r\n\r\n", b"2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
    b"5;a=b\r\nhello\r\n0;c\r\n\r\n",
    b"005\r\nhello\r\n000\r\n\r\n", b"5\r\nhello\r\n0\r\nx-trailer: a\r\n\r\n",
    b"5;a=\"b\"\r\nhello\r\n0\r\n\r\n",
], ids=repr)  # fmt: skip
def test_an_http_chunked_body_is_decoded(disk: Client, body: bytes) -> None:
    path = f"/{disk.bucket}/k"
    with disk.connect() as connection:
        headers = disk.signed_head("PUT", path) | {"transfer-encoding": "Chunked"}
        connection.send(head_bytes("PUT", path, headers) + body + signed_get(disk, "k"))
        connection.answer().ok()
        assert connection.answer().ok().body == b"hello"


BAD_CHUNKS = [
    b"g\r\nhello\r\n0\r\n\r\n", b"-5\r\nhello\r\n0\r\n\r\n", b"+5\r\nhello\r\n0\r\n\r\n",
    b"0x5\r\nhello\r\n0\r\n\r\n",
    b"\r\nhello\r\n0\r\n\r\n", b"5\r\nhello0\r\n\r\n", b"4\r\nhello\r\n0\r\n\r\n",
    b"6\r\nhello\r\n0\r\n\r\n",
    b"5 5\r\nhello\r\n0\r\n\r\n", b"5_0\r\nhello\r\n0\r\n\r\n",
    b"f" * 17 + b"\r\nhello\r\n0\r\n\r\n",
    b"5;" + b"x" * 100_000 + b"\r\nhello\r\n0\r\n\r\n", b"5\nhello\n0\n\n",
    b"5\r\nhello\r\n0\r\n" + b"a: b\r\n" * 20_000,
    "\u0665\r\nhello\r\n0\r\n\r\n".encode(),
]  # fmt: skip


@pytest.mark.parametrize("body", BAD_CHUNKS, ids=lambda body: repr(body[:30]))
def test_a_bad_http_chunk_stores_nothing_and_closes_the_connection(
    disk: Client, body: bytes
) -> None:
    disk.put("k", b"old").ok()
    path = f"/{disk.bucket}/k"
    headers = disk.signed_head("PUT", path) | {"transfer-encoding": "chunked"}
    with disk.connect() as connection:
        connection.send(head_bytes("PUT", path, headers) + body + signed_get(disk, "k"))
        connection.socket.shutdown(socket.SHUT_WR)
        answer = connection.answer()
        assert answer.status == 400 and answer.error in FRAMING_ERRORS
        assert connection.closed()
    assert unchanged(disk, "k", b"old")


SMUGGLING = {  # extra header lines of a PUT whose body is followed by a second request
    "both length and coding": b"content-length: 4\r\ntransfer-encoding: chunked\r\n",
    "coding before length": b"transfer-encoding: chunked\r\ncontent-length: 4\r\n",
    "two lengths": b"content-length: 4\r\ncontent-length: 5\r\n",
    "a list of lengths": b"content-length: 4, 5\r\n",
    "a signed length": b"content-length: +4\r\n",
    "a negative length": b"content-length: -4\r\n",
    "a hexadecimal length": b"content-length: 0x4\r\n",
    "a length with an underscore": b"content-length: 0_4\r\n",
    "a length in Arabic digits": "content-length: ٤\r\n".encode(),
    "an empty length": b"content-length: \r\n",
    "a length too large to be one": b"content-length: " + b"9" * 40 + b"\r\n",
    "an unknown coding": b"transfer-encoding: gzip, chunked\r\n",
    "chunked twice": b"transfer-encoding: chunked, chunked\r\n",
    "chunked in two lines": b"transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n",
    "almost chunked": b"transfer-encoding: xchunked\r\n",
    "identity": b"transfer-encoding: identity\r\ncontent-length: 4\r\n",
    "a folded line": b"content-length:\r\n 4\r\n",
    "a blank before the colon": b"content-length : 4\r\n",
    "a blank before the name": b" content-length: 4\r\n",
    "no colon": b"content-length 4\r\n",
    "a name alone": b"x-a\r\ncontent-length: 4\r\n",
    "a bare line feed": b"x-a: b\ntransfer-encoding: chunked\r\ncontent-length: 4\r\n",
    "no name": b": 4\r\ncontent-length: 4\r\n",
    "a bare carriage return": b"x-a: b\rtransfer-encoding: chunked\r\ncontent-length: 4\r\n",
    "a null byte": b"x-a: b\x00c\r\ncontent-length: 4\r\n",
    "two hosts": b"host: elsewhere\r\ncontent-length: 4\r\n",
}


@pytest.mark.parametrize("what", SMUGGLING)
def test_a_request_of_ambiguous_length_closes_the_connection(disk: Client, what: str) -> None:
    path = f"/{disk.bucket}/k"
    head = head_bytes("PUT", path, disk.signed_head("PUT", path))
    wire = head[:-2] + SMUGGLING[what] + b"\r\n" + b"0\r\n\r\n" + signed_put(disk, "smuggled", 0)
    with disk.connect() as connection:
        connection.send(wire)
        connection.socket.shutdown(socket.SHUT_WR)
        answer = connection.answer()
        assert answer.status in (400, 501) and answer.headers["connection"] == "close"
        assert answer.error in ("InvalidRequest", "InvalidArgument", "NotImplemented")
        assert connection.closed()
    assert disk.keys() == []


@pytest.mark.parametrize(
    "pieces",
    [
        [b"GET /_zs3/ready HTTP/1.0\n\n"],
        [b"GET /_zs3/ready HTTP/1.0\n"],
        [b"GET /_zs3/ready HTTP/1.1\r\nhost: localhost\r\n", b"\n"],
        [b"GET /_zs3/ready HTTP/1.1\r\nhost: localhost\n\r\n"],
    ],
)
def test_a_head_with_a_bare_line_feed_is_rejected_without_waiting_for_more(
    disk: Client, pieces: list[bytes]
) -> None:
    with disk.connect() as connection:
        for piece in pieces:
            connection.send(piece)
        answer = connection.answer()
        assert answer.error == "InvalidRequest" and b"CRLF" in answer.body


BAD_REQUESTS = {
    "nothing but a word": b"HELLO\r\n\r\n",
    "HTTP/0.9": b"GET /\r\n\r\n",
    "HTTP/2's preface": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "a version to come": b"GET / HTTP/3.1\r\nhost: a\r\n\r\n",
    "no version number": b"GET / HTTP/x\r\nhost: a\r\n\r\n",
    "no host": b"GET / HTTP/1.1\r\n\r\n",
    "a relative target": b"GET bucket HTTP/1.1\r\nhost: a\r\n\r\n",
    "a blank in the target": b"GET /a b HTTP/1.1\r\nhost: a\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 50 + b"\r\n\r\n",
    "a long line": b"GET /" + b"a" * 70_000 + b" HTTP/1.1\r\nhost: a\r\n\r\n",
    "many headers": b"GET / HTTP/1.1\r\nhost: a\r\n" + b"a: b\r\n" * 20_000 + b"\r\n",
    "bytes beyond ASCII in the target": b"GET /\xff\xfe HTTP/1.1\r\nhost: a\r\n\r\n",
}


@pytest.mark.parametrize("what", BAD_REQUESTS)
def test_a_malformed_request_is_rejected_and_the_connection_closed(disk: Client, what: str) -> None:
    with disk.connect() as connection:
        connection.send(BAD_REQUESTS[what] + signed_get(disk, "k"))
        connection.socket.shutdown(socket.SHUT_WR)
        answer = connection.answer()
        codes = {
            "InvalidRequest",
            "InvalidURI",
            "HTTPVersionNotSupported",
            "RequestHeaderSectionTooLarge",
        }
        assert answer.error in codes
        assert connection.closed()
    disk.service().ok()


@pytest.mark.parametrize("size", [16384, 16385, 40000])
def test_a_request_head_has_at_most_16_kib(disk: Client, size: int) -> None:
    disk.put("k", b"x").ok()
    head = signed_get(disk, "k")
    padding = size - len(head) - len(b"x-padding: \r\n")
    wire = head[:-2] + b"x-padding: " + b"p" * padding + b"\r\n\r\n"
    assert len(wire) == size
    with disk.connect() as connection:
        connection.send(wire)
        answer = connection.answer()
        if size <= 16384:
            assert answer.ok().body == b"x"
        else:
            assert answer.status == 431 and connection.closed()
            assert answer.error == "RequestHeaderSectionTooLarge"


def patterns(module: types.ModuleType) -> Iterator[re.Pattern[Any]]:
    """The regular expressions of a module, also those that a function keeps in a variable."""
    nodes = list(ast.walk(ast.parse(Path(module.__file__ or "").read_text())))
    for node in nodes:
        if not isinstance(node, ast.Call) or not re.fullmatch(r"re\.\w+", ast.unparse(node.func)):
            continue
        if ast.unparse(node.func) in ("re.escape", "re.purge"):  # these take no pattern
            continue
        given = ast.unparse(node.args[0])
        values = [node.args[0]] if not given.isidentifier() or given in vars(module) else [
            part for other in nodes if isinstance(other, ast.Assign)
            and ast.unparse(other.targets[0]) == given for part in ast.walk(other.value)
            if isinstance(part, ast.Constant) and isinstance(part.value, str)
        ]  # fmt: skip
        for value in values:
            with contextlib.suppress(NameError):  # made from an argument of the function
                yield re.compile(eval(ast.unparse(value), vars(module)))


@pytest.mark.heavy
def test_no_regular_expression_is_slow_on_hostile_input() -> None:
    """A pattern with catastrophic backtracking would stall the whole process."""
    importlib.import_module("zs3_tools.cluster.opening")
    own = "zs3.", "zs3_dist.", *LAYERS
    for module in [each for name, each in sys.modules.copy().items() if f"{name}.".startswith(own)]:
        for pattern in patterns(module):
            text = pattern.pattern if isinstance(pattern.pattern, str) else pattern.pattern.decode()
            literal = re.sub(r"(?:\\s| )[*?+]?", "", text)
            begins = ["", *re.findall("[a-z-]+[=:]", literal)]
            for begin, one, between, two in itertools.product(begins, " 0a.", ["", "-"], " 0a."):
                long = f"\r\n{begin}{one * 800}{between}{two * 800}\0"
                hostile: Any = long if text is pattern.pattern else long.encode()
                start = time.thread_time()
                pattern.fullmatch(hostile, 2)
                pattern.search(hostile)
                assert time.thread_time() - start < 1, (text, begin, one, between, two)


def test_an_http_1_0_request_is_served_and_the_connection_closed(disk: Client) -> None:
    disk.put("k", b"x").ok()
    path = f"/{disk.bucket}/k"
    with disk.connect() as connection:
        connection.send(head_bytes("GET", path, disk.signed_head("GET", path), "HTTP/1.0"))
        assert connection.answer().ok().body == b"x"
        assert connection.closed()
    with disk.connect() as connection:
        connection.send(b"GET /_zs3/health HTTP/1.0\r\n\r\n")
        connection.answer().ok()
        assert connection.closed()


def test_chunks_in_http_1_0_are_InvalidRequest_and_the_connection_is_closed(disk: Client) -> None:
    path = f"/{disk.bucket}/k"
    headers = disk.signed_head("PUT", path) | {
        "transfer-encoding": "chunked", "connection": "keep-alive",
    }  # fmt: skip
    with disk.connect() as connection:
        connection.send(head_bytes("PUT", path, headers, "HTTP/1.0") + http_chunked(b"x"))
        connection.socket.shutdown(socket.SHUT_WR)
        answer = connection.answer()
        assert answer.error == "InvalidRequest" and answer.headers["connection"] == "close"
        assert connection.closed()
    assert disk.keys() == []


@pytest.mark.parametrize(
    ("target", "status"),
    [("http://public-bucket.s3.test:9000/k", 200), ("HTTP://public-bucket.s3.test/k", 200),
     ("http://s3.test/public-bucket/k?x=/y", 200), ("http://s3.test?x=/public-bucket/k", 403),
     ("/http://public-bucket.s3.test/k", 400), ("/k", 400)],  # no names of buckets
)  # fmt: skip
def test_an_absolute_target_overrides_the_host_header(
    disk: Client, target: str, status: int
) -> None:
    """Whatever the Host header says. (RFC 9112, 3.2.2)"""
    Client(disk.ports, "public-bucket").put("k", b"x").ok()
    with disk.connect() as connection:
        connection.send(f"GET {target} HTTP/1.1\r\nhost: a\r\n\r\n".encode())
        assert connection.answer().status == status
        if target.startswith("http://"):  # HTTP/1.1 still requires the header
            connection.send(f"GET {target} HTTP/1.1\r\n\r\n".encode())
            assert connection.answer().error == "InvalidRequest"


@pytest.mark.parametrize(
    "target",
    ["http://", "http:///k", "https://b/k", "ftp://b/k", "k", "http://a\x01b/k", "http://a\rb/k",
     "http://a/k\x7f", "http://a?\xff"],
)  # fmt: skip
def test_an_invalid_absolute_target_is_rejected(disk: Client, target: str) -> None:
    with disk.connect() as connection:
        connection.send(f"GET {target} HTTP/1.1\r\nhost: a\r\n\r\n".encode("latin-1"))
        assert connection.answer().error in ("InvalidURI", "InvalidRequest")


def test_a_rejected_upload_lets_the_client_read_the_response(disk: Client) -> None:
    """The server keeps reading for a while, so that a TCP reset cannot overtake its response."""
    wrong = Client(disk.ports, disk.bucket, (*ADMIN[:2], "wrong"))
    body = bytes(1 << 20)
    for _ in range(3):
        with wrong.connect() as connection:
            connection.send(signed_put(wrong, "k", 8 * len(body)))
            for _ in range(8):
                connection.send(body)
            assert connection.answer().error == "SignatureDoesNotMatch"
    assert disk.keys() == []


def test_half_sent_requests_do_not_delay_others(disk: Client) -> None:
    disk.put("k", b"x").ok()
    halves = [disk.connect() for _ in range(60)]
    for number, connection in enumerate(halves):
        whole = signed_put(disk, "half", 10) + b"12345"
        connection.send(whole[: len(whole) * number // len(halves)])
    started = time.monotonic()
    assert disk.get("k").ok().body == b"x"
    assert time.monotonic() - started < 5
    for connection in halves:
        connection.close()
    assert unchanged(disk, "k", b"x")


def test_a_client_that_disconnects_causes_no_traceback(disk: Client) -> None:
    disk.put("k", bytes(8 << 20)).ok()
    for _ in range(3):
        with disk.connect() as connection:
            connection.send(signed_get(disk, "k"))
            connection.file.read(10)
    with disk.connect() as connection:
        connection.send(signed_put(disk, "l", 1000) + b"x")
    assert disk.head("k").status == 200


def test_a_client_that_stops_sending_is_RequestTimeout(folder: Path) -> None:
    run = CHANGED.format("patch_names(SOCKET_SECONDS=0.2)")
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        s3.put("k", b"old").ok()
        for tail in (b"", b"x", bytes(100)):
            with s3.connect() as connection:
                connection.send(signed_put(s3, "k", 1000) + tail)
                answer = connection.answer()
                assert answer.error == "RequestTimeout"
                assert answer.headers["connection"] == "close" and connection.closed()
        with s3.connect() as connection:  # part of a head, or nothing: no request to answer
            connection.send(b"GET / HTTP/1.1\r\nhost: a")
            assert connection.file.read(1) in (b"", b"H")
        with s3.connect() as connection:
            assert connection.closed()
        s3.close()
        assert unchanged(s3, "k", b"old")
        s3.close()


@pytest.mark.slow
def test_a_client_that_does_not_read_its_response_is_disconnected(folder: Path) -> None:
    run = CHANGED.format("patch_names(SOCKET_SECONDS=0.5)")
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        (folder / "bucket/large").touch()
        os.truncate(folder / "bucket/large", 64 << 20)
        with s3.connect() as connection:
            connection.send(signed_get(s3, "large"))
            server.wait_for_line("GET /bucket/large")
            with contextlib.suppress(ConnectionError):
                assert len(connection.file.read()) < 64 << 20
        s3.close()


def test_a_connection_over_the_limit_is_SlowDown(folder: Path) -> None:
    run = CHANGED.format("zs3.MAX_CONNECTIONS = 2")
    with Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        with contextlib.ExitStack() as held:
            for error in ("NoSuchKey", "NoSuchKey", "SlowDown"):
                connection = held.enter_context(s3.connect())
                connection.send(signed_get(s3, "k"))
                assert connection.answer().error == error
        deadline = time.monotonic() + 5
        while s3.get("k").status == 503:
            assert time.monotonic() < deadline, "the places are not given back"
            time.sleep(0.01)
        s3.close()


def test_socket_timeouts_work_on_32_bit_systems_with_64_bit_time(folder: Path) -> None:
    """There, socket timeouts are options 66 and 67, which take two 64-bit numbers although a C long
    has 32 bits."""
    run = CHANGED.format("""
import socket, struct
pack = struct.pack
struct.pack = lambda form, *numbers: pack(form.replace("l", "i"), *numbers)
socket.SO_RCVTIMEO, socket.SO_SNDTIMEO = 66, 67
patch_names(SOCKET_SECONDS=1.0)
""")
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            connection.send(signed_put(s3, "k", 1 << 20) + b"a beginning")
            assert connection.answer().error == "RequestTimeout"
        s3.close()


SLOW = """
import time
slow = zs3.FileStore.stat_object
def stat_object(self, bucket, key):
    time.sleep(2.0 if key == "slow" else 0.0)
    return slow(self, bucket, key)
zs3.FileStore.stat_object = stat_object
"""


@pytest.mark.slow
def test_slow_requests_and_slow_clients_do_not_delay_others(folder: Path) -> None:
    with (
        Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(SLOW)) as server,
        contextlib.ExitStack() as held,
    ):
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        began = time.monotonic()
        slow = [held.enter_context(s3.connect()) for _ in range(20)]
        for connection in slow:
            connection.send(signed_get(s3, "slow", "HEAD"))
        half_sent = held.enter_context(s3.connect())
        half_sent.send(signed_put(s3, "half", 8) + b"1234")
        for _ in range(5):
            assert s3.get("k").ok().body == b"x"
        assert time.monotonic() - began < 1.8
        half_sent.send(b"5678")
        half_sent.answer().ok()
        assert [connection.answer("HEAD").status for connection in slow] == [404] * 20
        assert time.monotonic() - began > 1.9, "the slow requests were slow"
        s3.close()


def test_requests_wait_for_a_slow_disk_concurrently(folder: Path) -> None:
    """The disk responds only once all 20 requests are waiting for it."""
    slow = "import threading\nall_wait = threading.Barrier(20, timeout=60)" + SLOW.replace(
        'time.sleep(2.0 if key == "slow" else 0.0)', "all_wait.wait()"
    )
    options = ACL, "--bucket=bucket", "--workers=1"
    with (
        Server(*options, data=folder, prelude=CHANGED.format(slow)) as server,
        contextlib.ExitStack() as held,
    ):
        s3 = server.client("bucket")
        clients = [held.enter_context(s3.connect()) for _ in range(20)]
        for _ in range(3):
            for client in clients:
                client.send(signed_get(s3, "slow", "HEAD"))
            assert [client.answer("HEAD").status for client in clients] == [404] * 20
        s3.close()


def test_a_pipelining_client_does_not_delay_others(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        with s3.connect() as greedy, s3.connect() as other:
            many = signed_get(s3, "k") * 100
            stopped = threading.Event()
            answered: list[int] = []

            def send() -> None:
                while not stopped.is_set():
                    greedy.send(many)
                    for _ in range(100):
                        answered.append(greedy.answer().status)

            thread = threading.Thread(target=send)
            thread.start()
            overtaken = []  # by how many pipelined requests; this does not depend on the machine
            for _ in range(20):
                before = len(answered)
                other.send(signed_get(s3, "k"))
                assert other.answer().error == "NoSuchKey"
                overtaken.append(len(answered) - before)
            stopped.set()
            thread.join()
        assert sorted(overtaken)[10] <= 200
        s3.close()


def test_clients_that_do_not_read_their_responses_do_not_delay_others(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        (folder / "bucket/large").write_bytes(bytes(32 << 20))
        for number in range(1000):
            (folder / f"bucket/{number:0200}").touch()
        began = time.monotonic()
        with contextlib.ExitStack() as idle:
            for query in ("", "", "", "", "list-type=2", "list-type=2", "list-type=2"):
                lazy = idle.enter_context(s3.connect())
                lazy.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
                path = "/bucket" if query else "/bucket/large"
                headers = s3.signed_head("GET", path, query)
                lazy.send(head_bytes("GET", f"{path}?{query}".rstrip("?"), headers))
            for _ in range(5):
                assert s3.head("large").status == 200
        assert time.monotonic() - began < 5
        s3.close()


def test_an_object_truncated_during_a_download_cuts_the_response_short(disk: Client) -> None:
    size = 64 << 20
    (disk.folder / "k").touch()
    os.truncate(disk.folder / "k", size)
    with disk.connect() as connection:
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        connection.send(signed_get(disk, "k") + signed_get(disk, "k"))
        while connection.file.readline() != b"\r\n":
            pass
        assert connection.file.read(1000) == bytes(1000)
        os.truncate(disk.folder / "k", 1000)
        rest = b""
        with contextlib.suppress(ConnectionError):
            rest = connection.file.read()
        assert len(rest) < size - 1000 and not rest.strip(b"\0")


# On macOS, to open /dev/fd/2 is to duplicate the descriptor 2: the flags have no effect.
DUPLICATES = """
open_file = os.open
os.open = lambda path, *flags, **more: (
    os.dup(2) if path == "/dev/fd/2" else open_file(path, *flags, **more))
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["a pipe", "a socket", "a terminal", "a pipe on macOS"])
def test_an_unread_log_blocks_neither_requests_nor_sigterm(folder: Path, kind: str) -> None:
    """This happens with a test fixture that uses stderr=PIPE. Dropped lines are counted."""
    port = reserve_port()
    if kind == "a socket":
        reader, writer = (end.detach() for end in socket.socketpair())
    else:
        reader, writer = os.pipe() if "pipe" in kind else pty.openpty()
    arguments = (ACL, "--bucket=bucket", f"--port={port}", f"--data-dir={folder}")
    start = program()
    if "macOS" in kind:
        start = program(CHANGED.format(DUPLICATES))
    process = subprocess.Popen([*start, *arguments], stderr=writer)
    os.close(writer)
    try:
        deadline = time.monotonic() + 20
        while not reachable("127.0.0.1", port):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        s3 = Client([port], "bucket")
        for _ in range(500):  # lines of 2 KB, more than any of these holds
            assert s3.get("k", user_agent="a" * 2000).error in ("NoSuchKey", "NoSuchBucket")
        log = b""
        while b"log lines were dropped" not in log:
            s3.get("k")
            log += os.read(reader, 1 << 20)
        s3.close()
    finally:
        process.terminate()
        assert process.wait(20) == 0
        os.close(reader)


def test_each_concurrent_request_is_logged_once_without_a_further_request(folder: Path) -> None:
    server = Server(ACL, "--workers=2", data=folder)
    try:
        with contextlib.ExitStack() as stack:
            address = "127.0.0.1", server.port
            clients = [stack.enter_context(socket.create_connection(address)) for _ in range(80)]
            for number, client in enumerate(clients):
                client.sendall(b"GET /bucket/%d. HTTP/1.1\r\nhost: localhost\r\n\r\n" % number)
            for number in range(len(clients)):
                server.wait_for_line(rf'^127.0.0.1 - - \S+ \S+ "GET /bucket/{number}\. ')
    finally:
        server.stop()
    assert sum(line.count('"GET /bucket/') for line in server.lines) == len(clients)


def test_a_log_whose_reader_has_exited_stops_no_request(folder: Path) -> None:
    """This happens with `zs3 2>&1 | head`."""
    port = reserve_port()
    arguments = (ACL, "--bucket=bucket", f"--port={port}", f"--data-dir={folder}")
    command = [*program(), *arguments]
    process = subprocess.Popen(command, stderr=subprocess.PIPE)
    try:
        assert process.stderr and process.stderr.readline()
        process.stderr.close()
        s3 = Client([port], "bucket")
        for _ in range(5):
            assert s3.get("k").error in ("NoSuchKey", "NoSuchBucket")
        s3.close()
    finally:
        process.terminate()
        assert process.wait(20) == 0


SLOW_WRITES = CHANGED.format("""
import time
def slowly(write):
    def slow(*arguments):
        time.sleep(1.0)
        return write(*arguments)
    return slow
zs3.BLANK_SECONDS = 0.2
zs3.FileStore.concatenate = slowly(zs3.FileStore.concatenate)
zs3.FileStore.copy_object = slowly(zs3.FileStore.copy_object)
""")


def slow_write(s3: Client, how: str, version: str = "HTTP/1.1", **headers: str) -> bytes:
    """A request that takes a second: to complete an upload of "new", or to copy that, to the key
    `k`."""
    path, query, body = f"/{s3.bucket}/k", "", b""
    if how == "complete":
        upload = s3.create_upload("k")
        query = f"uploadId={upload}"
        body = complete_document([(1, s3.put_part("k", upload, 1, b"new").ok().etag)])
    else:
        s3.put("source", b"new").ok()
        headers["x-amz-copy-source"] = f"{s3.bucket}/source"
    method = "POST" if how == "complete" else "PUT"
    head = s3.signed_head(method, path, query, {"content-length": str(len(body))} | headers)
    return head_bytes(method, f"{path}?{query}".rstrip("?"), head, version) + body


@pytest.mark.slow
@pytest.mark.parametrize("how", ["complete", "copy"])
def test_a_slow_write_returns_200_and_whitespace_until_the_result_is_ready(
    folder: Path, how: str
) -> None:
    """The result may be an error. (S3 API reference, CompleteMultipartUpload and CopyObject)"""
    etag = multipart_etag([b"new"]) if how == "complete" else f'"{md5_hex(b"new")}"'
    with Server(ACL, "--bucket=bucket", data=folder, prelude=SLOW_WRITES) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            for condition, code in (({}, None), ({"if-none-match": "*"}, "PreconditionFailed")):
                request = slow_write(s3, how, **condition)
                began = time.monotonic()
                connection.send(request)
                connection.socket.recv(1, socket.MSG_PEEK)
                assert time.monotonic() - began < 0.8
                answer = connection.answer().ok()
                assert time.monotonic() - began > 0.9
                assert answer.headers["content-type"] == "application/xml"
                assert re.match(rb"<\?xml [^>]+>\n {2,9}<", answer.body)
                assert answer.text("Code") == code
                assert answer.text("ETag") == (None if code else etag)
            connection.send(signed_get(s3, "k"))  # the connection is still usable
            assert connection.answer().ok().body == b"new"
        s3.close()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["complete", "copy"])
@pytest.mark.parametrize("silent_seconds", [28, 0.4])
def test_a_slow_write_has_its_version_id_unless_the_client_would_time_out(
    folder: Path, how: str, silent_seconds: float
) -> None:
    change = f"zs3.SILENT_SECONDS = {silent_seconds}\nzs3.BLANK_SECONDS"
    prelude = SLOW_WRITES.replace("zs3.BLANK_SECONDS", change)
    with Server(ACL, "--bucket=bucket", data=folder, prelude=prelude) as server:
        s3 = server.client("bucket")
        set_versioning(s3, "Enabled")
        answer = s3.exchange("PUT", slow_write(s3, how)).ok()
        if silent_seconds > 1:
            assert answer.headers["x-amz-version-id"] == s3.head("k").headers["x-amz-version-id"]
        else:
            assert re.match(rb"<\?xml [^>]+>\n +<", answer.body) and answer.text("ETag")
        s3.close()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["complete", "copy"])
def test_a_slow_write_over_http_1_0_responds_only_when_it_is_done(folder: Path, how: str) -> None:
    """HTTP/1.0 has no chunked encoding."""
    with Server(ACL, "--bucket=bucket", data=folder, prelude=SLOW_WRITES) as server:
        s3 = server.client("bucket")
        for condition, status in (({}, 200), ({"if-none-match": "*"}, 412)):
            with s3.connect() as connection:
                connection.send(slow_write(s3, how, "HTTP/1.0", **condition))
                answer = connection.answer()
                assert answer.status == status and answer.body.startswith(b"<?xml")
                assert "transfer-encoding" not in answer.headers and connection.closed()
        s3.close()


@pytest.mark.parametrize("how", ["complete", "copy"])
def test_a_slow_write_is_done_although_its_client_disconnects(folder: Path, how: str) -> None:
    with Server(ACL, "--bucket=bucket", data=folder, prelude=SLOW_WRITES) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            connection.send(slow_write(s3, how))
            connection.file.readline()
        deadline = time.monotonic() + 10
        while (answer := s3.get("k")).status == 404:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert answer.ok().body == b"new"
        s3.close()


def test_a_file_dated_in_the_future_reports_the_same_date_each_time(disk: Client) -> None:
    """A camera's clock may be ahead. Clients that compare dates would otherwise see changes."""
    disk.put("k", b"x").ok()
    later = int(time.time()) + 86400
    os.utime(disk.folder / "k", (later, later))
    headers = disk.head("k").ok().headers
    assert headers["last-modified"] == http_date(later)
    assert (disk.list().text("Contents/LastModified") or "")[:19] == (
        datetime.datetime.fromtimestamp(later, datetime.UTC).isoformat()[:19]
    )
    date = {"if-modified-since": http_date(later)}
    assert disk.get("k", **date).status == 304
    assert disk.get("k", **{"if-modified-since": http_date(later + 9)}).status == 200  # ignored
    assert disk.get("k", **{"if-unmodified-since": http_date(later)}).ok().body == b"x"
    assert disk.get("k", range="bytes=0-0", **{"if-range": http_date(later)}).status == 206
    disk.copy("k", "copy", **{"x-amz-copy-source-if-unmodified-since": http_date(later)}).ok()


def test_the_server_goes_on_after_a_thread_could_not_start(folder: Path) -> None:
    """New connections may fail meanwhile. Open connections and later connections are served."""
    change = """
import os, threading
start = threading.Thread.start
def start_or_fail(thread):
    if os.path.exists("no-threads"):
        raise RuntimeError("can't start new thread")
    start(thread)
threading.Thread.start = start_or_fail
"""
    with Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(change)) as server:
        s3 = server.client("bucket")
        with s3.connect() as kept:
            kept.send(signed_get(s3, "k"))
            assert kept.answer().error == "NoSuchKey"
            (folder.parent / "no-threads").touch()
            for _ in range(3):
                with s3.connect() as refused, contextlib.suppress(ConnectionError):
                    refused.send(signed_get(s3, "k"))
                    refused.file.read(12)
            kept.send(signed_get(s3, "k"))
            assert kept.answer().error == "NoSuchKey"
            (folder.parent / "no-threads").unlink()
        s3.put("k", b"x").ok()
        s3.close()
        server.stop()
        server.lines.clear()  # each failure may be logged with a traceback


def test_a_closing_connection_sends_its_whole_response_despite_unread_requests(
    disk: Client,
) -> None:
    """Closing a connection that has unread bytes resets it, and drops what is not sent yet."""
    body = bytes(8 << 20)
    disk.put("k", body).ok()
    with disk.connect() as connection:
        connection.send(signed_get(disk, "k", connection="close") + signed_get(disk, "k"))
        time.sleep(0.2)
        assert connection.answer().ok().body == body
        assert connection.closed()


def test_tls_is_rejected_at_once(disk: Client) -> None:
    """A TLS handshake has no line ending, which the server would otherwise wait for."""
    with disk.connect() as connection:
        connection.send(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        answer = connection.answer()
        assert answer.status == 400 and b"does not support TLS" in answer.body


def test_a_library_panic_closes_only_its_own_connection(folder: Path) -> None:
    """A panic is not a subclass of Exception."""
    change = """
class Panic(BaseException):
    pass
def delete_bucket(self, bucket):
    raise Panic
zs3.FileStore.delete_bucket = delete_bucket
"""
    with Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(change)) as server:
        s3 = server.client("bucket")
        with s3.connect() as other:
            for _ in range(3):
                with s3.connect() as connection:
                    head = s3.signed_head("DELETE", "/bucket")
                    connection.send(head_bytes("DELETE", "/bucket", head))
                    assert connection.file.read(9) in (b"", b"HTTP/1.1 ")
                other.send(signed_get(s3, "k"))
                assert other.answer().error == "NoSuchKey"
        server.wait_for_line("Panic")
        assert server.stop() == 0
        server.lines.clear()


def resume_while_stopping(server: Server, pause: Path) -> None:
    """Send SIGTERM, and delete the file `pause` once the server is closing idle connections.

    The delays give a faulty server time to fail. A correct server needs neither delay.
    """
    server.process.terminate()
    deadline = time.monotonic() + 10
    while reachable("127.0.0.1", server.port):
        assert time.monotonic() < deadline, "still accepting"
        time.sleep(0.01)
    time.sleep(0.2)  # to mistake a paused connection for an idle connection
    pause.unlink()
    time.sleep(0.1)  # to find that the connection has been shut down, before the body arrives


@pytest.mark.parametrize("step", ["read_head", "respond"])
def test_requests_sent_before_sigterm_get_a_response(
    folder: Path, tmp_path: Path, step: str
) -> None:
    """The requests wait before `step` until the server is stopping.

    All heads are sent before the signal. A later request may find its idle connection closed, as
    with any HTTP server (RFC 9112, 9.5).
    """
    pause = tmp_path / "pause"
    change = f"""
import time
step = zs3.FairConnection.{step}
def paused(*arguments):
    while os.path.exists({str(pause)!r}):
        time.sleep(0.01)
    return step(*arguments)
zs3.FairConnection.{step} = paused
"""
    run = CHANGED.format(change)
    with (
        Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=run) as server,
        contextlib.ExitStack() as held,
    ):
        s3 = server.client("bucket")
        idle, *busy = [held.enter_context(s3.connect()) for _ in range(31)]
        pause.touch()
        for number, connection in enumerate(busy):
            connection.send(signed_put(s3, str(number), 1))
        resume_while_stopping(server, pause)
        for connection in busy:
            connection.send(b"x")
        for connection in busy:
            assert connection.answer().ok().headers["connection"] == "close"
        assert idle.closed()
        assert server.process.wait(20) == 0


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no MSG_DONTWAIT")
@pytest.mark.parametrize("before", ["nothing", "a request", "an empty line"])
def test_an_upload_whose_head_was_just_received_at_sigterm_is_finished(
    folder: Path, tmp_path: Path, before: str
) -> None:
    """The head is no longer in the socket, and not yet in the connection's buffer.

    What the client has sent before decides where the server waits for the head.
    """
    pause = tmp_path / "pause"
    change = f"""
import socket, time
recv = socket.socket.recv
def paused(*arguments):
    data = recv(*arguments)
    if isinstance(data, bytes) and data.startswith(b"PUT"):
        zs3.LOG.warning("received the head")
        while os.path.exists({str(pause)!r}):
            time.sleep(0.01)
    return data
socket.socket.recv = paused
"""
    pause.touch()
    run = CHANGED.format(change)
    with Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            if before == "a request":
                connection.send(signed_get(s3, "k"))
                assert connection.answer().error == "NoSuchKey"
            elif before == "an empty line":
                connection.send(b"\r\n")
            time.sleep(0.1)  # time for the server to begin waiting
            connection.send(signed_put(s3, "k", 1))
            server.wait_for_line("received the head")
            resume_while_stopping(server, pause)
            connection.send(b"x")
            connection.answer().ok()
        assert server.process.wait(20) == 0


def test_a_cancelled_download_is_not_logged_as_an_error(folder: Path) -> None:
    """On macOS, sendfile() then raises no ConnectionError. Server looks for tracebacks."""
    change = """
import errno
def sendfile(*_):
    raise OSError(errno.ENOTCONN, "Socket is not connected")
os.sendfile = sendfile
"""
    with Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(change)) as server:
        s3 = server.client("bucket")
        s3.put("k", bytes(1 << 20)).ok()
        with s3.connect() as connection:
            connection.send(signed_get(s3, "k"))
            while connection.file.readline() != b"\r\n":
                pass
            assert connection.closed()
        s3.close()


def test_a_client_that_disconnects_before_accept_does_not_stop_the_server(folder: Path) -> None:
    """On macOS, its connection has no address then, if it uses IPv6."""
    change = """
import itertools, socket
accept, numbers = socket.socket.accept, itertools.count()
def accept_without_address(listener):
    connection, address = accept(listener)
    return connection, address if next(numbers) else None
socket.socket.accept = accept_without_address
"""
    start = CHANGED.format(change)
    with Server(ACL, "--workers=1", data=folder, prelude=start, ready=False) as server:
        with server.client().connect() as connection:
            assert connection.closed()
        assert server.healthy()


@pytest.mark.parametrize("workers", [1, 2])
def test_a_connection_made_before_sigterm_gets_a_response(folder: Path, workers: int) -> None:
    with Server(ACL, f"--workers={workers}", data=folder) as server, contextlib.ExitStack() as held:
        clients = []
        for _ in range(200):
            address = ("127.0.0.1", server.port)
            clients.append(held.enter_context(socket.create_connection(address, timeout=20)))
            clients[-1].sendall(b"GET /_zs3/health HTTP/1.1\r\nhost: a\r\n\r\n")
        server.process.terminate()
        assert {client.recv(4096)[:12] for client in clients} == {b"HTTP/1.1 200"}
        assert server.process.wait(20) == 0


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_many_idle_connections_do_not_delay_new_ones(folder: Path, workers: int) -> None:
    with (
        Server(ACL, "--bucket=bucket", f"--workers={workers}", data=folder) as server,
        contextlib.ExitStack() as held,
    ):
        s3 = server.client("bucket")
        for number in range(600):
            connection = held.enter_context(s3.connect())
            if number % 2:
                connection.send(signed_get(s3, "k"))
                assert connection.answer().error == "NoSuchKey"
        time.sleep(1.2)
        began = time.monotonic()
        for _ in range(20):
            with s3.connect() as connection:
                connection.send(signed_get(s3, "k"))
                assert connection.answer().error == "NoSuchKey"
        assert time.monotonic() - began < 1.5
        s3.close()


@pytest.mark.parametrize("drop", [b"G", b"\r\n"])
def test_a_request_head_that_trickles_in_times_out(folder: Path, drop: bytes) -> None:
    run = CHANGED.format("patch_names(SOCKET_SECONDS=1.0)")
    with Server(ACL, data=folder, prelude=run) as server:
        began = time.monotonic()
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.settimeout(0.2)
            with contextlib.suppress(ConnectionError):
                while True:
                    client.sendall(drop)
                    with contextlib.suppress(TimeoutError):
                        if client.recv(1) == b"":
                            break
        assert 0.9 < time.monotonic() - began < 10


FEW_FILES = "import resource\nresource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))\n"


SILENT_SECONDS = 1.5  # a connection that was idle for this long may be closed for another


@pytest.mark.slow
def test_idle_connections_leave_file_descriptors_for_requests(folder: Path) -> None:
    run = FEW_FILES + CHANGED.format("")
    with (
        Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server,
        contextlib.ExitStack() as held,
    ):
        for _ in range(100):
            held.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        time.sleep(SILENT_SECONDS)
        for _ in range(5):
            s3 = server.client("bucket")
            s3.put("k", DATA).ok()
            assert s3.get("k").ok().body == DATA
            s3.close()


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere no process can limit another")
def test_at_the_open_file_limit_an_idle_connection_is_closed(folder: Path) -> None:
    """Connections may use half of the descriptors, but something else may have taken them. A
    connection that cannot be accepted must not keep the server from stopping either."""
    run = CHANGED.format("zs3.SHUTDOWN_SECONDS = 1.0")
    with Server(ACL, data=folder, prelude=run) as server, contextlib.ExitStack() as held:

        def connect() -> socket.socket:
            address = ("127.0.0.1", server.port)
            return held.enter_context(socket.create_connection(address, timeout=10))

        resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE, (40, 40))
        for _ in range(60):
            client = connect()
            client.sendall(b"GET /_zs3/health HTTP/1.1\r\nhost: a\r\n\r\n")
            assert client.recv(12) == b"HTTP/1.1 200"
        connect()
        began = time.monotonic()
        server.stop()
        assert time.monotonic() - began < 5


@pytest.mark.slow
def test_at_the_connection_limit_an_idle_connection_is_closed(folder: Path) -> None:
    run = CHANGED.format("zs3.MAX_CONNECTIONS = 3")
    with Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        with contextlib.ExitStack() as held:
            busy, *silent = [held.enter_context(s3.connect()) for _ in range(3)]
            busy.send(signed_put(s3, "k", 2) + b"1")
            time.sleep(SILENT_SECONDS)
            for _ in range(2):
                connection = held.enter_context(s3.connect())
                connection.send(signed_get(s3, MISSING_KEY))
                assert connection.answer().error == "NoSuchKey"
            assert silent[0].closed()
            busy.send(b"2")
            busy.answer().ok()
        s3.close()


def test_at_the_connection_limit_rejected_uploads_are_closed(folder: Path) -> None:
    """The server reads what they still send, but closes them to accept another connection."""
    run = CHANGED.format("zs3.MAX_CONNECTIONS, zs3.LINGER_SECONDS = 3, 60.0")
    with Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        with contextlib.ExitStack() as held:
            for _ in range(3):
                upload = held.enter_context(s3.connect())
                upload.send(b"PUT /bucket/k HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\n")
                assert upload.answer().error == "AccessDenied"
            time.sleep(SILENT_SECONDS)
            connection = held.enter_context(s3.connect())
            connection.send(signed_get(s3, "k"))
            assert connection.answer().error == "NoSuchKey"
        s3.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only /proc says whose connections they are")
def test_workers_share_the_connections(folder: Path) -> None:
    with (
        Server(ACL, "--bucket=bucket", "--workers=2", data=folder) as server,
        contextlib.ExitStack() as held,
    ):
        s3 = server.client("bucket")

        def sockets() -> list[int]:
            """How many sockets each worker has open."""
            workers = children(server.process.pid)
            return [sum(file.is_socket() for file in Path(f"/proc/{worker}/fd").iterdir())
                    for worker in workers]  # fmt: skip

        before = sockets()
        for _ in range(40):
            connection = held.enter_context(s3.connect())
            connection.send(signed_get(s3, "k"))
            assert connection.answer().error == "NoSuchKey"
        more = [now - then for now, then in zip(sockets(), before, strict=True)]
        assert 38 <= sum(more) <= 42 and min(more) >= 4
        s3.close()


def test_a_bug_is_InternalError_with_a_traceback_and_the_server_goes_on(folder: Path) -> None:
    run = CHANGED.format("zs3.FileStore.delete_bucket = lambda *_: 1 // 0")
    flags = (ACL, "--bucket=bucket", f"--cors-origin={ORIGIN}")
    with Server(*flags, data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        for _ in range(2):
            answer = s3.on_bucket("DELETE", headers={"origin": ORIGIN})
            assert answer.headers["access-control-allow-origin"] == ORIGIN
            assert answer.error == "InternalError" and answer.headers["connection"] == "close"
            assert b"ZeroDivisionError" not in answer.body
            server.wait_for_line(answer.headers["x-amz-request-id"])
        server.wait_for_line("ZeroDivisionError")
        s3.put("k", b"x").ok()
        s3.close()
        server.stop()
        server.lines.clear()


DISK_ERRORS = {
    "ENOSPC": "InsufficientStorage", "EDQUOT": "InsufficientStorage", "EMFILE": "SlowDown",
    "EIO": "InternalError", "EPERM": "AccessDenied", "EAGAIN": "SlowDown", "ETIMEDOUT": "SlowDown",
}  # fmt: skip


@pytest.mark.parametrize("name", DISK_ERRORS)
def test_a_disk_error_during_the_rename_becomes_an_s3_error_and_stores_nothing(
    folder: Path, name: str
) -> None:
    change = f"""
import errno, os
real = os.rename
def rename(old, new, **more):
    if new.endswith("refused"):
        raise OSError(errno.{name}, "on purpose")
    real(old, new, **more)
os.rename = os.replace = rename
"""
    with Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(change)) as server:
        s3 = server.client("bucket")
        assert s3.put("refused", b"x").error == DISK_ERRORS[name]
        assert s3.get("refused").error == "NoSuchKey"
        s3.put("k", b"x").ok()
        assert s3.keys() == ["k"] and list((folder / ".tmp").iterdir()) == []
        s3.close()
        server.stop()
        server.lines.clear()


@pytest.mark.parametrize(
    "path", ["/_zs3/", "/_zs3/nothing", "/_zs3", "/minio/health/", "/minio/health/x"]
)
def test_unknown_paths_near_the_health_check_are_rejected(disk: Client, path: str) -> None:
    assert disk.unsigned("GET", path).status in (400, 403, 404)
    assert disk.unsigned("PUT", path).status in (400, 403, 404, 405)


def test_two_servers_can_share_a_data_directory(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as one, Server(ACL, data=folder) as two:
        both = Client([one.port, two.port], "bucket")
        check_sharing(both)
        # A server that starts does not delete another server's upload in progress.
        connection = Connection(one.port)
        both.host = f"127.0.0.1:{one.port}"
        connection.send(signed_put(both, "slow", 10) + b"01234")
        with Server(ACL, data=folder) as three:
            assert three.client("bucket").get("0").status == 200
        connection.send(b"56789")
        connection.answer().ok()
        connection.close()
        assert both.get("slow").ok().body == b"0123456789"
        both.close()


def test_workers_share_one_socket(folder: Path) -> None:
    port = f"--port={reserve_port()}"
    with Server(ACL, "--bucket=bucket", "--workers=3", port, data=folder) as server:
        s3 = server.client("bucket")
        check_sharing(s3)
        s3.close()
        assert server.stop() == 0
    with pytest.raises(OSError):
        Connection(server.port)


def signal_while_uploading(server: Server, s3: Client, number: int) -> None:
    """The server accepts no new connection, finishes the requests in progress, and then exits."""
    with s3.connect() as connection:
        connection.send(signed_put(s3, "slow", 10, expect="100-continue"))
        assert connection.file.readline() == b"HTTP/1.1 100 Continue\r\n"
        connection.file.readline()
        server.process.send_signal(number)
        deadline = time.monotonic() + 5
        while reachable("127.0.0.1", server.port) or reachable("::1", server.port):
            assert time.monotonic() < deadline, "still accepting"
            time.sleep(0.01)
        connection.send(b"0123456789")
        connection.answer().ok()
    assert server.process.wait(10) == 0


def test_stopping_workers_take_no_new_connections(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", "--workers=2", data=folder) as server:
        s3 = server.client("bucket")
        signal_while_uploading(server, s3, signal.SIGTERM)
        s3.close()


def test_a_worker_is_replaced_even_if_that_fails_at_first(
    folder: Path,
) -> None:
    change = """
import errno, os, signal
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
patch_names(RESPAWN_SECONDS=0.1)
real, refusals = os.fork, [None, None, OSError(errno.ENOMEM, "no memory"), None]
def fork():
    if error := refusals.pop(0):
        raise error
    return real()
os.fork = fork
"""
    run = CHANGED.format(change)
    with Server(ACL, "--workers=2", data=folder, prelude=run) as server:
        os.kill(children(server.process.pid)[0], signal.SIGKILL)
        server.wait_for_line("no memory")
        deadline = time.monotonic() + 10
        while len(children(server.process.pid)) != 2:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        assert server.stop() == 0


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere no process is told of that")
def test_workers_exit_with_their_parent(folder: Path) -> None:
    with Server(ACL, "--workers=3", data=folder) as server:
        parent = server.process.pid
        workers = children(parent)
        try:
            os.kill(parent, signal.SIGKILL)
            deadline = time.monotonic() + 10
            while reachable("127.0.0.1", server.port):
                assert time.monotonic() < deadline, "a worker goes on"
                time.sleep(0.01)
        finally:
            for worker in workers:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(worker, signal.SIGKILL)


def check_sharing(s3: Client) -> None:
    """Processes share a directory: each sees the others' changes, and decisions are made once."""
    for number in range(20):
        s3.put(str(number), b"%d" % number).ok()
        assert s3.get(str(number)).ok().body == b"%d" % number
        assert len(s3.keys()) == number + 1
    for round_number in range(5):
        clients = [s3.using(ADMIN) for _ in range(12)]
        answers = race(
            12,
            lambda n, c=clients, r=round_number: c[n].put(f"race{r}", b"%d" % n, if_none_match="*"),
        )
        assert sorted(answer.status for answer in answers) == [200] + [412] * 11
        for client in clients:
            client.close()


@pytest.mark.heavy
def test_a_signal_right_after_the_banner_is_exit_0(folder: Path) -> None:
    for flags in ([], ["--workers=3"]) * 3:
        with Server(ACL, *flags, data=folder, ready=False) as server:
            assert server.stop() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_finishes_the_requests_under_way_and_exits_0(folder: Path, number: int) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()  # leaves an idle connection, which must not keep the server
        signal_while_uploading(server, s3, number)
        s3.close()
    assert (folder / "bucket/slow").read_bytes() == b"0123456789"
    assert server.lines[-1] == "zs3: stopped by a signal"
    assert not [line for line in server.lines if "Traceback" in line or "that crashed" in line]


@pytest.mark.parametrize("more", [b"\r\n", b"GET / HT"])
def test_a_partial_request_head_does_not_keep_a_server_from_stopping(
    folder: Path, more: bytes
) -> None:
    """A client may send a line ending after a request (RFC 9112, 2.2), or be stuck."""
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            connection.send(signed_get(s3, "k") + more)
            assert connection.answer().error == "NoSuchKey"
            time.sleep(0.2)
            began = time.monotonic()
            assert server.stop() == 0
            assert time.monotonic() - began < 4


@pytest.mark.slow
def test_a_client_that_was_idle_for_long_may_send_a_head_in_pieces(folder: Path) -> None:
    run = CHANGED.format("patch_names(SOCKET_SECONDS=2.0)")
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            head = signed_get(s3, "k")
            connection.send(head)
            assert connection.answer().error == "NoSuchKey"
            time.sleep(1.5)
            connection.send(head[:5])
            time.sleep(1.0)
            connection.send(head[5:])
            assert connection.answer().error == "NoSuchKey"


@pytest.mark.parametrize(("kind", "limit"), [("upload", "STALL"), ("download", "SHUTDOWN")])
def test_a_client_that_has_stalled_does_not_keep_a_server_from_stopping(
    folder: Path, kind: str, limit: str
) -> None:
    run = CHANGED.format(f"zs3.{limit}_SECONDS = 0.5")
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        s3.put("large", bytes(30_000_000)).ok()
        with s3.connect() as connection:
            if kind == "upload":
                connection.send(signed_put(s3, "slow", 10) + b"x")
            else:
                connection.send(signed_get(s3, "large"))
            time.sleep(0.5)
            began = time.monotonic()
            assert server.stop() == 0
            assert time.monotonic() - began < zs3.SHUTDOWN_SECONDS / 2
        s3.close()
    assert not (folder / "bucket/slow").exists()


@pytest.mark.slow
def test_a_restarted_worker_does_not_recreate_a_deleted_bucket(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", "--workers=2", data=folder) as server:
        s3 = server.client("bucket")
        s3.on_bucket("DELETE").ok()
        first = children(server.process.pid)
        os.kill(first[0], signal.SIGKILL)
        while len(now := children(server.process.pid)) < 2 or first[0] in now:
            time.sleep(0.02)
        time.sleep(0.5)
        assert not (folder / "bucket").exists()
        s3.close()


def test_an_endless_request_does_not_keep_a_server_from_stopping(folder: Path) -> None:
    """Not even if it makes progress."""
    hurry = "import zs3\nzs3.SHUTDOWN_SECONDS = 1.0\nsys.exit(zs3.main())"
    with Server(ACL, "--bucket=bucket", data=folder, prelude=hurry) as server:
        s3 = server.client("bucket")
        with s3.connect() as connection:
            connection.send(signed_put(s3, "slow", 10) + b"x")
            s3.get("x")
            started = time.monotonic()
            assert server.stop() == 0
            assert 0.9 < time.monotonic() - started < 10
        s3.close()
    assert not (folder / "bucket/slow").exists()
