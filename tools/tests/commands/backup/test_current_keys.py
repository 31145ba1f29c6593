"""A restore takes the access keys of the directory where the newest backup was made, or asks."""

import errno
import json
import os
import re
import shutil
import subprocess
import time

import pytest

from releases import RELEASES
from support.mirror_site import serve
from support.real_minio import released_command
from support.users import Admin
from tools.tests.commands.backup.stored_keys import change, keys_in
from zs3_tools.server.accounts import MAX_REVISIONS

ACCOUNTS = ".users/accounts.json"
REMINDER = "that you have revoked since"


def change_as_1_14(directory, **names):
    time.sleep(0.02)  # the dates of files are coarse
    change(directory, **names)
    stored = json.loads((directory / ACCOUNTS).read_text())
    del stored["revisions"]
    (directory / ACCOUNTS).write_text(json.dumps(stored))
    time.sleep(0.02)


def restored_keys(home, *options, **places):
    assert home.restore(*options, **places) == 0, home.output
    return keys_in(home.restored)


def named(home):
    """Return the copies whose different keys the last restore has mentioned."""
    lines = re.findall(r"Copies with different keys: (.*)\. If", home.output)
    return [path for line in lines for path in line.split(", ")]


def choices(home, **places):
    """Expect a restore to ask, and return the directories that it offers."""
    assert home.restore(**places) == 2 and not home.restored.exists(), home.output
    return re.findall(r"--old-data-dir=(\S+)", home.output)


def forget_inode(backup):
    """Give a backup the manifest that 1.15.0 would have written."""
    stored = json.loads((backup / ".backup.json").read_text())
    del stored["inode"]
    (backup / ".backup.json").write_text(json.dumps(stored))


def rehearse(home):
    assert home.restore() == 0, home.output
    return home.restored


def copy(home):
    return shutil.copytree(home.data, next(home.names))


@pytest.fixture
def home(home):
    """A stopped server that has one key and one backup."""
    Admin(home.s3).add_user("leaked")
    assert home.back_up() == 0
    home.stop()
    return home


@pytest.mark.parametrize("edit", [change, change_as_1_14])
@pytest.mark.parametrize("part", [rehearse, copy])
class TestTwoDirectories:
    @pytest.fixture
    def other(self, home, part, edit):
        edit(home.data, add="app")  # no backup has this state
        return part(home)

    def test_an_untouched_copy_changes_nothing(self, home, other, edit):
        edit(home.data, remove="leaked")
        assert restored_keys(home) == ["app"] and not named(home)

    def test_a_changed_copy_is_named_while_the_server_runs(self, home, other, edit):
        edit(other, add="trial")
        home.start()
        assert restored_keys(home) == ["app", "leaked"]
        assert named(home) == [str(other)] and REMINDER not in home.output

    @pytest.mark.parametrize("fate", ["kept", "renamed", "lost"])
    def test_a_changed_copy_otherwise_causes_a_question(self, home, other, edit, fate):
        edit(home.data, remove="leaked")
        edit(other, add="trial")
        assert home.next_night() == 0
        own = home.data
        if fate == "lost":
            home.lose_data()
            own = home.backups()[-1]
        elif fate == "renamed":
            own = home.data.rename(home.top / "data.old")
        assert choices(home, source=home.backups()[0]) == [str(own), str(other)]
        assert restored_keys(home, f"--old-data-dir={own}") == ["app"]

    def test_the_same_change_in_both_is_no_conflict(self, home, other, edit):
        for directory in (home.data, other):
            edit(directory, remove="leaked")
        assert restored_keys(home) == ["app"]


def test_a_script_that_changes_nothing_causes_no_conflict(home):
    change(rehearse(home))
    change(home.data, remove="leaked")
    assert restored_keys(home) == []


@pytest.mark.parametrize("is_from_1_15", [False, True])
class TestTellingACopyFromTheOriginal:
    @pytest.fixture
    def other(self, home, is_from_1_15):
        if is_from_1_15:
            forget_inode(*home.backups())
        return copy(home)

    @pytest.mark.parametrize("name", ["a", "z"])
    def test_a_renamed_original_is_recognized(self, home, other, name):
        change(home.data, remove="leaked")
        home.data.rename(home.top / name)
        home.start(other)
        assert restored_keys(home) == [] and named(home) == [str(other)]

    def test_a_copy_does_not_replace_the_original_by_taking_its_name(self, home, other):
        change(home.data, remove="leaked")
        home.data.rename(home.top / "data.old")
        other.rename(home.data)
        assert restored_keys(home) == []

    def test_a_server_can_move_to_a_new_disk_at_the_same_path(self, home, other):
        home.lose_data()
        change(other.rename(home.data), remove="leaked")
        assert restored_keys(home) == []

    def test_a_copy_with_its_own_backups_is_not_taken_for_the_lost_original(self, home, other):
        (newest,) = home.backups()
        home.lose_data()
        home.data = other
        home.destination = home.top / "staging-backups"
        home.destination.mkdir()
        change(other, add="trial")
        assert home.next_night() == 0
        assert choices(home, source=newest) == [str(newest), str(other)]

    def test_keys_from_the_backup_come_with_a_reminder(self, home, other):
        home.lose_data()
        assert restored_keys(home) == ["leaked"]
        assert "come back from the backup" in home.output and REMINDER in home.output


def test_a_running_copy_is_not_taken_for_the_lost_original(home):
    other = copy(home)
    home.lose_data()
    change(other, add="trial")
    home.start(other)
    assert choices(home) == [str(*home.backups()), str(other)]


def test_a_copy_that_reuses_the_inode_number_is_not_taken_for_the_lost_original(home):
    other = copy(home)
    change(other, add="trial")
    identity = other / ".backups/id"
    number = (home.data / ".backups/id").stat().st_ino
    identity.replace(home.data / ".backups/id")
    shutil.rmtree(other / ".backups")
    (home.data / ".backups").rename(other / ".backups")  # as if its number were reused too
    home.lose_data()
    for attempt in range(200):
        file = shutil.copy2(identity, home.top / f"id-{attempt}")
        if file.stat().st_ino == number:
            file.replace(identity)
            break
    else:
        pytest.skip("the file system has not reused the inode number")
    assert choices(home) == [str(*home.backups()), str(other)]


def test_a_copy_from_before_a_backup_of_1_15_0_is_not_taken_for_the_lost_original(home):
    other = copy(home)
    change(other, add="trial")
    assert home.next_night() == 0
    forget_inode(home.backups()[-1])
    home.lose_data()
    assert choices(home) == [str(home.backups()[-1]), str(other)]


def test_a_renamed_original_is_recognized_on_a_disk_without_inode_generations(home, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOTTY, "Inappropriate ioctl for device")  # as on overlayfs or NFS

    monkeypatch.setattr(pytest.importorskip("fcntl"), "ioctl", unsupported)
    assert home.next_night() == 0
    change(home.data, remove="leaked")
    time.sleep(0.02)  # the dates of files are coarse
    subprocess.run(["chmod", "-R", "go=", home.data.rename(home.top / "data.old")], check=True)
    assert restored_keys(home) == []


def test_a_copy_with_hard_links_is_not_taken_for_the_renamed_original(home):
    shutil.copytree(home.data, home.top / "daily.0", copy_function=os.link)
    change(home.data, remove="leaked")
    home.data.rename(home.top / "data.old")
    assert restored_keys(home) == []


def test_new_permissions_do_not_hide_a_renamed_original(home):
    change(home.data, remove="leaked")
    subprocess.run(["chmod", "-R", "go=", home.data.rename(home.top / "data.old")], check=True)
    assert restored_keys(home) == []


@pytest.mark.slow
@pytest.mark.heavy
def test_a_backup_of_1_15_0_is_restored_after_a_rename(home):
    old = released_command(RELEASES["1.15.0"], home.top)
    subprocess.run([*old, "backup", home.destination, f"--data-dir={home.data}"], check=True)
    copy(home)
    change(home.data, add="app", remove="leaked")
    home.data = home.data.rename(home.top / "data.old")
    assert restored_keys(home) == ["app"]


def test_the_newest_backup_supplies_the_keys_if_no_directory_is_left(home):
    change(home.data, add="app", remove="leaked")
    assert home.next_night() == 0
    home.lose_data()
    assert restored_keys(home, source=home.backups()[0]) == ["app"] and REMINDER in home.output


def test_a_directory_is_found_after_a_move_and_a_rename(home):
    (home.top / "far").mkdir()
    home.data = home.data.rename(home.top / "far/data")
    assert home.next_night() == 0
    change(home.data.rename(home.top / "far/data.old"), remove="leaked")
    assert restored_keys(home, source=home.backups()[0]) == []


def test_a_server_without_stored_keys_does_not_get_the_keys_of_a_rehearsal(home):
    shutil.rmtree(home.data / ".users")
    assert home.next_night() == 0
    other = rehearse(home)
    change(other, add="trial")
    assert choices(home) == [str(home.backups()[-1]), str(other)]
    for own in home.data, home.backups()[-1]:
        assert restored_keys(home, f"--old-data-dir={own}") == []
    assert home.restore(f"--old-data-dir={home.top}/typo") == 2


@pytest.mark.parametrize("added_later", ["", "app"])
def test_if_the_original_has_gone_back_to_older_keys_the_restore_asks(home, added_later):
    snapshot = copy(home)
    change(home.data, remove="leaked")
    assert home.next_night() == 0
    shutil.rmtree(home.data)
    change(snapshot.rename(home.data), add=added_later)
    assert home.restore() == 2 and not home.restored.exists()
    own, backed_up = re.findall(r"--old-data-dir=\S+", home.output)
    assert "leaked" in restored_keys(home, own)
    assert restored_keys(home, backed_up) == []


@pytest.mark.parametrize("name", ["data", "data.old"])
def test_a_rehearsal_does_not_bring_back_a_change_that_was_undone(home, name):
    earlier = (home.data / ACCOUNTS).read_bytes()
    change(home.data, add="mistake")
    assert home.next_night() == 0
    rehearse(home)
    (home.data / ACCOUNTS).write_bytes(earlier)
    original = home.data.rename(home.top / name)
    assert home.restore() == 2 and f"--old-data-dir={original} if you have undone" in home.output


def test_an_older_secret_is_noticed_in_a_restored_server_that_runs(home):
    earlier = (home.data / ACCOUNTS).read_bytes()
    change(home.data, add="leaked")  # with a new secret
    home.start(rehearse(home))
    assert home.next_night() == 0
    (home.data / ACCOUNTS).write_bytes(earlier)
    assert home.restore() == 2 and "lack a change" in home.output
    assert home.next_night() == 0
    assert restored_keys(home) == ["leaked"]


def test_a_replacement_is_named_while_the_old_server_still_runs(home):
    replacement = rehearse(home)
    change(replacement, remove="leaked")
    home.start()
    serve(home.running, replacement, extension="users")
    assert restored_keys(home) == ["leaked"] and named(home) == [str(replacement)]


def test_a_new_secret_counts_as_a_change(home):
    other = rehearse(home)
    change(other, add="leaked")
    assert choices(home) == [str(home.data), str(other)]


def test_another_servers_backup_in_the_same_directory_has_no_say(home):
    (own,) = home.backups()
    home.start(home.top / "unrelated", bucket="photos")
    Admin(home.s3).add_user("stranger")
    home.destination = home.top / "unrelated-backups"
    home.destination.mkdir()
    assert home.next_night() == 0
    (other,) = home.backups()
    other.rename(own.with_name(other.name))
    assert restored_keys(home, source=own) == ["leaked"]


def test_the_file_of_a_busy_server_stops_growing(home):
    sizes = []
    for _ in range(MAX_REVISIONS // 2 + 2):
        change(home.data, add="job")
        change(home.data, remove="job")
        sizes.append((home.data / ACCOUNTS).stat().st_size)
    assert sizes[-1] == sizes[-2]


def test_a_change_counts_when_the_list_of_revisions_is_full(home):
    stored = json.loads((home.data / ACCOUNTS).read_text())
    stored["revisions"] += map(str, range(MAX_REVISIONS))
    (home.data / ACCOUNTS).write_text(json.dumps(stored))
    change(home.data, add="app")
    rehearse(home)
    change(home.data, remove="leaked")
    assert restored_keys(home) == ["app"]
