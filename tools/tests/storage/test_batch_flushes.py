"""Batches, queues, commands and a node's repairs flush what they write, in the right order."""

import contextlib
import io
import os
import shutil
import sys
from unittest.mock import MagicMock, Mock

import pytest

import zs3
from support.steps import record_steps
from support.stores import stored
from tools._minio.migration import first_start, inventory, stored_variables
from tools.commands import import_minio
from tools.commands._verify import report
from tools.commands._verify.files import DataDirectory
from tools.commands._verify.repair import Repairer
from tools.extensions._mirror.records import Pairing
from tools.extensions._shared.durable_queue import DurableQueue
from tools.extensions._shared.replaced_files import ReplacedFiles

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def steps(tmp_path, monkeypatch):
    return record_steps(tmp_path, monkeypatch)


@pytest.fixture
def store(steps, tmp_path):
    with contextlib.closing(zs3.FileStore(str(tmp_path), fsync=True)) as store:
        store.create_bucket("bucket")
        stored(store, b"old")
        steps.clear()
        yield store


# --- A server's own files ---


def test_a_new_data_directory_is_flushed(steps, tmp_path):
    zs3.FileStore(f"{tmp_path}/data", fsync=True).close()
    assert steps.has("flush ., flush data")


def test_new_directories_are_flushed_before_an_object_moves_in(store, steps):
    stored(store, b"new", "a/b/k")
    assert steps.has("flush bucket, flush bucket/a, name bucket/a/b/k")


def test_a_write_flushes_the_directory_that_another_request_has_just_created(
    store, steps, tmp_path
):
    (tmp_path / "bucket/new").mkdir()
    zs3.NEW_DIRECTORIES[zs3._new_directory_slot(f"{tmp_path}/bucket/new")] = 1
    stored(store, b"new", "new/k")
    assert steps.has("flush bucket, flush bucket/new")


def test_the_time_and_a_buckets_disk_are_recorded_durably(store, steps, monkeypatch):
    monkeypatch.setattr(zs3, "CLOCK", type(zs3.CLOCK)())
    zs3.note_time(store, zs3.unix_time(), zs3.uptime(), must_record=True)
    zs3.BucketDisks(store.files)._remember("bucket", zs3.KnownDisk())
    assert steps.has("flush .locks/time.new, flush .locks, flush .disks/bucket.new, flush .disks")


def test_the_removal_of_a_buckets_directory_is_recorded_durably(store, steps, tmp_path):
    store.change("bucket", "", zs3.ACL, "public-read")
    shutil.rmtree(tmp_path / "bucket")
    store.files.note_if_gone("bucket")
    assert steps.has("name .meta/bucket/gone, flush .meta/bucket")
    store.files.set_aside("bucket")
    assert steps.has("name .removed/bucket/*/.meta/bucket, flush .meta")


def test_the_replacement_of_a_buckets_disk_is_recorded_durably(store, steps):
    disks = zs3.BucketDisks(store.files)
    disks._look_at = lambda _: (zs3.KnownDisk(), True, 0)
    with pytest.raises(zs3.MissingDisk):
        disks.check("bucket", is_cached=False)
    assert steps.has("name .meta/bucket/gone, flush .meta/bucket")


# --- Batches and queues ---


@pytest.mark.parametrize("working", [{0, 1}, {0}, set()])
def test_a_large_batch_flushes_each_path_unless_every_disk_was_flushed(monkeypatch, working):
    paths, flushed = set(range(10, 11 + zs3.FEW_FLUSHES)), set()
    monkeypatch.setattr(zs3, "closest_directory", lambda path: (path % 2, Mock(st_dev=path % 2)))
    monkeypatch.setattr(zs3, "_sync_disk", working.__contains__)
    zs3.sync_together(paths, flushed.add)
    assert flushed == (working if len(working) == 2 else paths)


def test_a_plan_stays_until_the_messages_of_its_batch_are_flushed(steps, tmp_path):
    queue = DurableQueue(zs3.Settings({}, options={"data_dir": str(tmp_path), "fsync": True}), "q")
    with queue.planning([{}]):
        assert steps.has("flush .q/.plans/*, flush .q/.plans")
        steps.clear()
        with queue.adding({}):
            assert not steps
    assert steps.has("flush .q, flush .q/*") and not os.listdir(tmp_path / ".q/.plans")


def test_a_running_batch_holds_back_only_later_messages(tmp_path):
    queue = DurableQueue(zs3.Settings({}, options={"data_dir": str(tmp_path), "fsync": False}), "q")
    queue.add("earlier")
    with queue.planning(["later"]):
        queue.add("later")
        queue.settled_names()
        assert [entry.message for entry in map(queue.read, queue.names()) if entry] == ["earlier"]


# --- The mirror and the commands ---


def test_the_mirrors_record_is_flushed_before_it_gets_its_name(steps, tmp_path):
    Pairing("target", 1000, is_backup=False).save(f"{tmp_path}/record")
    assert steps.has("flush record.new, name record")


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("keep_file", "flush .replaced/*/bucket/k, flush .replaced/*/bucket"),
        ("keep_content", "flush .replaced/*/bucket/k, flush .replaced/*/bucket"),
        ("keep_edit", "flush .replaced/edits/bucket/*, name .replaced/edits/bucket/*"),
    ],
)
def test_a_replaced_file_is_flushed_with_its_directories(steps, tmp_path, method, expected):
    (tmp_path / "file").write_bytes(b"old")
    source = f"{tmp_path}/file" if method == "keep_file" else [b"old"]
    getattr(ReplacedFiles(str(tmp_path)), method)(source, "bucket", "k")
    assert steps.has(f"{expected}, flush .replaced, flush .") and set(steps.sizes) == {3}


def test_a_repaired_file_is_flushed_before_it_gets_its_name(store, steps, tmp_path):
    [file] = DataDirectory(str(tmp_path)).current_files("bucket")
    info = store.stat_object("bucket", "k")
    target = Mock(download=Mock(return_value=[b"o", b"ld"]))
    repairer = Repairer(store, target, Mock(), Mock())
    assert repairer._try_copy(file, info, os.stat(file.path), zs3.Version("k", info))
    assert steps.has("flush .tmp/repair-*, flush .tmp/repair-*, name bucket/k, flush bucket")


def test_the_result_of_verify_is_flushed_before_it_gets_its_name(store, steps, tmp_path):
    report.store_result(str(tmp_path), {})
    assert steps.has("flush .verify/last.json.*, name .verify/last.json") and steps.sizes[-1] == 2


def test_the_record_and_the_variables_of_an_import_are_flushed(steps, tmp_path):
    inventory.write_record(tmp_path, Mock(_asdict=dict))
    assert steps.has(f"flush {inventory.RECORD}.new, name {inventory.RECORD}, flush .")
    stored_variables.write_variables(tmp_path, {})
    assert steps.has(f"flush {stored_variables.VARIABLES_FILE}, flush .")


def test_an_import_is_flushed_before_it_counts_as_finished(steps, tmp_path, monkeypatch):
    for name in "Volume", "take_inventory", "ServerTransfer", "check_losses":
        monkeypatch.setattr(first_start, name, lambda *_: MagicMock(missing=0, files="same"))
    monkeypatch.setattr(first_start, "files_digest", lambda _: "same")
    (tmp_path / "copies").mkdir()
    first_start.VolumeImport.run(Mock(root=tmp_path, target=tmp_path / "copies"))
    assert steps.has(f"flush everything, name {first_start.IMPORTED}, flush .")


def test_import_minio_flushes_its_copies_before_it_exits(steps, tmp_path, monkeypatch):
    transfer = Mock(copy=lambda: steps.append("copy"), counts={import_minio.NOT_COPIED: 0})
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    monkeypatch.setattr(import_minio, "Volume", Mock())
    monkeypatch.setattr(import_minio, "suggest_acl", lambda _: ())
    monkeypatch.setattr(import_minio, "Transfer", lambda *_: transfer)
    assert import_minio.main([f"{tmp_path}/volume", f"{tmp_path}/data"]) == 0
    assert steps.has("copy, flush everything")
