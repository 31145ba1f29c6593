"""A long read of the metadata neither stops a node's writes, nor keeps them from being flushed."""

import contextlib
import itertools
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

import zs3_dist
from support.mounts import private_mounts
from support.patches import patch_cluster
from support.peers import Lonely
from support.servers import ACL, HERE, QUICK_KEY, Server, distributed, wait_for_peers, wait_until
from tools.tests.cluster.statements import watch_connections
from zs3_tools.cluster.upkeep import audit

MIB = 1 << 20
HOLD_READ = """
import sqlite3, sys
db = sqlite3.connect(f"file:{sys.argv[1]}/.index/records.db?mode=ro", uri=True)
db.execute("BEGIN")
print(db.execute("SELECT COUNT(*) FROM versions").fetchall(), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def fsync():
    return False


@contextlib.contextmanager
def long_read(data, *prefix):
    """Keep a read open in another process, as a backup does."""
    command = [*prefix, sys.executable, "-c", HOLD_READ, data]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        assert reader.stdout.readline()
        yield


def write(node, key, blocks):
    """Write the metadata of an object with these numbered blocks. None deletes the object."""
    value = None
    if blocks is not None:
        size = len(blocks) * MIB
        value = {"info": {"size": size}, "blocks": [[size, "".join(f"{n:064x}" for n in blocks)]]}
    node.cluster.change("write", bucket="bucket", key=key, value=value, moment=1, token="null")


@pytest.fixture
def node(lonely):
    """A node with 12 objects of 300 MiB, each of which shares 200 MiB with the previous object."""
    lonely.store.create_bucket("bucket")
    for number in range(12):
        write(lonely, f"old/{number}", range(100 * number, 100 * number + 300))
    lonely.store.flush()
    lonely.cluster.log.checkpoint("TRUNCATE")
    return lonely


def count(node):
    """Run the count, and return the MiB of objects and of distinct data."""
    [job] = [job for job, _ in node.store.jobs if job.__name__ == "count_bytes"]
    job()
    return tuple(node.cluster.deduplication[f"{n}_bytes"] / MIB for n in ("object", "distinct"))


# --- The count ---


@pytest.mark.parametrize(("name", "limit"), [("BATCH", 5), ("PAGE_BYTES", 30_000)])
def test_the_write_ahead_log_can_be_emptied_at_each_step_of_the_count(
    node, monkeypatch, name, limit
):
    log = node.cluster.log
    sizes = []

    def write_meanwhile(_, query):
        if "SELECT" in query:
            write(node, f"new/{len(sizes)}", [])
            log.checkpoint("TRUNCATE")
            sizes.append(log.wal_bytes())

    monkeypatch.setattr(zs3_dist, name, limit)
    monkeypatch.setattr(zs3_dist, "REST_SECONDS", 0)
    watch_connections(monkeypatch, write_meanwhile)
    assert count(node) == (3600, 1400)
    assert len(sizes) > 12 and not any(sizes)


def test_the_figures_become_exact_after_an_object_that_existed_only_during_a_count(
    node, monkeypatch
):
    changes = [range(300), None]

    def change_meanwhile(_, query):
        if "refs" in query and changes:
            write(node, "a copy", changes.pop(0))

    monkeypatch.setattr(audit, "COUNT_REST_FACTOR", 0)
    watch_connections(monkeypatch, change_meanwhile)
    assert count(node) != (3600, 1400)
    assert count(node) == (3600, 1400)


# --- Checks and snapshots ---


def write_during_reads(node, monkeypatch):
    """Write 3 MiB when a check begins. Return a list of whether each check held them back."""
    log = node.cluster.log
    held_back = []

    def write_meanwhile(_, query):
        if "integrity_check" in query:
            limit = log.wal_bytes() + 3 * MIB
            while log.wal_bytes() < limit:
                write(node, "new", [])
            log.checkpoint("TRUNCATE")
            held_back.append(bool(log.wal_bytes()))

    watch_connections(monkeypatch, write_meanwhile)
    return held_back


@pytest.mark.parametrize("damage", ["", "DELETE FROM refs WHERE hash = ZEROBLOB(32)"])
@pytest.mark.parametrize("has_room", [True, False])
def test_beside_many_writes_a_check_reads_a_copy_if_it_fits(
    node, monkeypatch, tmp_path, damage, has_room
):
    log = node.cluster.log
    with contextlib.closing(sqlite3.connect(log.path)) as db, db:
        db.execute(damage)
    free = zs3_dist.RESERVED_BYTES + (2 * log.file_bytes() if has_room else log.file_bytes() // 2)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result([1, 1, *[free] * 8]))
    held_back = write_during_reads(node, monkeypatch)
    assert bool(log.find_corruption()) == bool(damage)
    assert held_back == [True, not has_room]
    assert not list(tmp_path.glob(".index/records.db.*"))


def test_a_snapshot_that_was_made_beside_many_writes_can_be_installed(node, monkeypatch, tmp_path):
    held_back = write_during_reads(node, monkeypatch)
    node.cluster.log.export(str(tmp_path / "snapshot"))
    assert held_back == [True, False]
    with contextlib.closing(zs3_dist.Log(str(tmp_path / "other.db"))) as other:
        other.install(str(tmp_path / "snapshot"))
        assert other.summary.objects == 13


def test_a_start_deletes_the_copy_of_an_interrupted_check_and_nothing_else(tmp_path):
    copy = tmp_path / ".index/records.db.reading-7f"
    copy.parent.mkdir()
    copy.touch()
    copy.with_suffix(".bak").touch()
    Lonely(tmp_path).store.close()
    assert list(copy.parent.glob("records.db.*")) == [copy.with_suffix(".bak")]


# --- Flushes and full disks ---


def test_without_fsync_changes_are_flushed_during_a_long_read(node, tmp_path, monkeypatch):
    wal = Path(f"{node.cluster.log.path}-wal")
    flushed = []
    patch_cluster(monkeypatch, "sync", lambda *paths: flushed.extend(map(str, paths)))
    with long_read(tmp_path):
        write(node, "new", [])
        node.store.flush()
    assert str(wal) in flushed


@pytest.mark.parametrize(("spare_bytes", "is_emptied"), [(1, True), (0, False)])
def test_a_busy_node_empties_its_write_ahead_log_if_that_makes_room_for_uploads(
    node, monkeypatch, spare_bytes, is_emptied
):
    write(node, "new", [])
    free = zs3_dist.RESERVED_BYTES - node.cluster.log.wal_bytes() + spare_bytes
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result([1, 1, *[free] * 8]))
    node.store.flush()
    assert (node.cluster.log.wal_bytes() == 0) == is_emptied


@pytest.mark.heavy
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("disk", "others"), [("28m", 0), ("130m", 0), ("70m", 2)])
def test_a_node_recovers_from_a_write_ahead_log_that_has_filled_its_disk(tmp_path, disk, others):
    """The new rows need more than the reserve, and other nodes send entries even to a full node."""
    data = tmp_path / "small"
    data.mkdir()
    with private_mounts() as mounts, contextlib.ExitStack() as stack:
        mounts.run("mount", "-t", "tmpfs", "-o", f"size={disk}", "tmpfs", data)
        nodes = []
        for path in *(tmp_path / str(number) for number in range(others)), data:
            flags = ACL, "--bucket=bucket", "--quiet", *distributed(nodes[:1])
            server = Server(*flags, data=path, prelude=mounts.prelude(QUICK_KEY))
            nodes.append(stack.enter_context(server))
        wait_for_peers(nodes)
        first = stack.enter_context(contextlib.closing(nodes[0].client("bucket")))
        small = stack.enter_context(contextlib.closing(nodes[-1].client("bucket")))
        body = os.urandom(zs3_dist.INLINE_BYTES)
        with long_read(data, "nsenter", "-m", "-t", str(mounts.pid)):
            for number in itertools.count():
                if first.put(f"{number:01000}", body).status != 200:
                    break
                if others and b"disk is full" in small.unsigned("GET", "/_zs3/ready").body:
                    break
            if not others:
                small.delete(f"{0:01000}").ok()
        wait_until(lambda: small.put("later", body).status == 200, 60)
        assert small.get(f"{number - 1:01000}").ok().body == body


@pytest.mark.heavy
@pytest.mark.timeout(300)
def test_the_benchmark_of_background_jobs_runs():
    command = [
        sys.executable,
        HERE / "tools/dev/benchmarking/background_jobs.py",
        "--references=1000",
    ]
    with private_mounts():  # skips the test where the benchmark cannot mount its disk
        table = subprocess.check_output([*command, "--jobs", "count"], text=True)
    assert "| count | 1,000 |" in table
