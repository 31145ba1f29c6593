"""Makes a bucket's new configuration hold on every node, before the change is acknowledged.

Each node caches the configurations for up to a second (`zs3.cached_briefly`), so that a request
needs no quorum read for its permissions. A node that has not applied the change yet would ignore a
Deny.
"""

import time
from collections.abc import Iterator

from zs3 import BRIEF_SECONDS
from zs3_dist import PROTOCOL, Cluster, Contact, Message, message

from .cluster import ManagedCluster

SHARED_SECONDS = 0.5  # the age of a quorum read up to which it may fill that cache
CACHED_SECONDS = BRIEF_SECONDS + SHARED_SECONDS


def spread_configuration(cluster: Cluster) -> None:
    """Return once no member uses a configuration from before this call.

    That takes one round trip. If a member is offline, slow or of release 2.0.0, it takes until that
    member's cache has expired."""
    deadline = cluster.clock() + CACHED_SECONDS
    others = cluster.others()
    reachable = [contact for contact in others if not cluster.is_down(contact)]
    answers = cluster.call_all("reconfigure", {}, reachable, lambda _: cluster.clock() > deadline)
    if len(answers) < len(others):
        time.sleep(max(0.0, deadline - cluster.clock()))


@message("reconfigure", {})
def on_reconfigure(cluster: Cluster, _: Contact, _fields: Message) -> Message:
    """Apply every committed change, which also empties the cache of configurations."""
    cluster.refresh()
    return {}


def members_without(cluster: ManagedCluster, extension: str) -> Iterator[str]:
    """Yield a sentence for each member that would reject a bucket which needs an extension.

    An offline member is no obstacle: if it returns without the extension, its status says so.
    """
    members = [*map(cluster.locate, cluster.others())]
    reachable = [contact for contact in members if not cluster.is_down(contact)]
    answers = cluster.call_all("extensions", {}, reachable)
    for node, address in members:
        if (cluster.known[node].protocol or PROTOCOL) < PROTOCOL:
            yield f"{address} has an earlier release: upgrade it."
        elif node in answers and extension not in answers[node]["names"]:
            yield f"Restart {address} with --extension={extension}."


@message("extensions", {})
def on_extensions(cluster: ManagedCluster, _: Contact, _fields: Message) -> Message:
    """Name the extensions of this node's server."""
    return {"names": sorted(cluster.extensions)}
