"""The lines of `zs3 status` about the buckets of --evict."""

from collections.abc import Iterator
from typing import Any

from ...server.formatting import format_bytes, format_duration, plural


def eviction_lines(report: dict[str, Any]) -> Iterator[str]:
    """Yield each bucket's size and hit rate, and what it has evicted since the server started."""
    for name, row in report.get("eviction", {}).get("buckets", {}).items():
        limit = format_bytes(row["limit"])
        size = f"limit {limit}, not measured"
        if row["bytes"] is not None:
            size = f"{format_bytes(row['bytes'])} of {limit}"
        reads = row["hits"] + row["misses"]
        hits = f"{row['hits'] / reads:.0%} hits in {plural(reads, 'read')}" if reads else "no reads"
        yield f"{name}: {size}, {hits}, {plural(row['evictions'], 'object')} evicted"
        if row["evictions"]:
            unused = format_duration(row["unused_seconds"])
            yield f"  the last evicted object had been unused for {unused}"
