"""Flash file systems get the extra flushes that they need, and no other disk pays for them."""

import os
import sys
import time

import pytest

import zs3
from support.flushes import WHOLE_DISK, Disk
from support.versions import delete, id_of, set_versioning
from support.writes import WRITES
from tools.tests.server.storage.careful_owner import prepare_directories
from tools.tests.server.storage.nas_disks import mount_as
from zs3_tools.server.storage.versioned_files import VersionedFiles

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


def inode_of(file):
    status = os.stat(file)
    return status.st_ino, status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns


class Flash(Disk):
    """Remembers each file's permissions and date at its flushes, and when it gets its name."""

    def __init__(self, data, patch, kind, fsync=True):
        super().__init__(data)
        self.flushed = set()
        self.unflushed = []  # the paths of files that had changed since their flush
        self.named = {}
        prepare_directories(data)
        mount_as(patch, kind, data.parent / "mounts")
        self.callback(zs3.syncfs_devices.cache_clear)
        patch.setattr(os, "rename", self.rename)
        self.start(fsync=fsync)

    def fsync(self, file):
        self.flushed.add(inode_of(file))
        super().fsync(file)

    def rename(self, source, target, rename=os.rename):
        rename(source, target)
        if "/.zs3-tmp" in target:
            return  # a probe of the disk
        self.named[target] = inode_of(target)
        if self.named[target] not in self.flushed:
            self.unflushed.append(target)


@pytest.mark.parametrize("kind", ["ubifs", "overlay"])
def test_a_file_gets_its_name_with_its_final_permissions_flushed(folder, monkeypatch, kind):
    with Flash(folder, monkeypatch, kind) as flash:
        for bucket in "plain", "closed", "shared", "listed":
            for key in "secret", "team/plan", "odd//key":
                flash.client(bucket).put(key).ok()
        assert flash.unflushed == []
        assert flash.named == {path: inode_of(path) for path in flash.named}
    assert (folder / "plain/secret").stat().st_mode & 0o777 == 0o600
    for bucket in "closed", "shared", "listed":
        [encoded] = filter(os.path.isfile, (folder / ".keys" / bucket).rglob("*"))
        assert encoded.stat().st_mode & 0o007 == 0


def test_an_encoded_file_stays_private_when_it_is_replaced(folder, monkeypatch):
    with Flash(folder, monkeypatch, "ubifs") as flash:
        flash.client("plain").put("odd//key").ok()
        [encoded] = filter(os.path.isfile, (folder / ".keys/plain").rglob("*"))
        encoded.chmod(0o600)
        flash.client("plain").put("odd//key", b"new").ok()
        assert flash.unflushed == []
    assert encoded.stat().st_mode & 0o777 == 0o600


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid(), reason="needs root")
def test_the_owner_that_an_overwrite_keeps_is_flushed(folder, monkeypatch):
    with Flash(folder, monkeypatch, "ubifs") as flash:
        os.chown(folder / "plain/secret", 2600, -1)
        flash.callback(os.umask, os.umask(0o077))  # so that only the owner has to change
        flash.client("plain").put("secret", b"new").ok()
        assert flash.unflushed == []
    assert (folder / "plain/secret").stat().st_uid == 2600


def test_a_version_that_becomes_current_again_keeps_its_own_mode(folder, monkeypatch):
    with Flash(folder, monkeypatch, "ubifs") as flash:
        s3 = flash.client("plain")
        set_versioning(s3, "Enabled")
        s3.put("k", b"old").ok()
        (folder / "plain/k").chmod(0o400)
        latest = id_of(s3.put("k", b"new"))
        (folder / "plain/k").chmod(0o640)
        delete(s3, "k", latest).ok()
    assert (folder / "plain/k").stat().st_mode & 0o777 == 0o400


def test_a_subclass_that_sets_modes_does_not_expose_a_closed_bucket(folder, monkeypatch):
    class SharedFiles(VersionedFiles):
        def rename(self, temp, path, bucket):
            os.chmod(temp, 0o664)
            return super().rename(temp, path, bucket)

    monkeypatch.setattr(zs3.API, "files_class", SharedFiles)
    with Flash(folder, monkeypatch, "ext4") as flash:
        flash.client("closed").put("odd//key").ok()
    [encoded] = filter(os.path.isfile, (folder / ".keys/closed").rglob("*"))
    assert encoded.stat().st_mode & 0o777 == 0o600


def test_a_subclass_that_renames_by_itself_never_exposes_a_closed_bucket(folder, monkeypatch):
    class PlainFiles(VersionedFiles):
        rename = zs3.Files.rename

    monkeypatch.setattr(zs3.API, "files_class", PlainFiles)
    with Flash(folder, monkeypatch, "ubifs") as flash:
        flash.client("closed").put("odd//key").ok()
        [encoded] = filter(os.path.isfile, (folder / ".keys/closed").rglob("*"))
        assert flash.named[str(encoded)] == inode_of(encoded)
        assert flash.unflushed == []
    assert encoded.stat().st_mode & 0o777 == 0o600


def test_the_later_date_of_an_overwrite_in_the_same_second_is_flushed(folder, monkeypatch):
    with Flash(folder, monkeypatch, "ubifs") as flash:
        monkeypatch.delattr(os, "setxattr")
        second = int(time.time()) * 10**9
        monkeypatch.setattr(time, "time_ns", lambda: second)
        for content in b"old", b"new":
            flash.client("plain").put("k", content).ok()
        assert (folder / "plain/k").stat().st_mtime_ns > second
        assert flash.unflushed == []


@pytest.mark.parametrize(
    ("kind", "key", "fsync", "count"),
    [
        ("ubifs", "secret", True, 3),
        ("ubifs", "secret", False, 0),
        ("ubifs", "ordinary", True, 2),
        *((kind, "secret", True, 2) for kind in ("ext4", "f2fs", "xfs")),
    ],
)
def test_only_changed_permissions_on_ubifs_cost_a_flush(
    folder, monkeypatch, kind, key, fsync, count
):
    with Flash(folder, monkeypatch, kind, fsync) as flash:
        s3 = flash.client("plain")
        s3.put(key).ok()
        assert len(flash.flushes_of(lambda: s3.put(key, b"new"))) == count


def test_on_jffs2_a_legal_hold_flushes_the_write_buffer(folder, monkeypatch):
    with Flash(folder, monkeypatch, "jffs2") as flash:
        assert WHOLE_DISK in flash.flushes_of(WRITES["put a legal hold"](flash.client()))
