"""Chooses the address at which other nodes reach this node, and notices if it is lost."""

import argparse
import errno
import re
from collections.abc import Callable
from typing import cast

import zs3
from zs3 import LOG
from zs3_dist import Contact, Hello, parse_address

from ..node.identity import previous_address
from ..node.phased_cluster import PhasedCluster
from .discovery import (
    DISCOVERY_GROUP,
    LOOPBACK,
    host_of,
    interface_of,
    probe_for,
    source_for,
    with_host,
)
from .options import option

# What a machine has while it waits for DHCP: loopback, and perhaps a link-local address (RFC 3927).
STOPGAP = re.compile(rf"{LOOPBACK.pattern}|169\.254\.[\d.]+|fe80:.*|0\.0\.0\.0")


def advertised(args: argparse.Namespace) -> str:
    """Return the address for peers: --advertise, or the address that this node listens on."""
    if args.advertise:
        return cast(str, option("advertise", args.advertise, parse_address, "HOST:PORT"))
    host = str(args.host)
    if host in ("", "0.0.0.0", "::"):
        host = source_for(DISCOVERY_GROUP[0])
        if LOOPBACK.fullmatch(host):
            LOG.warning(
                "no network found: this node starts at %s, until it finds nodes on other machines."
                " To choose its address yourself, set --advertise",
                host,
            )
    return with_host(f":{args.port}", host)


class OwnAddress:
    """Gives a node that has started before its network a real address, and watches that address.

    A node never leaves a real address. It may return, as when a switch restarts, and the machine's
    other address may belong to a VPN that the peers cannot reach."""

    def __init__(self, cluster: PhasedCluster, args: argparse.Namespace) -> None:
        self.cluster = cluster
        self.args = args
        self._is_chosen = bool(args.advertise) or args.host not in ("", *zs3.ALL_ADDRESSES)
        self._was_present = not args.advertise  # behind NAT, the machine never has the address

    def is_provisional(self) -> bool:
        """Return whether this node has its address only because its machine had no network."""
        return not self._is_chosen and bool(STOPGAP.fullmatch(host_of(self.cluster.own.address)))

    def _peer_addresses(self) -> list[str]:
        """Return the addresses of the other members, and of nodes that may become members."""
        cluster = self.cluster
        known = [contact.address for contact in (*cluster.contacts(), *cluster.others())]
        return [*cluster.requests.to_meet.copy(), *known, *self.args.bootstrap]

    def settle(self, ask: Callable[[str], Hello | None]) -> None:
        """Leave a provisional address if the previous address is back, or a node answers `ask`.

        A route or a connection proves no node: a laptop gets both on other people's networks."""
        cluster = self.cluster
        previous = previous_address(cluster)  # DHCP may have given it to another node
        peers = [*self._peer_addresses(), previous] if self.is_provisional() else []
        for peer in dict.fromkeys(filter(None, peers)):
            host = source_for(host_of(peer))
            # Nodes that share a laptop stay on loopback, which works on every network.
            if STOPGAP.fullmatch(host) or host in (host_of(peer), interface_of(host_of(peer))):
                continue
            address = with_host(cluster.own.address, host)
            if address == previous or ask(peer):
                own = Contact(cluster.own.node, address)
                cluster.own = cluster.peers.seal.own = own
                LOG.info("this node's address is now %s", address)
                return

    def watch(self) -> None:
        """Tell the operator if the machine no longer has the address that other nodes need."""
        host = host_of(self.cluster.own.address)
        is_name = not re.fullmatch(r"[\d.]+|.*:.*", host)  # which can follow its machine
        if is_name or self.is_provisional():
            return
        state = self.cluster.joining
        problem = ""
        try:
            with probe_for(host) as probe:
                probe.bind((host, 0))
            self._was_present = True
        except OSError as error:
            has_gone = error.errno == errno.EADDRNOTAVAIL and self._was_present
            if has_gone and (state.address_problem or self._peer_addresses()):
                how = ", with its new address in its options" if self._is_chosen else ""
                problem = (
                    f"This machine no longer has the address {host}, so other nodes cannot reach"
                    f" this node. Unless that address returns, restart this node{how}."
                )
        if problem and not state.address_problem:
            LOG.warning("%s", problem)
        state.address_problem = problem
