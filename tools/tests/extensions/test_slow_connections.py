"""A request to another server times out only if no data moves."""

from __future__ import annotations

import contextlib
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.extensions._shared import connections
from tools.extensions._shared.remote_server import RemoteServer

TIMEOUT_SECONDS = 1.0
BODY = bytes(300_000)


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
                connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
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
