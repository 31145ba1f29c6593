"""A cluster's ID, and the settings and addresses that show where a data directory comes from."""

import secrets
import time

from zs3_dist import Cluster, node_hex

ID_WAS_REMOVED = "ordered"  # the name of a setting: see `Forgetting.apply_forget`
RESTORED = "restored"  # a setting of a restored node: the old cluster's `Seal.fingerprint`
NO_ADDRESS = "restored.invalid:1"  # in the member list, until a restored node has started


def new_cluster_id() -> str:
    """Return an ID that sorts after older clusters' IDs, even the random IDs of early releases."""
    return f"fff{int(time.time()):08x}{secrets.token_hex(3)[:5]}"


def previous_address(cluster: Cluster) -> str:
    """Return this node's address in the member list if it has another address now, or else ""."""
    logged: str = cluster.log.record["members"].get(node_hex(cluster.own.node), "")
    return "" if logged == cluster.own.address else logged
