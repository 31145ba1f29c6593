"""List the nodes of a cluster, or remove a node.

    zs3 nodes                         list the nodes, and say whether the cluster is complete
    zs3 nodes remove NODE             remove a node, by the ADDRESS or the ID in that list
    zs3 nodes remove NODE --cancel    keep a node that is still handing over its blocks

Run it on any working node. Its address and an admin's credentials come from the same options and
environment variables as the server's, as for `zs3 status`.

To replace a dead node, such as 10.0.0.3:9000:

  1. Remove it:  zs3 nodes remove 10.0.0.3:9000
  2. Start a new node with the same credentials and cluster secret as the others, an empty data
     directory, its own address, and the addresses of the remaining nodes:
       zs3 --distributed --data-dir=/var/lib/zs3 --advertise=10.0.0.4:9000 \\
         --bootstrap=10.0.0.1:9000,10.0.0.2:9000
  3. Repeat `zs3 nodes` until it lists the new node, and says that the cluster is complete.
  4. If an application's env file has the dead node's address, change its AWS_ENDPOINT_URL.

To replace a node that still works, start the new node first, and send the old node's clients
elsewhere. When you remove the old node, it hands over its blocks, and then stops. It continues if
it restarts, or if you interrupt this command. Repeat the command to see its progress.

The command refuses a removal that would lose objects or the quorum, and says what to do instead.

Exit status: 0 on success, 1 if the server refuses or is unreachable, 2 for invalid arguments."""

import argparse
import time
from collections.abc import Iterator
from typing import Any

from ..server.formatting import format_bytes, format_table, plural
from ._command_line.admin_client import (
    AdminClient,
    ServerError,
    add_server_options,
    is_before_version_3,
)
from ._command_line.arguments import new_parser, parse_options
from ._command_line.node_rows import NODE_COLUMNS, node_row
from ._command_line.output import print_result, tell

type Json = dict[str, Any]

POLL_SECONDS = 0.5
RESTART_SECONDS = 60.0  # how long the node that reports a handover's progress may be unavailable
PROGRESS_SECONDS = 5.0  # between two lines of progress
COLUMNS = NODE_COLUMNS[: NODE_COLUMNS.index("REPAIR")]
OUTCOMES = {
    "left": "Node {address} has handed over its blocks, and has left the cluster. Once it has"
    " stopped, you can wipe its disk.",
    "removed": "Node {address} has been removed. If it starts again with its data, it rejoins.",
    "member": "Node {address} stays in the cluster.",
}


def cluster_of(client: AdminClient) -> Json:
    """Return the cluster's section of a node's status. Raises ServerError."""
    cluster: Json | None = client.status().get("cluster")
    if not cluster:
        raise ServerError(f"{client.url} is a standalone server, so it has no nodes.")
    return cluster


# --- Listing ---


def list_nodes(client: AdminClient) -> tuple[Json, list[str]]:
    """Return the nodes for --json, and the lines to print otherwise. Raises ServerError."""
    cluster = cluster_of(client)
    if not cluster["nodes"][0]["member"]:
        raise ServerError(
            f"{client.url} is not a member of a cluster. If it has just started, try again in a few"
            f" seconds. Otherwise, ask another node. {cluster['waiting']}".rstrip()
        )
    result = {name: cluster[name] for name in ("complete", "problems", "nodes")}
    return result, [*table_lines(cluster), "", *summary_lines(cluster)]


def table_lines(cluster: Json) -> list[str]:
    zone_column = ["ZONE"] if cluster["zones"] else []
    rows = [[*COLUMNS, "VOTER", *zone_column]]
    for node in cluster["nodes"]:
        cells = node_row(node, cluster["ready"])[: len(COLUMNS)]
        zone = [node["zone"] or "-"] if zone_column else []
        rows.append([*cells, "yes" if node["voter"] else "no", *zone])
    return format_table(rows)


def summary_lines(cluster: Json) -> Iterator[str]:
    if cluster["complete"] and not cluster["problems"]:
        yield "The cluster is complete."
    elif cluster["complete"] and not cluster["missing_nodes"]:
        yield "The cluster is complete, but needs attention:"
    else:  # two nodes that remain of three are "complete" once each has every block
        yield "Needs attention:"
    yield from (f"  - {problem}" for problem in cluster["problems"])


# --- Removing ---


class ProgressLines:
    """Prints the progress of a removal when it has changed, but not too often."""

    def __init__(self) -> None:
        self._last = ""
        self._due = 0.0

    def show(self, progress: Json) -> None:
        text = describe_progress(progress)
        if text != self._last and time.monotonic() >= self._due:
            tell(text)
            self._last = text
            self._due = time.monotonic() + PROGRESS_SECONDS


def describe_progress(progress: Json) -> str:
    address = progress["address"]
    if progress["state"] == "checking" and not progress["after"]:
        return f"Node {address} does not respond. Waiting a few seconds, in case it is restarting."
    if progress["state"] == "checking":
        share = int(progress["after"][:4], 16) / 0x10000  # the search is in the order of the hashes
        return f"Checking that the other nodes have every block: {share:.0%}"
    if progress.get("waiting"):
        return f"The handover is waiting. {progress['waiting']}"
    if progress.get("blocks"):
        blocks = f"{plural(progress['blocks'], 'block')} ({format_bytes(progress['bytes'])})"
        return f"Node {address} is handing over its blocks: {blocks} left."
    return f"Node {address} has no blocks left, and waits for the other nodes' last checks."


def poll_handover(client: AdminClient, progress: Json) -> Json:
    """Return a handover's next progress, even if the server is restarting. Raises ServerError."""
    deadline = time.monotonic() + RESTART_SECONDS
    while True:
        time.sleep(POLL_SECONDS)
        try:
            return client.removal("GET", node=progress["id"])
        except ServerError as error:
            if time.monotonic() > deadline:
                raise ServerError(
                    f"{error} Node {progress['address']} may still be handing over its blocks, so"
                    " keep its disk. Repeat this command on a working node."
                ) from None


def remove(client: AdminClient, options: argparse.Namespace) -> Json:
    """Remove a node, and return the last progress. Raises ServerError."""
    lines = ProgressLines()
    confirmed = "true" if options.yes else "false"
    progress = client.removal("PUT", node=options.node, confirmed=confirmed)
    while progress["state"] == "checking":
        lines.show(progress)
        time.sleep(0 if progress["after"] else POLL_SECONDS)
        after = progress["after"]
        progress = client.removal("PUT", node=progress["id"], confirmed=confirmed, after=after)
    try:
        while progress["state"] == "leaving":
            lines.show(progress)
            progress = poll_handover(client, progress)
    except KeyboardInterrupt:
        cancel = f"zs3 nodes remove {progress['address']} --cancel"
        tell(f"The handover continues. To keep the node, run `{cancel}`.")
        raise
    if progress["state"] == "member":
        raise ServerError(f"The removal of {progress['address']} has been canceled.")
    return progress


def change_nodes(client: AdminClient, options: argparse.Namespace) -> tuple[Json, list[str]]:
    """Remove or keep a node. Return the result for --json, and the lines to print otherwise."""
    cluster = cluster_of(client)
    if is_before_version_3(cluster):
        raise ServerError(
            f"{client.url} runs zs3 {cluster['version']}, which cannot remove nodes on request. Ask"
            " a newer node with --host and --port, or upgrade this node first."
        )
    if options.cancel:
        result = client.removal("DELETE", node=options.node)
    else:
        result = remove(client, options)
    lines = [OUTCOMES[result["state"]].format_map(result)]
    if not options.cancel:
        nodes = plural(result["members"], "node")
        lines.append(f"The cluster has {nodes}. Stop none until `zs3 nodes` says it is complete.")
    return result, lines


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command."""
    parser = new_parser("zs3 nodes", __doc__, "zs3 nodes [remove NODE] [OPTION ...]")
    parser.add_argument("words", nargs="*", help=argparse.SUPPRESS)
    parser.add_argument(
        "--yes",
        action="store_true",
        help="remove a working node even if fewer than three nodes remain",
    )
    parser.add_argument("--cancel", action="store_true", help="keep the node after all")
    add_server_options(parser)
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    return parser


def main(arguments: list[str]) -> int:
    """Run `zs3 nodes`, and return its exit status."""
    parser = make_parser()
    options = parse_options(parser, arguments)
    match options.words:
        case [] | ["list"] if not (options.yes or options.cancel):
            options.node = ""
        case ["remove", node] if node.isascii() and node:
            options.node = node
        case _:  # a wrong word is not printed, because it can be the value of --acl
            parser.error("to remove a node, write `remove` and one address or ID from `zs3 nodes`")
    try:
        client = AdminClient(options)
    except ValueError as error:
        parser.error(str(error))
    try:
        result, lines = change_nodes(client, options) if options.node else list_nodes(client)
    except ServerError as error:
        tell(f"zs3 nodes: {error}")
        return 1
    print_result(result, lines, options.json)
    return 0
