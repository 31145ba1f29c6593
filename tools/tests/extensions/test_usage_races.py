"""tools/extensions/usage.py: counts of buckets that change meanwhile."""

import contextlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import freezegun
import pytest

import zs3
from support.boto import raw_client
from support.loop_disks import loop_disk
from support.servers import ACL, CHANGED, Server, wait_until
from support.usage import NO_REST, PATIENT_UPLOADS, stored_count
from support.versions import id_of, set_versioning

OPTIONS = ACL, "--extension=usage", "--workers=1"

# Calls change(path) once, when the server has begun to read the bucket's directory.
DURING_READ = """
import contextlib, itertools
def scandir(path=".", real=os.scandir, done=[]):
    entries = real(path)
    if done or not str(path).endswith("/data/photos/"):
        return entries
    done.append(True)
    first = next(entries)
    change(path)
    return contextlib.nullcontext(itertools.chain([first], entries))
os.scandir = scandir
"""
REPLACE_ALL = """
def change(path):
    for name in os.listdir(path):
        open(f"{path}new", "w").close()
        os.rename(f"{path}new", path + name)
"""
# btrfs returns a name again if its file is replaced during the reading.
REPEAT_NAMES = """
import contextlib
def scandir(path=".", real=os.scandir):
    if not str(path).endswith("/data/photos/"):
        return real(path)
    return contextlib.nullcontext(list(real(path)) * 2)
os.scandir = scandir
"""
# Only the count's own calls fail, because the store's check of the disk would absorb the error.
GO_STALE = """
import errno
def stat(path, real=os.stat, **options):
    if sys._getframe(1).f_globals["__name__"].endswith(".uncached_listings"):
        zs3.LOG.warning("the handle is stale")
        raise OSError(errno.ESTALE, "Stale file handle")
    return real(path, **options)
os.stat = stat
"""
# The count waits at the object "last" until the test deletes the file "paused".
PAUSE = """
import time
def pause(event, details, done=[]):
    if event == "os.getxattr" and str(details[0]).endswith("/photos/last") and not done:
        done.append(True)
        path = details[0].replace("data/photos/last", "paused")
        open(path, "w").close()
        while os.path.exists(path):
            time.sleep(0.01)
sys.addaudithook(pause)
"""


def add_files(data, count):
    (data / "photos").mkdir(parents=True)
    for number in range(count):
        (data / f"photos/{number:0150}").touch()  # long names take several system calls to read


@pytest.mark.slow
def test_replaced_objects_in_a_small_directory_are_counted_once(tmp_path):
    with loop_disk("btrfs", tmp_path) as disk:
        data = disk.mounts.inside(tmp_path / "data")
        add_files(data, 500)
        prelude = disk.mounts.prelude(REPLACE_ALL + DURING_READ)
        with Server(*OPTIONS, data=tmp_path / "data", prelude=prelude):
            assert stored_count(data, "photos")["objects"] == 500


@pytest.mark.parametrize("count", [5, 1100])
def test_a_name_that_the_disk_repeats_is_counted_once(tmp_path, count):
    add_files(tmp_path / "data", count)
    with Server(*OPTIONS, data=tmp_path / "data", prelude=CHANGED.format(REPEAT_NAMES)) as server:
        assert stored_count(server.data, "photos")["objects"] == count


def test_a_stale_file_handle_does_not_stop_a_count(tmp_path):
    add_files(tmp_path / "data", 1100)
    prelude = CHANGED.format(GO_STALE)
    with Server(*OPTIONS, data=tmp_path / "data", prelude=prelude) as server:
        assert stored_count(server.data, "photos")["objects"] == 1100
    assert "the handle is stale" in server.log


@pytest.mark.parametrize("action", ["delete", "undelete"])
def test_a_version_that_moves_during_a_count_uses_its_quota_once(tmp_path, action):
    data = tmp_path / "data"
    with (
        Server(*OPTIONS, "--bucket=photos", data=data) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        set_versioning(s3, "Enabled")
        s3.put("film", bytes(900)).ok()
        s3.put("last", b"").ok()
        query = {"versionId": id_of(s3.delete("film"))} if action == "undelete" else {}
    shutil.rmtree(data / ".usage", ignore_errors=True)
    with (
        Server(*OPTIONS, "--quota=photos=1K", data=data, prelude=CHANGED.format(PAUSE)) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        wait_until((tmp_path / "paused").exists)
        s3.on_key("DELETE", "film", query).ok()
        (tmp_path / "paused").unlink()
        objects = stored_count(data, "photos")["objects"]
        assert (objects, s3.put("second", bytes(900)).status) == (2, 403)


# Logs each count of the bucket "photos", which then waits while the file "paused" exists.
HELD_COUNTS = """
import time
def scan(store, bucket, prefix, *arguments, scan=zs3.FileStore.scan):
    if (bucket, prefix) == (zs3.UPLOADS, "photos/") and os.path.exists("counted"):
        zs3.LOG.warning("counting photos")
    return scan(store, bucket, prefix, *arguments)
def hold(event, details):
    if event == "os.getxattr" and str(details[0]).endswith("/photos/last"):
        while os.path.exists("paused"):
            open("waiting", "w").close()
            time.sleep(0.01)
zs3.FileStore.scan = scan
sys.addaudithook(hold)
"""


def test_uploads_to_a_full_bucket_share_a_count_that_includes_their_deletions(tmp_path):
    (tmp_path / "data/photos").mkdir(parents=True)
    for name in ("first", "last"):
        (tmp_path / "data/photos" / name).write_bytes(bytes(500))
    options = *OPTIONS, "--quota=*=1000", "--bucket=other"
    prelude = CHANGED.format(f"{PATIENT_UPLOADS}\n{NO_REST}\n{HELD_COUNTS}")

    def put(bucket, size):
        with contextlib.closing(server.client(bucket)) as s3:
            return s3.put("new", bytes(size)).status

    with (
        Server(*options, data=tmp_path / "data", prelude=prelude) as server,
        ThreadPoolExecutor(10) as pool,
        contextlib.closing(server.client("photos")) as s3,
    ):
        stored_count(server.data, "photos")
        (tmp_path / "counted").touch()
        (tmp_path / "paused").touch()
        try:
            rejected = [pool.submit(put, "photos", 600)]
            wait_until((tmp_path / "waiting").exists)  # this count has already seen "first"
            s3.delete("first").ok()
            accepted = pool.submit(put, "photos", 500)
            rejected += [pool.submit(put, "photos", 600) for _ in range(8)]
            wait_until(lambda: len(stored_count(server.data, "photos")["claims"]) == 10)
            assert [put("other", 1001), put("other", 1000)] == [403, 200]
        finally:
            (tmp_path / "paused").unlink()
        assert accepted.result() == 200
        assert {each.result() for each in rejected} == {403}
    assert server.log.count("counting photos") == 2


def test_a_count_from_before_the_clock_was_set_back_keeps_no_bucket_full(tmp_path):
    data = tmp_path / "data"
    (data / "photos").mkdir(parents=True)
    (data / "photos/old").write_bytes(bytes(1000))
    with (
        Server(*OPTIONS, "--quota=*=1000", data=data) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        count = stored_count(data, "photos")
        (data / ".usage/photos").write_text(json.dumps(count | {"at": count["at"] + 3600}) + "\n")
        s3.delete("old").ok()
        assert s3.put("new", bytes(1000)).status == 200


def test_a_deletion_frees_a_quota_while_the_clock_is_frozen():
    with (
        zs3.start(extension="usage", quota="photos=1000", bucket="photos") as server,
        contextlib.closing(raw_client(server)) as s3,
        freezegun.freeze_time(),
    ):
        s3.put("cat", bytes(600)).ok()
        assert s3.put("dog", bytes(600)).text("Code") == "QuotaExceeded"
        s3.delete("cat").ok()
        s3.put("dog", bytes(600)).ok()
