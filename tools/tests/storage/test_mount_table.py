"""The server and the commands find a data directory's disk by its path."""

import os
import subprocess

import pytest

import zs3
from support.loop_disks import FILE_SYSTEMS, loop_disk
from support.mirrors import CREDENTIALS
from support.mounts import private_mounts
from support.owners import Owner
from support.servers import program
from support.writes import WRITES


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
    assert zs3.missing_mount(f"{point}/data", str(table)) == str(point)
    assert zs3.missing_mount(f"{point}2/data", str(table)) == ""
