"""Measure small uploads on ZFS. Under emulation, the disk's counters mean more than the times."""

import os
import statistics
import time
from pathlib import Path

from nas_check.inside import Site, shell

UPLOADS = 40
NEIGHBOR_BYTES = 4 * 2**20  # what another program writes before each upload, without a flush


def disk_counters() -> tuple[int, float]:
    """Return how often the disk has been flushed, and how many KiB it has written."""
    fields = Path("/sys/block/vda/stat").read_text().split()  # see Linux's block/stat.rst
    return int(fields[15]), int(fields[6]) / 2


def measure(site: Site, neighbor: str) -> str:
    """Describe the median upload of 4 KiB. Another program writes to the file `neighbor`."""
    samples = []
    data = os.urandom(NEIGHBOR_BYTES)
    for number in range(UPLOADS):
        Path(neighbor).write_bytes(data)
        before = (time.monotonic(), *disk_counters())
        site.request("PUT", f"/bucket/{number}", "x" * 4096)
        after = (time.monotonic(), *disk_counters())
        samples.append([end - start for start, end in zip(before, after, strict=True)])
    seconds, flushes, written = map(statistics.median, zip(*samples, strict=True))
    return f"{1000 * seconds:5.0f} ms {flushes:3.0f} flushes {written:6.0f} KiB"


def run() -> bool:
    """Print the measurements."""
    shell("zfs create tank/s3; zfs create tank/other")
    site = Site("/tank/s3")
    site.request("PUT", "/bucket")
    neighbors = {
        "alone": "/dev/null",
        "beside a writer in another dataset": "/tank/other/file",
        "beside a writer in the same dataset": "/tank/s3/file",
    }
    for name, neighbor in neighbors.items():
        shell("zpool sync")
        print(f"{name:36}{measure(site, neighbor)}")
    return True
