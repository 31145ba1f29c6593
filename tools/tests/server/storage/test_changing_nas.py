"""What the server remembers about a NAS must not outlast a change to it."""

import contextlib
import os
import sys
import time

import pytest

import zs3
from support.flushes import WHOLE_DISK, Disk
from support.stores import raises, stored
from support.writes import WRITES
from tools.tests.server.storage.nas_disks import add_snapshot, change_listings, mount_as
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


def test_a_dataset_that_is_mounted_after_the_start_gets_its_flushes(folder, monkeypatch):
    table = folder.parent / "mounts"
    mount_as(monkeypatch, "ext4", table)
    with Disk(folder) as disk:
        disk.callback(zs3.syncfs_devices.cache_clear)
        disk.start(fsync=True)
        write = WRITES["put"](disk.client())
        write().ok()
        assert WHOLE_DISK not in disk.paths
        table.write_text(table.read_text().replace(" - ext4 ", " - zfs "))
        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 2)
        write().ok()
        assert WHOLE_DISK in disk.paths


def test_a_namesake_that_a_share_lists_late_holds_objects_from_then_on(folder, monkeypatch):
    """An NFS client can open a new directory before its cached listing shows that directory."""
    mount_as(monkeypatch, "nfs4", folder.parent / "mounts")
    unlisted = {".snapshot"}
    with contextlib.closing(ServerStore(str(folder))) as store:
        store.create_bucket("bucket")
        stored(store, b"index", "index")
        add_snapshot(folder / "bucket", ".snapshot")
        change_listings(monkeypatch, lambda _, all_: [e for e in all_ if e.name not in unlisted])
        key = ".snapshot/snapshot/old/gone"
        with raises("NoSuchKey"):
            store.stat_object("bucket", key)
        unlisted.clear()
        os.utime(folder / "bucket")
        assert store.stat_object("bucket", key).size == len("deleted")
