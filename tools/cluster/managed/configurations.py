"""Makes a bucket's new configuration hold on every node, before the change is acknowledged.

Each node caches the configurations for up to a second (`zs3.cached_briefly`), so that a request
needs no quorum read for its permissions. A node that has not applied the change yet would ignore a
Deny.
"""

import time

from zs3 import BRIEF_SECONDS
from zs3_dist import Cluster, Contact, Message, message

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
