"""Sites on consumer lines. Each is a network namespace whose only way out leads to the relay."""

import contextlib
import ctypes
import fcntl
import json
import multiprocessing
import os
import struct
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from isolation import SCRATCH, run, wait_for
from networks_check.relay import NETWORK, Line, Relay, address_of
from small_client import CREDENTIAL, NO_RESPONSE, Client, Reply

PORT = 9000
MTU = 1420  # as with WireGuard
TIMEOUT_SECONDS = 60  # as in boto3
START_SECONDS = 120
# From Linux's headers.
CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IP_PACKETS_ONLY = 0x1001  # IFF_TUN | IFF_NO_PI
LIBC = ctypes.CDLL(None, use_errno=True)


def check_call(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


@contextlib.contextmanager
def returning_to_this_network() -> Iterator[None]:
    with open("/proc/thread-self/ns/net", "rb") as namespace:
        try:
            yield
        finally:
            check_call(LIBC.setns(namespace.fileno(), CLONE_NEWNET))


class Site:
    """A machine with at most one server. Its namespace has no name, and ends with the lab."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.host = f"{address_of(number)}:{PORT}"
        self.directory = Path(tempfile.mkdtemp(prefix=f"site-{number}-", dir=SCRATCH))
        self.data_dir = self.directory / "data"
        self._server: subprocess.Popen[bytes] | None = None
        with returning_to_this_network():
            check_call(LIBC.unshare(CLONE_NEWNET))
            self._namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", b"wan", IP_PACKETS_ONLY))
            run("ip", "link", "set", "lo", "up")
            run("ip", "link", "set", "wan", "mtu", str(MTU), "txqueuelen", "10000", "up")
            run("ip", "address", "add", f"{address_of(number)}/32", "dev", "wan")
            run("ip", "route", "add", NETWORK, "dev", "wan", "congctl", "cubic")

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread to the site. Its new sockets and processes stay there."""
        with returning_to_this_network():
            check_call(LIBC.setns(self._namespace, CLONE_NEWNET))
            yield

    def start(self, source: Path, *options: str) -> None:
        """Start the zs3 of a checkout, and wait until it listens. Raises RuntimeError."""
        command = [sys.executable, "-c", "import zs3; zs3.command()", "--quiet", *options]
        command += ["--host=0.0.0.0", f"--port={PORT}", f"--data-dir={self.data_dir}"]
        environment = os.environ | {"PYTHONPATH": str(source)}
        log = self.directory / "server.log"
        with self.entered(), open(log, "ab") as output:
            server = self._server = subprocess.Popen(
                command, stdout=output, stderr=output, cwd=self.directory, env=environment
            )
        wait_for(lambda: server.poll() is not None or self.report("status"), START_SECONDS, 0.2)
        if not self.report("status"):
            raise RuntimeError(f"a server does not start: {log.read_text()}")

    def stop(self) -> None:
        if self._server:
            self._server.terminate()
            self._server.wait()

    def client(self) -> Client:
        """Return a client at this site, of this site's server."""
        return SiteClient(self)

    def report(self, name: str) -> dict[str, Any]:
        """Return the JSON of /_zs3/status or /_zs3/ping, or {} without a response."""
        try:
            text = self.client().send("GET", f"/_zs3/{name}").text
        except NO_RESPONSE:
            return {}
        return json.loads(text) if text.startswith("{") else {}


class SiteClient(Client):
    def __init__(self, site: Site) -> None:
        super().__init__(f"127.0.0.1:{PORT}", TIMEOUT_SECONDS)
        self._site = site

    def send(
        self,
        method: str,
        target: str,
        content: str | bytes = "",
        headers: Mapping[str, str] = {},
        credential: tuple[str, str] | None = CREDENTIAL,
    ) -> Reply:
        with self._site.entered():
            return super().send(method, target, content, headers, credential)


class Network:
    """Sites, and the process that relays their packets. Create it before you start threads."""

    def __init__(self, lines: Sequence[Line]) -> None:
        self.sites = [Site(number) for number in range(len(lines))]
        self._lines = list(lines)
        self._lock = threading.Lock()  # guards the pipe
        self._control, relays_end = multiprocessing.Pipe()
        relay = Relay([site.device for site in self.sites])
        context = multiprocessing.get_context("fork")
        context.Process(target=relay.run, args=[relays_end], daemon=True).start()
        self.sent_bytes()

    def change(self, site: Site, **settings: Any) -> None:
        """Change fields of a site's Line."""
        self._lines[site.number] = self._lines[site.number]._replace(**settings)
        self.sent_bytes()

    def sent_bytes(self) -> list[int]:
        """Return what each site has sent so far, with the headers of IP and TCP."""
        with self._lock:
            self._control.send(self._lines)
            counts: list[int] = self._control.recv()
        return counts
