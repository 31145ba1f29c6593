"""A private mount namespace, in which a test can mount and unmount disks under its servers."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.servers import CHANGED


class Mounts:
    """The namespace of a process that does nothing. Its mounts end with that process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def run(self, *command: object) -> None:
        subprocess.run(["nsenter", "-m", "-t", str(self.pid), *map(str, command)], check=True)

    def inside(self, path: Path) -> Path:
        """Return the path by which the test can reach a file of the namespace."""
        return Path(f"/proc/{self.pid}/root{path}")

    def prelude(self, change: str = "") -> str:
        """Return a prelude for Server that enters the namespace."""
        return f"""
import ctypes, os
assert ctypes.CDLL(None).setns(os.open("/proc/{self.pid}/ns/mnt", os.O_RDONLY), 0) == 0
{CHANGED.format(change)}"""


@contextlib.contextmanager
def private_mounts() -> Iterator[Mounts]:
    """Yield a new namespace. Skips the test if mounting is not allowed."""
    command = ["unshare", "-m", "sh", "-c", "echo ready; exec cat"]
    try:
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    except FileNotFoundError:
        pytest.skip("this system has no mount namespaces")
    with holder:
        assert holder.stdout
        if not holder.stdout.readline():
            pytest.skip("mounting is not allowed here")
        yield Mounts(holder.pid)
