"""Once a write is acknowledged, a disk that keeps only what was flushed has all of it.

The slow tests storage/test_flush_order.py and test_power_failures.py ask the kernel instead."""

import contextlib
import errno
import itertools
import os
import re
import shutil
import sys
import types
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

import zs3
from support.client import Client
from support.servers import ACL
from support.stores import stored
from support.writes import WRITES

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

# Temporary files, leftovers, a hint, and the placeholder that gets an empty directory into backups.
TEMPORARY = re.compile(r"/\.(tmp|locks|removed|zs3-tmp)\b|/(part-size|keep)$")
# Its return would change nothing: it belongs to a deleted object, bucket or upload.
GARBAGE = re.compile(r"/\.meta/|/\.uploads/(?!.*/00000$)")


def state_of(path):
    """Return what a flush of this file or directory makes durable."""
    if os.path.isdir(path):
        return {entry.name: entry.inode() for entry in os.scandir(path)}
    status = os.stat(path)
    record = os.getxattr(path, zs3.XATTR) if zs3.XATTR in os.listxattr(path) else b""
    # The mark on a configuration needs no flush.
    return status.st_size, status.st_mtime_ns, record.removeprefix(b"configured")


class Disk(contextlib.ExitStack):
    """Knows what a power failure would leave of a data directory."""

    def __init__(self, root):
        super().__init__()
        self.root = root
        self.flushed = {}  # by inode
        self.named_too_early = []
        self.flushes_until_failure = -1

    def serve(self):
        """Start a server on this disk, and return a client."""
        options = {"acl": ACL.removeprefix("--acl="), "extension": "object-lock", "fsync": True}
        server = self.enter_context(zs3.start(data_dir=self.root, **options))
        client = Client([int(server.url.rpartition(":")[2])], "bucket")
        return self.enter_context(contextlib.closing(client))

    def fsync(self, file):
        path = f"/proc/self/fd/{file}"
        if not os.readlink(path).startswith(str(self.root)) or "/.locks" in os.readlink(path):
            return  # the work of a background thread
        self.flushes_until_failure -= 1
        if self.flushes_until_failure == -1:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.callback(os.close, os.open(path, os.O_PATH))  # no other file may get this inode
        self.flushed[os.stat(path).st_ino] = state_of(path)

    def rename(self, source, target, rename=os.rename):
        if not TEMPORARY.search(str(target)) and not self.has_content(source, str(target)):
            self.named_too_early.append(target)
        rename(source, target)

    def has_content(self, path, name):
        flushed = self.flushed.get(os.stat(path).st_ino, ())
        if not os.path.getsize(path) and not name.endswith("/00000"):  # a marker or stub
            return True
        if "/.versions/" in name:  # the date of becoming noncurrent needs no flush
            return flushed[:2] == state_of(path)[:2]
        return flushed == state_of(path)

    def durable_files(self, path, inode):
        state = self.flushed.get(inode)
        if isinstance(state, dict):
            for name, child in state.items():
                yield from self.durable_files(f"{path}/{name}", child)
        yield path, inode

    def losses(self):
        yield from (f"{path} got its name before its flush" for path in self.named_too_early)
        durable = dict(self.durable_files(str(self.root), self.root.stat().st_ino))
        for path in self.root.rglob("*"):
            if TEMPORARY.search(str(path)) or (path.is_dir() and path.parent != self.root):
                continue
            if durable.get(str(path)) != path.stat().st_ino:
                yield f"{path} loses its name"
            elif path.is_file() and not self.has_content(path, str(path)):
                yield f"{path} loses its content"
        for path, inode in durable.items():
            is_bucket = os.path.dirname(path) == str(self.root)
            matters = is_bucket or isinstance(self.flushed.get(inode), tuple)
            if matters and not (os.path.exists(path) or GARBAGE.search(path)):
                yield f"{path} comes back"


def no_attributes(*_):
    raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))


@pytest.fixture
def disk(folder, monkeypatch):
    with Disk(folder) as disk:
        monkeypatch.setattr(os, "fsync", disk.fsync)
        monkeypatch.setattr(os, "rename", disk.rename)
        monkeypatch.setattr(os, "replace", disk.rename)
        yield disk


@pytest.mark.parametrize("metadata", ["attributes", "sidecar files"])
@pytest.mark.parametrize("name", WRITES)
def test_an_acknowledged_write_survives_a_power_failure(disk, monkeypatch, name, metadata):
    if metadata == "sidecar files":
        monkeypatch.setattr(os, "setxattr", no_attributes)
    WRITES[name](disk.serve())().ok()
    assert list(disk.losses()) == []


@pytest.mark.parametrize(
    "name",
    [
        "create a bucket",
        "put into new directories",
        "delete",
        "delete many",
        "delete a noncurrent version",
        "delete the current version",
    ],
)
def test_a_retry_does_not_rely_on_a_flush_that_failed(disk, name):
    s3 = disk.serve()
    for number in itertools.count():
        s3.bucket = f"bucket-{number}"
        write = WRITES[name](s3)
        disk.flushes_until_failure = number
        response = write()
        if disk.flushes_until_failure >= 0:
            break
        assert b"<Error>" in response.body
        write().ok()
        assert list(disk.losses()) == []
    disk.flushes_until_failure = -1
    assert number > 0


def test_the_store_of_part_1_flushes_too(disk):
    api = types.SimpleNamespace(files_class=zs3.Files)
    with contextlib.closing(zs3.FileStore(str(disk.root), fsync=True, api=api)) as store:
        store.create_bucket("bucket")
        stored(store, b"new", "a/b/k")
        assert list(disk.losses()) == []


def test_a_write_does_not_share_a_flush_that_began_before_it(disk, monkeypatch):
    def flush_and_write_meanwhile(file):
        disk.fsync(file)
        if os.path.isdir(file) and not (disk.root / "bucket/late").exists():
            late.append(pool.submit(stored, store, b"late", "late"))
            wait(late, timeout=5)  # it returns at once, unless that write waits for this flush

    late = []
    store = zs3.FileStore(str(disk.root), fsync=True)
    with contextlib.closing(store), ThreadPoolExecutor() as pool:
        store.create_bucket("bucket")
        monkeypatch.setattr(os, "fsync", flush_and_write_meanwhile)
        stored(store, b"early")
        late[0].result()
        assert list(disk.losses()) == []


def test_delete_objects_flushes_the_deletion_of_an_encoded_key(disk):
    s3 = disk.serve()
    WRITES["put an encoded key"](s3)().ok()
    s3.delete_objects(["a//k"]).ok()
    assert list(disk.losses()) == []


def test_what_a_removed_bucket_leaves_behind_is_set_aside_durably(disk):
    s3 = disk.serve()
    WRITES["put an encoded key"](s3)().ok()
    shutil.rmtree(disk.root / "bucket")
    s3.on_bucket("PUT").ok()
    kept = {str(path) for path in disk.root.glob(".removed/bucket/*/*/bucket")}
    assert kept and kept <= dict(disk.durable_files(str(disk.root), disk.root.stat().st_ino)).keys()


def test_a_flush_is_skipped_only_if_its_directory_may_not_be_read(tmp_path, monkeypatch):
    def deny(*_):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    with pytest.raises(FileNotFoundError):
        zs3.sync(tmp_path / "missing")
    with pytest.raises(PermissionError):
        zs3.sync(tmp_path, flush=deny)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", deny)
        patch.setattr(zs3, "warn_once", (warnings := []).append)
        zs3.sync(tmp_path)
    assert "power failure" in warnings[0]


@pytest.mark.parametrize(("name", "call"), [("delete", "unlink"), ("overwrite", "rename")])
def test_a_change_that_the_disk_rejects_is_not_acknowledged(disk, monkeypatch, name, call):
    def fail(*_, **_options):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    write = WRITES[name](disk.serve())
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        assert write().error == "InternalError"
