"""On ZFS, only syncfs flushes an extended attribute. No other file system needs that call."""

import errno
import os
import sys

import pytest

import zs3
from support.flushes import WHOLE_DISK, Disk
from support.versions import set_versioning
from support.writes import WRITES
from tools.tests.server.storage.nas_disks import mount_as
from tools.tests.server.storage.posix_acls import (
    ANY_ID,
    GROUP,
    MASK,
    OTHERS,
    OWNER,
    USER,
    encode_acl,
)
from zs3_tools.server.storage.bucket_disks import LINK_MARK
from zs3_tools.server.storage.permissions import DEFAULT_ACL

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


class Dataset(Disk):
    """Knows which attributes a power failure would lose."""

    def __init__(self, data, patch):
        super().__init__(data)
        self.unflushed = []
        self.has_failed = False
        self.setxattr = os.setxattr
        patch.setattr(os, "setxattr", self.set_attribute)
        mount_as(patch, "zfs", data.parent / "mounts")
        self.callback(zs3.syncfs_devices.cache_clear)

    def set_attribute(self, file, name, *more):
        self.setxattr(file, name, *more)
        self.unflushed.append((file, name))

    def syncfs(self, file):
        self.unflushed.clear()
        return super().syncfs(file) and not self.has_failed


@pytest.fixture
def zfs(folder, monkeypatch):
    with Dataset(folder, monkeypatch) as dataset:
        dataset.start(fsync=True)
        yield dataset


def posix_acl():
    """Return an ACL that lets only the owner and the user 1234 read."""
    readers = [(OWNER, 6, ANY_ID), (USER, 4, 1234)]
    return encode_acl([*readers, (GROUP, 0, ANY_ID), (MASK, 4, ANY_ID), (OTHERS, 0, ANY_ID)])


def test_no_acknowledged_write_leaves_an_attribute_unflushed(zfs):
    for name, prepare in WRITES.items():
        prepare(zfs.client())().ok()
        assert zfs.unflushed == [], name


def test_the_mark_of_a_linked_bucket_is_flushed(zfs, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (zfs.data / "linked").symlink_to(tmp_path / "elsewhere")
    zfs.client("linked").on_bucket("HEAD").ok()
    assert LINK_MARK in os.listxattr(tmp_path / "elsewhere")
    assert zfs.unflushed == []


def test_the_mark_of_a_configuration_is_flushed(zfs):
    s3 = zfs.client()
    s3.on_bucket("PUT").ok()
    set_versioning(s3, "Enabled")
    assert zfs.unflushed == []


@pytest.mark.parametrize("fsync", [True, False])
def test_the_posix_acl_that_an_overwrite_keeps_is_flushed(zfs, fsync):
    zfs.start(fsync=fsync)
    s3 = zfs.client("bucket")
    s3.on_bucket("PUT").ok()
    s3.put("k").ok()
    acl = posix_acl()
    zfs.setxattr(zfs.data / "bucket/k", zs3.ACCESS_ACL, acl)
    s3.put("k").ok()
    assert os.getxattr(zfs.data / "bucket/k", zs3.ACCESS_ACL) == acl
    assert any(name == zs3.ACCESS_ACL for _, name in zfs.unflushed) == (not fsync)


def test_the_posix_acl_that_a_new_object_inherits_is_flushed(zfs):
    s3 = zfs.client("bucket")
    s3.on_bucket("PUT").ok()
    (zfs.data / "bucket/private").mkdir()
    zfs.setxattr(zfs.data / "bucket/private", DEFAULT_ACL, posix_acl())
    s3.put("private/k").ok()
    assert os.getxattr(zfs.data / "bucket/private/k", zs3.ACCESS_ACL) == posix_acl()
    assert zfs.unflushed == []


@pytest.mark.parametrize("count", [2, 40])
def test_a_batch_flushes_its_attributes_but_not_one_by_one(zfs, count):
    s3 = zfs.client("bucket")
    s3.on_bucket("PUT").ok()
    set_versioning(s3, "Enabled")
    keys = [str(number) for number in range(count)]
    for key in keys:
        (zfs.data / "bucket" / key).touch()
    zfs.paths.clear()
    s3.delete_objects(keys).ok()
    assert zfs.unflushed == []
    assert zfs.paths.count(WHOLE_DISK) < 20


@pytest.mark.parametrize("name, count", [("put", 1), ("tag", 1), ("delete", 0)])
def test_only_a_changed_attribute_costs_a_syncfs(zfs, name, count):
    write = WRITES[name](zfs.client())
    zfs.paths.clear()
    write().ok()
    assert zfs.paths.count(WHOLE_DISK) == count


def test_a_dataset_without_attributes_needs_no_syncfs(zfs, monkeypatch):
    monkeypatch.delattr(os, "setxattr")
    WRITES["put"](zfs.client())().ok()
    assert WHOLE_DISK not in zfs.paths


def test_another_disk_beside_a_dataset_needs_no_syncfs(zfs, tmp_path, monkeypatch):
    mount_as(monkeypatch, "ext4", tmp_path / "mounts")
    with open(tmp_path / "mounts", "a") as table:
        table.write("0 0 0:99999 / /tank rw - zfs tank rw,xattr\n")
    WRITES["put"](zfs.client())().ok()
    assert WHOLE_DISK not in zfs.paths


@pytest.mark.parametrize("name", ["put", "put a large part", "add a delete marker"])
def test_without_flushes_a_write_needs_no_syncfs(folder, monkeypatch, name):
    with Dataset(folder, monkeypatch) as zfs:
        zfs.start(fsync=False)
        write = WRITES[name](zfs.client())
        zfs.paths.clear()
        write().ok()
        assert WHOLE_DISK not in zfs.paths


def test_an_upload_whose_syncfs_fails_changes_nothing(zfs, monkeypatch):
    s3 = zfs.client()
    write = WRITES["overwrite"](s3)
    zfs.has_failed = True
    monkeypatch.setattr("ctypes.get_errno", lambda: errno.EIO)
    assert write().status >= 500
    assert s3.get("k").body == b"old"
