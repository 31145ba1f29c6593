"""Servers that share a directory on a network file system: what they detect and leave alone."""

import contextlib
import errno
import functools
import itertools
import json
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zs3
from support.client import signed_put
from support.mirror_site import serve
from support.patches import patch_zs3
from support.servers import ACL, CHANGED, Program, Server, program, wait_until, with_mounts
from support.stores import stored
from zs3_tools.server.storage import listing_caches, shared_directories
from zs3_tools.server.storage.mounts import MountTable
from zs3_tools.server.storage.shared_directories import mount_problems, poll_lock_on_nfs
from zs3_tools.server.storage.store import ServerStore

NFS = "rw,vers={},rsize=262144,namlen=255,{}hard,proto=tcp,sec=sys,local_lock={},addr=10.0.0.1"
UNCACHED = "acregmin=0,acregmax=0,acdirmin=0,acdirmax=0,"
GLUSTER = "fd = 9\nentry_timeout = {0}.000000\nattribute_timeout = {0}.000000\ninit_recvd = 1\n"
JUICE = '"AttrTimeout": 0,\n "DirEntryTimeout": {},\n "NegEntryTimeout": 0,\n "EntryTimeout": 0,'
NFS_MOUNT = "nfs4", "/mnt", NFS.format(4.2, UNCACHED, "none")
ON_MOUNT = """
patch_names(find_mount=lambda folder: {0!r})
from zs3_tools.server.storage import shared_directories as module
module.mount_point_of = lambda folder: {0[1]!r}
"""
ON_NFS = ON_MOUNT.format(NFS_MOUNT)
# A machine whose file locks work locally, but are invisible to other machines.
OWN_LOCKS = """
import fcntl
flock = fcntl.flock
def own_flock(file, operation):
    if "temp-" not in os.readlink(f"/proc/self/fd/{file.fileno()}"):
        flock(file, operation)
fcntl.flock = own_flock
patch_names(MEET_SECONDS=0.05)
"""
linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")


@pytest.mark.parametrize(
    ("kind", "options", "files", "missing"),
    [
        ("ext4", "rw", {}, []),
        ("nfs4", NFS.format(4.2, UNCACHED, "none"), {}, []),
        ("nfs4", NFS.format(4.2, "", "none"), {}, ["is not mounted with actimeo=0"]),
        ("nfs4", NFS.format(4.2, UNCACHED.replace("0", "1"), "none"), {}, ["actimeo=0"]),
        ("nfs", NFS.format(3, "", "flock"), {}, ["actimeo=0", "local_lock=none"]),
        ("fuse.glusterfs", "rw", {".meta/root/private": GLUSTER.format(0)}, []),
        ("fuse.glusterfs", "rw", {".meta/root/private": GLUSTER.format(1)}, ["--entry-timeout=0"]),
        ("fuse.juicefs", "rw", {".config": JUICE.format(0)}, []),
        ("fuse.juicefs", "rw", {".config": JUICE.format(10**9)}, ["--dir-entry-cache=0"]),
        ("fuse.juicefs", "rw", {}, ["may not be mounted with --attr-cache=0"]),
    ],
)
def test_missing_options_of_a_mount_are_named(kind, options, files, missing, tmp_path, monkeypatch):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    patch_zs3(monkeypatch, "find_mount", lambda folder: (kind, str(tmp_path), options))
    monkeypatch.setattr(shared_directories, "mount_point_of", lambda folder: str(tmp_path))
    zs3.make_own_folders(str(tmp_path / "data"))
    found = list(mount_problems(str(tmp_path / "data")))
    assert len(found) == len(missing) and all(map(str.__contains__, found, missing)), found


@linux
@pytest.mark.parametrize("is_subdirectory", [False, True])
def test_only_the_root_of_a_mount_is_expected_to_show_its_options(folder, is_subdirectory):
    source = ["--bind", str(folder)] if is_subdirectory else ["--types=tmpfs", "volume"]
    change = ON_MOUNT.format(("fuse.glusterfs", str(folder), ""))
    folder.mkdir(exist_ok=True)
    prelude = with_mounts([*source, str(folder)], change=change)
    with Server(ACL, data=folder, prelude=prelude) as server:
        server.stop()
    assert any("do not share" in line for line in server.lines) != is_subdirectory


@linux
@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "DELETE"])
@pytest.mark.parametrize("is_anonymous", [False, True])
def test_a_dead_mount_closes_connections_so_that_clients_reach_another_server(
    folder, monkeypatch, method, is_anonymous
):
    """The mount dies before each of a request's system calls in turn."""

    def dying(call, calls):
        def call_or_fail(*arguments, **options):
            if next(calls) >= 0:
                raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
            return call(*arguments, **options)

        return call_or_fail

    with contextlib.ExitStack() as stack:
        _, s3 = serve(stack, folder, bucket="photos")
        public = {"Effect": "Allow", "Principal": "*", "Action": "s3:*"}
        policy = {"Statement": [public | {"Resource": "arn:aws:s3:::photos/*"}]}
        s3.on_bucket("PUT", query="policy", body=json.dumps(policy).encode()).ok()
        for good_calls in itertools.count():
            assert "connection" not in s3.put("cat", b"meow").ok().headers
            calls = itertools.count(-good_calls)
            with monkeypatch.context() as patched:
                for name in ("open", "stat", "rename", "replace", "unlink"):
                    patched.setattr(os, name, dying(getattr(os, name), calls))
                response = (s3.unsigned if is_anonymous else s3.request)(method, "/photos/cat")
            if response.status < 300:
                break
            assert (response.status, response.headers.get("connection")) == (503, "close")
    assert good_calls


def test_a_dead_mount_also_closes_the_connection_if_the_store_converts_its_error(
    folder, monkeypatch
):
    def fail(*_):  # as a cluster's store does
        raise zs3.S3Error("SlowDown") from OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))

    with contextlib.ExitStack() as stack:
        _, s3 = serve(stack, folder, bucket="photos")
        monkeypatch.setattr(zs3.FileStore, "stat_object", fail)
        response = s3.request("HEAD", "/photos/cat")
        assert (response.status, response.headers.get("connection")) == (503, "close")


@linux
def test_find_mount_returns_the_mount_of_a_directory(tmp_path):
    assert zs3.find_mount("/proc/self")[:2] == ("proc", "/proc")
    assert zs3.find_mount(str(tmp_path / "missing")) == ("", "", "")


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        (ON_NFS.replace(UNCACHED, ""), "/mnt (nfs4) is not mounted with actimeo=0"),
        ("zs3.fcntl.flock = lambda *_: None", "file locks do not work on it"),
        (ON_NFS, ""),
        ("", ""),
    ],
)
def test_the_server_warns_at_startup_if_its_directory_cannot_be_shared(folder, change, warning):
    with Server(ACL, data=folder, prelude=CHANGED.format(change)) as server:
        server.stop()
    assert [line for line in server.lines if "WARNING" in line] == [
        f"WARNING: do not share the data directory with another server: {warning}"
    ] * bool(warning)


@linux
@pytest.mark.parametrize("change", [ON_NFS + OWN_LOCKS, "zs3.fcntl.flock = lambda *_: None"])
def test_an_upload_survives_the_start_of_a_server_that_cannot_see_its_lock(folder, change):
    with Server(ACL, "--bucket=bucket", data=folder) as first:
        s3 = first.client("bucket")
        with s3.connect() as slow:
            slow.send(signed_put(s3, "slow", 2_000_000) + bytes(1_500_000))
            wait_until(lambda: any((folder / ".tmp").iterdir()))
            sweep = f"{change}\nzs3.delete_leftovers({str(folder)!r})"
            with Server(ACL, data=folder, prelude=CHANGED.format(sweep)):
                slow.send(bytes(500_000))
                slow.answer().ok()
        s3.close()


@linux
def test_a_copy_of_a_running_server_reports_no_crash(folder, tmp_path, caplog):
    with contextlib.closing(ServerStore(str(folder))):
        copy = shutil.copytree(folder, tmp_path / "copy")
    assert zs3.server_names(str(copy))
    with caplog.at_level("INFO", "zs3"):
        zs3.delete_leftovers(str(copy))
    assert not zs3.server_names(str(copy)) and not caplog.text


def test_on_a_network_file_system_leftovers_are_deleted_by_their_age(folder, monkeypatch):
    patch_zs3(monkeypatch, "find_mount", lambda folder: ("nfs4", "/mnt", ""))
    zs3.make_own_folders(str(folder))
    paths = [folder / f".locks/temp-{'0' * 16}", folder / f".tmp/temp-{'0' * 16}-1"]
    for path in paths:
        path.touch()
    now = time.time()
    for later, is_kept in ((zs3.TEMP_SECONDS - 60, True), (zs3.TEMP_SECONDS + 60, False)):
        monkeypatch.setattr(time, "time_ns", lambda later=later: int((now + later) * 1e9))
        zs3.delete_leftovers(str(folder))
        assert [path.exists() for path in paths] == [is_kept] * 2


@linux
def test_servers_warn_if_they_cannot_see_each_others_file_locks(folder):
    """The first two servers see each other's locks, and a crashed server's lock causes no
    warning."""
    right = CHANGED.format(f"{ON_NFS}\npatch_names(MEET_SECONDS=0.05)")
    with Server(ACL, data=folder, prelude=right) as first:
        with Server(ACL, data=folder, prelude=right) as second:
            second.kill()
        time.sleep(0.5)
        assert not any("WARNING" in line for line in first.lines + second.lines)
        with Server(ACL, data=folder, prelude=CHANGED.format(ON_NFS + OWN_LOCKS)):
            first.wait_for_line("another server is using .*, but its file locks are not visible")


@pytest.mark.parametrize(
    ("kind", "conflict", "blocks"),
    [
        ("nfs", errno.EAGAIN, False),
        ("nfs4", errno.EAGAIN, False),
        ("ext4", errno.EAGAIN, True),
        ("cifs", errno.EACCES, True),
    ],
)
def test_a_write_waits_for_a_locked_key_and_only_on_nfs_does_it_poll(
    folder, monkeypatch, kind, conflict, blocks
):
    """On NFS, a blocking call can sleep for 30 seconds after the lock has become free."""
    flock = zs3.fcntl.flock
    waits = []  # for each call that found the file locked, whether that call blocks

    def recording_flock(file, operation):
        try:
            flock(file, operation | zs3.fcntl.LOCK_NB)
        except BlockingIOError:
            waits.append(not operation & zs3.fcntl.LOCK_NB)
            if operation & zs3.fcntl.LOCK_NB:
                raise OSError(conflict, os.strerror(conflict)) from None
            flock(file, operation)

    monkeypatch.setattr(shared_directories, "is_nfs", lambda device: kind.startswith("nfs"))
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    monkeypatch.setattr(zs3.fcntl, "flock", recording_flock)
    with ThreadPoolExecutor(1) as pool:
        with store.lock("bucket", "k"):
            write = pool.submit(stored, store, b"new")
            wait_until(lambda: any(waits) or len(waits) > 3)
            assert not (folder / "bucket/k").exists()
        write.result()
    assert (folder / "bucket/k").read_bytes() == b"new"
    assert any(waits) == blocks


@pytest.mark.parametrize(("kind", "polls"), [("nfs4", True), ("ext4", False), ("", False)])
def test_waiting_for_locks_reads_the_mount_table_until_one_read_succeeds(
    tmp_path, monkeypatch, kind, polls
):
    reads = []

    def read_mount_table():
        reads.append(True)
        device = tmp_path.stat().st_dev
        mount = zs3.Mount("/mnt", kind, device=f"{os.major(device)}:{os.minor(device)}")
        return MountTable({"/mnt": mount} if len(reads) > 1 else {}, set(), [])

    monkeypatch.setattr(shared_directories, "mount_table", read_mount_table)
    uncached = shared_directories.is_nfs.__wrapped__
    monkeypatch.setattr(shared_directories, "is_nfs", functools.cache(uncached))
    with open(tmp_path / "lock", "wb", buffering=0) as file:
        results = [poll_lock_on_nfs(file, zs3.fcntl.LOCK_EX) for _ in range(4)]
    assert results == [False, polls, polls, polls]
    assert len(reads) == 2


def test_the_root_of_glusterfs_is_rejected_as_a_data_directory(folder: Path):
    (folder / ".meta/graphs/active").mkdir(parents=True)
    with pytest.raises(OSError, match="use a subdirectory"):
        zs3.start(data_dir=folder)


@pytest.mark.parametrize(("kind", "is_linked"), [("ext4", True), ("fuse.ceph-fuse", False)])
def test_noncurrent_versions_are_copied_where_hard_links_are_unreliable(
    folder, monkeypatch, kind, is_linked
):
    patch_zs3(monkeypatch, "find_mount", lambda folder: (kind, "/mnt", ""))
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"old")
    with open(folder / "bucket/k") as first:
        stored(store, b"new")
        (saved,) = (path for path in (folder / ".versions").rglob("*") if path.is_file())
        assert os.path.samestat(os.fstat(first.fileno()), saved.stat()) == is_linked
    assert saved.read_bytes() == b"old"


def test_versions_restored_from_a_backup_are_noticed_after_a_second(folder, monkeypatch):
    store, later = ServerStore(str(folder)), time.monotonic() + 2
    store.create_bucket("bucket")
    assert store.versions.state("bucket") == ""
    (folder / ".versions/bucket").mkdir(parents=True)
    monkeypatch.setattr(time, "monotonic", lambda: later)
    assert store.versions.state("bucket") == zs3.ENABLED


def test_a_directory_that_another_machine_removes_during_a_listing_is_empty(tmp_path, monkeypatch):
    def stale(path):
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    with monkeypatch.context() as patched:
        patched.setattr(os, "scandir", stale)
        assert list(zs3.read_names(f"{tmp_path}/removed/")) == []
        with pytest.raises(OSError, match="Stale"):
            list(zs3.read_names(f"{tmp_path}/"))


def test_a_clock_that_is_ahead_hides_no_object_from_a_listing(folder, monkeypatch):
    """JuiceFS does not change the date of a directory twice within 100 ms."""
    store, now, stat = ServerStore(str(folder)), time.time(), os.stat
    store.create_bucket("bucket")
    bucket, status = f"{folder}/bucket/", os.stat(folder / "bucket")
    monkeypatch.setattr(time, "time_ns", lambda: int((now + zs3.MAX_SKEW_SECONDS) * 1e9))
    monkeypatch.setattr(os, "stat", lambda path, **more: status if path == bucket else stat(path))
    for keys in (["a"], ["a", "b"]):
        (folder / "bucket" / keys[-1]).touch()
        assert [info.key for info in store.scan("bucket", "", "", "")] == keys


def test_a_directory_is_cached_only_after_it_has_been_unchanged_for_a_while(folder, monkeypatch):
    store, began, read, reads = ServerStore(str(folder)), time.monotonic(), zs3.read_names, []
    store.create_bucket("bucket")
    patch_zs3(monkeypatch, "read_names", lambda path: reads.append(path) or read(path))
    for later, is_read in ((0, True), (-0.1, True), (0.1, True), (0.2, False)):
        moment = began + (later and listing_caches.RACY_SECONDS + later)
        monkeypatch.setattr(time, "monotonic", lambda moment=moment: moment)
        reads.clear()
        assert not list(store.scan("bucket", "", "", "")) and bool(reads) == is_read


@linux
@pytest.mark.parametrize("is_safe", [False, True])
def test_a_second_server_starts_only_on_a_safe_mount(folder, is_safe):
    prelude = CHANGED.format(ON_NFS if is_safe else ON_NFS.replace(UNCACHED, ""))
    with Server(ACL, data=folder, prelude=prelude), Program() as second:
        second.launch([*program(prelude), ACL, "--port=0", f"--data-dir={folder}"], {})
        line = second.wait_for_line("http://|cannot use")
    assert ("another server is using it, but /mnt (nfs4) is not mounted" in line) != is_safe
