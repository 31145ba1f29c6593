"""List the objects that a cluster has lost, for `zs3 verify`.

The nodes find corrupted blocks themselves, and replace them from other nodes. What remains to be
reported is the objects for which no node has a good copy.
"""

import sys
import time
from typing import Any

import zs3

from ...server.formatting import format_time, object_name, plural, printable
from .._command_line.admin_client import AdminClient, ServerError

POLL_SECONDS = 1.0
MAX_WAIT_SECONDS = 300.0  # for the nodes to finish checking their blocks


def check_node_id(report: dict[str, Any], root: str) -> None:
    """Raise ServerError unless the report comes from the node that uses a data directory."""
    with open(f"{root}/.node_id", encoding="utf-8", errors="replace") as file:
        node_id = file.read().strip()
    if not report["cluster"] or report["cluster"]["id"] != node_id:
        raise ServerError(
            f"{root} belongs to a cluster node, but the server that responded uses"
            f" {report['data_dir']}. Pass that node's --port."
        )


def version_name(bucket: str, key: str, version_id: str) -> str:
    """Return how messages name a version that a cluster stores."""
    if bucket == zs3.UPLOADS:
        return f"a part of an incomplete multipart upload ({key})"
    return object_name(bucket, key, "" if version_id == "null" else version_id)


def is_checking(cluster: dict[str, Any]) -> bool:
    """Return whether a node that is online has not finished checking its blocks."""
    online = [node for node in cluster["nodes"] if node["state"] == "online"]
    return any(node["repair"] and node["repair"]["running"] for node in online)


def check_blocks(client: AdminClient) -> dict[str, Any]:
    """Have the nodes check their blocks, and return the cluster's state afterwards."""
    client.request_block_check()
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    if sys.stderr.isatty():
        print("Waiting for the nodes to check their blocks...", file=sys.stderr)
    while True:
        cluster: dict[str, Any] = client.status()["cluster"]
        # Without a quorum, the nodes cannot finish.
        if not (is_checking(cluster) and cluster["ready"]) or time.monotonic() > deadline:
            return cluster
        time.sleep(POLL_SECONDS)


def doubts(cluster: dict[str, Any], lost: dict[str, Any]) -> list[str]:
    """Return the reasons why the list of lost objects may be incomplete."""
    reasons = []
    if lost["truncated"]:
        reasons.append("More objects are lost than the cluster lists at once.")
    if lost["unreachable_nodes"]:
        nodes = ", ".join(lost["unreachable_nodes"])
        reasons.append(f"These nodes did not report: {nodes}. Start them.")
    if cluster["unavailable_blocks"]:
        blocks = plural(cluster["unavailable_blocks"], "block")
        reasons.append(f"No node that is online has a copy of {blocks}.")
    if not cluster["ready"]:
        reasons.append("This node is not ready. Run `zs3 status` to see why.")
    elif is_checking(cluster):
        reasons.append("A node is still checking its blocks. Verify again when it has finished.")
    return reasons


def describe_scrubs(cluster: dict[str, Any]) -> str:
    """Return how recently the nodes have read their blocks."""
    times = [node["scrub"] and node["scrub"]["last_finished"] for node in cluster["nodes"]]
    if not all(times):
        return "Not every node has finished a scrub, which finds corrupted blocks."
    return f"Every node has scrubbed its blocks since {format_time(min(times))}."


def verify_cluster(client: AdminClient) -> int:
    """Print the lost objects, and return the exit status. Raises ServerError."""
    cluster = check_blocks(client)
    lost = client.lost_objects()
    for each in lost["objects"]:
        name = version_name(each["bucket"], each["key"], each["version_id"])
        print(printable(f"lost: {name}: {plural(each['lost_blocks'], 'block')} without a copy"))
    reasons = doubts(cluster, lost)
    if lost["objects"]:
        print(
            f"The cluster has lost {plural(len(lost['objects']), 'object')}. Upload each object"
            " again from a backup, or delete it."
        )
    elif not reasons:
        print("The nodes' latest checks found no lost objects.")
    if reasons:
        print(printable(f"The result is incomplete. {' '.join(reasons)}"))
    print(describe_scrubs(cluster))
    if lost["objects"]:
        return 1
    return 2 if reasons else 0
