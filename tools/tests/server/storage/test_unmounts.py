"""A disk is unmounted at each step of an operation. Each result is complete, or is an error."""

import base64
import contextlib
import hashlib
import os
import re
import shutil
import subprocess

import pytest

from support.flushes import replace_syncfs
from support.mirror_site import Site, contents, run_command, serve
from support.mirrors import ENABLED
from support.patches import patch_zs3
from support.servers import program
from support.users import Admin
from support.writes import WRITES
from tools.tests.server.storage.unmounts import Disk, StoppedClock, each_disk, with_own_mounts
from zs3_tools.commands import backup, verify
from zs3_tools.server.accounts import read_accounts
from zs3_tools.server.storage.bucket_disks import MissingDisk
from zs3_tools.server.storage.store import ServerStore

# A path cannot spell the last two keys, so they are on the data directory's disk.
KEYS = ["a/1", "a/2", "b/c/3", "d", "x//1", "x//2"]
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
TAGS_MD5 = base64.b64encode(hashlib.md5(TAGS).digest()).decode()
SLOW = pytest.mark.slow
pytestmark = pytest.mark.timeout(600)


def fill(s3, is_versioned):
    if is_versioned:
        s3.on_bucket("PUT", "versioning", ENABLED).ok()
        s3.put("d", b"noncurrent").ok()
        s3.put("e", b"deleted").ok()
        s3.delete("e").ok()
    for key in KEYS:
        s3.put(key, b"content").ok()


def reads(s3):
    """Return the method, key and query of each request that could report an absence."""
    s3.on_bucket("PUT", "tagging", TAGS, {"content-md5": TAGS_MD5}).ok()
    upload = s3.create_upload("parts")
    s3.put_part("parts", upload, 1, b"part").ok()
    listings = [
        f"{kind}&{options}"
        for kind in ("list-type=2", "versions")
        for options in ("prefix=", "max-keys=1", "delimiter=%2F", "prefix=b%2F")
    ]
    queries = "", "uploads", "tagging", "versioning", *listings
    versions = s3.on_bucket("GET", "versions&prefix=d").ok().texts("Version/VersionId")
    return [
        ("GET", "/", ""),
        ("HEAD", "/photos", ""),
        *(("GET", "/photos", query) for query in queries),
        *(("GET", f"/photos/{key}", "") for key in ("d", "x//1")),
        *(("GET", "/photos/d", f"versionId={version}") for version in versions),
        ("GET", "/photos/parts", f"uploadId={upload}"),
    ]


def leave_old_copy(disk, bucket):
    """Put files below the mount point, as if the owner had once copied them to the disk."""
    disk.unmount()
    (bucket.parent / ".tmp").mkdir(exist_ok=True)
    bucket.mkdir(exist_ok=True)
    for name in ("old-1", "old-2"):
        (bucket / name).touch()
    disk.mount()


@pytest.mark.heavy_after_first
@each_disk
@pytest.mark.parametrize(
    ("is_versioned", "layout"),
    [
        (False, "old copy"),
        pytest.param(True, "bind mount", marks=SLOW),
        pytest.param(False, "bind mount", marks=SLOW),
        pytest.param(True, "old copy", marks=SLOW),
        pytest.param(False, "disk", marks=SLOW),
        pytest.param(True, "disk", marks=SLOW),
    ],
)
@pytest.mark.parametrize("is_cached", [True, pytest.param(False, marks=SLOW)])
def test_a_read_is_complete_or_gets_503(tmp_path, point, is_versioned, layout, is_cached):
    def result(s3, request):
        answer = s3.request(*request)
        if request[1] == "/" and answer.status == 200:  # a missing disk hides a creation date
            return answer.status, answer.texts("Buckets/Bucket/Name")
        return answer.status, answer.body

    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point, is_own_device=layout != "bind mount")
        if layout == "old copy":
            leave_old_copy(disk, tmp_path / "data/photos")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            fill(s3, is_versioned)
            clock = StoppedClock()
            refusals = 0
            for request in reads(s3):
                wanted = result(s3, request)
                assert wanted[0] == 200
                for step in disk.steps():
                    if not is_cached:
                        clock.expire_caches()
                    with disk.going_at(step):
                        found = result(s3, request)
                    assert found == wanted or found[0] == 503, (request, step, found)
                    assert result(s3, request) == wanted, (request, step, "the disk is back")
                    refusals += found[0] == 503
            assert refusals > 50

    with_own_mounts(check)


@pytest.mark.heavy_after_first
@each_disk
@pytest.mark.parametrize("is_versioned", [False, pytest.param(True, marks=SLOW)])
@pytest.mark.parametrize("is_cached", [True, pytest.param(False, marks=SLOW)])
def test_a_write_never_takes_an_object_for_absent(tmp_path, point, is_versioned, is_cached):
    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point)
        clock = StoppedClock()

        def going_at(step):
            if not is_cached:
                clock.expire_caches()
            return disk.going_at(step)

        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            fill(s3, is_versioned)
            for step in disk.steps():
                with going_at(step):
                    assert s3.put("x//1", if_none_match="*").status > 404, step
            for step in disk.steps():
                with going_at(step):
                    assert s3.on_key("PUT", "d", "tagging", TAGS).status != 404, step
            for step in disk.steps():
                with going_at(step):
                    assert s3.on_bucket("DELETE").status > 404, step
            for step in disk.steps():
                s3.put("d").ok()
                with going_at(step):
                    status = s3.delete("d").status
                assert status >= 500 or (status, s3.head("d").status) == (204, 404), step

    with_own_mounts(check)


def revoke_key(s3):
    Admin(s3).add_user("leaked")
    return lambda: Admin(s3).call("remove-user", accessKey="leaked")


ALL_WRITES = WRITES | {"revoke an access key": revoke_key}
QUICK_WRITES = "overwrite", "put a policy", "delete", "delete many", "revoke an access key"


def stored(s3, data):
    """Return everything that a write can change, without the dates and IDs that vary."""
    queries = "versions", "uploads", "policy", "versioning", "object-lock"
    answers = [s3.on_bucket("GET", query) for query in queries]
    versions, uploads = answers[:2]
    answers.append(s3.get("k", "tagging"))
    for version in versions.texts("Version/VersionId"):
        answers.append(s3.get("k", {"legal-hold": "", "versionId": version}))
    answers += [s3.get("k", {"uploadId": each}) for each in uploads.texts("Upload/UploadId")]
    varying = rb"<(LastModified|Initiated|\w+Id|\w+IdMarker)>[^<]*"
    bodies = [each.status > 200 or re.sub(varying, b"", each.body) for each in answers]
    return bodies, read_accounts(str(data)).access_keys()


def reset(directory, saved, mount_point):
    """Give a directory its saved content again. The running server keeps its locks."""
    for path in sorted(directory.rglob("*"), reverse=True):
        if path != mount_point and ".locks" not in path.parts:
            path.rmdir() if path.is_dir() else path.unlink()
    shutil.copytree(saved, directory, dirs_exist_ok=True)


def write_cases():
    for point in ("data", "data/photos"):
        for name in ALL_WRITES:
            marks = [SLOW] if name in QUICK_WRITES else [SLOW, pytest.mark.heavy]
            if point == "data" or not re.search("a bucket|access key", name):
                yield pytest.param(point, name, marks=[] if name == "put a policy" else marks)


@pytest.mark.parametrize(("point", "name"), [*write_cases()])
@pytest.mark.heavy_after_first
def test_a_write_is_on_the_real_disk_or_fails(tmp_path, monkeypatch, point, name):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    data, saved = tmp_path / "data", tmp_path / "saved"

    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point)
        if point != "data":  # the bucket gets its disk later
            disk.unmount()
            disk.point.rmdir()
        clock = StoppedClock()
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, data, extension="object-lock,users")
            write = ALL_WRITES[name](s3)
            shutil.copytree(data, saved, ignore=shutil.ignore_patterns("temp-*"))

            def begin():
                """Put the same files on the disk, and below its mount point."""
                if disk.is_mounted:
                    disk.unmount()
                reset(disk.point, saved / disk.point.relative_to(data), disk.point)
                disk.mount()
                reset(data, saved, disk.point)
                clock.expire_caches()
                return stored(s3, data)

            before = begin()
            write().ok()
            wanted = stored(s3, data)
            assert wanted != before
            for step in disk.steps():
                assert begin() == before
                with disk.going_at(step):
                    answer = write()
                clock.expire_caches()
                if answer.status < 300 and b"<Error>" not in answer.body:
                    assert stored(s3, data) == wanted, step
                else:
                    assert disk.has_gone, (step, answer.body)

    with_own_mounts(check)


def test_a_batch_of_deletions_is_on_the_real_disk_or_fails(tmp_path):
    def check():
        disk = Disk(tmp_path / "disk", tmp_path / "data/photos")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data")
            StoppedClock()
            for step in disk.steps():
                leave_old_copy(disk, disk.point)
                s3.put("old-1").ok()
                with disk.going_at(step):
                    answer = s3.delete_objects(["old-1"])
                assert b"<Error>" in answer.body or s3.head("old-1").status == 404, step

    with_own_mounts(check)


@pytest.mark.parametrize("is_new", [False, True])
def test_a_disk_that_is_mounted_for_less_than_a_second_is_missed_later(tmp_path, is_new):
    def check():
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            if is_new:
                s3.on_bucket("DELETE").ok()
            clock = StoppedClock()
            assert s3.on_bucket("GET").status == (404 if is_new else 200)
            disk = Disk(tmp_path / "disk", tmp_path / "data/photos")
            s3.put("cat").ok()
            disk.unmount()
            assert s3.put("dog").status == 503
            clock.expire_caches()
            assert s3.on_bucket("GET").status == 503

    with_own_mounts(check)


def test_a_second_disk_that_covers_the_first_for_less_than_a_second_is_missed_later(tmp_path):
    """Neither disk has an ID, so their records differ only in the mount point."""

    def check():
        for path in ("first", "data", "second"):
            (tmp_path / path).mkdir()
        for path in ("first", "second"):
            subprocess.run(["mount", "-t", "ramfs", "disk", tmp_path / path], check=True)
        (tmp_path / "first/photos").mkdir()
        (tmp_path / "data/photos").symlink_to(tmp_path / "first/photos")
        patch_zs3(pytest.MonkeyPatch(), "disk_identity", lambda _: "")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data")
            StoppedClock()
            for _ in range(2):
                s3.on_bucket("GET").ok()
            disk = Disk(tmp_path / "second/photos", tmp_path / "first/photos", is_own_device=False)
            s3.put("cat").ok()
            disk.unmount()
            assert s3.put("dog").status == 503

    with_own_mounts(check)


def test_a_disk_that_another_server_has_recorded_first_is_missed_at_once(tmp_path):
    container = tmp_path / "container"

    def check():
        (tmp_path / "host/photos").mkdir(parents=True)
        container.mkdir()
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "host")
            StoppedClock()
            for _ in range(2):
                s3.on_bucket("GET").ok()
            disk = Disk(tmp_path / "disk", tmp_path / "host/photos")
            subprocess.run(["mount", "--rbind", tmp_path / "host", container], check=True)
            other = (
                f"import zs3; find_name('ServerStore')({str(container)!r}).stat_bucket('photos')"
            )
            subprocess.run(program(other), check=True)
            s3.put("cat").ok()
            disk.unmount()
            assert s3.put("dog").status == 503

    with_own_mounts(check)


def test_servers_that_see_a_buckets_disk_at_two_paths_do_not_flush_for_each_read(tmp_path):
    def check():
        Disk(tmp_path / "disk", tmp_path / "host/photos")
        (tmp_path / "container").mkdir()
        subprocess.run(["mount", "--rbind", tmp_path / "host", tmp_path / "container"], check=True)
        with contextlib.ExitStack() as stack:
            clients = [serve(stack, tmp_path / name)[1] for name in ("host", "container")]
            clients[0].put("cat").ok()
            StoppedClock().expire_caches()
            flushes = []
            os.fsync = os.fdatasync = flushes.append
            for s3 in clients * 20:
                s3.get("cat").ok()
            assert len(flushes) <= 4  # each server stores its record once

    with_own_mounts(check)


def test_a_blank_disk_in_fstab_works_as_soon_as_it_covers_a_bucket(tmp_path, monkeypatch):
    patch_zs3(monkeypatch, "FSTAB", str(tmp_path / "fstab"))
    (tmp_path / "fstab").write_text(f"LABEL=usb {tmp_path}/data/photos ext4 nofail 0 2\n")
    (tmp_path / "data/photos").mkdir(parents=True)
    (tmp_path / "data/photos/old").touch()

    def check():
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            StoppedClock()
            s3.get("old").ok()
            Disk(tmp_path / "disk", tmp_path / "data/photos")
            s3.put("cat").ok()

    with_own_mounts(check)


def backed_up(top):
    """Make a backup. Return its exit status and its files."""
    shutil.rmtree(top / "backups", ignore_errors=True)
    (top / "backups").mkdir()
    (top / "backups/.lock").touch()
    status, _ = run_command(backup, f"{top}/backups", f"--data-dir={top}/data")
    return status, {
        path.relative_to(each) for each in top.glob("backups/0*") for path in each.rglob("*")
    }


def verified(top):
    """Verify the objects. Return the exit status and the counts."""
    status, output = run_command(verify, f"{top}/data")
    return status, output.partition(" in ")[0]


@pytest.mark.heavy_after_first
@each_disk
@pytest.mark.parametrize(
    ("command", "stride"),
    [(verified, 7), pytest.param(verified, 1, marks=SLOW), pytest.param(backed_up, 1, marks=SLOW)],
)
def test_a_command_is_complete_or_fails(tmp_path, monkeypatch, point, command, stride):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    replace_syncfs(monkeypatch, lambda _: True)

    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point, is_own_device=False)
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            s3.on_bucket("PUT", "versioning", ENABLED).ok()
            for key in ("a/1", "a/1", "x//1"):
                s3.put(key, b"content").ok()
        wanted = command(tmp_path)
        assert wanted[0] == 0
        for step in disk.steps(stride):
            with disk.going_at(step):
                found = command(tmp_path)
            assert found == wanted or found[0] != 0, (step, found)
        assert command(tmp_path) == wanted

    with_own_mounts(check)


def listed(top):
    with contextlib.closing(ServerStore(f"{top}/data")) as store:
        try:
            return 0, [info.key for info in store.scan("photos", "", "", "")]
        except MissingDisk:
            return 1, []


@pytest.mark.parametrize("command", [listed, verified, backed_up])
@pytest.mark.parametrize("form", ["{}", "{}/file"])
def test_a_disk_that_returns_before_the_end_is_noticed(tmp_path, monkeypatch, command, form):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    replace_syncfs(monkeypatch, lambda _: True)

    def check():
        disk = Disk(tmp_path / "disk", tmp_path / "data/photos")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data")
            for number in range(150):
                s3.put(form.format(number)).ok()
        with disk.going_at(-1):
            assert command(tmp_path)[0] == 0
        with disk.going_at(next(disk.calls) * 2 // 5, absence=80):
            assert command(tmp_path)[0] != 0

    with_own_mounts(check)


@pytest.mark.heavy_after_first
@SLOW
@each_disk
@pytest.mark.parametrize("is_versioned", [False, True])
def test_a_resync_neither_deletes_nor_misses_objects(tmp_path, point, is_versioned):
    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point)
        with Site(tmp_path) as site:
            if is_versioned:
                site.enable_versioning()
            objects = {"a/1": b"1", "b": b"2"}
            site.put(**objects)
            for step in disk.steps():
                with disk.going_at(step):
                    site.wait()
                mirror = site.status()["mirror"]
                assert not (mirror["only_on_target"] or mirror["lost_buckets"]), (step, mirror)
                assert contents(site.there) == objects, step
                site.wait()
            site.assert_well(**objects)

    with_own_mounts(check)
