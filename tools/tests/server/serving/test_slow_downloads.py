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
CHANGE = f"patch_names(SOCKET_SECONDS={TIMEOUT_SECONDS}); zs3.Connection.sends_files = False"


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


@pytest.mark.slow
@pytest.mark.parametrize("sends_files", [True, False])
@pytest.mark.parametrize("size", [224_000, len(CONTENT)])  # the first fits into the buffers
def test_a_download_may_pause_after_sigterm(folder, sends_files, size):
    """To the server, a slow client looks like this, because its window opens in large steps."""
    change = f"zs3.STALL_SECONDS = 0.2; zs3.Connection.sends_files = {sends_files}"
    with (
        Server(ACL, "--bucket=bucket", data=folder, prelude=CHANGED.format(change)) as server,
        contextlib.closing(server.client("bucket")) as s3,
        socket.create_connection(("127.0.0.1", server.port), 30) as client,
        client.makefile("rb") as download,
    ):
        (folder / "bucket/k").write_bytes(CONTENT[:size])
        client.sendall(signed_get(s3, "k"))
        received = download.read(1)
        server.process.terminate()
        time.sleep(2)
        assert (received + download.read()).endswith(CONTENT[:size])
