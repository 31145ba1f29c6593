"""Two servers on their own mounts, behind HAProxy. The network is private, so ports are fixed."""

import http.client
import re
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from benchmarking.launcher import REPOSITORY, Process
from signing import Connection

from .volume import WAIT_SECONDS, CheckError, Volume

BALANCER_PORT = 9000
CREDENTIALS = ("minioadmin", "minioadmin")
GUIDE = REPOSITORY / "docs/guides/shared-filesystem.md"


class Client(Connection):
    """One connection to a port. It repeats no request, so every duplicate is the server's."""

    def __init__(self, port: int) -> None:
        super().__init__(port, CREDENTIALS, WAIT_SECONDS)

    def send(self, method: str, target: str, body: bytes = b"") -> tuple[int, bytes]:
        """Return the status and the body of the response. The status is 0 if there was none."""
        try:
            return super().send(method, target, body)
        except (OSError, http.client.HTTPException) as error:
            self.close()
            return 0, repr(error).encode()


def request(port: int, method: str, target: str, body: bytes = b"") -> bytes:
    """Return the body of a successful response. Raises CheckError."""
    with closing(Client(port)) as client:
        status, content = client.send(method, target, body)
    if status != 200:
        raise CheckError(f"{method} {target} on port {port} got {status}: {content[:500]!r}")
    return content


def is_ready(port: int) -> bool:
    """Return the result of a health check. Raises OSError."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, WAIT_SECONDS)) as connection:
        connection.request("GET", "/_zs3/ready")
        return connection.getresponse().status == 200


def start_server(command: Sequence[str | Path], port: int, log: Path) -> Process:
    process = Process(command, log)
    process.wait_until(lambda: is_ready(port), WAIT_SECONDS)
    return process


class Machine:
    """A mount and a server, with their own host name and uptime."""

    def __init__(self, volume: Volume, number: int, options: Sequence[str]) -> None:
        self.number = number
        self.port = BALANCER_PORT + number
        self.point = volume.directory / f"mount{number}"
        self.log = volume.directory / f"machine{number}.log"
        self.options = options
        volume.mount(self.point)
        self.start()

    def start(self, checkout: Path = REPOSITORY) -> None:
        self.checkout = checkout
        uptime = self.number * 1_000_000
        own = ["unshare", "--uts", "--time", f"--boottime={uptime}", f"--monotonic={uptime}"]
        named = ["--fork", "sh", "-c", f'hostname machine{self.number} && exec "$@"', "sh"]
        options = [f"--port={self.port}", f"--data-dir={self.point}/data", *self.options]
        command = [*own, *named, sys.executable, f"{checkout}/zs3.py", *options]
        self.server = start_server(command, self.port, self.log)


def start_balancer(directory: Path, machines: Sequence[Machine]) -> Process:
    """Start HAProxy with the guide's configuration."""
    [text] = re.findall(r"(?s)```haproxy\n(.*?)```", GUIDE.read_text())
    for machine in machines:
        text = text.replace(f"10.0.0.{machine.number}:9000", f"127.0.0.1:{machine.port}")
    path = directory / "haproxy.cfg"
    path.write_text(f"{text.rstrip()}\n")
    return start_server(["haproxy", "-f", path], BALANCER_PORT, directory / "haproxy.log")
