"""Count the bytes that reach a device for each upload. A controller's own writes come on top."""

import os
import re

from nas_check.cost import disk_counters
from nas_check.disks import MAKE_UBIFS, MKFS, MOUNT_POINT, set_probes, take_trace
from nas_check.inside import Site, shell

UPLOADS = 100
OBJECT_BYTES = 1024
MAKE_JFFS2 = f"""
modprobe mtdram total_size=16384 erase_size=128
mount -t jffs2 mtd0 {MOUNT_POINT}
"""
CHIPS = {"ubifs": MAKE_UBIFS, "ubifs-sidecars": MAKE_UBIFS, "jffs2-nor": MAKE_JFFS2}


def measure(site: Site) -> float:
    """Return the average KiB for an upload, including what the kernel writes back later."""
    os.sync()
    take_trace()
    _, before = disk_counters()
    for number in range(UPLOADS):
        site.request("PUT", f"/bucket/{number}", os.urandom(OBJECT_BYTES))
    os.sync()
    _, after = disk_counters()
    programmed = sum(map(int, re.findall(r"bytes=(\d+)", take_trace()))) / 1024
    return (after - before + programmed) / UPLOADS


def run(setup: str) -> bool:
    """Print the measurements."""
    shell("modprobe mtd")
    shell(CHIPS.get(setup) or f"{MKFS[setup]} /dev/vda1; mount /dev/vda1 {MOUNT_POINT}")
    set_probes(["p:program mtd_write_oob bytes=+8($arg3):u64"])  # mtd_oob_ops.len
    site = Site(f"{MOUNT_POINT}/data", extension="")
    site.request("PUT", "/bucket")
    for number in range(UPLOADS):  # the first use of each lock creates its file
        site.request("DELETE", f"/bucket/{number}")
    new = measure(site)
    overwrite = measure(site)
    print(f"{setup:16}{new:6.1f} KiB for a new object {overwrite:6.1f} KiB for an overwrite")
    return True
