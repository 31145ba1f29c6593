"""Separate hosts for real nodes: network namespaces on a private bridge, with no way outside.

Each host has its own name, its own /etc/hosts as Debian writes it, and a small ext4 disk. The
namespaces belong to processes that wait for their standard input, so they end with the test."""

import contextlib
import ctypes
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.client import Client
from support.loop_disks import LoopDisk, require_loop_devices
from support.mounts import Mounts
from support.releases import unpack
from support.servers import HERE, MEMORY, program

PORT = 9000
GATEWAY = "10.0.0.254"
DISK_BYTES = 96 << 20
CLONE_NEWNET = 0x40000000
ALICE = ("admin", "alice", "a secret key of the tests")


def require_namespaces() -> None:
    """Skip the test unless it can make network namespaces and a bridge."""
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        pytest.skip("needs unshare, nsenter and ip")
    command = ["unshare", "-n", "-m", "-u", "ip", "link", "add", "lan", "type", "bridge"]
    if subprocess.run(command, check=False, capture_output=True).returncode:
        pytest.skip("network namespaces with a bridge cannot be made here")


class Namespaces:
    """New namespaces for the network, the mounts and the host name."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        command = ["unshare", "-n", "-m", "-u", "sh", "-c", "echo ready; exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(holder)
        assert holder.stdout.readline()
        self.pid = holder.pid
        self.enter = ["nsenter", "-n", "-m", "-u", "-t", str(self.pid)]
        self.shell("ip link set lo up")

    def shell(self, script: str) -> None:
        subprocess.run([*self.enter, "sh", "-ec", script], check=True)

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Let this thread open its sockets in this namespace."""
        setns = ctypes.CDLL(None).setns
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{self.pid}/ns/net") as other:
            assert setns(other.fileno(), CLONE_NEWNET) == 0
            try:
                yield
            finally:
                assert setns(own.fileno(), CLONE_NEWNET) == 0


class Host(Namespaces):
    """A machine with one node. Its clients run on the machine itself."""

    def __init__(self, lan: Lan, number: int) -> None:
        super().__init__(lan.stack)
        self.lan = lan
        self.name = f"pi{number}"
        self.address = f"10.0.0.{number}"  # what DHCP gives it
        self.folder = lan.folder / self.name
        self.release = HERE  # the directory of its zs3.py
        self.flags: tuple[str, ...] = ()
        self.node: subprocess.Popen | None = None
        self.disk = LoopDisk(Mounts(self.pid), self.folder / "image", self.folder / "disk")
        self._format_disk()
        (self.folder / "hosts").touch()
        self.shell(f"hostname {self.name}; mount --bind {self.folder}/hosts /etc/hosts")
        lan.switch.shell(
            f"ip link add {self.name} type veth peer name eth0 netns {self.pid};"
            f"ip link set {self.name} master lan up"
        )
        self.shell("ip link set eth0 up")
        lan.stack.callback(self.kill)

    def _format_disk(self) -> None:
        self.disk.point.mkdir(parents=True)
        with self.disk.image.open("wb") as file:
            file.truncate(DISK_BYTES)
        eager = ["-E", "lazy_itable_init=0,lazy_journal_init=0"]  # or the kernel writes them later
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", *eager, self.disk.image], check=True)
        self.disk.mount()

    # --- The network ---

    def take_lease(self, has_gateway: bool = True) -> None:
        route = f"ip route add default via {GATEWAY}" if has_gateway else ""
        self.shell(f"ip address add {self.address}/24 dev eth0; {route}")

    def lose_lease(self) -> None:
        self.shell("ip -4 address flush dev eth0")

    def add_vpn(self) -> None:
        """Add a second default route, which leads to no other host."""
        network = f"10.8.{self.name.removeprefix('pi')}"
        self.shell(
            "ip link add vpn type veth peer name far; ip link set vpn up; ip link set far up;"
            f"ip address add {network}.2/24 dev vpn;"
            f"ip route add default via {network}.1 metric 600"
        )

    # --- The node ---

    def start(self, *flags: str) -> None:
        """Start the node, by default with its last flags, and wait until it responds."""
        self.flags = flags or self.flags
        options = ["--distributed", f"--data-dir={self.disk.point}/zs3", "--quiet", *self.flags]
        with open(self.folder / "log", "a") as log:
            command = [*self.enter, *program(folder=self.release), *options]
            self.node = subprocess.Popen(command, env=self.lan.environment, stderr=log)
        self.lan.wait_for(self.ping)

    def stop(self) -> None:
        self.node.terminate()
        assert self.node.wait(30) == 0

    def kill(self) -> None:
        if self.node:
            self.node.kill()
            self.node.wait()

    def log(self) -> str:
        return (self.folder / "log").read_text() if self.node else ""

    @contextlib.contextmanager
    def client(self) -> Iterator[Client]:
        with self.network(), contextlib.closing(Client([PORT], "photos", ALICE)) as client:
            yield client

    def ping(self) -> dict:
        """Return the node's /_zs3/ping, or {} if it does not listen."""
        with contextlib.suppress(ConnectionError), self.client() as client:
            return json.loads(client.unsigned("GET", "/_zs3/ping").ok().body)
        return {}

    def status(self) -> subprocess.CompletedProcess[str]:
        """Run `zs3 status`."""
        command = [*self.enter, *program(), "status"]
        return subprocess.run(
            command, env=self.lan.environment, check=False, capture_output=True, text=True
        )


class Lan:
    """A switch, the hosts that are plugged into it, and the objects that their cluster has."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=MEMORY or None)))
        self.hosts: list[Host] = []
        self.acknowledged: dict[str, bytes] = {}
        self.environment = {
            "PATH": os.environ["PATH"],
            "ZS3_ACL": ":".join(ALICE),
            "ZS3_CLUSTER_SECRET": secrets.token_hex(32),
        }
        self.switch = Namespaces(stack)
        self.switch.shell(
            f"ip link add lan type bridge mcast_snooping 0; ip address add {GATEWAY}/24 dev lan;"
            "ip link set lan up"
        )

    def add_host(self, number: int) -> Host:
        """Plug in a host, which has no address yet."""
        self.hosts.append(host := Host(self, number))
        self.publish_names()
        return host

    def publish_names(self) -> None:
        for host in self.hosts:
            lines = ["127.0.0.1 localhost", f"127.0.1.1 {host.name}"]
            lines += [f"{other.address} {other.name}" for other in self.hosts if other is not host]
            (host.folder / "hosts").write_text("\n".join(lines) + "\n")

    def unpack_release(self, commit: str) -> Path:
        """Return a directory with the code of an earlier release."""
        (folder := self.folder / commit).mkdir()
        unpack(commit, folder, "zs3.py", "zs3_dist.py", "tools")
        return folder

    def wait_for(self, condition, seconds: float = 60) -> None:
        """Wait until a condition is true, or fail with the nodes' logs."""
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, "\n".join(host.log() for host in self.hosts)
            time.sleep(0.2)

    def is_complete(self) -> bool:
        pings = [host.ping() for host in self.hosts]
        return all(ping.get("complete") and ping["members"] == len(pings) for ping in pings)

    def upload(self, host: Host) -> bool:
        """Upload an inline object and an object with a block. Return whether both succeeded."""
        with host.client() as client:
            if not self.acknowledged:
                client.on_bucket("PUT").ok()
            for size in 100, 100_000:
                key = secrets.token_hex(8)
                body = os.urandom(size)
                if client.put(key, body).status != 200:
                    return False
                self.acknowledged[key] = body
        return True

    def check(self) -> None:
        """Wait until the cluster is complete. Each node must accept uploads, and have them all."""
        self.wait_for(self.is_complete)
        assert all(map(self.upload, self.hosts))
        for host in self.hosts:
            with host.client() as client:
                assert {key: client.get(key).body for key in self.acknowledged} == self.acknowledged
            assert "Traceback" not in host.log()


@contextlib.contextmanager
def private_lan() -> Iterator[Lan]:
    """Yield a LAN without hosts. Skips the test if this machine cannot make it."""
    require_namespaces()
    require_loop_devices("ext4")
    with contextlib.ExitStack() as stack:
        yield Lan(stack)
