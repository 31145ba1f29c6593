"""Describe a node in a row of a table, for `zs3 status` and `zs3 nodes`."""

from typing import Any

from ...server.formatting import format_bytes, format_duration, format_time

UNKNOWN = "-"
NODE_COLUMNS = ("ADDRESS", "ID", "STATE", "VERSION", "FREE", "BLOCKS", "REPAIR", "LAST SCRUB")

type Report = dict[str, Any]  # an entry of `nodes` in a cluster's status, or one of its sections


def node_row(node: Report, is_ready: bool) -> list[str]:
    address = f"{node['address']}{' (this)' if node['self'] else ''}"
    if node.get("replaced"):  # the node at its address has another ID, but may still have data
        return [address, node["id"][:8], "NEW ID, NOT JOINED YET", *[UNKNOWN] * 5]
    if node["state"] != "online":  # its last numbers may no longer be true
        silence = node["last_contact_seconds"]
        state = node["state"].upper() + (f" {format_duration(silence)}" if silence else "")
        return [address, node["id"][:8], state, *[UNKNOWN] * 5]
    flags = ["FULL"] if node["full"] else []
    if node["metadata"] in ("corrupted", "diverged"):
        flags.append(f"METADATA {node['metadata'].upper()}")
    if node.get("leaving"):
        flags.append("LEAVING")
    if node.get("saved"):
        flags.append("SAVED FILES")
    return [
        address,
        node["id"][:8],
        ", ".join(["online", *flags]),
        node["version"] or UNKNOWN,
        UNKNOWN if node["free_bytes"] is None else format_bytes(node["free_bytes"]),
        UNKNOWN if node["blocks"] is None else f"{node['blocks']:,}",
        describe_repair(node["repair"]) if is_ready else "paused",
        describe_scrub(node["scrub"]),
    ]


def describe_repair(repair: Report | None) -> str:
    """Return the progress of a node's repair."""
    if not repair:
        return UNKNOWN
    # The queue is not shown, because it includes blocks that cannot be copied, such as lost blocks.
    return f"running, {repair['progress']:.0%}" if repair["running"] else "idle"


def describe_scrub(scrub: Report | None) -> str:
    """Return the progress of a node's scrub, or the day on which the last scrub finished."""
    if not scrub:
        return UNKNOWN
    if scrub["running"]:
        state = f"running, {scrub['progress']:.0%}"
    else:
        state = format_time(scrub["last_finished"])[:10] if scrub["last_finished"] else "not yet"
    corrupted = scrub["corrupted_blocks"]
    return f"{state}, {corrupted:,} corrupted" if corrupted else state
