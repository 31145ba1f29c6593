"""Once a write is acknowledged, a disk that keeps only what was flushed has all of it.

The slow tests storage/test_flush_order.py and test_power_failures.py ask the kernel instead."""

import contextlib
import errno
import os
import re
import sys

import pytest

import zs3
from support.client import Client
from support.servers import ACL
from support.writes import WRITES

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

TEMPORARY = re.compile(r"/\.(tmp|locks|zs3-tmp)\b|/part-size$")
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

    def fsync(self, file):
        path = f"/proc/self/fd/{file}"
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


@pytest.mark.parametrize("metadata", ["attributes", "sidecar files"])
@pytest.mark.parametrize("name", WRITES)
def test_an_acknowledged_write_survives_a_power_failure(folder, monkeypatch, name, metadata):
    options = {"acl": ACL.removeprefix("--acl="), "extension": "object-lock", "fsync": True}
    with Disk(folder) as disk:
        monkeypatch.setattr(os, "fsync", disk.fsync)
        monkeypatch.setattr(os, "rename", disk.rename)
        monkeypatch.setattr(os, "replace", disk.rename)
        if metadata == "sidecar files":
            monkeypatch.setattr(os, "setxattr", no_attributes)
        server = disk.enter_context(zs3.start(data_dir=folder, **options))
        s3 = Client([int(server.url.rpartition(":")[2])], "bucket")
        disk.callback(s3.close)
        WRITES[name](s3)().ok()
        assert not disk.named_too_early, disk.named_too_early
        assert not (losses := list(disk.losses())), losses
