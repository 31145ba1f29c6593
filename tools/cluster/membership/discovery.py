"""--discover: finds the nodes on the local network by multicast."""

import argparse
import contextlib
import hmac
import re
import socket
import time
from typing import cast

import zs3
from zs3 import warn_once
from zs3_dist import (
    Contact,
    DistributedStore,
    need,
    pack,
    parse_contact,
    parse_json,
)

DISCOVERY_GROUP = ("239.255.90.83", 9083)  # UDP multicast, site-local (RFC 2365)
DISCOVERY_SECONDS = 2.0  # interval of announcements

LOOPBACK = re.compile(r"127\.[\d.]+|::1|localhost")  # hosts that no other machine can reach


def host_of(address: str) -> str:
    """Return the host of "HOST:PORT", without the brackets of an IPv6 address."""
    return address.rpartition(":")[0].strip("[]")


def with_host(address: str, host: str) -> str:
    """Return "HOST:PORT" with another host."""
    port = address.rpartition(":")[2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def probe_for(host: str) -> socket.socket:
    """Return a socket with which to ask the kernel about a host. Raises OSError."""
    return socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)


def source_for(host: str) -> str:
    """Return the address from which this machine reaches a host, or 127.0.0.1 without a route."""
    with contextlib.suppress(OSError), probe_for(host) as probe:  # no route, or an unknown name
        probe.connect((host, DISCOVERY_GROUP[1]))  # selects an interface without sending anything
        return cast(str, probe.getsockname()[0])
    return "127.0.0.1"


def interface_of(host: str) -> str:
    """Return the IPv4 address of `host`, or 0.0.0.0 if that address is not on this machine."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        with contextlib.suppress(OSError):  # the address belongs to another machine
            probe.bind((host, 0))
        return cast(str, probe.getsockname()[0])


def join_group(group: socket.socket, interface: str) -> None:
    """Set up a socket for the multicast group, including nodes on this machine."""
    group.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with contextlib.suppress(AttributeError, OSError):  # macOS needs it, and some platforms lack it
        group.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    group.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(interface))
    group.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
    group.bind(("", DISCOVERY_GROUP[1]))
    both = socket.inet_aton(DISCOVERY_GROUP[0]) + socket.inet_aton(interface)
    group.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, both)


class Discovery:
    """A background job that finds the nodes on the local network by multicast."""

    def __init__(self, store: DistributedStore, args: argparse.Namespace) -> None:
        self.store = store
        self.cluster = store.cluster
        self.args = args
        if args.discover:
            store.jobs.append((self.discover, 0.05))

    def discover(self) -> None:
        """Announce this node by multicast, and receive announcements for DISCOVERY_SECONDS."""
        own = self.cluster.own
        interface = self._interface()
        if not self.args.advertise and host_of(own.address) == "127.0.0.1":
            # The network may have come up since the start, so announce where this node is now.
            own = own._replace(address=with_host(own.address, interface))
        announcement = pack(own.as_json())
        sign = self.store.seal.sign
        until = time.monotonic() + DISCOVERY_SECONDS
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as group:
            try:
                join_group(group, interface)
                group.sendto(sign(announcement) + announcement, DISCOVERY_GROUP)
            except OSError as error:  # this node may still receive announcements
                self._warn(f"multicast fails: {error}. Check the firewall, or use --bootstrap")
            while (left := until - time.monotonic()) > 0 and not self.store.closing.is_set():
                group.settimeout(left)
                # ValueError means that the packet is not from this cluster.
                with contextlib.suppress(TimeoutError, ValueError):
                    packet = group.recv(1024)
                    need(hmac.compare_digest(sign(packet[32:]), packet[:32]), "packet")
                    found = parse_contact(parse_json(packet[32:].decode()))
                    if found != own and not self._is_known(found):
                        self.cluster.meet(found.address)

    def _is_known(self, found: Contact) -> bool:
        """Return whether an announcement is from a member whose address this node knows.

        A member on loopback announces this machine's address. Once the machine has lost that
        address, `OwnAddress` would mistake it for the address of another machine."""
        members = self.cluster.log.members
        here = found._replace(address=with_host(found.address, "127.0.0.1"))
        return found in members or (here in members and not self.cluster.is_down(here))

    def _interface(self) -> str:
        """Return the IPv4 address to announce from. Warn if other machines cannot hear it."""
        host = host_of(self.cluster.own.address)
        interface = interface_of(host)
        if LOOPBACK.fullmatch(self.args.host):
            advice = "Leave out --host"
            if zs3.well_known(self.args.credentials):
                advice = "Replace the default credentials with --acl, and leave out --host"
            self._warn(f"it listens only on {self.args.host}. {advice}")
        elif self.args.advertise and LOOPBACK.fullmatch(host):
            self._warn(f"it advertises {host}. Put the machine's address into --advertise")
        elif interface == "0.0.0.0" or LOOPBACK.fullmatch(interface):
            # Debian gives a machine's own name a loopback address, so use the default network.
            interface = source_for(DISCOVERY_GROUP[0])
            for peer in (host_of(member.address) for member in self.cluster.log.members):
                if LOOPBACK.fullmatch(interface) and ":" not in peer:  # there is no gateway
                    interface = source_for(peer)
            if LOOPBACK.fullmatch(interface):
                self._warn(
                    "its machine has no IPv4 address or no gateway. If the network is only late,"
                    " leave the node running. Without a gateway, put the machine's IPv4 address"
                    " into --advertise. With IPv6 alone, use --bootstrap"
                )
        return interface

    def _warn(self, reason: str) -> None:
        warn_once(f"--discover: other machines cannot find this node, because {reason}.")
