"""Read the sections of zs3.py, and serve from a trimmed copy."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trim

from support.client import Client
from support.samples import MIN_PART
from support.servers import HERE
from support.signatures import ADMIN

SOURCE = (HERE / "zs3.py").read_text()
PARTS = trim.read_source(SOURCE)


def load(source: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Another text of zs3.py as a module."""
    module = types.ModuleType("zs3")
    monkeypatch.setitem(sys.modules, "zs3", module)  # for its dataclasses
    exec(compile(source, "zs3.py", "exec"), vars(module))
    return module


@contextlib.contextmanager
def serving(source: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A server that runs another text of zs3.py in this process, and a client with a bucket."""
    module = load(source, monkeypatch)
    settings = module.Settings({ADMIN[1]: module.Credential(*ADMIN)}, min_part_bytes=MIN_PART)
    service = module.Service(module.FileStore(str(folder)), settings)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = module.HttpServer(listener, service)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        client = Client([listener.getsockname()[1]], "photos", ADMIN)
        client.on_bucket("PUT").ok()
        yield client
        client.close()
        server.shutdown()
