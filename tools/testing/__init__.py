"""Helpers for testing your own programs against zs3. See docs/guides/testing.md.

    plugin.py      the pytest plugin, with the fixtures zs3_server and zs3_client
    decorator.py   use_zs3, for unittest
    server.py      start() and S3Server: failures on demand and the list of received requests
    shared.py      the server that the tests of one process share, and its environment variables
    guard.py       blocks requests to Amazon S3
    lifetimes.py   keeps fixtures that outlive a test away from Amazon S3
    regions.py     supplies a region, and keeps the region that a suite sets
    seeds.py       gives each test the data of its class, module and session fixtures
    layers.py      the server's side of seeds.py
    bytecode.py    keeps pytest from compiling zs3 again
    extension.py   the server's side of server.py

pytest imports this package in every test suite on the machine, so it imports zs3 only when a
server starts.
"""

from . import bytecode  # noqa: F401  # first, so that it applies to the other modules
from .decorator import use_zs3
from .guard import WrongEndpointError
from .server import ReceivedRequest, S3Server, start
from .shared import current_server

__all__ = [
    "ReceivedRequest",
    "S3Server",
    "WrongEndpointError",
    "current_server",
    "start",
    "use_zs3",
]
