"""Simulated machines that get and lose IP addresses. Nodes see them through their UDP sockets."""

import collections
import dataclasses
import errno
import ipaddress
import socket
import types

from support.patches import patch_cluster
from tools.tests.cluster.machines import NO_TLS, QUICK, Machines, Wire
from zs3_tools.cluster.membership import joining
from zs3_tools.cluster.opening import open_store
from zs3_tools.program.arguments import parse_arguments

CREDENTIALS = "--acl=admin:alice:a secret key of the tests"


@dataclasses.dataclass
class Host:
    """A machine. All addresses in 10.0.0.0/24 are on one LAN."""

    name: str
    address: str = ""  # on eth0
    has_gateway: bool = True
    vpn: str = ""  # the address of a second default route, which leads to no other host

    def has(self, address):
        return address.startswith("127.") or address in (self.address, self.vpn, "0.0.0.0")

    def source_for(self, target):
        """Return the address from which the kernel would send to `target`, or ""."""
        if self.has(target):
            return "127.0.0.1" if target.startswith("127.") else target
        is_on_link = target.rpartition(".")[0] == self.address.rpartition(".")[0]
        return self.address if self.address and (is_on_link or self.has_gateway) else self.vpn


class Datagrams:
    """A UDP socket of the node that is running."""

    def __init__(self, lan):
        self.lan = lan
        self.node = lan.running
        self.host = lan.host_of[self.node]
        self.address = "0.0.0.0"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def getsockname(self):
        return self.address, 0

    def connect(self, place):
        self.address = self.host.source_for(self.lan.resolve(self.host, place[0]))
        if not self.address:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")

    def bind(self, place):
        address = self.lan.resolve(self.host, place[0] or "0.0.0.0")
        if not self.host.has(address):
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        self.address = address

    def setsockopt(self, level, option, value):
        if (level, option) == (socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP):
            if self.lan.blocks_multicast:
                raise OSError(errno.ENODEV, "No such device")
            interface = socket.inet_ntoa(value[4:])
            is_on_lan = interface == self.host.address and interface.startswith("10.0.0.")
            self.lan.segments[self.node] = "lan" if is_on_lan else self.host.name

    def sendto(self, packet, _):
        for node, segment in self.lan.segments.items():
            if segment == self.lan.segments[self.node]:
                self.lan.inboxes[node].append(packet)

    def settimeout(self, seconds):
        self.seconds = seconds

    def recv(self, _):
        if inbox := self.lan.inboxes[self.node]:
            return inbox.pop(0)
        self.lan.now += self.seconds + 1e-6
        raise TimeoutError


class RoutedWire(Wire):
    def deliver(self, question, to):
        lan = self.machines
        names = {store.seal: name for name, store in lan.stores.items()}
        sender = names.get(self.seal, lan.running)  # a node that is starting has no store yet
        receiver = lan.node_at(lan.host_of[sender], to.address)
        return super().deliver(question, to._replace(address=f"{receiver}:0"))


class SimulatedLan(Machines):
    """The hosts a, b and c, at 10.0.0.1 and so on. A node runs on the host of its first letter."""

    wire = RoutedWire

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch, seed=0)
        self.hosts = {name: Host(name, f"10.0.0.{n}") for n, name in enumerate("abc", 1)}
        self.host_of = {}  # by node
        self.flags = {}  # by node
        self.running = ""  # the node whose job is running
        self.segments = {}  # where each node has joined the multicast group
        self.inboxes = collections.defaultdict(list)
        self.blocks_multicast = False
        network = types.SimpleNamespace(**vars(socket) | {"socket": lambda *_: Datagrams(self)})
        patch_cluster(monkeypatch, "socket", network)
        patch_cluster(monkeypatch, "DISCOVERY_SECONDS", 0.1)  # all nodes share one clock
        monkeypatch.setattr(joining, "FOUND_PROBES", 0)

    def resolve(self, host, name):
        """Return the address of a name, as with Debian's /etc/hosts. Raises OSError."""
        names = {other.name: other.address for other in self.hosts.values()}
        names |= {"localhost": "127.0.0.1", host.name: "127.0.1.1"}
        try:
            return str(ipaddress.IPv4Address(names.get(name, name)))
        except ValueError:
            raise socket.gaierror from None

    def node_at(self, source, address):
        """Return the node that a host reaches at "HOST:PORT", or ""."""
        name, _, port = address.rpartition(":")
        try:
            target = self.resolve(source, name)
        except OSError:
            return ""
        is_on_lan = source.address.startswith("10.0.0.") and target.startswith("10.0.0.")
        for node in self.stores:
            host = self.host_of[node]
            is_there = host is source if source.has(target) else is_on_lan and host.has(target)
            if is_there and self.arguments[node].port == int(port):
                return node
        return ""

    def start(self, name, *flags):
        """Start a node, by default with its last flags. It listens on all addresses."""
        self.running = name
        self.host_of[name] = self.hosts[name[0]]
        self.flags[name] = flags or self.flags.get(name, ())
        usual = ["--distributed", f"--data-dir={self.folder / name}", "--host=0.0.0.0", QUICK]
        given = [] if any(flag.startswith("--acl") for flag in self.flags[name]) else [CREDENTIALS]
        self.arguments[name] = parse_arguments([*usual, NO_TLS, *given, *self.flags[name]])
        self.add(name, open_store(self.arguments[name]))

    def _run_jobs(self, name):
        self.running = name
        super()._run_jobs(name)

    def reboot(self, **addresses):
        """Restart all nodes at once, with other addresses for some hosts."""
        names = list(self.stores)
        for name in names:
            self.stop(name)
        self.lease(**addresses)
        for name in names:
            self.start(name)

    def lease(self, **addresses):
        for name, address in addresses.items():
            self.hosts[name].address = address

    def addresses(self):
        return [self.ping(name)["address"] for name in self.stores]

    def settle(self):
        assert self.run(30, self.whole), self.describe()
