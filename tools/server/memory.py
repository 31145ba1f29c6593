"""Finds out how much memory the server may use."""

import contextlib
import functools
import itertools
import math
import mmap
import os
import sys
from collections.abc import Iterator

from zs3 import open


def _cgroup_limits() -> Iterator[str]:
    """Yield the files that may limit this process's memory, in either version of cgroups(7)."""
    # Without /proc, no limit is known.
    with contextlib.suppress(OSError), open("/proc/self/cgroup", "rb") as table:
        for line in table:
            _, controllers, path = os.fsdecode(line).strip().split(":", 2)
            for group in itertools.accumulate(name + "/" for name in path.split("/")):
                if not controllers:  # version 2
                    yield f"/sys/fs/cgroup{group}memory.max"
                    yield f"/sys/fs/cgroup{group}memory.high"  # above this, Linux slows zs3 down
                elif "memory" in controllers.split(","):
                    yield f"/sys/fs/cgroup/memory{group}memory.limit_in_bytes"


@functools.cache
def memory_limit_bytes() -> float:
    """Return the memory of this machine, or the limit of its container or service. May be inf."""
    limits = [math.inf]
    if sys.platform == "linux":
        limits.append(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE)
        for path in _cgroup_limits():
            # The file is missing, or it says "max".
            with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                limits.append(int(file.read()))
    return min(limits)
