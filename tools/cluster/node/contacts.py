"""Reads the nodes in a hello response, and names nodes in messages for the operator."""

from collections.abc import Iterable

import zs3_dist
from zs3_dist import Contact, Hello, node_hex, parse_contact

FEW_NODES = zs3_dist.MAX_VOTERS  # nodes to ask or to name at once, however large the cluster is


def sender_of(answer: Hello) -> Contact:
    """Return the node that has sent an answer."""
    return parse_contact(answer["contact"])


def members_of(answer: Hello) -> dict[str, str]:
    """Return the member list of the node that has sent an answer: addresses by node ID in hex."""
    return dict(answer["members"])


def metadata_state_of(answer: Hello) -> str:
    """Return the sender's `Overview.metadata_state`, or "" if its release does not report it."""
    return answer.get("report", {}).get("metadata") or ""


def addresses_of(contacts: Iterable[Contact]) -> str:
    """Return the addresses of some nodes, for a message."""
    return ", ".join(contact.address for contact in contacts)


def describe_nodes(contacts: Iterable[Contact]) -> str:
    """Return the addresses and IDs of some nodes, for a message."""
    return ", ".join(f"{each.address} ({node_hex(each.node)})" for each in sorted(contacts))
