"""Each change waits for the lock that makes it atomic, also against other processes."""

import argparse
import contextlib
import os
import queue
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

import zs3
from support.patches import patch_zs3
from support.stores import body_of, raises, stored
from zs3 import VersionName
from zs3_tools.commands._integrity.stored_files import ReadOnlyFiles, check_file
from zs3_tools.commands._restore.destination import Destination
from zs3_tools.extensions._queues.durable_queue import DurableQueue, SharedState
from zs3_tools.extensions._usage.counts import counting_turn
from zs3_tools.extensions._users import encryption
from zs3_tools.server.storage import clock
from zs3_tools.server.storage.parts_in_place import JoinedFile, JoiningStore

ANY = zs3.NO_CONDITION
UPLOAD = f"bucket/{'0' * 32}/00000"


def version(store):
    return store.versions.select("bucket", "k", "null")


def complete(store):
    record = store.stat_object(zs3.UPLOADS, UPLOAD)
    store.concatenate("bucket", [record], zs3.ObjectInfo("k", 0, record.etag, 0.0), ANY)


def upload_large_part(store):
    store.put_object(zs3.UPLOADS, UPLOAD[:-1] + "1", body_of(bytes(zs3.MIN_PART_BYTES)), {}, ANY)


def read_missing_version(store):
    """A writer may just have moved the version."""
    with raises("NoSuchVersion"):
        store.versions.select("bucket", "k", VersionName.of(1, "")).stat_object("bucket", "k")


def note_time(store):
    with pytest.MonkeyPatch.context() as patch:
        patch_zs3(patch, "CLOCK", type(clock.CLOCK)())
        zs3.note_time(store, zs3.unix_time(), zs3.uptime())


def verify(store):
    """Check a file that seems to differ from its metadata."""
    directory = ReadOnlyFiles(store.files.root)
    *_, file = directory.current_files("bucket")
    Path(file.path).write_bytes(b"edited")
    check_file(directory, file, lambda _: None)


def restore_marker(store):
    """A client has written the key since the restore found it empty."""
    destination = Destination(
        argparse.Namespace(data_dir=store.files.root, check=False, writes=True)
    )
    marker = zs3.Version("k", zs3.ObjectInfo("k", 0, "", 1.0), is_marker=True)
    with contextlib.closing(destination.store), pytest.raises(ValueError, match="a client wrote"):
        destination.add_marker("bucket", marker, None)


def prepare_batch(store):
    with store.deleting("bucket", [("k", "", zs3.NO_CONDITION)]):
        pass


def queue_state(store):
    root = store.files.root
    return SharedState(zs3.Settings({}, zs3.API, options={"data_dir": root}), f"{root}/.state")


LOCKS = {
    "queue": lambda store: zs3.flocked(queue_state(store).path),
    "key": lambda store: store.lock("bucket", "k"),
    "bucket": lambda store: store.files.lock("bucket"),
    "clock": lambda store: store.files.lock("clock"),
    "upload": lambda store: store.lock(zs3.UPLOADS, UPLOAD),
}
CHANGES = {
    "put": ("key", lambda store: stored(store, b"new")),
    "tag": ("key", lambda store: store.change("bucket", "k", zs3.TAGS, "a=b")),
    "delete": ("key", lambda store: store.delete_object("bucket", "k", ANY)),
    "tag a version": ("key", lambda store: version(store).change("bucket", "k", zs3.TAGS, "a=b")),
    "delete a version": ("key", lambda store: version(store).delete_object("bucket", "k", ANY)),
    "expire versions": ("key", lambda store: store.versions.prune("bucket", lambda _: set())),
    "delete versions in a batch": ("key", prepare_batch),
    "configure": ("bucket", lambda store: store.change("bucket", "", zs3.TAGS, "a=b")),
    "put an encoded key": ("bucket", lambda store: stored(store, b"new", "a//b")),
    "create a bucket": ("bucket", lambda store: store.create_bucket("other")),
    "delete a bucket": ("bucket", lambda store: store.delete_bucket("empty")),
    "note a removed bucket": ("bucket", lambda store: store.files.stamps.note_if_gone("bucket")),
    "complete an upload": ("upload", complete),
    "join parts": ("upload", upload_large_part),
    "miss a key": ("key", read_missing_version),
    "note the time": ("clock", note_time),
    "verify": ("key", verify),
    "restore a delete marker": ("key", restore_marker),
    "read a queue's state": ("queue", lambda store: queue_state(store).read()),
    "change a queue's state": ("queue", lambda store: queue_state(store).set(lost=1)),
}


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(JoiningStore(str(tmp_path))) as store:
        store.create_bucket("bucket")
        stored(store, b"old")
        yield store


@contextlib.contextmanager
def kept_waiting(store, lock, change):
    """Hold a lock during the block, and assert that a change waits for it. Yields its future."""
    events = queue.SimpleQueue()
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor() as pool, LOCKS[lock](store):
        patch_zs3(patch, "LOCK_WAITS", [lambda *_: events.put("waiting")])
        future = pool.submit(change, store)
        future.add_done_callback(lambda _: events.put("done"))
        assert events.get() == "waiting"
        yield future


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_waits_for_its_lock(store, name):
    store.create_bucket("empty")
    stored(store, b"hidden state", "encoded/")
    store.put_object(zs3.UPLOADS, UPLOAD, body_of(b""), {}, ANY)
    if "version" in name:
        store.versions.set_state("bucket", zs3.ENABLED)
        stored(store, b"current")
    with kept_waiting(store, *CHANGES[name]) as change:
        assert not change.done()
    change.result()


@pytest.mark.parametrize("name", ["put", "delete", "delete a version"])
def test_a_condition_is_checked_once_the_lock_is_held(store, tmp_path, name):
    condition = zs3.Condition(if_match=store.stat_object("bucket", "k").etag)
    changes = {
        "put": lambda store: store.put_object("bucket", "k", body_of(b"new"), {}, condition),
        "delete": lambda store: store.delete_object("bucket", "k", condition),
        "delete a version": lambda store: version(store).delete_object("bucket", "k", condition),
    }
    with kept_waiting(store, "key", changes[name]) as change:
        (tmp_path / "bucket/k").write_bytes(b"changed")
    with raises("PreconditionFailed"):
        change.result()
    assert (tmp_path / "bucket/k").read_bytes() == b"changed"
    assert not list(tmp_path.glob(".tmp/temp-*"))


def test_a_change_that_had_to_wait_holds_the_lock_afterward(store, tmp_path):
    def is_held(store):
        with LOCKS["bucket"](store):
            return zs3.is_locked(str(tmp_path), "bucket")

    with kept_waiting(store, "bucket", is_held) as change:
        pass
    assert change.result()


@pytest.mark.skipif(sys.platform == "win32", reason="it has no forks")
def test_a_lock_ends_even_if_a_forked_process_has_its_file_open(store, tmp_path):
    with contextlib.ExitStack() as inherited:
        with zs3.flocked(f"{tmp_path}/.locks/joined") as file:
            inherited.callback(os.close, os.dup(file.fileno()))
        assert zs3.is_locked(str(tmp_path), "joined") is False
        with contextlib.closing(JoinedFile(f"{tmp_path}/.locks", zs3.fcntl.LOCK_SH)) as joined:
            inherited.callback(os.close, os.dup(joined.file))
        assert zs3.is_locked(str(tmp_path), "joined") is False


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux joins parts in place")
def test_a_completion_that_copies_its_parts_keeps_a_shared_lock(store, tmp_path):
    """A failed attempt to get the exclusive lock releases the shared lock: see flock(2)."""

    def check_lock(_current):
        zs3.fcntl.flock(other.file, zs3.fcntl.LOCK_UN)
        with pytest.raises(BlockingIOError):
            zs3.flocked(str(joined), zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB)
        checks.append(True)

    checks = []
    store.put_object(zs3.UPLOADS, UPLOAD, body_of(b""), {}, ANY)
    upload_large_part(store)
    parts = list(store.scan(zs3.UPLOADS, "", "", ""))
    [joined] = tmp_path.rglob("joined")
    info = zs3.ObjectInfo("k", zs3.MIN_PART_BYTES, parts[1].etag, 0.0)
    with contextlib.closing(JoinedFile(str(joined.parent), zs3.fcntl.LOCK_SH)) as other:
        store.concatenate("bucket", parts, info, zs3.Condition(guards=(check_lock,)))
    assert checks


def test_other_processes_see_that_a_queue_has_a_sender(tmp_path):
    settings = zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path), "fsync": False})
    first, second = DurableQueue(settings, "q"), DurableQueue(settings, "q")
    assert not second.has_sender()
    first.wait_to_become_sender("test")
    assert second.has_sender()


def test_a_store_locks_the_name_of_its_temporary_files(store, tmp_path):
    assert zs3.is_locked(str(tmp_path), store.token)


def test_an_outbox_sends_under_its_lock(tmp_path):
    def send():
        zs3.flocked(f"{tmp_path}/.q.lock", zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB).close()
        pytest.fail("the lock is free")

    settings = zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path), "fsync": False})
    with pytest.raises(BlockingIOError):
        zs3.Outbox(settings, "q").keep_sending(send)


def test_only_one_argon2_key_takes_memory_at_a_time(monkeypatch):
    pytest.importorskip("cryptography")
    held = []
    hasher = Mock(derive=lambda _: held.append(encryption.DERIVING.locked()) or bytes(32))
    monkeypatch.setattr(encryption, "Argon2id", lambda **_: hasher)
    encryption.new_cipher("secret", b"salt", encryption.ARGON2_AES)
    assert held == [True]


def test_one_thread_at_a_time_counts_a_bucket(store, tmp_path):
    service = zs3.Service(store, zs3.Settings({}, zs3.API, options={"data_dir": str(tmp_path)}))
    with counting_turn(service, "bucket") as first, counting_turn(service, "bucket") as second:
        assert first and not second
