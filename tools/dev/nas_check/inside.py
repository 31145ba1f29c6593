"""What the checks share inside the guest."""

import subprocess

import zs3
from small_client import Client
from zs3_tools.program.running_servers import start

VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
LOCKING = (
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    "</ObjectLockConfiguration>"
)


def shell(command: str) -> str:
    """Run shell commands, and return their output. Raises RuntimeError if any fails."""
    done = subprocess.run(["sh", "-ec", command], check=False, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout + done.stderr


class Site(Client):
    """A server in this process, which flushes as the command does, and its client."""

    def __init__(
        self, data_dir: str, extension: str = "object-lock", min_part_size: int = zs3.MIN_PART_BYTES
    ) -> None:
        self.data_dir = data_dir
        self.server = start(
            data_dir=data_dir, fsync=True, extension=extension, min_part_size=min_part_size
        )
        super().__init__(self.server.url.removeprefix("http://"))
