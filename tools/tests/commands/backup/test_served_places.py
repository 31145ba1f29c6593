"""No command creates a data directory where a server would serve its files, such as the keys."""

import contextlib
import os
import shlex
import subprocess

import pytest

from support.backup_site import tree
from support.minio_volumes import Old
from support.mirror_site import run_command, serve
from support.signatures import ADMIN
from zs3_tools.commands import backup, import_minio, restore, restore_backup

# Where the new directory is, below the top. The server of `other` has nothing to do with the data.
PLACES = {
    "other/restored": True,
    "other/site/deep/restored": True,
    "other/linked/restored": True,
    "disk/restored": True,  # the disk of the bucket `linked`
    "pictures/restored": True,  # another bucket's directory, on the same disk
    "link-to-other/restored": True,
    "other/.hidden": False,
    "other/No_Bucket": False,
    "other-2": False,
}


def arguments_of(command, home, path):
    if command is backup:
        path.mkdir(parents=True)
        return path, f"--data-dir={home.data}"
    if command is restore_backup:
        assert home.back_up() == 0
        return home.backups()[0], f"--data-dir={path}"
    if command is restore:
        url = home.server.url.replace("//", f"//{ADMIN[1]}:{ADMIN[2]}@")
        return url, f"--data-dir={path}"
    old = Old(home.top)
    old.put("photos/cat", b"meow")
    return old.drives[0], path


def exit_status(command, arguments):
    try:
        return run_command(command, *map(str, arguments))[0]
    except SystemExit as exit_:
        return exit_.code


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("command", [backup, restore_backup, restore, import_minio])
def test_a_place_is_rejected_exactly_if_another_server_would_serve_it(home, command, place):
    disk = home.other_disk()
    (home.top / "other").mkdir()
    (home.top / "pictures").mkdir()
    (home.top / "other/pictures").symlink_to("../pictures")
    for name, target in ("other/linked", disk), ("disk", disk), ("link-to-other", "other"):
        (home.top / name).symlink_to(target)
    with contextlib.ExitStack() as stack:
        _, s3 = serve(stack, home.top / "other", bucket="site")
        s3.on_bucket("HEAD", bucket="linked").ok()
        s3.on_bucket("HEAD", bucket="pictures").ok()
    path = home.top / place
    code = exit_status(command, arguments_of(command, home, path))
    assert code == (2 if PLACES[place] else 0)
    assert bool(tree(path)) != PLACES[place]


@pytest.mark.parametrize("is_marked", [False, True])
def test_a_bucket_that_is_a_link_within_one_disk_gets_no_restore(home, is_marked):
    (home.top / "pictures").mkdir()
    (home.data / "linked").symlink_to(home.top / "pictures")
    home.client("linked")
    assert home.back_up() == 0
    home.stop()
    if is_marked:  # so nothing but its own mark tells
        home.lose_data()
    for name in () if is_marked else os.listxattr(home.top / "pictures"):
        os.removexattr(home.top / "pictures", name)
    assert home.restore(into=home.top / "pictures/new") == 2 and "secret keys" in home.output
    assert os.listdir(home.top / "pictures") == []


@pytest.mark.parametrize("target", ["../disk/pictures", "../mnt/pictures", "../alias"])
@pytest.mark.parametrize("place", ["disk/pictures/new", "mnt/pictures/new", "disk/new"])
def test_an_unused_link_counts_as_a_bucket_whatever_links_it_passes(home, target, place):
    (home.top / "disk/pictures").mkdir(parents=True)
    (home.top / "mnt").symlink_to("disk")
    (home.top / "alias").symlink_to("mnt/pictures")
    assert home.back_up() == 0
    home.stop()
    (home.data / "linked").symlink_to(target)
    assert home.restore(into=home.top / place) == (2 if "pictures" in place else 0)
    assert os.listdir(home.top / "disk/pictures") == []


def test_a_restored_bucket_is_not_linked_into_a_served_bucket(home):
    assert home.back_up() == 0
    for name in ("data/photos/private", "new"):
        (home.top / name).mkdir()
    (home.top / "new/photos").symlink_to(home.data / "photos/private")
    assert home.restore(into=home.top / "new") == 2 and "would serve" in home.output


def test_a_backup_fails_if_a_link_inside_a_bucket_leads_to_it(home):
    (home.data / "photos/shared").symlink_to(home.destination)
    assert home.back_up() == 2 and "secret keys" in home.problems()
    assert os.listdir(home.destination) == [".lock"]


def use_for_a_bucket(home, disk):
    """Make a backup, and then serve a bucket from the disk for a while."""
    assert home.back_up() == 0
    (home.data / "linked").symlink_to(disk)
    home.client("linked")
    home.stop()
    (home.data / "linked").unlink()


def test_the_advice_for_a_former_buckets_disk_makes_it_usable(home):
    disk = home.other_disk()
    use_for_a_bucket(home, disk)
    assert home.restore(into=disk) == 2
    for words in map(shlex.split, home.output.split("`")[1].split(" && ")):
        if words[:2] == ["setfattr", "-x"]:  # which may not be installed
            os.removexattr(words[3], words[2])
        else:
            subprocess.run(words, check=True)
    assert home.restore(into=disk) == 0


def test_the_advice_for_a_former_buckets_disk_keeps_other_applications_attributes(home):
    disk = home.other_disk()
    os.setxattr(disk, "user.comment", b"blue disk")
    use_for_a_bucket(home, disk)
    assert home.restore(into=disk) == 2
    assert "setfattr" in home.output and "user.comment" not in home.output


@pytest.mark.parametrize("place", ["old disk", "old disk/backups"])
def test_only_a_former_data_directory_gets_advice_that_makes_it_a_destination(home, place):
    home.destination = home.top / place
    with contextlib.ExitStack() as stack:
        serve(stack, home.top / "old disk")
        home.destination.mkdir(exist_ok=True)
        assert home.back_up() == 2 and "`rm" not in home.output
    assert home.back_up() == 2
    subprocess.run(home.output.split("`")[1], shell=True, check=True)
    assert home.back_up() == 0 and home.problems() == ""
    [home.destination] = home.backups()
    assert home.back_up() == 2 and "`rm" not in home.output
