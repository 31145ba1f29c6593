"""The server and the commands find a data directory's disk by its path."""

import contextlib
import ctypes
import os
import shutil
import subprocess
from pathlib import Path

import pytest

import zs3
from releases import RELEASES
from support.loop_disks import FILE_SYSTEMS, loop_disk
from support.mirror_site import serve
from support.mirrors import CREDENTIALS
from support.mounts import private_mounts
from support.owners import Owner
from support.real_minio import released_command
from support.servers import program
from support.writes import WRITES
from tools.tests.server.storage.unmounts import StoppedClock, with_own_mounts
from zs3_tools.server.storage.mounts import missing_mount, mount_table
from zs3_tools.server.storage.store import ServerStore


@pytest.mark.slow
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
def test_parts_are_written_in_place(tmp_path, kind):
    with loop_disk(kind, tmp_path / "data") as disk, Owner(tmp_path, disk.mounts) as owner:
        owner.start()
        complete = WRITES["complete in place"](owner.client("bucket"))
        data = disk.mounts.inside(owner.data)
        (joined,) = data.glob(".uploads/bucket/*/joined")
        inode = joined.stat().st_ino
        complete().ok()
        assert (data / "bucket/k").stat().st_ino == inode


@pytest.mark.skipif(not os.path.exists("/etc/fstab"), reason="needs /etc/fstab")
def test_restore_writes_nothing_below_a_mount_point_without_its_disk(tmp_path, disk):
    disk.put("k").ok()
    point = tmp_path / "disk"
    point.mkdir()
    (tmp_path / "fstab").write_text(f"LABEL=usb {point} ext4 nofail 0 2\n")
    with private_mounts() as mounts:
        mounts.run("mount", "--bind", tmp_path / "fstab", "/etc/fstab")
        arguments = "restore", f"http://{CREDENTIALS}@{disk.host}", f"--data-dir={point}/data"
        command = [*program(mounts.prelude()), *arguments]
        result = subprocess.run(command, check=False, capture_output=True, text=True)
    assert result.returncode and "not mounted" in result.stderr
    assert os.listdir(point) == []


@pytest.mark.skipif(not os.path.exists("/proc/self/mounts"), reason="needs Linux")
@pytest.mark.parametrize("entry", ["disks/usb/", "relative/usb", "absolute", "disks/up/usb"])
def test_a_missing_disk_is_found_through_links(tmp_path, entry):
    point = tmp_path / "disks/usb"
    point.mkdir(parents=True)
    links = {"relative": "disks", "absolute": point, "disks/up": "../relative", "loop": "loop"}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    table = tmp_path / "fstab"
    table.write_text(f"LABEL=usb {tmp_path}/{entry} ext4\nLABEL=other {tmp_path}/loop ext4\n")
    assert missing_mount(f"{point}/data", str(table)) == str(point)
    assert missing_mount(f"{point}2/data", str(table)) == ""


def mount(*arguments):
    subprocess.run(["mount", *arguments], check=True)


def test_only_the_closest_line_of_fstab_counts_and_links_on_local_disks_are_followed(tmp_path):
    def check():
        (tmp_path / "mnt/data").mkdir(parents=True)
        mount("-t", "tmpfs", "disk", tmp_path / "mnt/data")
        (tmp_path / "mnt/data/link").symlink_to(tmp_path / "usb")
        table = tmp_path / "fstab"
        names = "mnt", "mnt/data", "mnt/data/link"
        table.write_text("".join(f"LABEL=disk {tmp_path}/{name} ext4\n" for name in names))
        assert missing_mount(f"{tmp_path}/mnt/data/zs3", str(table)) == ""
        assert missing_mount(f"{tmp_path}/mnt/other", str(table)) == f"{tmp_path}/mnt"
        assert missing_mount(f"{tmp_path}/usb", str(table)) == f"{tmp_path}/usb"

    with_own_mounts(check)


@pytest.mark.parametrize(
    ("mounts", "source", "is_missing"),
    [
        (["self"], "usb", True),
        (["self", "self"], "usb", True),
        (["self"], r"my\040disk", False),
        (["disk", "self"], "usb", False),
        (["self", "disk"], "usb", False),
    ],
)
def test_a_directory_that_is_bound_to_itself_is_no_disk(tmp_path, mounts, source, is_missing):
    def check():
        point = tmp_path / "my disk"
        point.mkdir()
        for kind in mounts:
            mount("--bind" if kind == "self" else "--types=tmpfs", point, point)
        (tmp_path / "fstab").write_text(rf"{tmp_path}/{source} {tmp_path}/my\040disk none bind")
        assert bool(missing_mount(str(point), f"{tmp_path}/fstab")) == is_missing

    with_own_mounts(check)


@pytest.mark.parametrize("mode", ["rw", "ro"])
def test_a_self_bind_that_1_14_0_has_recorded_raises_no_alarm(tmp_path, mode):
    old = Path(released_command(RELEASES["1.14.0"], tmp_path)[-1]).parent
    data = tmp_path / "data"

    def check():
        (tmp_path / "srv/inbox").mkdir(parents=True)
        data.mkdir()
        (data / "inbox").symlink_to(tmp_path / "srv/inbox")
        mount("--bind", "-o", mode, tmp_path / "srv", tmp_path / "srv")
        subprocess.run(program(f"import zs3; zs3.FileStore({str(data)!r})", old), check=True)
        assert (data / ".disks/inbox").exists()
        assert ServerStore(str(data)).stat_bucket("inbox")
        assert not (data / ".disks/inbox").exists()

    with_own_mounts(check)


# Shows each ramfs as Linux shows NFS, which has no ID either: its root is "/", even in a self-bind.
AS_NFS = """
import os, subprocess, zs3
with open({table!r}, "w") as table:
    for fields in map(str.split, open("/proc/self/mountinfo")):
        if fields[-3] == "ramfs":
            fields[-3:] = "nfs4", f"nas:/export{{fields[3]}}", "rw,vers=4.2,local_lock=none"
            fields[3] = "/"
        print(*fields, file=table)
subprocess.run(["mount", "--bind", table.name, f"/proc/{{os.getpid()}}/mountinfo"], check=True)
patch_names(disk_identity=lambda _: "")
find_name("ServerStore")({data!r}).stat_bucket("inbox")
"""


@pytest.mark.parametrize("has_nas", [True, False])
def test_an_empty_bucket_that_a_service_has_seen_in_a_self_bind_on_nfs(tmp_path, has_nas):
    nas = tmp_path / "nas"
    code = AS_NFS.format(table=str(tmp_path / "table"), data=str(tmp_path / "data"))

    def check():
        nas.mkdir()
        mount("-t", "ramfs", "nas", nas)
        (nas / "zs3/inbox").mkdir(parents=True)
        (tmp_path / "data").mkdir()
        (tmp_path / "data/inbox").symlink_to(nas / "zs3/inbox")
        mount("--bind", nas / "zs3", nas / "zs3")  # as ReadWritePaths= does
        subprocess.run(program(code), check=True)
        subprocess.run(["umount", nas / "zs3"], check=True)
        if not has_nas:  # its marker is left below the mount point
            shutil.copytree(nas, tmp_path / "leftover")
            subprocess.run(["umount", nas], check=True)
            shutil.copytree(tmp_path / "leftover", nas, dirs_exist_ok=True)
        result = subprocess.run(program(code), check=False, capture_output=True, text=True)
        assert bool(result.returncode) == ("MissingDisk" in result.stderr) == (not has_nas)

    with_own_mounts(check)


@pytest.mark.skipif(not os.path.exists("/etc/fstab"), reason="needs /etc/fstab")
def test_a_missing_bind_mount_in_fstab_is_not_taken_for_a_recorded_self_bind(tmp_path):
    source = tmp_path / "photos"
    point = tmp_path / "data/photos"
    code = f"import zs3; find_name('ServerStore')({str(point.parent)!r}).stat_bucket('photos')"

    def check():
        source.mkdir()
        point.mkdir(parents=True)
        (tmp_path / "fstab").write_text(f"{source} {point} none bind\n")
        mount("--bind", tmp_path / "fstab", "/etc/fstab")
        mount("--bind", source, point)
        subprocess.run(program(code), check=True)  # a fork would inherit the cached mounts
        subprocess.run(["umount", point], check=True)
        shutil.copytree(source, point, dirs_exist_ok=True)  # only the disk's marker
        result = subprocess.run(program(code), check=False, capture_output=True, text=True)
        assert result.returncode and "MissingDisk" in result.stderr
        assert (tmp_path / "data/.disks/photos").exists()

    with_own_mounts(check)


@pytest.mark.parametrize("source", ["", "a b", "#", "-"])
@pytest.mark.parametrize("name", ["disk", "a - b", "a\rb\n\\040"])
def test_no_name_shifts_the_fields_of_a_mount(tmp_path, source, name):
    def check():
        point = tmp_path / name
        point.mkdir()
        assert not ctypes.CDLL(None).mount(source.encode(), bytes(point), b"tmpfs", 0, b"size=1m")
        kind, found, options = zs3.find_mount(str(point))
        assert (kind, found) == ("tmpfs", str(point)) and "size=1024k" in options

    with_own_mounts(check)


def test_the_table_is_parsed_only_when_it_has_changed(tmp_path):
    def check():
        assert mount_table() is mount_table()
        mount("-t", "tmpfs", "disk", tmp_path)
        assert str(tmp_path) in mount_table().disks

    with_own_mounts(check)


def test_the_top_mount_hides_the_mounts_below_it(tmp_path):
    def check():
        for kind in "tmpfs", "ramfs":
            mount("-t", kind, "disk", tmp_path)
        assert mount_table().mounts[str(tmp_path)].kind == "ramfs"

    with_own_mounts(check)


@pytest.mark.parametrize("source", ["same disk", "other disk"])
def test_an_empty_bucket_works_on_a_mounted_disk_without_an_id(tmp_path, source):
    def check():
        mount("-t", "ramfs", "disk", tmp_path)  # like XFS before Linux 6.9, it has no ID
        for name in "same disk", "other disk", "data/photos":
            (tmp_path / name).mkdir(parents=True)
        mount("-t", "ramfs", "disk", tmp_path / "other disk")
        mount("--bind", tmp_path / source, tmp_path / "data/photos")
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, tmp_path / "data")
            clock = StoppedClock()
            s3.put("cat").ok()
            s3.delete("cat").ok()
            clock.expire_caches()
            assert s3.on_bucket("DELETE").status == 409  # a mount point cannot be deleted
            clock.expire_caches()
            assert s3.keys("") == []
            subprocess.run(["umount", "--lazy", tmp_path / "data/photos"], check=True)
            assert s3.put("dog").status == 503

    with_own_mounts(check)


@pytest.mark.skipif(not shutil.which("bindfs"), reason="needs bindfs")
@pytest.mark.parametrize("below", ["tmpfs", "bindfs"])
def test_a_leftover_marker_does_not_stand_in_for_a_disk_without_an_id(tmp_path, below):
    small, large, data = (tmp_path / name for name in ("small", "large", "data"))

    def check():
        for path in small, large, data, tmp_path / "source":
            path.mkdir()
        with contextlib.ExitStack() as stack:
            mount("-t", "fuse.bindfs" if below == "bindfs" else below, tmp_path / "source", small)
            stack.callback(subprocess.run, ["umount", "--lazy", small], check=True)
            (small / "photos").mkdir()
            (data / "photos").symlink_to(small / "photos")
            _, s3 = serve(stack, data)
            clock = StoppedClock()
            s3.put("cat").ok()
            shutil.copytree(small / "photos", large, dirs_exist_ok=True)
            (small / "photos/cat").unlink()
            mount("-t", "fuse.bindfs", "-o", "nonempty", large, small / "photos")
            clock.expire_caches()
            assert s3.keys("") == ["cat"]
            subprocess.run(["umount", "--lazy", small / "photos"], check=True)
            assert (s3.on_bucket("GET").status, s3.get("cat").status) == (503, 503)

    with_own_mounts(check)


@pytest.mark.slow
def test_a_btrfs_subvolume_that_is_mounted_at_its_own_path_is_a_disk(tmp_path):
    home = tmp_path / "disk/home"
    (tmp_path / "fstab").write_text(f"LABEL=disk {home} btrfs subvol=home\n")
    with loop_disk("btrfs", home.parent) as disk:
        disk.mounts.run("btrfs", "subvolume", "create", home)
        disk.mounts.run("mount", "--bind", home, home)  # the kernel shows it like subvol=home
        code = f"import zs3; assert not find_name('missing_mount')('{home}', '{tmp_path}/fstab')"
        disk.mounts.run(*program(code))
