"""Workers keep concurrent small writes on one core each, and nothing else."""

import contextlib
import os

import pytest

import zs3
from support.servers import ACL, CHANGED, Server
from zs3_tools.server.serving.connections import PINNED_CONNECTIONS

CORES = sorted(os.sched_getaffinity(0))[:2] if hasattr(os, "sched_getaffinity") else []
pytestmark = [pytest.mark.slow, pytest.mark.skipif(len(CORES) < 2, reason="needs two cores")]

SHOW_CORES = f"""
os.sched_setaffinity(0, {CORES})
@zs3.API.step(zs3.SERVED)
def show_cores(service, request, response):
    response.headers["cores"] = str(len(os.sched_getaffinity(0)))
"""
FILTER = "os.sched_setaffinity = lambda *_: os.kill(os.getpid(), zs3.signal.SIGSYS)"


@pytest.mark.parametrize(
    ("workers", "change", "fewest"), [(2, "", "1"), (3, "", "2"), (2, FILTER, "2")]
)
def test_only_concurrent_small_writes_are_pinned(folder, workers, change, fewest):
    flags = ACL, "--fsync", "--bucket=bucket", f"--workers={workers}"
    prelude = CHANGED.format(SHOW_CORES + change)
    with Server(*flags, data=folder, prelude=prelude) as server, contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(contextlib.closing(server.client("bucket")))
            for _ in range(workers * PINNED_CONNECTIONS)
        ]
        counts = [s3.put("k").ok().headers["cores"] for s3 in clients]
        assert counts[0] == "2" and min(counts) == fewest
        s3 = clients[counts.index(fewest)]
        assert s3.put("k", bytes(zs3.SMALL_BYTES + 1)).headers["cores"] == "2"
        assert s3.put("k", bytes(zs3.SMALL_BYTES)).headers["cores"] == fewest
        assert s3.get("k").headers["cores"] == "2"
    assert not any("exited" in line for line in server.lines)
