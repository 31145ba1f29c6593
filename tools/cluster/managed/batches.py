"""Splits a batch of deletions, so that no command keeps every node's metadata locked for long."""

from collections.abc import Iterator, Sequence

from zs3 import NULL, Deletion
from zs3_dist import BLOCK_BYTES, HEAD, NULL_VERSION, ONE_VERSION, WHOLE, Records, parse_json

COMMAND_BYTES = 2_000 * BLOCK_BYTES  # a deletion takes time for each block of its object
NULL_HEAD = NULL_VERSION.replace(WHOLE, HEAD)
VERSION_HEAD = f"SELECT {HEAD} FROM versions WHERE {ONE_VERSION}"


def in_batches(
    records: Records, bucket: str, wanted: Sequence[Deletion]
) -> Iterator[Sequence[Deletion]]:
    """Yield the deletions in order, in batches that remove up to COMMAND_BYTES or one object."""
    start = 0
    total = 0
    for at, (key, version, _) in enumerate(wanted):
        size = removed_bytes(records, bucket, key, version)
        if total and total + size > COMMAND_BYTES:
            yield wanted[start:at]
            start = at
            total = 0
        total += size
    yield wanted[start:]


def removed_bytes(records: Records, bucket: str, key: str, version: str) -> int:
    """Return the size of what a deletion may remove, without reading the list of its blocks."""
    if version in ("", NULL):
        rows = records.verified(NULL_HEAD, bucket, key.encode())
    else:
        rows = records.verified(VERSION_HEAD, bucket, key.encode(), version)
    return sum(parse_json(head)["info"]["size"] for _, _, _, head, _ in rows)
