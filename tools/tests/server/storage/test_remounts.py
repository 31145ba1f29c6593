"""A disk goes at each step of a request, and returns. No cache keeps what it saw in between."""

import contextlib
import json
import os
import shutil
import stat

import pytest

from support.mirror_site import serve
from support.mirrors import ENABLED
from support.signatures import READER
from support.users import deny, keys_of, policy
from tools.tests.server.storage.unmounts import Disk, StoppedClock, each_disk, with_own_mounts
from zs3_tools.server.accounts import User, accounts_path, changing_accounts


def copy_below_mount_point(disk):
    """Leave the disk's present files below its mount point."""
    disk.unmount()
    locks = shutil.ignore_patterns(".locks")  # a running server knows its directory by them
    shutil.copytree(disk.source, disk.point, ignore=locks, dirs_exist_ok=True)
    disk.mount()


def interrupted(disk, send):
    """Yield each step of the request send(), after the disk has gone at that step and returned."""
    clock = StoppedClock()
    for step in disk.steps():
        clock.expire_caches()
        with disk.going_at(step):
            send()
        yield step


@pytest.mark.parametrize("has_old_copy", [False, True])
@pytest.mark.parametrize(
    "first", [("GET", "/photos", "versioning"), ("GET", "/photos/absent"), ("PUT", "/photos/dog")]
)
def test_a_bucket_keeps_its_versions(tmp_path, first, has_old_copy):
    def check():
        disk = Disk(tmp_path / "disk", tmp_path / "data")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            if has_old_copy:
                copy_below_mount_point(disk)
            s3.on_bucket("PUT", "versioning", ENABLED).ok()
            s3.delete("deleted").ok()
            s3.put("cat").ok()
            for step in interrupted(disk, lambda: s3.request(*first)):
                s3.put("cat").ok()
                versions = s3.on_bucket("GET", "versions&prefix=cat").ok().texts("Version/Key")
                assert len(versions) == step + 2
                assert "x-amz-delete-marker" in s3.head("deleted").headers, step

    with_own_mounts(check)


def test_versions_that_return_without_the_settings_count_after_a_second(tmp_path):
    def check():
        clock = StoppedClock()
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            assert s3.on_bucket("GET", "versioning").ok().texts("Status") == []
            (tmp_path / "data/.versions/photos").mkdir(parents=True)
            clock.expire_caches()
            assert s3.on_bucket("GET", "versioning").ok().texts("Status") == ["Enabled"]

    with_own_mounts(check)


def test_a_bucket_keeps_its_policy(tmp_path):
    secrecy = policy(deny("GetObject", "photos/cat") | {"Principal": "*"})

    def check():
        disk = Disk(tmp_path / "disk", tmp_path / "data")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            copy_below_mount_point(disk)
            s3.put("cat").ok()
            s3.on_bucket("PUT", "policy", json.dumps(secrecy).encode()).ok()
            reader = s3.using(READER)
            for step in interrupted(disk, lambda: reader.on_bucket("GET")):
                assert reader.get("cat").status == 403, step
            reader.on_bucket("GET").ok()

    with_own_mounts(check)


@pytest.mark.parametrize("old_copy", [None, "intact", "damaged"])
def test_only_the_current_users_can_sign_in(tmp_path, old_copy):
    def store_only(name):
        with changing_accounts(str(tmp_path / "data")) as accounts:
            accounts.users.clear()
            accounts.users[name] = User(keys_of(name)[2], ["readwrite"])

    def check():
        disk = Disk(tmp_path / "disk", tmp_path / "data")
        store_only("revoked")
        path = accounts_path(str(tmp_path / "data"))
        if old_copy == "damaged":
            os.truncate(path, 10)
        if old_copy:
            copy_below_mount_point(disk)
        os.unlink(path)
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos", extension="users")
            alice = s3.using(keys_of("alice"))
            revoked = s3.using(keys_of("revoked"))
            store_only("alice")
            for step in interrupted(disk, lambda: alice.on_bucket("GET")):
                assert revoked.on_bucket("GET").status == 403, step
                assert alice.on_bucket("GET").status == 200, step
                store_only("alice")  # so that the next request reads the file again

    with_own_mounts(check)


@each_disk
def test_a_private_bucket_keeps_its_encoded_keys_private(tmp_path, point):
    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point)
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            (tmp_path / "data/photos").chmod(0o700)
            for step in interrupted(disk, lambda: s3.put("x//1")):
                s3.delete("x//1").ok()
                s3.put("x//1").ok()
                [file] = (path for path in tmp_path.glob("data/.keys/**/*") if path.is_file())
                assert not file.stat().st_mode & stat.S_IROTH, step

    with_own_mounts(check)


@each_disk
def test_an_upload_gets_the_group_of_its_directory(tmp_path, point):
    def check():
        disk = Disk(tmp_path / "disk", tmp_path / point)
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            shared = tmp_path / "data/photos/shared"
            shared.mkdir()
            if point == "data":
                copy_below_mount_point(disk)
            os.chown(shared, -1, 1234)
            shared.chmod(0o2775)
            for step in interrupted(disk, lambda: s3.put("shared/cat")):
                s3.put(f"shared/{step}").ok()
                assert (shared / str(step)).stat().st_gid == 1234, step

    with_own_mounts(check)


def test_a_bucket_accepts_uploads_after_its_first_upload_was_interrupted(tmp_path):
    def check():
        Disk(tmp_path / "main", tmp_path / "data")
        disk = Disk(tmp_path / "disk", tmp_path / "usb")
        for number in range(1000):
            (disk.source / str(number)).mkdir()
        by_inode = {path.stat().st_ino: path for path in disk.source.iterdir()}
        clock = StoppedClock()
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data")
            for step in disk.steps():
                s3.bucket = f"bucket-{step}"  # a server examines each bucket's disk only once
                disk.unmount()
                disk.point = tmp_path / "data" / s3.bucket
                disk.point.mkdir()
                # Where possible, only the device number tells the disk from its mount point.
                disk.source = by_inode.get(disk.point.stat().st_ino, disk.source)
                disk.mount()
                clock.expire_caches()
                s3.on_bucket("HEAD").ok()
                with disk.going_at(step):
                    s3.put("cat")
                assert s3.put("cat").status == 200, step

    with_own_mounts(check)


def test_later_uploads_do_not_examine_the_disk_again(tmp_path):
    def check():
        clock = StoppedClock()
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data", bucket="photos")
            s3.put("pets/cat").ok()
            os.utime(tmp_path / "data/photos", (0, 0))
            clock.expire_caches()
            s3.put("pets/dog").ok()
            assert (tmp_path / "data/photos").stat().st_mtime == 0

    with_own_mounts(check)
