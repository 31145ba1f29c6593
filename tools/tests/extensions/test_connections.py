"""Connections to another server: when they time out, and how they read responses."""

import contextlib
import http.client
import io
import socket
import ssl
import sys
import threading
import time
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from zs3_tools._remote import connections
from zs3_tools._remote.remote_server import RemoteServer

TIMEOUT_SECONDS = 1.0
BODY = bytes(300_000)
RESPONSE = b"HTTP/1.1 200 OK\r\nx-amz-request-id: 1\r\ncontent-length: 0\r\n\r\n"


@contextlib.contextmanager
def slow_server(bytes_to_read: int, context: ssl.SSLContext | None) -> Iterator[int]:
    """Yield the port of a server that reads 80 kB a second. It responds if it reads all of BODY."""
    has_ended = threading.Event()

    def serve() -> None:
        accepted = listener.accept()[0]
        with context.wrap_socket(accepted, server_side=True) if context else accepted as connection:
            received = 0
            while received < bytes_to_read:
                received += connection.recv(4096).count(0)
                time.sleep(0.05)
            if received == len(BODY):
                connection.sendall(RESPONSE)
            has_ended.wait(60)

    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            has_ended.set()
            thread.join(60)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the progress of its buffers")
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.slow
def test_a_slow_upload_succeeds_and_a_stalled_upload_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    context = None
    if scheme == "https":
        authority = pytest.importorskip("trustme").CA()
        authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert("127.0.0.1").configure_cert(context)
    monkeypatch.setattr(connections, "TIMEOUT_SECONDS", TIMEOUT_SECONDS)

    def upload(bytes_to_read: int) -> None:
        with slow_server(bytes_to_read, context) as port:
            client = RemoteServer(f"{scheme}://key:secret@127.0.0.1:{port}", attempts=1)
            with contextlib.closing(client):
                client.request("PUT", "photos", "k", body=BODY)

    began = time.monotonic()
    upload(len(BODY))
    assert time.monotonic() - began > 3 * TIMEOUT_SECONDS
    with pytest.raises(TimeoutError):
        upload(1)


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nA:  x \r\nContent-Length: 2\r\n\r\nok!",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\nuntil the end",
        b"HTTP/1.0 200 OK\nContent-Length: 2\n\nok",
        b"HTTP/1.1 204 No Content\r\nConnection: Close\r\nx-amz-meta-a: \xe9\xa0\r\n\r\n",
    ],
)
def test_a_response_is_read_as_the_standard_library_reads_it(data: bytes) -> None:
    ours = begin(connections.Response, data)
    theirs = begin(http.client.HTTPResponse, data)
    assert ours.fields == {name.lower(): text.strip(" ") for name, text in theirs.getheaders()}
    results = [(each.status, each.reason, each.will_close, each.read()) for each in (ours, theirs)]
    assert results[0] == results[1]


@pytest.mark.parametrize("end", [b"", b"etag: x", b"a: b\r\n" * 50_000 + b"\r\n"], ids=len)
def test_headers_that_are_cut_off_or_endless_are_an_error(end: bytes) -> None:
    with pytest.raises(http.client.HTTPException, match="cut off or too long"):
        begin(connections.Response, b"HTTP/1.1 200 OK\r\n" + end)


def begin(kind: Any, data: bytes) -> Any:
    response = kind(types.SimpleNamespace(makefile=lambda _: io.BytesIO(data)))
    response.begin()
    return response
