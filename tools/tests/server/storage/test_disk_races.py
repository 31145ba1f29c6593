"""A bucket's disk is unmounted, or the bucket is deleted, before each system call of an operation.

The invariants: a missing disk never looks like an empty bucket, nothing is left or written below
its mount point, and a deleted bucket causes no other error than NoSuchBucket."""

import contextlib
import itertools
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

import zs3
from support.patches import patch_zs3
from zs3_tools.server.storage.bucket_disks import KnownDisk, MissingDisk
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(not os.path.isdir("/dev/shm"), reason="it needs a second disk")


def upload(store):
    store.write("usb", "key", zs3.NO_CONDITION, lambda _: zs3.ObjectInfo("key", 0, "0" * 32, 0.0))


OPERATIONS = {
    "stat": lambda store: store.stat_bucket("usb"),
    "probe": lambda store: store.files.temp_folder("usb"),
    "list": lambda store: list(store.scan("usb", "", "", "")),
}


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch):
    """Keep whatever cached_briefly() has cached, as for requests within one second."""
    monkeypatch.setattr(zs3.time, "monotonic", lambda: 1.0)


def interrupt(operation, store, number, event):
    """Run an operation, with event() before its system call `number`. Return whether it ran."""
    calls = itertools.count()

    def profile(_frame, kind, function):
        if kind == "c_call" and function.__module__ == "posix" and next(calls) == number:
            event()

    zs3.forget_buckets()
    sys.setprofile(profile)
    try:
        operation(store)
    finally:
        sys.setprofile(None)
    return next(calls) > number


class Layout:
    """The bucket `usb` is a link to a mount point. A second link stands in for mounting."""

    def __init__(self, top, disk):
        self.disk = disk
        self.point = top / "mount point"
        self.below = top / "below"
        for path in (disk, self.below, top / "data"):
            path.mkdir(parents=True)
        self.point.symlink_to(disk)
        (top / "data/usb").symlink_to(self.point)
        self.store = ServerStore(str(top / "data"))

    def unmount(self):
        self.point.unlink()
        self.point.symlink_to(self.below)

    def mount(self):
        self.point.unlink()
        self.point.symlink_to(self.disk)


@pytest.fixture
def new_layout(tmp_path, monkeypatch):
    layouts = []

    def create(number):
        layouts.append(Layout(tmp_path / str(number), Path(other, str(number))))
        return layouts[-1]

    def is_mounted(_disk):
        return layouts[-1].point.readlink() == layouts[-1].disk

    monkeypatch.setattr(KnownDisk, "is_mounted", is_mounted)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        if os.stat(other).st_dev == tmp_path.stat().st_dev:
            pytest.skip("it needs a second disk")
        yield create


def assert_missing(store):
    for operation in (upload, *OPERATIONS.values()):
        with pytest.raises(MissingDisk):
            operation(store)


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("name", OPERATIONS)
def test_a_disk_can_be_unmounted_at_any_moment(new_layout, name):
    for number in itertools.count():
        layout = new_layout(number)
        upload(layout.store)
        with contextlib.suppress(MissingDisk):
            if not interrupt(OPERATIONS[name], layout.store, number, layout.unmount):
                break
        assert_missing(layout.store)
        assert os.listdir(layout.below) == []
        layout.mount()
        assert layout.store.stat_object("usb", "key").size == 0
    assert number > 5


def test_a_leftover_below_the_mount_point_does_not_receive_uploads(new_layout):
    layout = new_layout(0)
    (layout.below / zs3.TEMP_DIRECTORY).mkdir()
    upload(layout.store)
    layout.unmount()
    assert_missing(layout.store)
    assert os.listdir(layout.below) == [zs3.TEMP_DIRECTORY]


def test_a_different_disk_is_served_as_soon_as_the_operator_accepts_it(new_layout):
    layout = new_layout(0)
    upload(layout.store)
    layout.unmount()
    zs3.forget_buckets()
    assert_missing(layout.store)
    os.unlink(f"{layout.store.files.root}/.disks/usb")
    assert layout.store.stat_bucket("usb").name == "usb"


def test_the_remedy_for_a_missing_disk_follows_the_current_mounts(
    new_layout, tmp_path, monkeypatch
):
    fstab = tmp_path / "fstab"
    patch_zs3(monkeypatch, "FSTAB", str(fstab))
    layout = new_layout(0)
    upload(layout.store)
    fstab.write_text(f"LABEL=usb {layout.below} ext4 nofail 0 2\n")
    layout.unmount()
    with pytest.raises(MissingDisk) as raised:
        layout.store.stat_bucket("usb")
    assert f"its line in {fstab}" in raised.value.advice


def test_a_link_that_has_just_lost_its_target_is_a_missing_disk(tmp_path):
    layout = Layout(tmp_path, tmp_path / "directory on the same disk")
    layout.store.stat_bucket("usb")
    shutil.rmtree(layout.disk)
    assert_missing(layout.store)


@pytest.mark.slow
@pytest.mark.parametrize("operation", [*OPERATIONS.values(), upload])
def test_a_bucket_can_be_deleted_at_any_moment(tmp_path, operation):
    store = ServerStore(str(tmp_path))

    def delete():
        with contextlib.suppress(OSError):  # the bucket is not empty
            os.rmdir(tmp_path / "usb")
            shutil.rmtree(tmp_path / ".meta/usb")

    for number in itertools.count():
        shutil.rmtree(tmp_path / "usb", ignore_errors=True)
        store.create_bucket("usb")
        try:
            if not interrupt(operation, store, number, delete):
                break
        except zs3.S3Error as error:
            assert error.code == "NoSuchBucket"
    assert number > 5
