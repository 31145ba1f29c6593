"""The names API, step and OPTIONS, through which an extension reaches the server that loads it.

At other times, they refer to the Api of the command's own server, which tests' servers copy.
"""

import contextlib
import re
import sys
import threading
from collections.abc import Iterator, Sequence

from ..server import assembly  # its API stays as it is
from ..server.api import ServerApi
from .options import BUILT_IN_OPTIONS

API = assembly.API
API.options = list(BUILT_IN_OPTIONS.values())  # extensions add more
OPTIONS = API.options
step = API.step

NEIGHBORS = "zs3_tools.neighbors_"  # begins the package of each directory with an owner's extension
NEIGHBOR = re.compile(rf"{NEIGHBORS}\d+\.(?!extension_\d+$)")  # a module there, but no extension
_BINDING = threading.RLock()  # guards the three names


@contextlib.contextmanager
def configuring(api: ServerApi) -> Iterator[None]:
    """Make the names refer to `api` within a `with` block. Running servers use Settings.api."""
    global API, OPTIONS, step
    with _BINDING:
        before = API, OPTIONS, step
        API, OPTIONS, step = bound = api, api.options, api.step
        try:
            yield
        finally:
            API, OPTIONS, step = before
            _forget_neighbors(bound)


def _forget_neighbors(bound: Sequence[object]) -> None:
    """Have extensions' neighbor modules run again for the next server if any imported the names.

    Such a module has registered with one server, and Python would not run it a second time.
    """
    modules = {name: each for name, each in sys.modules.copy().items() if NEIGHBOR.match(name)}
    values = [value for each in modules.values() for value in vars(each).values()]
    if any(value is each for value in values for each in bound):
        for name in modules:
            package, _, child = name.rpartition(".")
            vars(modules.get(package) or sys.modules[package]).pop(child, None)
            del sys.modules[name]
