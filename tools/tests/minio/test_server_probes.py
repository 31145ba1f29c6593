"""The responses of `zs3 server` during an import."""

import contextlib
import socket
import ssl
import threading
import urllib.request
from types import SimpleNamespace

import pytest
import trustme

from ports import reserve_port
from support.servers import reachable, wait_until
from support.visits import visit
from zs3_tools._minio.server.probes import MAX_CLIENTS, Address, answering_probes


@contextlib.contextmanager
def importing(certificate=""):
    port = reserve_port()
    with answering_probes(Address("127.0.0.1", port, True, certificate), lambda: "7 copied", 0):
        wait_until(lambda: reachable("127.0.0.1", port))
        yield SimpleNamespace(port=port, url=f"http://127.0.0.1:{port}")


def test_only_liveness_probes_succeed_and_other_requests_get_the_progress():
    with importing() as server:
        for method in "GET", "HEAD":
            assert visit(server, "/minio/health/live", method).status == 200
        for path in "/minio/health/ready", "/minio/health/cluster", "/_zs3/health", "/":
            assert visit(server, path).status == 503
        response = visit(server, "/minio/health/live", "PUT", body=bytes(5_000_000))
        assert response.status == 503 and b"<Message>7 copied<" in response.body


def test_idle_clients_block_no_probe_and_nothing_outlives_the_import():
    threads = set(threading.enumerate())
    with contextlib.ExitStack() as idle:
        with importing() as server:
            for _ in range(MAX_CLIENTS + 1):
                idle.enter_context(socket.create_connection(("127.0.0.1", server.port)))
            assert visit(server, "/minio/health/live").status == 200
        assert set(threading.enumerate()) <= threads and not reachable("127.0.0.1", server.port)


@pytest.mark.slow
def test_probes_can_use_https(tmp_path):
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
    context = ssl.create_default_context()
    authority.configure_trust(context)
    with importing(str(tmp_path / "pem")) as server:
        for scheme in "https", "http":
            url = f"{scheme}://127.0.0.1:{server.port}/minio/health/live"
            with urllib.request.urlopen(url, context=context) as response:
                assert response.status == 200
