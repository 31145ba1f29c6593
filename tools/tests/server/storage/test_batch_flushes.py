"""A server flushes its own files, its batches and its queues in the right order."""

import contextlib
import errno
import fcntl
import json
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.flushes import Disk, replace_syncfs
from support.patches import patch_zs3
from support.steps import record_steps
from support.stores import raises, stored
from zs3_tools.extensions._queues.durable_queue import DurableQueue
from zs3_tools.server.storage import clock
from zs3_tools.server.storage.bucket_disks import KnownDisk, MissingDisk
from zs3_tools.server.storage.flushes import FEW_FLUSHES
from zs3_tools.server.storage.store import ServerStore
from zs3_tools.server.storage.versioned_files import VersionedFiles

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def steps(tmp_path, monkeypatch):
    return record_steps(tmp_path, monkeypatch)


@pytest.fixture
def store(steps, tmp_path):
    with contextlib.closing(ServerStore(str(tmp_path), fsync=True)) as store:
        store.create_bucket("bucket")
        stored(store, b"old")
        steps.clear()
        yield store


# --- A server's own files ---


def test_a_new_data_directory_is_flushed(steps, tmp_path):
    ServerStore(f"{tmp_path}/data", fsync=True).close()
    assert steps.has("flush ., flush data")


def test_new_directories_are_flushed_before_an_object_moves_in(store, steps):
    stored(store, b"new", "a/b/k")
    assert steps.has("flush bucket, flush bucket/a, name bucket/a/b/k")


def test_the_time_is_recorded_durably(store, steps, monkeypatch):
    patch_zs3(monkeypatch, "CLOCK", type(clock.CLOCK)())
    zs3.note_time(store, zs3.unix_time(), zs3.uptime(), must_record=True)
    assert steps.has("flush .locks/time.new, flush .locks")


def test_the_removal_of_a_buckets_directory_is_recorded_durably(store, steps, tmp_path):
    store.change("bucket", "", zs3.ACL, "public-read")
    shutil.rmtree(tmp_path / "bucket")
    store.files.stamps.note_if_gone("bucket")
    assert steps.has("name .meta/bucket/gone, flush .meta/bucket")
    store.files.set_aside("bucket")
    assert steps.has("name .removed/bucket/*/.meta/bucket, flush .meta")


def test_the_replacement_of_a_buckets_disk_is_recorded_durably(store, steps, tmp_path):
    disk = KnownDisk(f"{tmp_path}/bucket", False, "another disk", "disk-0")
    zs3.save(f"{tmp_path}/.disks/bucket", json.dumps(disk._asdict()), zs3.sync)
    with pytest.raises(MissingDisk):
        store.files.disks.check("bucket", is_cached=False)
    assert steps.has("name .meta/bucket/gone, flush .meta/bucket")
    zs3.forget_buckets()
    with raises("ServiceUnavailable"):
        store.change("bucket", "k", zs3.TAGS, "a=b")


# --- Batches and queues ---


@pytest.mark.parametrize("is_flushed", [True, False])
def test_a_large_batch_flushes_each_path_unless_every_disk_was_flushed(
    tmp_path, monkeypatch, is_flushed
):
    paths = {f"{tmp_path}/{number}" for number in range(FEW_FLUSHES + 1)}
    for path in paths:
        os.mkdir(path)
    replace_syncfs(monkeypatch, lambda _: is_flushed)
    flushed = set()
    zs3.sync_together(paths, flushed.add)
    assert len(flushed) == (1 if is_flushed else len(paths))


def batch_of_k(store):
    return store.deleting("bucket", [("k", "null", zs3.NO_CONDITION)])


def fail_with(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


def test_a_batch_that_ends_with_an_exception_still_flushes_its_deletions(store, steps):
    with pytest.raises(zs3.ClientDisconnected), batch_of_k(store) as view:
        view.delete_object("bucket", "k", zs3.NO_CONDITION)
        raise zs3.ClientDisconnected
    assert steps.has("flush bucket")


def test_without_file_locks_a_lock_flushes_a_batch_that_began_during_the_wait(
    store, steps, monkeypatch
):
    monkeypatch.setattr(fcntl, "flock", fail_with(errno.ENOLCK))
    lock = store.lock("bucket", "k")  # unlike a file lock, it isn't held yet
    with batch_of_k(store) as view:
        view.delete_object("bucket", "k", zs3.NO_CONDITION)
        assert not steps
        with lock:
            assert steps.has("flush bucket")


@pytest.mark.parametrize("state", ["", zs3.ENABLED])
def test_a_batch_keeps_a_sidecar_file_until_the_objects_removal_is_flushed(
    store, steps, monkeypatch, tmp_path, state
):
    def sidecars():
        return [*tmp_path.glob(".meta/**/??/*")]

    monkeypatch.setattr(os, "setxattr", fail_with(errno.ENOTSUP))
    stored(store, b"private")
    if state:  # delete a saved version instead
        store.versions.set_state("bucket", state)
        stored(store, b"newer")
    before = sidecars()
    steps.clear()
    with batch_of_k(store) as view:
        view.versions.select("bucket", "k", "null").delete_object("bucket", "k", zs3.NO_CONDITION)
        assert not steps and sidecars() == before
    assert len(sidecars()) == len(before) - 1


def test_a_batch_spares_the_sidecar_file_of_an_object_that_was_uploaded_meanwhile(
    store, monkeypatch
):
    monkeypatch.setattr(os, "setxattr", fail_with(errno.ENOTSUP))
    stored(store, b"deleted")
    with batch_of_k(store) as view:
        view.delete_object("bucket", "k", zs3.NO_CONDITION)
        etag = stored(store, b"new").etag
    assert store.stat_object("bucket", "k").etag == etag


@pytest.mark.parametrize("state", ["", zs3.ENABLED])
@pytest.mark.parametrize("keys", [("k", "other"), ("other", "k")], ids=["first", "last"])
def test_a_batch_of_several_keys_removes_each_sidecar_file_under_the_lock_of_its_own_key(
    store, monkeypatch, tmp_path, state, keys
):
    def sidecars():
        return {*tmp_path.glob(".meta/**/??/*")}

    def end_the_upload(*_):
        during_the_wait.append(sidecars())
        upload.close()

    monkeypatch.setattr(os, "setxattr", fail_with(errno.ENOTSUP))
    stored(store, b"deleted", "other")
    of_other = sidecars()
    stored(store, b"deleted")
    if state:  # delete a saved version instead
        store.versions.set_state("bucket", state)
        stored(store, b"newer")
    of_k = sidecars() - of_other
    during_the_wait = []
    patch_zs3(monkeypatch, "LOCK_WAITS", [end_the_upload])
    wanted = [(key, "null", zs3.NO_CONDITION) for key in keys]
    with contextlib.ExitStack() as upload, store.deleting("bucket", wanted) as view:
        for key, version, condition in wanted:
            view.versions.select("bucket", key, version).delete_object("bucket", key, condition)
        upload.enter_context(store.lock("bucket", "k"))
    assert len(during_the_wait) == 1 and of_k <= during_the_wait[0]
    assert len(sidecars()) == len(of_k) - 1


def test_a_batch_deletes_an_undeleted_object_that_has_a_sidecar_file(store, monkeypatch):
    """Saving the version again replaces its saved link, which the batch has not deleted."""
    monkeypatch.setattr(os, "setxattr", fail_with(errno.ENOTSUP))
    store.versions.set_state("bucket", zs3.ENABLED)
    kept = stored(store, b"kept")
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    store.files.delete_version("bucket", "k", marker)  # the version keeps its saved link
    zs3.forget_buckets()  # or the store may not know yet that the bucket has sidecar files
    with store.deleting("bucket", [("k", "", zs3.NO_CONDITION)]) as view:
        view.delete_object("bucket", "k", zs3.NO_CONDITION)
    assert store.versions.find("bucket", "k", "").is_marker
    assert store.versions.find("bucket", "k", kept.headers[zs3.VERSION_ID]).info.etag == kept.etag


def test_a_batch_spares_the_sidecar_file_of_a_version_that_an_upload_is_saving_again(
    store, monkeypatch, tmp_path
):
    """The batch removes the saved link of a current version, which Object Lock then protects."""

    def upload_after_the_removal(file, operation, flock=fcntl.flock):
        flock(file, operation)
        is_removed = len([*saved.glob("**/*!!/*")]) == 1  # only the oldest version is left
        if operation == fcntl.LOCK_UN and is_removed and not has_begun.is_set():
            has_begun.set()
            pool.submit(stored, store, b"newer")
            assert has_sidecar.wait(20)

    def pause_before_the_link(source, target, rename=os.rename, **options):
        if str(source).endswith(".link") and ".versions" in str(target):
            has_sidecar.set()
            assert may_link.wait(20)
        rename(source, target, **options)

    monkeypatch.setattr(os, "setxattr", fail_with(errno.ENOTSUP))
    store.versions.set_state("bucket", zs3.ENABLED)
    locked = stored(store, b"locked")
    version = locked.headers[zs3.VERSION_ID]
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    store.files.delete_version("bucket", "k", marker)  # the version keeps its saved link
    saved = tmp_path / ".versions"
    has_begun, has_sidecar, may_link = threading.Event(), threading.Event(), threading.Event()
    patch_zs3(monkeypatch, "LOCK_WAITS", [lambda *_: may_link.set()])
    monkeypatch.setattr(fcntl, "flock", upload_after_the_removal)
    monkeypatch.setattr(os, "rename", pause_before_the_link)
    wanted = [("k", version, zs3.NO_CONDITION)]
    with ThreadPoolExecutor(1) as pool, store.deleting("bucket", wanted):
        may_link.set()
    assert store.stat_object("bucket", "k").size == len(b"newer")
    assert store.versions.find("bucket", "k", version).info.etag == locked.etag


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("has_previous", [False, True])
def test_a_current_version_goes_only_after_the_removal_of_its_saved_link_is_flushed(
    store, steps, monkeypatch, is_batch, has_previous
):
    """Otherwise, a crash in between would leave the version behind as a noncurrent version."""

    def unlink(path, unlink=os.unlink):
        unlink(path)
        steps.note("unlink", path)

    store.versions.set_state("bucket", zs3.ENABLED)
    if not has_previous:
        store.files.delete_version("bucket", "k", "null")
    version = stored(store, b"current").headers[zs3.VERSION_ID]
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    store.files.delete_version("bucket", "k", marker)  # the version keeps its saved link
    monkeypatch.setattr(os, "unlink", unlink)
    steps.clear()
    with batch_of_k(store) if is_batch else contextlib.nullcontext(store) as view:
        view.files.delete_version("bucket", "k", version)
    saved = ".versions/bucket/!/k!!"
    change = "name" if has_previous else "unlink"
    assert steps.has(f"unlink {saved}/*, flush {saved}, {change} bucket/k")


def test_a_batch_that_fails_to_delete_a_version_does_not_make_another_batch_lose_it(store):
    store.versions.set_state("bucket", zs3.ENABLED)
    version = stored(store, b"locked").headers[zs3.VERSION_ID]
    with store.deleting("bucket", [("k", "", zs3.NO_CONDITION)]) as view:
        with store.deleting("bucket", [("k", version, zs3.NO_CONDITION)]):
            pass  # as if Object Lock had refused the deletion
        view.delete_object("bucket", "k", zs3.NO_CONDITION)
    assert store.versions.find("bucket", "k", version)


def test_a_subclass_can_create_a_buckets_directory_in_its_own_way(tmp_path):
    class OwnFiles(VersionedFiles):
        def create_bucket(self, bucket):
            os.mkdir(self.directory(bucket), 0o700)

    with contextlib.closing(zs3.FileStore(str(tmp_path), fsync=True, kind=OwnFiles)) as store:
        assert store.create_bucket("bucket")


def test_a_plan_stays_until_the_messages_of_its_batch_are_flushed(steps, tmp_path):
    queue = DurableQueue(
        zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path), "fsync": True}), "q"
    )
    with queue.planning({"k": [{}]}):
        assert steps.has("flush .q/.plans/*, flush .q/.plans")
        steps.clear()
        with queue.adding({}):
            assert not steps
    assert steps.has("flush .q, flush .q/*") and not os.listdir(tmp_path / ".q/.plans")


def test_a_running_batch_holds_back_only_later_messages(tmp_path):
    queue = DurableQueue(
        zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path), "fsync": False}), "q"
    )
    queue.add("earlier")
    with queue.planning({"k": ["later"]}):
        queue.add("later")
        queue.settled_names()
        assert [entry.message for entry in map(queue.read, queue.names()) if entry] == ["earlier"]


def test_an_unflushed_first_message_still_flushes_the_directory_of_its_queue(tmp_path):
    with Disk(tmp_path) as disk:
        settings = zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path), "fsync": True})
        with DurableQueue(settings, "q").unflushed().adding("first"):
            pass
        assert disk.paths == ["."]
