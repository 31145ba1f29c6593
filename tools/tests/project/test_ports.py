"""tools/dev/ports.py: no other process gets a port that a test has reserved."""

import socket
import sys

import pytest

from ports import reserve_port
from support.servers import Server, reachable


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reserve a port")
def test_a_server_that_asks_for_any_port_never_gets_a_reserved_port() -> None:
    """Without the reservation, about 30 of these servers would get one of the ports."""
    reserved = {reserve_port() for _ in range(20)}
    assert len(reserved) == 20
    for _ in range(10_000):
        with socket.create_server(("127.0.0.1", 0)) as other:
            assert other.getsockname()[1] not in reserved


def test_a_server_can_start_and_restart_on_a_reserved_port(folder) -> None:
    port = reserve_port()
    for _ in range(2):
        assert not reachable("127.0.0.1", port)
        with Server(f"--port={port}", "--workers=1", data=folder) as server:
            assert server.port == port
