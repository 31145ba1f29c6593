"""A standalone server whose files a test changes by hand, as their owner would."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.client import Client
from support.mounts import Mounts
from support.processes import pause
from support.servers import ACL, CHANGED, Server, program

# Source for a prelude, which makes file permissions apply to root.
WITHOUT_PRIVILEGES = """
import os
if os.geteuid() == 0 and "IS_LIMITED" not in os.environ:
    command = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *sys.orig_argv]
    os.execvpe("setpriv", command, os.environ | {"IS_LIMITED": "1"})
"""


def need(*programs: str) -> None:
    """Skip the test unless these programs are installed."""
    for name in programs:
        if not shutil.which(name):
            pytest.skip(f"{name} is not installed")


class Owner(contextlib.ExitStack):
    """Runs a server for the directory `top`/data. close() stops the server."""

    def __init__(self, top: Path, mounts: Mounts | None = None, change: str = "") -> None:
        super().__init__()
        if not hasattr(os, "setxattr"):
            pytest.skip("needs Linux")
        need("setpriv")
        self.top = top
        self.data = top / "data"
        self.mounts = mounts
        self.prelude = WITHOUT_PRIVILEGES + (mounts.prelude if mounts else CHANGED.format)(change)

    def start(self, *flags: str) -> None:
        """Start or restart the server."""
        self.close()
        flags = ACL, "--workers=1", "--extension=object-lock", *flags
        self.server = self.enter_context(Server(*flags, data=self.data, prelude=self.prelude))

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the server's background jobs from seeing a change that is half done."""
        pause(self.server.process)
        try:
            yield
        finally:
            self.server.process.send_signal(signal.SIGCONT)

    def client(self, bucket: str = "") -> Client:
        return self.enter_context(contextlib.closing(self.server.client(bucket)))

    def shell(self, script: str) -> None:
        """Run commands in `top`."""
        command = ["sh", "-ec", f'cd "$0"\n{script}', str(self.top)]
        if self.mounts:
            self.mounts.run(*command)
        else:
            subprocess.run(command, check=True)

    def problems(self) -> list[str]:
        """Return the problems that `zs3 status` shows."""
        return json.loads(self.client().request("GET", "/_zs3/status").ok().body)["problems"]

    def verify(self) -> tuple[int, str]:
        """Return the exit status and the output of `zs3 verify`."""
        command = [*program(self.prelude), "verify", f"--data-dir={self.data}"]
        variables = os.environ | {"PYTHONUNBUFFERED": "1"}
        result = subprocess.run(command, check=False, capture_output=True, text=True, env=variables)
        assert "Traceback" not in result.stderr, result.stderr
        return result.returncode, result.stdout + result.stderr
