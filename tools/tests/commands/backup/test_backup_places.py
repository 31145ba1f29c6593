"""`zs3 backup` notices the wrong data directory, and the wrong destination."""

import functools
import itertools
import os
import shutil
import subprocess
import sys

import pytest

import zs3
from support.backup_site import (
    ONE_DAY,
    in_child,
    inside,
    tree,
)
from support.mirror_site import run_command
from support.mounts import private_mounts
from support.users import Admin
from zs3_tools.commands import backup, restore_backup


def replace_directory(home):
    home.lose_data()
    home.start(bucket="photos")
    home.s3.put("new", b"after the loss").ok()


def remove_buckets_and_restart(home):
    shutil.rmtree(home.data / "photos")
    home.days += 0.5
    home.start(bucket="photos")


def unmount(home):
    home.destination.rename(home.top / "away")
    home.destination.mkdir()


REFUSALS = {
    "emptied or replaced": replace_directory,
    "was emptied: ": lambda home: shutil.rmtree(home.data / "photos"),
    "none of the objects": remove_buckets_and_restart,
    "Mount their disk": unmount,
    "Mount its disk": lambda home: home.destination.rename(home.top / "away"),
}


@pytest.mark.parametrize("advice", REFUSALS)
def test_the_wrong_source_or_destination_is_rejected_and_the_status_says_so(home, advice):
    assert home.back_up() == 0
    REFUSALS[advice](home)
    before = tree(home.destination)
    assert home.next_night(*ONE_DAY) == 2
    assert advice in home.output and advice in home.problems()
    assert tree(home.destination) == before


def test_the_advice_for_a_new_disk_works(home):
    assert home.back_up() == 0
    unmount(home)
    assert home.back_up() == 2
    subprocess.run(home.output.split("`")[1], shell=True, check=True)
    assert home.back_up() == 0 and home.problems() == ""


def test_a_rehearsal_cannot_take_over_the_destination_but_a_real_restore_can(home):
    for _ in range(2):
        assert home.next_night() == 0
    home.s3.put("newest", b"only in the last backup").ok()
    assert home.next_night() == 0 and home.restore(source=home.backups()[0]) == 0
    original, home.data = home.data, home.restored
    assert home.next_night() == 2 and "another copy" in home.output
    with zs3.start(data_dir=home.restored, extension="users"):
        assert home.next_night() == 2
    home.start(home.restored)
    for _ in range(3):
        assert home.next_night("--keep-daily=1", "--keep-weekly=0", "--keep-monthly=1") == 0
    assert [(path / "photos/newest").exists() for path in home.backups()] == [False, True, False]
    home.data = original
    assert home.next_night() == 2


@pytest.mark.parametrize("move", ["restore", "copy"])
def test_the_status_warns_if_the_job_still_names_the_old_directory(home, move):
    assert home.back_up(*ONE_DAY) == 0
    old, new = home.data, home.top / "far/away"
    home.stop()
    if move == "restore":
        assert home.restore(into=new) == 0
    else:
        shutil.copytree(old, new)
    home.start(new)
    home.data = old
    assert [home.next_night(*ONE_DAY) for _ in range(3)] == [0, 0, 0]
    home.data = new
    assert "have stopped" in home.problems()
    assert home.next_night(*ONE_DAY) == 0 and len(home.backups()) == 1 and home.problems() == ""


def test_a_server_that_is_stopped_for_each_backup_raises_no_alarm(home):
    for _ in range(4):
        home.start()
        home.stop()
        assert home.next_night() == 0


def test_the_advice_for_a_directory_of_read_only_servers_works(home):
    (home.top / "files/photos").mkdir(parents=True)
    (home.top / "files/photos/cat").write_text("meow")
    home.start(home.top / "files", read_only=True)
    assert home.back_up() == 2
    subprocess.run(home.output.split("`")[-2], shell=True, check=True)
    assert [home.next_night(), home.next_night(), home.restore()] == [0, 0, 0]
    assert (home.restored / "photos/cat").read_text() == "meow"


def test_a_data_disk_that_is_read_only_is_backed_up_repeatedly_and_after_its_repair(home):
    home.stop()
    arguments = backup, home.destination, f"--data-dir={home.data}"
    with private_mounts() as mounts:
        mounts.run("mount", "--bind", "-o", "ro", home.data, home.data)
        for _ in range(2):
            code, output = in_child(*arguments, prepare=inside(mounts))
            assert code == 0 and "won't show this result" in output
    (home.top / "second").mkdir()
    assert run_command(backup, f"{home.top}/second", f"--data-dir={home.data}")[0] == 0
    assert home.back_up() == 0 and home.restore(source=home.backups()[0]) == 0


@pytest.mark.parametrize("link", ["larger", "larger/zs3"])
def test_a_first_run_that_fails_still_remembers_its_disk(home, link):
    arguments = backup, home.destination, f"--data-dir={home.data}"
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", "size=4k", "nas", home.destination)
        assert in_child(*arguments, prepare=inside(mounts))[0] == 2
        (home.top / "larger").mkdir()
        mounts.run("mount", "-t", "tmpfs", "larger", home.top / "larger")
        mounts.run("mkdir", "-p", home.top / link)
        assert home.back_up() == 2 and "Mount their disk" in home.output
        mounts.run("umount", home.destination)
        home.destination.rmdir()
        home.destination.symlink_to(link)  # as the first failure has advised
        assert in_child(*arguments, prepare=inside(mounts))[0] == 0


def test_another_kind_of_disk_can_replace_the_disk_on_which_a_first_run_failed(home):
    arguments = backup, home.destination, f"--data-dir={home.data}"
    (home.top / "larger").mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", "size=4k", "small", home.destination)
        assert in_child(*arguments, prepare=inside(mounts))[0] == 2
        mounts.run("umount", home.destination)
        mounts.run("mount", "--bind", home.top / "larger", home.destination)
        assert in_child(*arguments, prepare=inside(mounts))[0] == 0


@pytest.mark.parametrize("is_copied", [False, True])
def test_older_backups_below_a_mount_point_do_not_hide_that_the_disk_is_missing(home, is_copied):
    arguments = backup, home.destination, f"--data-dir={home.data}"
    assert home.back_up() == 0
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "nas", home.destination)
        if is_copied:
            subprocess.run(
                ["cp", "-a", *home.backups(), mounts.inside(home.destination)], check=True
            )
        else:
            code, output = in_child(*arguments, prepare=inside(mounts))
            assert code == 2
            subprocess.run(output.split("`")[1], shell=True, check=True)
        assert in_child(*arguments, prepare=inside(mounts))[0] == 0
        assert home.back_up() == 2 and "Mount their disk" in home.problems()
        assert in_child(*arguments, prepare=inside(mounts))[0] == 0 and home.problems() == ""
    assert len(home.backups()) == 1


def test_an_idle_automount_is_mounted_before_its_permissions_count(home):
    """As with autofs, only a path that continues after the mount point mounts the disk."""
    visited = []
    stat, access = os.stat, os.access

    def noting_stat(path, **options):
        visited.append(str(path))
        return stat(path, **options)

    def access_once_mounted(path, mode):
        is_mounted = any(each.startswith(f"{home.destination}/") for each in visited)
        return access(path, mode) and (is_mounted or path != str(home.destination))

    home.patch.setattr(os, "stat", noting_stat)
    home.patch.setattr(os, "access", access_once_mounted)
    assert home.back_up() == 0


def test_a_restore_onto_a_full_disk_does_not_advise_deleting_a_backup(home):
    assert home.back_up() == 0
    (home.top / "small").mkdir()
    arguments = restore_backup, *home.backups(), f"--data-dir={home.top}/small"
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", "size=8k", "small", home.top / "small")
        code, output = in_child(*arguments, prepare=inside(mounts))
    assert code == 2 and "larger disk" in output and "delet" not in output


def test_two_disks_can_take_turns_at_one_place(home):
    assert home.back_up() == 0
    unmount(home)
    assert home.back_up() == 2
    subprocess.run(home.output.split("`")[1], shell=True, check=True)
    for _ in range(3):
        assert home.next_night() == 0
        home.destination.rename(home.top / "swap")
        (home.top / "away").rename(home.destination)
        (home.top / "swap").rename(home.top / "away")


def test_a_link_can_take_turns_between_disks_that_have_backups(home):
    arguments = backup, home.destination, f"--data-dir={home.data}"
    home.destination.rmdir()
    with private_mounts() as mounts:
        for name in ("local", "first", "second"):
            (home.top / name).mkdir()
        for name in ("first", "second"):
            mounts.run("mount", "-t", "tmpfs", name, home.top / name)
        for turn, name in enumerate(["local", "first", "second"] * 3):
            home.destination.unlink(missing_ok=True)
            home.destination.symlink_to(name)
            code, output = in_child(*arguments, prepare=inside(mounts))
            if turn in (1, 2):  # this disk is new
                assert code == 2
                subprocess.run(output.split("`")[1], shell=True, check=True)
                code, output = in_child(*arguments, prepare=inside(mounts))
            assert code == 0, output
    assert home.back_up() == 2 and "Mount their disk" in home.output


@pytest.mark.parametrize("event", ["os.setxattr", "os.utime", "os.chmod"])
def test_a_destination_that_is_unmounted_during_a_run_gets_no_backup(home, event):
    Admin(home.s3).add_user("app")
    for step in itertools.count():
        numbers = itertools.count()

        def audit(name, _, numbers=numbers, step=step):
            if name == event and next(numbers) == step:
                unmount(home)

        arguments = backup, home.destination, f"--data-dir={home.data}"
        code, output = in_child(*arguments, prepare=functools.partial(sys.addaudithook, audit))
        if not (home.top / "away").exists():
            break
        assert code == 2 and os.listdir(home.destination) == [], output
        home.destination.rmdir()
        (home.top / "away").rename(home.destination)
    assert code == 0 and step > 1


def test_overlapping_directories_and_backups_are_rejected(home):
    assert home.back_up() == 0
    (home.top / "node").mkdir()
    (home.data / "linked").symlink_to(home.top / "node")
    for arguments, advice in (
        ([home.data / "photos", home.data], "overlap"),
        ([home.top / "node", home.data], "overlap"),
        ([home.destination, home.data, f"--include={home.top}"], "overlap"),
        ([home.destination, home.backups()[0]], "itself a backup"),
        ([home.destination, home.top / "missing"], "not a zs3 data directory"),
    ):
        destination, data, *options = arguments
        code, output = run_command(backup, str(destination), f"--data-dir={data}", *options)
        assert code == 2 and advice in output
    assert len(home.backups()) == 1 and home.problems().count("failed") == 3


def test_two_runs_do_not_share_a_destination(home):
    with zs3.flocked(f"{home.destination}/.lock"):
        assert home.back_up() == 2 and "another run" in home.output
    assert "another run" in home.problems()
