"""The files in which a node stores its blocks, and their flushes to the disk."""

import contextlib
import errno
import functools
import os
import random
import re
import shutil
import sqlite3
from pathlib import Path
from typing import Any

import pytest

import zs3_dist
from support.cluster_logs import connection_of
from support.stores import flushes
from tools.tests.cluster.machines import Machines


def test_a_block_that_is_repaired_while_a_read_finds_it_corrupted_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks, good, read_bytes = zs3_dist.Blocks(tmp_path), b"x" * 1000, Path.read_bytes
    name = zs3_dist.block_hash(good)
    blocks.put(name, b"y" * 1000)

    def read_and_repair(path: Path) -> bytes:
        damaged = read_bytes(path)
        monkeypatch.undo()
        blocks.put(name, good)
        return damaged

    monkeypatch.setattr(Path, "read_bytes", read_and_repair)
    assert blocks.get(name) is None
    assert blocks.get(name) == good and list(blocks.walk()) == [(name, 1000)]


def test_with_fsync_a_block_is_flushed_before_its_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = zs3_dist.Blocks(tmp_path)
    block, flushed = zs3_dist.block_hash(b"x"), flushes(monkeypatch)
    blocks.put(zs3_dist.block_hash(b"y"), b"y")
    assert flushed == []
    blocks = zs3_dist.Blocks(tmp_path, fsync=True)
    blocks.put(block, b"x")
    temporary, *folders = flushed
    assert re.fullmatch(rf"{tmp_path}/{block}\.[0-9a-f]+\.tmp", temporary)
    assert folders == [str(blocks.path(block).parent), str(tmp_path)]


@pytest.mark.parametrize(("flags", "level"), [(["--no-fsync"], 1), ([], 2)])  # NORMAL and FULL
def test_with_fsync_sqlite_flushes_each_metadata_change(
    flags: list[str], level: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect, connections, levels = sqlite3.connect, [], []

    def connect_and_record(*given: Any, **options: Any) -> sqlite3.Connection:
        connections.append(connect(*given, **options))
        return connections[-1]

    monkeypatch.setattr(sqlite3, "connect", connect_and_record)
    with contextlib.closing(Machines(monkeypatch, 1)) as machines:
        machines.start("a", *flags)
        assert machines.run(30, lambda: machines.put("a", "k", "x"))
        for connection in connections:
            with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed
                levels += connection.execute("PRAGMA synchronous").fetchone()
        assert levels == [level]


def test_a_start_removes_the_temporary_file_of_an_interrupted_write(tmp_path: Path) -> None:
    temporary = tmp_path / f"{'0' * 64}.12345678.tmp"
    temporary.write_bytes(b"x")
    zs3_dist.Blocks(tmp_path)
    assert not temporary.exists()


def test_a_write_to_a_full_disk_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    blocks = zs3_dist.Blocks(tmp_path)
    monkeypatch.setattr(os, "write", full)
    with pytest.raises(OSError, match="full"):
        blocks.put(zs3_dist.block_hash(b"x"), b"x")
    assert list(tmp_path.iterdir()) == [blocks.bad] and blocks.count == 0


def test_a_block_that_cannot_be_opened_for_lack_of_descriptors_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> bytes:
        raise OSError(errno.EMFILE, "too many open files")

    blocks, block = zs3_dist.Blocks(tmp_path), zs3_dist.block_hash(b"x")
    blocks.put(block, b"x")
    monkeypatch.setattr(Path, "read_bytes", refuse)
    assert blocks.get(block) is None and blocks.touched(block)
    monkeypatch.undo()
    assert blocks.get(block) == b"x"


def test_with_fsync_an_existing_block_is_flushed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread that has written it may not have flushed it."""
    name = zs3_dist.block_hash(b"x")
    zs3_dist.Blocks(tmp_path).put(name, b"x")
    flushed = flushes(monkeypatch)
    blocks = zs3_dist.Blocks(tmp_path, fsync=True)
    blocks.put(name, b"x")
    path = blocks.path(name)
    assert flushed == [str(path), str(path.parent), str(tmp_path)]


def test_a_corrupted_block_is_missing_until_it_is_stored_again(tmp_path: Path) -> None:
    blocks = zs3_dist.Blocks(tmp_path)
    data = b"x" * 5000
    block = zs3_dist.block_hash(data)
    blocks.put(block, data)
    blocks.put(block, data)
    assert blocks.get(block) == data and list(blocks.walk()) == [(block, 5000)]
    assert (blocks.count, blocks.total_bytes) == (1, 5000)
    blocks.path(block).write_bytes(b"y" + data[1:])
    assert blocks.get(block) is None
    assert blocks.touched(block) is None
    assert (tmp_path / "bad" / block).exists()
    blocks.put(block, data)
    blocks.path(block).write_bytes(data[:100])
    blocks.put(block, data)
    assert blocks.get(block) == data
    assert list(blocks.walk()) == [(block, 5000)]


def test_a_block_that_was_used_after_the_given_time_is_not_removed(tmp_path: Path) -> None:
    blocks = zs3_dist.Blocks(tmp_path)
    block = zs3_dist.block_hash(b"x")
    blocks.put(block, b"x")
    touched = blocks.touched(block)
    assert touched is not None
    os.utime(blocks.path(block), (touched, touched + 1))
    assert blocks.remove(block, touched) == 0
    assert blocks.remove(block, touched + 1) == 1
    assert blocks.count == 0


def test_slices_cover_exactly_the_range() -> None:
    pick = random.Random(3)
    size = zs3_dist.BLOCK_BYTES
    for _ in range(300):
        sizes = [
            pick.choice([1, size - 1, size, size + 1, 2 * size, 3 * size + 7])
            for _ in range(pick.randrange(1, 5))
        ]
        segments, layout = [], []
        for number, length in enumerate(sizes):
            count = -(-length // size)
            names = [f"{number * 100 + i:064x}" for i in range(count)]
            segments.append([length, "".join(names)])
            layout += [(names[i], min(size, length - i * size)) for i in range(count)]
        total = sum(sizes)
        start = pick.randrange(total)
        length = pick.randrange(1, total - start + 1)
        expected, position = [], 0
        for name, block_size in layout:
            low, high = max(start - position, 0), min(start + length - position, block_size)
            if low < high:
                expected.append((name, low, high))
            position += block_size
        assert zs3_dist.slices(segments, start, length) == expected


@pytest.mark.heavy
def test_after_a_power_failure_of_all_nodes_each_object_has_its_blocks(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disks have only what was flushed: objects of the last second are missing, and those that
    were replaced in it have their previous value."""
    disks, flush = dict[str, dict[Path, bytes]](), zs3_dist.DistributedStore.flush

    def flush_files(data: Path, part: str) -> None:
        files = [path for path in (data / part).rglob("*") if path.is_file()]
        disks[f"{data}/{part}"] = {path: path.read_bytes() for path in files}

    @functools.wraps(flush)
    def flush_all(store: zs3_dist.DistributedStore) -> None:
        flush(store)
        flush_files(Path(store.cluster.log.path).parents[1], ".index")

    monkeypatch.setattr(
        zs3_dist,
        "syncfs",
        lambda file: flush_files(Path(os.readlink(f"/proc/self/fd/{file}")).parent, ".cas"),
    )
    monkeypatch.setattr(zs3_dist.DistributedStore, "flush", flush_all)
    for name in "abc":
        cluster.restart(name, "--no-fsync")
    texts = {key: set[str]() for key in "xyz"}
    for number in range(40):
        for key, found in texts.items():
            found.add(text := f"{key}{number}" * 2000)
            assert cluster.put("a", key, text)
        cluster.run(0.2)
    left = {path: data for files in disks.values() for path, data in files.items()}
    for name in "abc":
        cluster.stop(name)
        shutil.rmtree(cluster.folder / name / ".cas")
        shutil.rmtree(cluster.folder / name / ".index")
        cluster.remove_id(name)
    for path, data in left.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    for name in "abc":
        cluster.start(name)
    assert cluster.run(300, cluster.whole)
    objects = cluster.objects("b")
    assert objects.keys() == {*cluster.written, *texts}
    assert all(objects[key] in found for key, found in texts.items())


@pytest.mark.heavy
def test_the_write_ahead_log_shrinks_after_a_large_change(tmp_path: Path) -> None:
    """As when a node gets the metadata of a large cluster."""
    records = zs3_dist.Records(str(tmp_path / "records.db"))
    journal, text = tmp_path / "records.db-wal", "x" * (80 << 20)
    records.rows("CREATE TABLE large AS SELECT ?", text)
    assert journal.stat().st_size > len(text)
    for _ in range(2):
        records.rows("PRAGMA wal_checkpoint(PASSIVE)")
        records.rows("INSERT INTO large VALUES (1)")
    assert journal.stat().st_size < len(text)
    connection_of(records).close()
