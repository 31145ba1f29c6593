"""Each kind of server does its periodic work although only its data directory is writable."""

import contextlib
import json
import os
import re
import sqlite3
import sys
from pathlib import Path

import pytest

from support.servers import FLAGS, QUICK_KEY, Server, wait_until, with_mounts
from support.signatures import ADMIN

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs mounts")]

TEMPORARY = "/var/tmp", "/usr/tmp", "/tmp", "/dev/shm"
EXTENSIONS = (
    "events",
    "metrics",
    "mirror",
    "object-lock",
    "temporary-keys",
    "usage",
    "users",
    "watch",
)
# Sweeps, lifecycle rules and the other jobs that sleep for minutes run twice a second.
HURRY = """import time
time.sleep = lambda seconds, sleep=time.sleep: sleep(min(seconds, 0.5))
patch_names(STEADY_SECONDS=0)
"""
SHORT_LOG = "import zs3_dist; zs3_dist.KEPT_BYTES = 1000\n"
NODE = "--distributed", "--no-fsync", "--gossip-interval-ms=100", "--gc-grace=0.2"
RULE = b"""<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>
<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"""


def mount_of(path):
    return next(str(each) for each in (path, *path.parents) if os.path.ismount(each))


def jailed(data, *flags, change=""):
    """Start a server that can write nowhere but in `data`."""
    data.mkdir(exist_ok=True)
    others = {mount_of(Path(path).resolve()) for path in ("/", *TEMPORARY, data.parent)}
    mounts = [["-o", "remount,bind,ro", path] for path in others]
    prelude = with_mounts(["--bind", str(data), str(data)], *mounts, change=HURRY + change)
    return Server(*FLAGS, "--host=127.0.0.1", "--quiet", *flags, data=data, prelude=prelude)


def ping(server):
    with contextlib.closing(server.client()) as client:
        return json.loads(client.unsigned("GET", "/_zs3/ping").body)


def use(s3):
    s3.on_bucket("PUT").ok()
    s3.on_bucket("PUT", "lifecycle", RULE).ok()
    s3.multipart("parts", [b"part"]).ok()
    s3.put("garbage", os.urandom(50_000)).ok()
    s3.delete("garbage").ok()
    s3.put("kept", os.urandom(50_000)).ok()


def complaints(server):
    return [line for line in server.lines if re.search("Read-only|I/O error|ERROR", line)]


def test_a_standalone_server_with_extensions_needs_only_its_data_directory(tmp_path):
    with Server(*FLAGS, data=tmp_path / "target") as target:
        flags = [f"--extension={name}" for name in EXTENSIONS]
        flags.append(f"--mirror=http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{target.port}")
        with (
            jailed(tmp_path / "data", *flags, "--quota=bucket=1G", "--workers=2") as server,
            contextlib.closing(server.client("bucket")) as s3,
        ):
            use(s3)
            wait_until((target.data / "bucket" / "kept").exists)
            wait_until(lambda: list(server.data.rglob("swept")))
            assert s3.keys() == ["kept", "parts"]
    assert not complaints(server)


@pytest.mark.heavy
@pytest.mark.parametrize("count", [1, 3])
def test_nodes_compact_audit_scrub_and_collect_with_only_their_data_directories(tmp_path, count):
    def start(number, *flags):
        flags = *NODE, "--scrub-interval=1", *flags
        server = jailed(tmp_path / str(number), *flags, change=SHORT_LOG + QUICK_KEY)
        nodes.append(stack.enter_context(server))
        wait_until(lambda: ping(server)["members"] == len(nodes) and ping(server)["complete"], 60)

    def has_done_everything(node):
        status = ping(node)
        with contextlib.closing(sqlite3.connect(node.data / ".index" / "records.db")) as db:
            [[first]] = db.execute("SELECT MIN(position) FROM log")
        is_scrubbed = status["nodes"][0]["scrub"]["checked_blocks"]
        return first > 900 and is_scrubbed and status["complete"]

    nodes = []
    with contextlib.ExitStack() as stack:
        start(0)
        s3 = stack.enter_context(contextlib.closing(nodes[0].client("bucket")))
        use(s3)
        for number in range(1000):  # the log is compacted at every 1,000th entry
            s3.put("small", b"%d" % number).ok()
        for number in range(1, count):  # they need a snapshot
            start(number, f"--bootstrap=127.0.0.1:{nodes[0].port}")
        s3.put("last").ok()
        wait_until(lambda: all(map(has_done_everything, nodes)) and ping(nodes[0])["collected"], 60)
    assert not [line for node in nodes for line in complaints(node)]
