"""Helpers for testing your own programs against zs3. See docs/guides/testing.md.

What you call:

    plugin.py        the pytest plugin, with the fixtures zs3_server and zs3_client
    decorator.py     use_zs3, with classes.py, generators.py, cleanups.py and module_setup.py
    server.py        start() and S3Server: failures on demand and the list of received requests

What the plugin and the decorator share. Each file is the only owner of its state:

    shared.py        the server of this process, and the environment variables that point to it
    seeds.py         the data of class, module and session fixtures
    regions.py       the region variables
    guard.py         the checks that block requests to Amazon S3

Only for pytest:

    lifetimes.py     follows the fixtures that outlive a test
    bytecode.py      keeps pytest from compiling zs3 again

In the server, which can be another process:

    extension.py     the server's side of server.py, with bucket_names.py
    layers.py        the server's side of seeds.py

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
