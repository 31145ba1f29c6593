"""A download without sendfile, as with HTTPS or from a node, lasts while its client reads."""

import contextlib
import random
import socket
import sys
import time

import pytest

from support.client import signed_get
from support.servers import ACL, CHANGED, Server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="does not apply: only on Linux")

TIMEOUT_SECONDS = 0.5
CONTENT = random.Random(1).randbytes(16 * 2**20)  # more than the socket's buffers hold
CHANGE = f"zs3.SOCKET_SECONDS = {TIMEOUT_SECONDS}; zs3.Connection.sends_files = False"


@pytest.fixture
def download(folder):
    """A socket on which a response is waiting."""
    with (
        Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(CHANGE)) as server,
        contextlib.closing(server.client("bucket")) as s3,
        socket.socket() as client,
    ):
        (folder / "bucket/k").write_bytes(CONTENT)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)  # the server sees each step
        client.settimeout(30)
        client.connect(("127.0.0.1", server.port))
        client.sendall(signed_get(s3, "k"))
        with client.makefile("rb") as response:
            yield response


def test_a_download_continues_while_its_client_reads_slowly(download):
    received = download.read(4 * 2**20)  # a fast beginning makes the server's buffer grow
    for _ in range(75):
        received += download.read(16384)
        time.sleep(TIMEOUT_SECONDS / 20)
    assert (received + download.read()).endswith(CONTENT)


@pytest.mark.slow
def test_a_client_that_reads_nothing_is_disconnected(download):
    download.read(1)
    time.sleep(10 * TIMEOUT_SECONDS)
    assert len(download.read()) < len(CONTENT)
