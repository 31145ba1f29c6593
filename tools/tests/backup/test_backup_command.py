"""What `zs3 backup` copies, links, deletes, rejects and reports."""

from __future__ import annotations

import base64
import errno
import os
import shutil
import signal
import subprocess
import sys
import time

import pytest

import zs3
from support.backed_up import NOBODY, become, in_child, served_by, served_from, tree
from support.commands import ZS3, started
from support.corruption import flip_bit, keeping_times
from support.flushes import replace_syncfs
from support.recovery import run_command
from support.servers import ACL
from support.signatures import ADMIN
from support.users import Admin
from tools.commands import backup, status, verify

KEYS = ("a", "a/b", "dir/", "x//y", ".tmp/x", "é & b", "lost+found/a", "n" * 300, "d/" * 511 + "x")
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
ONE_DAY = "--keep-daily=1", "--keep-weekly=0", "--keep-monthly=0"
as_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid(), reason="needs root")


def dates(home):
    return [path.name[7:17] for path in home.backups()]


@pytest.mark.slow
def test_a_backup_is_a_data_directory_that_can_be_served_and_verified_but_not_written(home):
    (home.data / "linked").symlink_to(home.other_disk())
    (home.data / "photos/copied-in").write_bytes(b"without metadata")
    (home.data / "photos/link").symlink_to("copied-in")
    os.mkfifo(home.data / "photos/fifo")
    s3 = home.client("linked", is_versioned=True)
    for key in KEYS:
        s3.put(key, b"old").ok()
        s3.put(key, b"new", x_amz_meta_a="b").ok()
    s3.delete("a/b").ok()
    s3.multipart("parts", [b"the only part"]).ok()
    assert home.back_up() == 0
    [path] = home.backups()
    assert served_from(path, read_only=True) == served_by(home.s3)
    assert subprocess.check_output(["find", path, "-type", "l"]) == b""
    assert path.stat().st_mode & 0o77 == 0
    assert run_command(verify, f"--data-dir={path}")[0] == 0
    with pytest.raises(OSError, match="it is a backup"):
        served_from(path)
    assert home.next_night(*ONE_DAY) == 0 and not path.exists() and home.restore() == 0


@pytest.mark.slow
def test_a_key_with_more_versions_than_are_opened_at_once_is_complete(home):
    s3 = home.client("many", is_versioned=True)
    for number in range(130):
        s3.put("k", b"%d" % number).ok()
    assert home.back_up() == 0 and home.restore() == 0
    assert "many: 1 object, 129 noncurrent versions" in home.output


def unsupported(*_):
    raise OSError(errno.ENOTSUP, "not supported")


def test_a_destination_without_extended_attributes_keeps_the_metadata(home):
    home.client("photos", is_versioned=True).put("cat", b"purr", x_amz_meta_a="c").ok()
    with (home.data / "photos/cat").open("ab") as file:
        file.write(b", edited")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "setxattr", unsupported)
        assert home.back_up() == 0 and home.back_up() == 0
    assert "(0 bytes new)" in home.output
    assert home.restore() == 0
    assert served_from(home.restored) == served_by(home.s3)


def test_a_touched_file_can_be_restored_to_a_disk_without_extended_attributes(home):
    os.utime(home.data / "photos/cat", (5, 5))
    assert home.back_up() == 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "setxattr", unsupported)
        assert home.restore() == 0
    assert served_from(home.restored) == served_by(home.s3)


def edit_content(home):
    with keeping_times(home.data / "photos/plain"):
        (home.data / "photos/plain").write_bytes(b"TEXT")


CHANGES = {
    "content": ("plain", edit_content),
    "date": ("plain", lambda home: os.utime(home.data / "photos/plain", (5, 5))),
    "mode": ("cat", lambda home: (home.data / "photos/cat").chmod(0o600)),
    "tags": ("cat", lambda home: home.s3.on_key("PUT", "cat", "tagging", TAGS).ok()),
    "old copy": ("cat", lambda home: flip_bit(home.backups()[0] / "photos/cat")),
}


@pytest.mark.parametrize("change", CHANGES)
def test_only_files_that_are_identical_in_every_respect_are_linked(home, change):
    key, make = CHANGES[change]
    (home.data / "photos/plain").write_bytes(b"text")
    assert home.back_up() == 0
    make(home)
    before = tree(home.backups()[0])
    assert home.back_up() == 0
    assert ("corrupted in an earlier backup" in home.output) == (change == "old copy")
    first, second = home.backups()
    for name in ("cat", "plain", "pets/dog"):
        assert (first / "photos" / name).samefile(second / "photos" / name) == (name != key)
    assert tree(first) == before
    assert served_from(second, read_only=True) == served_by(home.s3)


def test_a_backup_is_flushed_before_it_gets_its_name_and_before_any_other_is_deleted(home):
    assert home.back_up() == 0
    seen = []
    replace_syncfs(home.patch, lambda _: seen.append(dates(home)) or len(seen) > 1)
    assert home.next_night(*ONE_DAY) == 2  # the flush has failed
    assert home.back_up(*ONE_DAY) == 0
    assert seen == [["2030-01-05"], ["2030-01-05"]] and dates(home) == ["2030-01-06"]


def test_daily_weekly_and_monthly_backups_are_kept(home):
    for day in (0, 1, 26, 27, 28, 30, 31, 37, 38, 44, 45, 46, 46.1, 47):
        home.days = day
        assert home.back_up("--keep-daily=2", "--keep-weekly=3", "--keep-monthly=2") == 0
    months = ["2030-01-05", "2030-02-01"]
    weeks = ["2030-02-04", "2030-02-11", "2030-02-18"]
    assert dates(home) == [*months, *weeks, "2030-02-20", "2030-02-20", "2030-02-21"]


def test_a_wrong_clock_costs_one_day_and_is_reported(home):
    for day in (0, 1, 4000):
        home.days = day
        assert home.back_up("--keep-daily=4", "--keep-weekly=0", "--keep-monthly=0") == 0
    home.days = 2
    assert "dated in the future" in home.problems()
    assert home.back_up("--keep-daily=4", "--keep-weekly=0", "--keep-monthly=0") == 0
    assert len(home.backups()) == 4 and home.problems() == ""


def lose_attributes(home):
    home.stop()
    subprocess.run(
        "cp -r data copy && rm -r data && mv copy data", shell=True, cwd=home.top, check=True
    )
    home.start()


FAULTS = {
    "corrupted": lambda home: flip_bit(home.data / "photos/cat"),
    "malformed": lambda home: os.setxattr(home.data / "photos/cat", zs3.XATTR, b"?"),
    "attributes": lose_attributes,
    "is missing": lambda home: shutil.rmtree((home.data / "linked").resolve()),
    "accounts.json": lambda home: (home.data / ".users/accounts.json").write_text(""),
    "configuration": lambda home: (home.data / ".meta/photos/created").write_text("{"),
    "cannot read": lambda home: (home.top / "credentials").unlink(),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_after_a_fault_the_rest_is_saved_and_no_backup_is_deleted(home, fault):
    (home.top / "disk").mkdir()
    (home.data / "linked").symlink_to(home.top / "disk")
    (home.top / "credentials").write_text("secret")
    Admin(home.s3).add_user("app")
    options = *ONE_DAY, f"--include={home.top}/credentials"
    assert home.back_up(*options) == 0
    good = tree(home.backups()[0])
    home.client("other").put("new", b"since").ok()
    FAULTS[fault](home)
    for _ in range(3):
        assert home.next_night(*options) == 1
        assert fault in home.output and "incomplete" in home.problems()
    first, *_, last = home.backups()
    assert len(home.backups()) == 4 and tree(first) == good
    assert last.name.endswith("-incomplete") and (last / "other/new").read_bytes() == b"since"
    assert home.restore() == 2 and not home.restored.exists()
    assert home.restore("--accept-damage") == 1
    assert (home.restored / "other/new").read_bytes() == b"since"


def test_an_incomplete_backup_deletes_no_expired_backup(home):
    assert [home.next_night() for _ in range(3)] == [0, 0, 0]
    flip_bit(home.data / "photos/cat")
    assert home.next_night(*ONE_DAY) == 1 and len(home.backups()) == 4


def test_incomplete_backups_do_not_count_as_days_once_the_fault_is_gone(home):
    options = "--keep-daily=2", *ONE_DAY[1:]
    assert home.back_up(*options) == 0
    flip_bit(home.data / "photos/cat")
    assert [home.next_night(*options) for _ in range(3)] == [1, 1, 1]
    home.s3.delete("cat").ok()
    assert home.next_night(*options) == 0 and home.problems() == ""
    assert (home.backups()[0] / "photos/cat").read_bytes() == b"meow"
    assert home.next_night(*options) == 0 and len(home.backups()) == 2


def test_deletions_by_clients_are_printed_and_raise_no_alarm(home):
    assert home.back_up() == 0
    home.s3.delete("cat").ok()
    assert home.next_night() == 0 and "photos: 1 object, down from 2" in home.output
    home.s3.delete("pets/dog").ok()
    home.s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    assert home.next_night() == 0 and "photos: 0 objects, down from 1" in home.output
    home.s3.put("cat", b"purr").ok()
    assert home.next_night() == 0
    home.s3.delete("cat").ok()
    home.s3.on_bucket("DELETE").ok()
    assert home.next_night() == 0 and "photos: not in this backup" in home.output
    assert home.problems() == ""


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


def test_a_job_that_still_names_the_old_directory_after_a_restore_fails(home):
    assert home.back_up() == 0 and home.restore() == 0
    old = home.data
    with zs3.start(data_dir=home.restored):
        assert home.next_night() == 0  # a rehearsal
    home.stop()
    assert home.next_night() == 0  # no server is running
    home.start(home.restored)
    home.data = old
    assert home.next_night() == 2 and f"--data-dir={home.restored}" in home.output
    assert len(home.backups()) == 3


def test_included_links_are_followed_but_not_in_circles_or_to_the_backups(home):
    etc = home.top / "etc"
    etc.mkdir()
    (home.top / "certificates").mkdir()
    (home.top / "certificates/key").write_text("secret")
    for name, place in ("tls", "../certificates"), ("self", "."), ("backups", home.destination):
        (etc / name).symlink_to(place)
    for _ in range(2):
        assert home.back_up(f"--include={etc}") == 0
    included = home.backups()[-1] / ".included"
    assert list(tree(included)) == [included / etc.relative_to("/") / "tls/key"]


def test_a_vanished_configuration_file_is_printed(home):
    home.client("photos", is_versioned=True)
    assert home.back_up() == 0
    (home.data / ".meta/photos/created").unlink()
    assert home.back_up() == 0 and "photos: its configuration file is gone" in home.output


def test_overlapping_directories_clusters_and_backups_are_rejected(home):
    assert home.back_up() == 0
    (home.top / "node").mkdir()
    (home.top / "node/.node_id").touch()
    (home.data / "linked").symlink_to(home.top / "node")
    for arguments, advice in (
        ([home.data / "photos", home.data], "overlap"),
        ([home.top / "node", home.data], "overlap"),
        ([home.destination, home.data, f"--include={home.top}"], "overlap"),
        ([home.destination, home.top / "node"], "cluster/guide.md#back-up-a-cluster"),
        ([home.destination, home.backups()[0]], "itself a backup"),
        ([home.destination, home.top / "missing"], "not a zs3 data directory"),
    ):
        destination, data, *options = arguments
        code, output = run_command(backup, str(destination), f"--data-dir={data}", *options)
        assert code == 2 and advice in output
    assert len(home.backups()) == 1 and home.problems().count("failed") == 1


def test_a_disk_without_hard_links_is_rejected(home):
    home.patch.setattr(os, "link", unsupported)
    assert home.back_up() == 2 and "hard links" in home.output and "tar" in home.output
    assert home.backups() == []


def test_two_runs_do_not_share_a_destination(home):
    with zs3.flocked(f"{home.destination}/.lock"):
        assert home.back_up() == 2 and "another run" in home.output
    assert home.problems() == ""


def test_a_backup_locks_no_idle_key(home):
    """So a suspended backup keeps no writer waiting."""
    home.client("photos", is_versioned=True).put("cat", b"purr").ok()
    (home.data / "photos/plain").touch()
    code, _ = in_child(
        backup,
        home.destination,
        f"--data-dir={home.data}",
        prepare=lambda: sys.addaudithook(
            lambda event, details: event == "open" and "/key-" in str(details[0]) and os._exit(9)
        ),
    )
    assert code == 0


@as_root
def test_only_the_servers_user_can_back_up_and_unreadable_files_are_faults(home):
    assert home.back_up() == 0
    home.stop()
    subprocess.run(["chown", "-R", str(NOBODY), home.data, home.destination], check=True)
    before = tree(home.top)
    assert home.back_up() == 2 and "runuser -u nobody --" in home.output
    assert tree(home.top) == before

    def as_user():
        arguments = home.destination, f"--data-dir={home.data}"
        return in_child(backup, *arguments, prepare=lambda: become(NOBODY))

    assert as_user()[0] == 0
    for name in ("photos/cat", "photos/pets", "photos"):
        mode = (home.data / name).stat().st_mode
        (home.data / name).chmod(0)
        code, output = as_user()
        assert code == 1 and name in output
        (home.data / name).chmod(mode)
    os.chown(home.destination, 0, 0)
    assert "chown nobody" in as_user()[1]


def test_the_status_and_the_metrics_show_the_last_backup(home):
    def show():
        return run_command(status, f"--port={home.s3.ports[0]}", ACL)

    def metrics():
        basic = base64.b64encode(":".join(ADMIN[1:]).encode()).decode()
        answer = home.s3.unsigned("GET", "/_zs3/metrics", {"authorization": f"Basic {basic}"})
        text = answer.ok().body.decode()
        lines = [line for line in text.splitlines() if "backup" in line and line[0] != "#"]
        return {line.partition("{")[0]: float(line.split()[-1]) for line in lines}

    assert "Backup" not in show()[1] and metrics() == {}
    assert home.back_up() == 0
    finished = pytest.approx(time.time(), abs=600)
    assert show()[0] == 0 and f"{home.destination}: 2030-01-05 12:0" in show()[1]
    expected = {"zs3_backup_last_success_timestamp_seconds": finished}
    assert metrics() == expected | {"zs3_backup_failed": 0, "zs3_problems": 0}
    flip_bit(home.data / "photos/cat")
    assert home.next_night() == 1
    assert show()[0] == 1 and "THE LAST RUN FAILED" in show()[1]
    assert metrics() == expected | {"zs3_backup_failed": 1, "zs3_problems": 1}
    [record] = home.data.glob(".backups/*.json")
    record.write_text("[")
    assert f"Delete {record}" in home.problems()


@pytest.mark.parametrize(
    ("days", "quiet", "warned"),
    [
        ((0, 1, 2), 3.9, (4.1, 400)),
        ((0, 7, 14), 27.9, (28.1, 400)),
        ((0, 1, 4, 5, 6, 7, 8), 11.9, (12.1,)),  # weekdays
        ((0, 0.01), 1.9, (2.1, 6.9)),
    ],
)
def test_the_status_warns_once_backups_have_stopped(home, days, quiet, warned):
    for home.days in days:
        assert home.back_up() == 0
    home.days = quiet
    assert home.problems() == ""
    for home.days in warned:
        assert "have stopped" in home.problems()
    subprocess.run(home.problems().split("`")[-2], shell=True, check=True)
    assert home.problems() == ""


def test_one_off_backups_and_typing_errors_do_not_warn_forever(home):
    assert home.back_up() == 0
    home.days = 7.1
    assert home.problems() == ""
    assert home.back_up() == 0
    (home.top / "usb").mkdir()
    for name, expected in ("usb", 0), ("typo", 2):
        assert run_command(backup, f"{home.top}/{name}", f"--data-dir={home.data}")[0] == expected
    for _ in range(3):
        assert home.next_night() == 0 and home.problems() == ""


def test_a_run_that_is_terminated_counts_as_failed(home):
    def terminate():
        sys.addaudithook(
            lambda event, _: event == "os.setxattr" and os.kill(os.getpid(), signal.SIGTERM)
        )

    in_child(backup, home.destination, f"--data-dir={home.data}", prepare=terminate)
    assert "interrupted" in home.problems() and os.listdir(home.destination) == [".lock"]


def test_a_long_run_shows_its_progress(home):
    monotonic = time.monotonic
    seconds = iter(range(0, 10**9, 31))
    home.patch.setattr(time, "monotonic", lambda: monotonic() + next(seconds))
    assert home.back_up() == 0 and "1 file, " in home.output


@pytest.mark.slow
def test_without_a_path_a_directory_named_backup_is_served(home, monkeypatch):
    (home.top / "backup").mkdir()
    monkeypatch.chdir(home.top)
    with started(*ZS3, "backup", "--port", "0") as server:
        pass
    assert "data in" in server.log
    assert zs3.main(["backup", "--keep-daily=3", "backups"]) == 0 and home.backups()
