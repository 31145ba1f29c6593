"""Each change waits for the lock that makes it atomic, also against other processes."""

import contextlib
import os
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

import zs3
from support.stores import body_of, raises, stored

ANY = zs3.NO_CONDITION
UPLOAD = f"bucket/{'0' * 32}/00000"


def version(store):
    return store.versions.select("bucket", "k", "null")


def complete(store):
    record = store.stat_object(zs3.UPLOADS, UPLOAD)
    store.concatenate("bucket", [record], zs3.ObjectInfo("k", 0, record.etag, 0.0), ANY)


def miss_once(store):
    """Read a version that a writer has just moved."""
    zs3._read_key(store, ("bucket", "k"), Mock(side_effect=[zs3.S3Error("NoSuchVersion"), None]))


def note_time(store):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zs3, "CLOCK", type(zs3.CLOCK)())
        zs3.note_time(store, zs3.unix_time(), zs3.uptime())


def note_disk(store):
    zs3.BucketDisks(store.files)._remember("other", zs3.KnownDisk())


LOCKS = {
    "key": lambda store: store.lock("bucket", "k"),
    "bucket": lambda store: store.files.lock("bucket"),
    "clock": lambda store: store.files.lock("clock"),
    "disks": lambda store: store.files.lock("disks"),
    "upload": lambda store: store.lock(zs3.UPLOADS, UPLOAD),
}
CHANGES = {
    "put": ("key", lambda store: stored(store, b"new")),
    "tag": ("key", lambda store: store.change("bucket", "k", zs3.TAGS, "a=b")),
    "delete": ("key", lambda store: store.delete_object("bucket", "k", ANY)),
    "tag a version": ("key", lambda store: version(store).change("bucket", "k", zs3.TAGS, "a=b")),
    "delete a version": ("key", lambda store: version(store).delete_object("bucket", "k", ANY)),
    "expire versions": ("key", lambda store: store.versions.prune("bucket", lambda _: set())),
    "configure": ("bucket", lambda store: store.change("bucket", "", zs3.TAGS, "a=b")),
    "put an encoded key": ("bucket", lambda store: stored(store, b"new", "a//b")),
    "create a bucket": ("bucket", lambda store: store.create_bucket("other")),
    "delete a bucket": ("bucket", lambda store: store.delete_bucket("empty")),
    "note a removed bucket": ("bucket", lambda store: store.files.note_if_gone("bucket")),
    "complete an upload": ("upload", complete),
    "join parts": ("upload", lambda store: store._create_joined(UPLOAD, 1)),
    "miss a key": ("key", miss_once),
    "note the time": ("clock", note_time),
    "note a disk": ("disks", note_disk),
}


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(zs3.JoiningStore(str(tmp_path))) as store:
        store.create_bucket("bucket")
        stored(store, b"old")
        yield store


@contextlib.contextmanager
def kept_waiting(store, lock, change):
    """Hold a lock during the block, and assert that a change waits for it. Yields its future."""
    events = queue.SimpleQueue()
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor() as pool, LOCKS[lock](store):
        patch.setattr(zs3, "LOCK_WAITS", [lambda *_: events.put("waiting")])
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
        with contextlib.closing(zs3.JoinedFile(f"{tmp_path}/.locks", zs3.fcntl.LOCK_SH)) as joined:
            inherited.callback(os.close, os.dup(joined.file))
        assert zs3.is_locked(str(tmp_path), "joined") is False


def test_messages_wait_in_memory_under_a_lock(tmp_path):
    options = {"data_dir": str(tmp_path), "fsync": False}
    outbox, held = zs3.Outbox(zs3.Settings({}, options=options), "q"), []
    outbox.waiting_lock = threading.Lock()
    outbox.new_name = outbox.save = lambda *_: held.append(outbox.waiting_lock.locked())
    outbox.add({})
    assert held == [True, True]


def test_a_lost_data_directory_is_examined_under_a_lock(tmp_path):
    directory = Mock(path=tmp_path / "missing", _lock=threading.Lock(), _is_lost=False)
    directory._is_usable = directory._lock.locked
    zs3.DataDirectory.check(directory)
    assert not directory._is_lost


def test_log_lines_are_written_under_a_lock():
    log, held = zs3.LogFile(), []
    log._write_held = lambda: held.append(log._lock.locked())
    log.write("line\n")
    log.flush()
    assert held == [True, True]


@pytest.mark.skipif(sys.platform == "win32", reason="it does not join parts in place")
def test_a_completion_that_copies_its_parts_keeps_a_shared_lock(store, tmp_path, monkeypatch):
    """A failed attempt to get the exclusive lock releases the shared lock: see flock(2)."""
    (tmp_path / ".locks/joined").touch()
    store._directory_of = lambda _: f"{tmp_path}/.locks"
    store._verify_slot = Mock()
    store._has_exclusive_lock = lambda joined: zs3.fcntl.flock(joined.file, zs3.fcntl.LOCK_UN)
    monkeypatch.setattr(zs3, "slot_of", Mock())
    monkeypatch.setattr(zs3.FileStore, "concatenate", lambda *_: zs3.is_locked(tmp_path, "joined"))
    assert store.concatenate("bucket", [Mock()], Mock(), ANY) is True


@pytest.mark.parametrize(("method", "argument"), [("advance", 1), ("reset", "*"), ("call", "name")])
def test_calls_to_an_embedded_server_take_turns(monkeypatch, method, argument):
    server, held = Mock(_lock=threading.Lock(), _is_node=False, _methods={"name"}), []
    setattr(server._server, method, lambda _: held.append(server._lock.locked()) or 0)
    monkeypatch.setattr(zs3, "RUNNING", {server})
    getattr(zs3.RunningServer, method)(server, argument)
    assert held == [True]
