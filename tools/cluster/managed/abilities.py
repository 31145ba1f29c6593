"""Asks the members what they can do, before the cluster stores something that needs them all."""

from collections.abc import Iterable, Iterator

from zs3_dist import Contact, Message, message

from .cluster import ManagedCluster

ABILITIES_PROTOCOL = 3  # the first in which nodes know the message "abilities"
EARLIER_RELEASE = "has an earlier release: upgrade it."


@message("abilities", {})
def on_abilities(cluster: ManagedCluster, _: Contact, _fields: Message) -> Message:
    """Name the extensions of this node's server, and say whether it encrypts its messages."""
    encrypts = cluster.peers.transport.report([]) is not None
    return {"extensions": sorted(cluster.extensions), "encrypts": encrypts}


def ask_for_abilities(
    cluster: ManagedCluster, members: Iterable[Contact]
) -> Iterator[tuple[str, Message | None]]:
    """Yield each address with its response: {} for an earlier release, or None if it is offline."""
    contacts = [*map(cluster.locate, members)]
    answers = cluster.call_all("abilities", {}, contacts)
    for node, address in contacts:
        is_earlier = (cluster.known[node].protocol or ABILITIES_PROTOCOL) < ABILITIES_PROTOCOL
        yield address, answers.get(node, {} if is_earlier else None)


def members_without(cluster: ManagedCluster, extension: str) -> Iterator[str]:
    """Yield a sentence for each member that would reject a bucket which needs an extension.

    An offline member is no obstacle: if it returns without the extension, its status says so.
    """
    for address, abilities in ask_for_abilities(cluster, cluster.others()):
        if abilities == {}:
            yield f"{address} {EARLIER_RELEASE}"
        elif abilities and extension not in abilities["extensions"]:
            yield f"Restart {address} with --extension={extension}."
