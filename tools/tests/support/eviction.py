"""Fill the buckets of --evict, and look at what is left."""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from support.client import Client
from support.servers import ACL, Server

KIB = 2**10
MIB = 2**20
CLIP = bytes(100 * KIB)  # nine fit into 90% of a MiB, and the tenth exceeds 95%


@contextlib.contextmanager
def serving(data: Path, *flags: str, size: str = "1M", **options: Any) -> Iterator[Client]:
    """Run a server whose bucket `clips` has this size, and yield a client for that bucket."""
    with (
        Server(ACL, f"--evict=clips={size}", *flags, data=data, **options) as server,
        contextlib.closing(server.client("clips")) as s3,
    ):
        yield s3


def upload(s3: Client, prefix: str, count: int) -> list[str]:
    """Upload clips whose names sort against their age, and return their keys, oldest first."""
    keys = [f"{prefix}{99 - number}" for number in range(count)]
    for key in keys:
        s3.put(key, CLIP).ok()
    return keys


def copy_in(directory: Path, count: int) -> list[Path]:
    """Write old clips as another program would, and return their paths, oldest first."""
    directory.mkdir(parents=True, exist_ok=True)
    paths = [directory / f"file{number:02}" for number in range(count)]
    for number, path in enumerate(paths):
        path.write_bytes(CLIP)
        os.utime(path, (10**9 + number,) * 2)
    return paths


def report(s3: Client) -> dict[str, Any]:
    """Return the status of a client's bucket, with eviction's problems as one text."""
    section = json.loads(s3.request("GET", "/_zs3/status").ok().body)["eviction"]
    return section["buckets"][s3.bucket] | {"problems": " ".join(section["problems"])}
