"""Nothing changes a data directory that is read-only, or that has replaced the server's own."""

import contextlib
import os
import signal
import sys
import threading
import time

import pytest

import zs3
from support.boto import raw_client
from support.mounts import private_mounts
from support.processes import children
from support.servers import ACL, Server, wait_until
from support.stores import raises
from zs3_tools.extensions._queues.durable_queue import SharedState
from zs3_tools.extensions._usage.counts import counting_turn
from zs3_tools.program.arguments import make_settings, parse_arguments
from zs3_tools.program.data_directory import open_store, prepare_folder
from zs3_tools.server.storage.shared_directories import sweep_leftovers

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it cannot move an open directory")

CRASHED = f"temp-{0:016}"  # the name of a server's temporary files


def replace(folder):
    folder.rename(folder.with_name("unmounted"))
    folder.mkdir()


@pytest.fixture
def running(folder):
    """A server that runs no background jobs, and whose data directory has been replaced."""
    args = parse_arguments([f"--data-dir={folder}"])
    prepare_folder(args)
    with contextlib.closing(open_store(args)) as store:
        running = zs3.Service(store, make_settings(args))
        store.create_bucket("bucket")
        replace(folder)
        yield running


def test_each_request_is_ServiceUnavailable(folder):
    with zs3.start(data_dir=folder, bucket="photos") as server:
        replace(folder)
        (folder / "photos").mkdir()
        with contextlib.closing(raw_client(server)) as s3:
            responses = (
                s3.service(),
                s3.on_bucket("PUT"),
                s3.on_bucket("GET"),
                s3.put("k"),
                s3.delete("k"),
            )
        assert {response.error for response in responses} == {"ServiceUnavailable"}
    assert list(folder.rglob("*")) == [folder / "photos"]


def test_the_store_and_background_jobs_change_nothing(running, folder):
    store = running.store
    with raises("ServiceUnavailable"):
        list(store.scan_buckets("other", ""))
    for use in store.create_bucket, store.stat_bucket:
        with raises("ServiceUnavailable"):
            use("bucket")
    SharedState(running.settings, f"{folder}/.state").set(lost=1)
    with counting_turn(running, "bucket"):
        assert not os.listdir(folder)


def test_losses_that_workers_count_meanwhile_are_added_to_the_stored_count(running, folder):
    disk = folder.with_name("unmounted")
    (disk / ".state").write_text('{"lost": 5}')
    workers = [SharedState(running.settings, f"{folder}/.state") for _ in range(2)]
    for state in workers * 2:
        state.add("lost", 1)
    disk.replace(folder)
    assert [state.read() for state in workers] == [{"lost": 7}] * 2
    for state in workers:
        state.save_unsaved()
    assert [state.read() for state in workers] == [{"lost": 9}] * 2


def test_a_field_that_is_set_along_with_a_count_is_stored_later(running, folder):
    state = SharedState(running.settings, f"{folder}/.state")
    state.add("saved", 1, unknown_object="cat")
    folder.with_name("unmounted").replace(folder)
    state.save_unsaved()
    assert state.read() == {"saved": 1, "unknown_object": "cat"}


def test_leftovers_are_not_swept(running, folder, monkeypatch):
    def stop_after_one_sweep(seconds, sleep=time.sleep):
        if threading.current_thread() is tester:
            raise InterruptedError
        sleep(seconds)

    tester = threading.current_thread()
    leftovers = [folder / ".locks" / CRASHED, folder / ".tmp" / f"{CRASHED}-1"]
    for path in leftovers:
        path.parent.mkdir()
        path.touch()
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(time, "sleep", stop_after_one_sweep)
        sweep_leftovers(running)
    assert all(path.exists() for path in leftovers)
    zs3.delete_leftovers(str(folder))
    assert not any(path.exists() for path in leftovers)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_no_new_worker_starts(folder):
    with Server(ACL, "--workers=2", data=folder) as server:
        worker = children(server.process.pid)[0]
        replace(folder)
        os.kill(worker, signal.SIGKILL)
        server.wait_for_line("cannot start a worker")
        assert not os.listdir(folder)


# While the file `slow` exists, a new worker creates the file `forked` and waits for its removal.
SLOW_WORKERS = """
import time
def wait_after_fork():
    if os.path.exists({slow!r}):
        open({forked!r}, "x").close()
    while os.path.exists({forked!r}):
        time.sleep(0.01)
os.register_at_fork(after_in_child=wait_after_fork)
"""


@pytest.mark.slow
def test_a_worker_that_is_starting_does_not_serve_the_bare_mount_point(tmp_path):
    disk, data, slow, forked = (tmp_path / name for name in ("disk", "data", "slow", "forked"))
    disk.mkdir()
    data.mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "disk", disk)
        mounts.run("mount", "--bind", disk, data)
        prelude = mounts.prelude(SLOW_WORKERS.format(slow=str(slow), forked=str(forked)))
        with Server(ACL, "--workers=2", "--bucket=photos", data=data, prelude=prelude) as server:
            slow.touch()
            os.kill(children(server.process.pid)[0], signal.SIGKILL)
            wait_until(forked.exists)
            mounts.run("umount", "--lazy", data)
            slow.unlink()
            forked.unlink()
            server.wait_for_line("cannot start a worker")
            with contextlib.closing(server.client("photos")) as s3:
                assert s3.on_bucket("PUT").error == "ServiceUnavailable"
                mounts.run("mount", "--bind", disk, data)
                wait_until(lambda: len(children(server.process.pid)) == 2)
                s3.put("cat").ok()
        assert mounts.inside(disk / "photos/cat").exists() and not (data / "photos").exists()


def test_a_read_only_server_writes_no_values_or_queues(tmp_path):
    settings = zs3.Settings(
        {}, zs3.API, read_only=True, options={"data_dir": str(tmp_path), "fsync": False}
    )
    with pytest.raises(OSError, match="--read-only"):
        zs3.shared_value(settings, "value", str)
    with pytest.raises(OSError, match="--read-only"):
        zs3.Outbox(settings, "queue").make_directory()
    assert not os.listdir(tmp_path)
