"""When a standalone server flushes, and what happens if a flush fails, blocks or is unsupported."""

import contextlib
import errno
import itertools
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.flushes import Disk, is_success
from support.mirrors import EXPIRED
from support.patches import patch_zs3
from support.servers import ACL, CHANGED, Server, run_zs3, wait_until
from support.versions import id_of, set_versioning, versions
from support.writes import LARGE_PART, WRITES, configure
from zs3_tools.server.storage import flushes as storage_flushes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def disk(folder):
    with Disk(folder) as disk:
        yield disk


@pytest.mark.parametrize("part", [b"small", LARGE_PART], ids=["copied", "in place"])
def test_an_upload_of_eight_parts_takes_at_most_24_flushes(disk, part):
    disk.start(fsync=True, bucket="bucket", min_part_size=1)
    s3 = disk.client("bucket")
    assert 8 < len(disk.flushes_of(lambda: s3.multipart("k", [part] * 8))) <= 24


def test_a_new_directory_stays_new_while_others_with_its_hash_are_flushed(disk, monkeypatch):
    def upload_during_first_flush(path):
        if path == "bucket":
            disk.on_flush = lambda path: None
            disk.client("other").put("folder/k").ok()
            flushes.extend(disk.flushes_of(lambda: disk.client("bucket").put("new/second")))

    flushes = []
    disk.start(fsync=True, bucket="bucket,other")
    with monkeypatch.context() as patch:
        patch.setattr(storage_flushes, "hash", lambda path: 0)
        disk.on_flush = upload_during_first_flush
        disk.client("bucket").put("new/first").ok()
        assert "bucket" in flushes
        assert "bucket" not in disk.flushes_of(lambda: disk.client("bucket").put("new/third"))


def test_no_directory_counts_as_new_after_a_batch_or_a_failed_mkdir(disk, folder):
    disk.start(fsync=True, bucket="bucket")
    s3 = disk.client("bucket")
    (folder / "bucket/dangling").symlink_to("nowhere")
    s3.put("dangling/a/k").ok()
    set_versioning(s3, "Enabled")
    s3.put("a/b/k").ok()
    disk.server.client().delete_objects(Bucket="bucket", Delete={"Objects": [{"Key": "a/b/k"}]})
    assert not any(storage_flushes.NEW_DIRECTORIES)


def test_only_the_keys_of_a_running_batch_get_further_flushes(disk):
    def count_flushes(key):
        return len(disk.flushes_of(lambda: disk.client("bucket").put(key)))

    def upload_during_batch(_path):
        disk.on_flush = lambda path: None
        counts.extend(map(count_flushes, ["a/other", "k"]))

    counts = []
    disk.start(fsync=True, bucket="bucket")
    count_flushes("a/other")  # creates the directory
    usual = count_flushes("k")
    disk.on_flush = upload_during_batch
    disk.client("bucket").delete_objects(["k"]).ok()
    assert counts[0] == count_flushes("k") == usual < counts[1]


# --- Failed flushes ---


@pytest.mark.slow
@pytest.mark.parametrize("name", WRITES)
def test_a_write_fails_if_any_of_its_flushes_fails(disk, name):
    disk.start(fsync=True)
    for number in itertools.count(1):
        write = WRITES[name](disk.client())
        response = disk.with_failure(write, number)
        if len(disk.paths) < number:
            break
        assert not is_success(response), disk.paths
        failed = disk.paths[number - 1]
        disk.paths = []
        # A retry must not rely on what was not flushed. It is harmless if an ended upload returns.
        if is_success(write()) and ("part" in name or not failed.startswith(".uploads/")):
            assert disk.paths, failed
            assert failed in disk.paths or not (disk.data / failed).is_dir(), failed
    assert number > 1 and is_success(response)


def test_a_file_that_was_not_flushed_does_not_replace_the_object(disk):
    disk.start(fsync=True)
    s3 = disk.client()
    assert disk.with_failure(WRITES["overwrite"](s3), 1).error == "InternalError"
    assert s3.get("k").ok().body == b"old"


@pytest.mark.parametrize("is_failing", [False, True])
def test_requests_share_the_flush_of_a_directory_and_its_failure(disk, is_failing):
    disk.start(fsync=True, bucket="bucket")
    keys = "abcdefgh"

    def let_requests_pile_up(path):
        if path == "bucket":
            wait_until(lambda: len(os.listdir(disk.data / path)) == len(keys))
            if is_failing:
                raise OSError(errno.EIO, os.strerror(errno.EIO))

    disk.on_flush = let_requests_pile_up
    with ThreadPoolExecutor(len(keys)) as pool:
        statuses = {*pool.map(lambda key: disk.client("bucket").put(key).status, keys)}
    assert statuses == {500 if is_failing else 200}
    assert disk.paths.count("bucket") < len(keys)
    disk.on_flush = lambda path: None
    disk.client("bucket").put("later").ok()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "condition"),
    [
        (errno.EINVAL, "os.path.isdir(file)"),
        (errno.EBADF, "os.path.isdir(file)"),
        (errno.ENOSYS, "True"),
    ],
)
@pytest.mark.heavy_after_first
def test_an_unsupported_flush_gives_one_warning(folder, code, condition):
    change = f"""
def fsync(file):
    if {condition}:
        raise OSError({code}, "not supported")
os.fsync = fsync"""
    flags = ACL, "--fsync", "--workers=2", "--extension=object-lock"
    with Server(*flags, data=folder, prelude=CHANGED.format(change)) as server:
        for number, prepare in enumerate(WRITES.values()):
            with contextlib.closing(server.client(f"bucket-{number}")) as s3:
                assert is_success(prepare(s3)())
    assert sum("fsync" in line for line in server.lines) == 1, server.lines


# --- Slow flushes ---


@pytest.mark.parametrize(
    "name",
    [
        "overwrite a version",
        "put a legal hold",
        "delete a noncurrent version",
        "delete the current version",
        "add a delete marker",
    ],
)
def test_reads_do_not_wait_for_any_flush_of_a_write(disk, name):
    disk.start(fsync=True)
    writer = disk.client()
    reader = disk.client(writer.bucket)
    write = WRITES[name](writer)
    version = {"versionId": versions(reader)[1].id}
    finished = []

    def read_meanwhile(path):
        assert reader.get("k", version).ok().body == b"2"
        reader.head("k", version).ok()
        reader.list()
        reader.service().ok()
        current = reader.get("k")
        assert current.status == 200 or current.headers["x-amz-delete-marker"] == "true"
        reader.get("k", version | {"tagging": ""}).ok()
        assert version["versionId"] in [row.id for row in versions(reader)]
        finished.append(path)

    disk.on_flush = read_meanwhile
    assert disk.flushes_of(write) == finished != []


# --- With --no-fsync ---


@pytest.mark.parametrize("name", ["put", "delete", "overwrite a version", "complete in place"])
def test_a_test_server_does_not_flush_objects(disk, name):
    disk.start()
    assert disk.flushes_of(WRITES[name](disk.client())) == []


@pytest.mark.parametrize(
    "name", ["put a policy", "enable versioning", "create a bucket with Object Lock"]
)
def test_a_configuration_is_always_flushed(disk, name):
    disk.start(no_fsync=True)
    paths = disk.flushes_of(WRITES[name](disk.client("bucket")))
    assert ".meta/bucket" in paths[paths.index(".meta/bucket/created.new") :]
    assert not is_success(disk.with_failure(WRITES[name](disk.client()), 1))


@pytest.mark.parametrize("name", ["copy", "complete by copying"])
def test_a_copy_is_always_flushed_because_its_source_may_be_deleted_next(disk, name):
    disk.start(no_fsync=True)
    assert disk.flushes_of(WRITES[name](disk.client()))[0].startswith(".tmp/")
    assert not is_success(disk.with_failure(WRITES[name](disk.client()), 1))


def test_a_version_that_has_to_be_copied_is_always_flushed_before_it_is_replaced(disk, tmp_path):
    disk.start(no_fsync=True, bucket="bucket")
    s3 = disk.client("bucket")
    set_versioning(s3, "Enabled")
    version = id_of(s3.put("k", b"old"))
    os.link(disk.data / "bucket/k", tmp_path / "snapshot")
    seen = []
    disk.on_flush = lambda path: seen.append((disk.data / "bucket/k").read_bytes())
    paths = disk.flushes_of(lambda: s3.put("k", b"new"))
    assert paths[0].startswith(".tmp/") and (disk.data / paths[-1] / version).exists()
    assert {*seen} == {b"old"}


def test_the_lifecycle_sweep_leaves_the_configuration_file_alone(disk):
    disk.start(bucket="bucket")
    s3 = disk.client("bucket")
    s3.put("k").ok()
    configure(s3, "lifecycle", EXPIRED).ok()
    path = disk.data / ".meta/bucket/created"
    before = path.read_bytes(), path.stat().st_ctime_ns
    disk.server.advance(days=2)
    assert s3.keys() == []
    assert (path.read_bytes(), path.stat().st_ctime_ns) == before


# --- Options ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "variable", "is_on"),
    [([], "", True), ([], "0", False), (["--no-fsync"], "1", False), (["--fsync"], "0", True)],
)
def test_the_banner_and_the_status_say_if_flushing_is_off(folder, flags, variable, is_on):
    change = """
os.environ["ZS3_FSYNC"] or os.environ.pop("ZS3_FSYNC")
os.fsync = lambda file: print(os.readlink(f"/proc/self/fd/{file}"), file=sys.stderr)"""
    options = {"prelude": CHANGED.format(change), "environment": {"ZS3_FSYNC": variable}}
    with Server(ACL, "--bucket=bucket", *flags, data=folder, **options) as server:
        with contextlib.closing(server.client("bucket")) as s3:
            s3.put("k").ok()
        status = run_zs3("status", ACL, f"--port={server.port}")
    assert (str(folder / "bucket") in server.lines) == is_on
    assert any("--no-fsync" in line for line in server.lines) != is_on
    assert status.returncode == 0 and ("--no-fsync" in status.stdout) != is_on


def test_fsync_together_with_no_fsync_is_rejected(folder):
    result = run_zs3("--fsync", "--no-fsync", "--port=0", f"--data-dir={folder}")
    assert result.returncode == 2 and "--no-fsync" in result.stderr
    assert not folder.exists()


def test_a_copy_from_another_disk_is_flushed_before_it_gets_its_name(disk, monkeypatch):
    patch_zs3(monkeypatch, "is_on_other_disk", lambda *_: True)
    disk.start(fsync=True)
    flushed = disk.flushes_of(WRITES["put an encoded key"](disk.client()))
    assert any(path.startswith(".tmp/temp-") for path in flushed)
