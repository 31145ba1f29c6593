"""Once a write is acknowledged, a disk that keeps only what was flushed has all of it.

The slow tests test_flush_order.py and test_power_failures.py ask the kernel instead."""

import contextlib
import errno
import itertools
import os
import re
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from unittest.mock import Mock

import pytest

import zs3
from support.client import Client
from support.servers import ACL
from support.stores import body_of, flushes, raises, stored
from support.writes import WRITES
from zs3_tools.server.serving.disk_status import Failure, repeat_write
from zs3_tools.server.storage.store import ServerStore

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


def test_the_lone_store_flushes_too(disk):
    with contextlib.closing(zs3.FileStore(str(disk.root), fsync=True)) as store:
        with raises("NoSuchBucket"):
            store.delete_object("bucket", "k", zs3.NO_CONDITION)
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
    store = ServerStore(str(disk.root), fsync=True)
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
    assert s3.head("a//k").status == 404
    assert list(disk.losses()) == []


def test_what_a_removed_bucket_leaves_behind_is_set_aside_durably(disk):
    s3 = disk.serve()
    WRITES["put an encoded key"](s3)().ok()
    shutil.rmtree(disk.root / "bucket")
    s3.on_bucket("PUT").ok()
    kept = {str(path) for path in disk.root.glob(".removed/bucket/*/*/bucket")}
    assert kept and kept <= dict(disk.durable_files(str(disk.root), disk.root.stat().st_ino)).keys()


def test_a_flush_is_skipped_only_if_its_directory_may_not_be_read(tmp_path, monkeypatch, caplog):
    def deny(*_):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    with pytest.raises(FileNotFoundError):
        zs3.sync(tmp_path / "missing")
    with pytest.raises(PermissionError):
        zs3.sync(tmp_path, flush=deny)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", deny)
        zs3.warn_once.cache_clear()
        zs3.sync(tmp_path)
    assert "power failure" in caplog.text


@pytest.mark.parametrize(("name", "call"), [("delete", "unlink"), ("overwrite", "rename")])
def test_a_change_that_the_disk_rejects_is_not_acknowledged(disk, monkeypatch, name, call):
    def fail(*_, **_options):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    write = WRITES[name](disk.serve())
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        assert write().error == "InternalError"


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(ServerStore(str(tmp_path), fsync=True)) as store:
        store.create_bucket("bucket")
        yield store


@pytest.fixture
def other_disk(tmp_path):
    if not os.path.isdir("/dev/shm") or os.stat("/dev/shm").st_dev == tmp_path.stat().st_dev:
        pytest.skip("needs two file systems")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


def test_a_write_returns_its_stored_date_and_leaves_no_file_open(store, monkeypatch):
    opened = {}
    monkeypatch.setattr(os, "fsync", lambda file: opened.setdefault(file, os.fstat(file)))
    store.files.now = lambda: 10**18
    assert stored(store, b"new").modified == store.stat_object("bucket", "k").modified == 10**9
    zs3.sync(store.files.root)
    for file, status in opened.items():
        with contextlib.suppress(OSError):  # it is closed
            assert not os.path.samestat(os.fstat(file), status)


def test_a_rename_says_whether_the_file_or_the_bucket_has_vanished(store, tmp_path):
    files = zs3.Files(str(tmp_path), zs3.sync)
    with pytest.raises(FileNotFoundError):
        files.rename(f"{tmp_path}/missing", f"{tmp_path}/bucket/k", "bucket")
    with raises("NoSuchBucket"):
        files.rename(f"{tmp_path}/missing", f"{tmp_path}/gone/k", "gone")


def test_a_saved_file_gets_the_given_date(tmp_path):
    zs3.save(f"{tmp_path}/file", "text", zs3.sync, mtime=1000)
    assert (tmp_path / "file").stat().st_mtime == 1000


def test_a_health_probe_is_flushed(store, monkeypatch):
    paths = flushes(monkeypatch)
    repeat_write(store.files, Failure(store.files.root, "bucket", "k", True, 1, "", False))
    assert any("/probe-" in path or "-probe-" in path for path in paths)


def test_state_that_is_set_aside_on_another_disk_is_flushed_before_its_original_is_deleted(
    store, tmp_path, monkeypatch
):
    def cross_disks(*_):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    stored(store, b"old", "encoded/")
    shutil.rmtree(tmp_path / "bucket")
    paths = flushes(monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", cross_disks)
        store.files.set_aside("bucket")
    [kept] = (path for path in tmp_path.glob(".removed/bucket/*/.keys/**/*") if path.is_file())
    assert {str(kept), str(kept.parent)} <= set(paths)


def test_the_renewal_of_a_held_back_setting_is_flushed(store, tmp_path, monkeypatch):
    store.change("bucket", "", zs3.ACL, "public-read")
    shutil.rmtree(tmp_path / "bucket")
    store.files.stamps.note_if_gone("bucket")
    (tmp_path / "bucket").mkdir()
    paths = flushes(monkeypatch)
    store.change("bucket", "", zs3.ACL, "public-read")
    assert store.files.stamps.gone_path("bucket") in paths


def test_the_directory_for_a_buckets_stamp_is_flushed(store, tmp_path, monkeypatch):
    shutil.rmtree(tmp_path / ".meta/bucket", ignore_errors=True)
    (tmp_path / ".keys/bucket").mkdir(parents=True)
    paths = flushes(monkeypatch)
    store.files.stamps.stamp("bucket")
    assert f"{tmp_path}/.meta" in paths


def test_a_queued_message_is_flushed_and_unreadable_while_its_writer_holds_it(disk):
    disk.root.mkdir()
    outbox = zs3.Outbox(
        zs3.Settings({}, zs3.API, options={"data_dir": str(disk.root), "fsync": True}), "q"
    )
    outbox.add({"key": "k"})
    [path] = disk.root.glob(".q/*")
    assert list(disk.losses()) == [] and outbox.read(path.name)
    with zs3.flocked(str(path)):
        assert not outbox.read(path.name)


def test_a_message_is_written_ahead_while_another_message_is_being_flushed(tmp_path, monkeypatch):
    def change_meanwhile(_file):
        monkeypatch.undo()
        with outbox.adding("second") as file:
            written_ahead.append(os.pread(file, 100, 0))

    written_ahead = []
    outbox = zs3.Outbox(
        zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path), "fsync": True}), "q"
    )
    outbox.make_directory()
    monkeypatch.setattr(os, "fsync", change_meanwhile)
    outbox.add("first")
    assert written_ahead == [b'"second"\n']
    assert [message for message, _ in outbox] == ["first", "second"]


def test_an_encoded_key_in_a_bucket_on_another_disk_keeps_its_metadata_and_leaves_nothing(
    store, tmp_path, other_disk, monkeypatch
):
    (tmp_path / "linked").symlink_to(other_disk)
    monkeypatch.setattr(os, "setxattr", no_attributes)
    paths = flushes(monkeypatch)
    headers = {"x-amz-meta-color": "red"}
    store.put_object("linked", "a//b", body_of(b"new"), headers, zs3.NO_CONDITION)
    assert store.stat_object("linked", "a//b").headers == headers
    assert not [*tmp_path.glob(".tmp/temp-*"), *other_disk.glob(".zs3-tmp/temp-*")]
    assert {f"{other_disk}/.zs3-tmp", str(other_disk), f"{tmp_path}/.disks"} <= set(paths)


def test_EBADF_is_tolerated_only_for_a_path_that_was_just_opened(tmp_path, monkeypatch):
    refuse = Mock(side_effect=OSError(errno.EBADF, os.strerror(errno.EBADF)))
    zs3.sync(tmp_path, flush=refuse)
    with open(tmp_path / "file", "wb") as file:
        with pytest.raises(OSError, match="descriptor"):
            zs3.sync(file.fileno(), flush=refuse)
        assert os.fstat(file.fileno())  # it is still open


def test_a_file_system_without_flushes_causes_only_a_warning(tmp_path, caplog):
    zs3.warn_once.cache_clear()
    zs3.sync(tmp_path, flush=Mock(side_effect=OSError(errno.ENOTSUP, "not supported")))
    assert [record.levelname for record in caplog.records] == ["WARNING"]
