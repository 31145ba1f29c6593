"""On btrfs, a file is flushed again before it replaces a file that has changed more recently."""

import os
import sys
import time

import pytest

import zs3
from support.flushes import Disk
from support.versions import delete_versions, id_of, set_versioning
from tools.tests.server.storage.nas_disks import mount_as

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

TICK_SECONDS = 0.02  # longer than a step of the clock that dates files


@pytest.fixture(params=["btrfs", "ext4", "xfs"])
def kind(request):
    return request.param


@pytest.fixture
def disk(folder, monkeypatch, kind):
    folder.mkdir()
    mount_as(monkeypatch, kind, folder.parent / "mounts")
    with Disk(folder) as disk:
        disk.callback(zs3.syncfs_devices.cache_clear)
        disk.start(fsync=True)
        disk.client("bucket").on_bucket("PUT").ok()
        yield disk


def test_only_btrfs_flushes_an_upload_again_that_another_upload_has_overtaken(disk, kind):
    def note_change(path):
        if path.startswith(".tmp/"):
            changes.append(os.stat(disk.data / path).st_ctime_ns)

    def overtake(path):
        note_change(path)
        disk.on_flush = lambda path: None
        disk.client("bucket").put("k", b"fast").ok()
        time.sleep(TICK_SECONDS)
        disk.on_flush = note_change

    changes = []  # the slow upload's ctime at each of its flushes
    disk.on_flush = overtake
    s3 = disk.client("bucket")
    etag = s3.put("k", b"slow").ok().etag
    assert len(set(changes)) == len(changes) == (2 if kind == "btrfs" else 1)
    assert s3.head("k").etag == etag


def test_an_ordinary_overwrite_gets_no_further_flush(disk):
    s3 = disk.client("bucket")
    s3.put("k", b"old").ok()
    time.sleep(TICK_SECONDS)
    assert len(disk.flushes_of(lambda: s3.put("k", b"new"))) == 2


def test_only_btrfs_flushes_an_older_version_before_a_batch_makes_it_current(disk, kind):
    s3 = disk.client("bucket")
    set_versioning(s3, "Enabled")
    s3.put("k", b"old").ok()
    latest = id_of(s3.put("k", b"new"))
    paths = disk.flushes_of(lambda: delete_versions(s3, [("k", latest)]))
    assert any(path.endswith(".link") for path in paths) == (kind == "btrfs")


def test_only_btrfs_flushes_a_saved_version_before_it_adds_the_delete_marker(disk, kind):
    s3 = disk.client("bucket")
    set_versioning(s3, "Enabled")
    s3.put("k", b"old").ok()
    counts = []
    disk.on_flush = lambda _: counts.append(len([*disk.data.glob(".versions/**/k!!/*")]))
    s3.delete("k").ok()
    assert (1 in counts) == (kind == "btrfs")
