"""--evict: what it must never delete, and how it resumes after an obstacle."""

import contextlib
import itertools
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.client import Client
from support.eviction import CLIP, KIB, MIB, copy_in, report, serving, upload
from support.mounts import private_mounts
from support.servers import ACL, CHANGED, Server, wait_until
from support.versions import set_versioning

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it needs links and mounts")


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


def enable_versioning(data: Path) -> None:
    """Enable versioning through another server, which lacks the option."""
    with (
        Server(ACL, "--workers=1", data=data) as other,
        contextlib.closing(other.client("clips")) as s3,
    ):
        set_versioning(s3, "Enabled")


# --- Other files ---


def test_links_and_other_buckets_are_neither_counted_nor_deleted(data: Path) -> None:
    paths = [*copy_in(data.parent / "home", 3), *copy_in(data / "clips/inner", 3)]
    (data / "clips/home").symlink_to(data.parent / "home")
    (data / "clips/link").symlink_to(paths[0])
    (data / "photos").symlink_to(data / "clips/inner")
    with serving(data) as s3:
        new = upload(s3, "new", 12)
        wait_until(lambda: len(s3.keys("new")) <= 9)
        assert s3.keys("new") == sorted(new[3:])
    assert all(map(Path.exists, [*paths, data / "clips/link"]))


def test_a_bind_mount_from_the_same_disk_is_spared(data: Path) -> None:
    paths = copy_in(data.parent / "home", 3)
    (data / "clips/home").mkdir(parents=True)
    with private_mounts() as mounts:
        mounts.run("mount", "--bind", data.parent / "home", data / "clips/home")
        with serving(data, prelude=mounts.prelude()) as s3:
            upload(s3, "new", 12)
            wait_until(lambda: len(s3.keys("new")) == 9)
    assert all(map(Path.exists, paths))


@pytest.mark.parametrize("target", ["photos", "photos/2020"])
def test_a_link_into_another_bucket_evicts_nothing(data: Path, target: str) -> None:
    paths = copy_in(data / target, 12)
    (data / "clips").symlink_to(target)
    with serving(data) as s3:
        wait_until(lambda: any(map(report(s3).get, ("problems", "evictions"))))
        assert "also belong to the bucket photos" in report(s3)["problems"]
    assert all(map(Path.exists, paths))


# --- Changes between a listing and its deletions ---

HOLDING_EXTENSION = """
import os, time
from zs3 import CHANGING, step

@step(CHANGING)
def hold_eviction(request, change, *arguments):
    top = os.path.dirname(__file__)
    while not request.client and not os.path.exists(f"{top}/proceed"):
        open(f"{top}/held", "w").close()
        time.sleep(0.01)
    return change(*arguments)
"""


@contextlib.contextmanager
def holding_eviction(data: Path, **options: Any) -> Iterator[Client]:
    """Run the block once old/file00 has been chosen, and then let eviction finish."""
    copy_in(data / "clips/old", 10)
    (data.parent / "hold.py").write_text(HOLDING_EXTENSION)
    with serving(data, f"--extension={data.parent}/hold.py", **options) as s3:
        wait_until((data.parent / "held").exists)
        yield s3
        (data.parent / "proceed").touch()
        wait_until(lambda: report(s3)["bytes"] < 0.95 * MIB or report(s3)["problems"])


@contextlib.contextmanager
def before_eviction(data: Path, **options: Any) -> Iterator[Client]:
    """Like holding_eviction, but then check that old/file00 has survived."""
    with holding_eviction(data, **options) as s3:
        yield s3
    assert (data / "clips/old/file00").exists()


def test_nothing_goes_in_place_of_a_file_that_was_deleted_after_the_listing(data: Path) -> None:
    with holding_eviction(data):
        (data / "clips/old/file00").unlink()
    assert len(os.listdir(data / "clips/old")) == 9


def test_an_object_that_was_read_after_the_listing_stays(data: Path) -> None:
    with before_eviction(data) as s3:
        s3.get("old/file00").ok()


def test_a_file_that_was_replaced_after_the_listing_stays(data: Path) -> None:
    with before_eviction(data):
        (other,) = copy_in(data.parent / "home", 1)
        other.replace(data / "clips/old/file00")
        (data / "clips/old/file09").unlink()


def test_a_directory_that_became_a_link_after_the_listing_keeps_its_files(data: Path) -> None:
    with before_eviction(data):
        (data / "clips/old").rename(data.parent / "saved")
        (data / "clips/old").symlink_to(data.parent / "saved")


def test_a_directory_that_became_a_mount_after_the_listing_keeps_its_files(data: Path) -> None:
    paths = copy_in(data.parent / "home", 10)
    with private_mounts() as mounts, before_eviction(data, prelude=mounts.prelude()):
        mounts.run("mount", "--bind", data.parent / "home", data / "clips/old")
    assert all(map(Path.exists, paths))


def test_versioning_that_was_enabled_after_the_listing_stops_eviction(data: Path) -> None:
    with before_eviction(data):
        enable_versioning(data)


# --- Obstacles ---


@pytest.mark.parametrize("excess", [0, 1])
def test_a_bucket_of_over_twice_its_size_is_left_alone(data: Path, excess: int) -> None:
    copy_in(data / "clips", 20)
    (data / "clips/rest").write_bytes(bytes(48 * KIB + excess))
    with serving(data) as s3:
        wait_until(lambda: any(map(report(s3).get, ("problems", "evictions"))))
        assert ("over twice its size" in report(s3)["problems"]) == bool(excess)
        assert (len(s3.keys()) == 21) == bool(excess)


def test_the_size_that_the_warning_suggests_works(data: Path) -> None:
    copy_in(data / "clips", 40)
    with serving(data) as s3:
        wait_until(lambda: report(s3)["problems"])
        s3.put("large", bytes(MIB + 1)).ok()  # the option may have a typo
        size = re.findall(r"--evict=clips=(\w+)", report(s3)["problems"])[0]
    with serving(data, size=size) as s3:
        wait_until(lambda: report(s3)["evictions"])


def test_a_replaced_directory_is_spared_until_it_is_small_enough(data: Path) -> None:
    paths = copy_in(data.parent / "home", 25)
    with serving(data) as s3:
        wait_until(lambda: report(s3)["bytes"] == 0)
        (data / "clips").rmdir()
        (data / "clips").symlink_to(data.parent / "home")
        wait_until(lambda: any(map(report(s3).get, ("problems", "evictions"))))
        for path in paths[12:]:
            path.unlink()
        assert paths[0].exists()
        s3.put("new", CLIP).ok()
        wait_until(lambda: len(s3.keys()) == 9)
        assert not report(s3)["problems"]


def test_a_versioned_bucket_warns_and_loses_nothing(data: Path) -> None:
    copy_in(data / "clips", 12)
    enable_versioning(data)
    with serving(data) as s3:
        set_versioning(s3, "Suspended")
        upload(s3, "new", 3)
        wait_until(lambda: "has had versioning" in report(s3)["problems"])
        assert len(s3.keys()) == 15


# The disk refuses to delete files in the directory `protected`, even for root.
PROTECTION = """
def protect(event, details):
    if event == "os.remove" and "/protected/" in str(details[0]):
        print("refusing", details[0], file=sys.stderr, flush=True)
        raise PermissionError(13, "Permission denied")
sys.addaudithook(protect)"""
PROTECTING_DISK = CHANGED.format(PROTECTION)


def test_newer_objects_do_not_go_in_place_of_undeletable_files(data: Path) -> None:
    copy_in(data / "clips/protected", 8)
    with serving(data, prelude=PROTECTING_DISK) as s3:
        new = upload(s3, "new", 6)
        assert s3.keys("new") == sorted(new)
        wait_until(lambda: "Permission denied" in report(s3)["problems"])
        (data / "clips/protected").rename(data / "clips/free")
        wait_until(lambda: not report(s3)["problems"] and len(s3.keys()) == 9)


def test_the_warning_names_the_undeletable_file_of_a_batch(data: Path) -> None:
    oldest = copy_in(data / "clips", 12)[0]
    os.renames(oldest, data / "clips/protected/oldest")
    with Server(ACL, "--evict=clips=1M", data=data, prelude=PROTECTING_DISK) as server:
        assert "'protected/oldest'" in server.wait_for_line("cannot delete")


def test_an_undeletable_file_is_reported_after_one_attempt(data: Path) -> None:
    second = copy_in(data / "clips", 12)[1]
    os.renames(second, data / "clips/protected/second")
    options = ACL, "--evict=clips=1M", "--workers=1"
    with Server(*options, data=data, prelude=PROTECTING_DISK) as server:
        server.wait_for_line("cannot delete")
    before_warning = "\n".join(server.lines).partition("cannot delete")[0]
    assert before_warning.count("refusing") == 1


# Each deletion is logged, and uses up the time limit of its batch.
SLOW_DISK = CHANGED.format("""
import time
def delay(event, details):
    if event == "os.remove" and "/clips/" in str(details[0]):
        print("deleting", details[0], file=sys.stderr, flush=True)
        time.monotonic = lambda earlier=time.monotonic: earlier() + zs3.DELETE_SECONDS
sys.addaudithook(delay)""")


def test_a_slow_disk_is_trimmed_in_order_without_a_warning(data: Path) -> None:
    paths = copy_in(data / "clips", 15)
    with Server(ACL, "--evict=clips=1M", "--workers=1", data=data, prelude=SLOW_DISK) as server:
        server.wait_for_line("cannot delete|deleting .*file05")
    log = "\n".join(server.lines)
    assert "cannot delete" not in log
    assert re.findall(r"deleting .*/(\w+)", log) == [path.name for path in paths[:6]]


def test_a_batch_that_times_out_without_any_progress_warns(data: Path) -> None:
    copy_in(data / "clips", 12)
    with serving(data, prelude=CHANGED.format("zs3.DELETE_SECONDS = -1.0")) as s3:
        wait_until(lambda: "cannot delete" in report(s3)["problems"])


@pytest.mark.heavy
def test_uploads_alone_resume_eviction_after_an_obstacle_has_filled_the_disk(data: Path) -> None:
    data.mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", "size=1400k", "tmpfs", data)
        clips = mounts.inside(data / "clips")
        copy_in(clips / "protected", 8)
        with serving(data, prelude=mounts.prelude(PROTECTION)) as s3:
            assert [s3.put(f"new{number}", CLIP).status for number in range(10)][-1] == 507
            (clips / "protected").rename(clips / "free")
            wait_until(lambda: s3.put("newest", CLIP).status == 200, 60)


def test_a_full_disk_evicts_nothing_and_a_lower_size_frees_it(data: Path) -> None:
    data.mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", data)
        with serving(data, size="2M", prelude=mounts.prelude()) as s3:
            keys = upload(s3, "old", 18)
            with pytest.raises(OSError, match="No space"):
                mounts.inside(data / ".log").write_bytes(bytes(3 * MIB))
            assert {s3.put("new", CLIP).status for _ in range(20)} == {507}
            s3.get(keys[0]).ok()
            assert not report(s3)["evictions"] and s3.keys() == sorted(keys)
        with serving(data, prelude=mounts.prelude()) as s3:
            wait_until(lambda: len(s3.keys()) == 9)
            s3.put("new", CLIP).ok()


@pytest.mark.parametrize(
    ("size", "cause"),
    [(100 * KIB, "other files leave room for only"), (900 * KIB, "no room for the last upload")],
)
def test_the_status_names_the_option_while_the_disk_is_too_full(
    data: Path, size: int, cause: str
) -> None:
    data.mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", data)
        other = mounts.inside(data / ".log")
        other.write_bytes(bytes(1800 * KIB))
        with serving(data, size="3M", prelude=mounts.prelude()) as s3:
            assert not report(s3)["problems"]  # the other files may be gone in time
            names = map(str, itertools.count())
            wait_until(lambda: s3.put(next(names), bytes(size)).status == 507)
            assert cause in report(s3)["problems"] and "sizes in --evict" in report(s3)["problems"]
            other.unlink()
            assert not report(s3)["problems"]


@pytest.mark.heavy
def test_a_backlog_is_trimmed_on_a_disk_that_was_mounted_late(data: Path) -> None:
    disk = data.parent / "disk"
    disk.mkdir()
    (data / "clips").mkdir(parents=True)
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "tmpfs", disk)
        mounts.run("mount", "--bind", disk, data / "clips")
        with serving(data, prelude=mounts.prelude()) as s3:
            upload(s3, "old", 9)
        mounts.run("umount", data / "clips")
        with serving(data, prelude=mounts.prelude()) as s3:
            assert report(s3)["bytes"] is None
            mounts.run("mount", "--bind", disk, data / "clips")
            wait_until(lambda: s3.list().status == 200)
            new = upload(s3, "new", 40)
            wait_until(lambda: s3.keys() == sorted(new[-9:]))


@pytest.mark.heavy
def test_a_bucket_with_more_excess_objects_than_one_listing_holds_is_trimmed(data: Path) -> None:
    data.mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "tmpfs", data)  # for speed
        bucket = mounts.inside(data / "clips")
        bucket.mkdir()
        names = [f"{number:05}" for number in range(42_000)]
        for name in names:
            (bucket / name).touch()
        with serving(data, size=f"{21_000 * 4}K", prelude=mounts.prelude()) as s3:
            wait_until(lambda: report(s3)["evictions"] >= 23_100, 100)
        assert sorted(os.listdir(bucket)) == names[23_100:]
