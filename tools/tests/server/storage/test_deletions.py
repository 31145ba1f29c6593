"""Deleting large files, and many files, without making the client wait longer than necessary."""

import contextlib
import os
import shutil
import sys
import threading

import pytest

import zs3
from support.client import Client
from support.patches import patch_zs3
from support.servers import ACL, wait_until
from support.stores import flushes, stored
from zs3_tools.server.storage import large_deletions, mounts
from zs3_tools.server.storage.large_deletions import AMPLE_SPACE_BYTES
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")

LARGE = 1000


@pytest.mark.parametrize(
    ("size", "free", "is_deferred"),
    [
        (LARGE, AMPLE_SPACE_BYTES, True),
        (LARGE - 1, AMPLE_SPACE_BYTES, False),
        (LARGE, AMPLE_SPACE_BYTES - 1, False),
    ],
)
def test_only_a_large_file_on_a_disk_with_room_is_freed_later(
    tmp_path, monkeypatch, size, free, is_deferred
):
    if not mounts.is_on_local_disk(str(tmp_path)):
        pytest.skip("this file system frees all files at once")
    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    patch_zs3(monkeypatch, "LARGE_FILE_BYTES", LARGE)
    with contextlib.closing(ServerStore(str(tmp_path))) as store:
        store.create_bucket("bucket")
        stored(store, bytes(size))
        closers = []
        close = os.close

        def recording_close(file):
            if os.readlink(f"/proc/self/fd/{file}") == f"{tmp_path}/bucket/k (deleted)":
                closers.append(threading.current_thread())
            close(file)

        monkeypatch.setattr(os, "close", recording_close)
        store.delete_object("bucket", "k", zs3.NO_CONDITION)
    assert os.listdir(tmp_path / "bucket") == []
    wait_until(lambda: len(closers) == is_deferred)
    assert threading.current_thread() not in closers


def test_DeleteObjects_flushes_each_directory_once_before_it_responds(tmp_path, monkeypatch):
    options = {"data_dir": tmp_path, "acl": ACL.removeprefix("--acl="), "fsync": True}
    with zs3.start(bucket="bucket", **options) as server:
        s3 = Client([int(server.url.rpartition(":")[2])], "bucket")
        keys = [f"{directory}/{number}" for directory in "ab" for number in range(5)]
        for key in [*keys, "a/kept"]:
            s3.put(key).ok()
        flushed = flushes(monkeypatch)
        assert len(s3.delete_objects(keys).ok().texts("Deleted/Key")) == len(keys)
        assert sorted(flushed) == [f"{tmp_path}/bucket", f"{tmp_path}/bucket/a"]  # b/ is gone
        assert s3.keys() == ["a/kept"]
        s3.close()


@pytest.mark.parametrize(
    ("free", "share", "deferred"),
    [(AMPLE_SPACE_BYTES, 1, 5), (AMPLE_SPACE_BYTES - 1, 1, 0), (2**60, 1e-9, 1)],
)
def test_a_batch_is_freed_later_while_space_and_descriptors_last(
    tmp_path, monkeypatch, free, share, deferred
):
    def recording_close(file, close=os.close):
        if "/bucket/k" in os.readlink(f"/proc/self/fd/{file}"):
            remaining.append(os.listdir(tmp_path / "bucket"))
        close(file)

    if not mounts.is_on_local_disk(str(tmp_path)):
        pytest.skip("this file system frees all files at once")
    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(large_deletions, "HELD_SHARE", share)
    remaining = []
    options = {"data_dir": tmp_path, "acl": ACL.removeprefix("--acl="), "fsync": True}
    with zs3.start(bucket="bucket", **options) as server:
        keys = [f"k{number}" for number in range(5)]
        for key in keys:
            (tmp_path / "bucket" / key).write_bytes(bytes(5000))
        monkeypatch.setattr(os, "close", recording_close)
        with contextlib.closing(Client([int(server.url.rpartition(":")[2])], "bucket")) as s3:
            assert s3.delete_objects(keys).ok().texts("Deleted/Key") == keys
        wait_until(lambda: remaining == [[]] * deferred)
