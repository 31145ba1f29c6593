"""What `zs3 status` and the metrics say about backups."""

import base64
import errno
import os
import signal
import subprocess
import sys
import time

import pytest

from support.backup_site import in_child
from support.corruption import flip_bit
from support.mirror_site import run_command
from support.servers import ACL
from support.signatures import ADMIN
from zs3_tools.commands import backup, status


def test_the_status_and_the_metrics_show_the_last_backup(home):
    def show():
        return run_command(status, f"--port={home.s3.ports[0]}", ACL)

    def metrics():
        basic = base64.b64encode(":".join(ADMIN[1:]).encode()).decode()
        answer = home.s3.unsigned("GET", "/_zs3/metrics", {"authorization": f"Basic {basic}"})
        text = answer.ok().body.decode()
        lines = [line for line in text.splitlines() if "backup" in line and line[0] != "#"]
        return {line.partition("{")[0]: float(line.split()[-1]) for line in lines}

    assert "Backup        none recorded" in show()[1] and metrics() == {}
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


def test_nobody_expects_a_single_backup_to_be_repeated_forever(home):
    assert home.back_up() == 0
    home.days = 7.1
    assert home.problems() == ""
    assert home.back_up() == 0
    (home.top / "usb").mkdir()
    assert run_command(backup, f"{home.top}/usb", f"--data-dir={home.data}")[0] == 0
    for _ in range(3):
        assert home.next_night() == 0 and home.problems() == ""


def test_a_backup_from_the_future_is_reported(home):
    home.days = 4000
    assert home.back_up() == 0
    home.days = 0
    assert "dated in the future" in home.problems()
    assert home.back_up() == 0 and home.problems() == ""


@pytest.mark.parametrize("remedy", ["repair", "retire"])
def test_a_failure_at_a_second_destination_stays_visible_beside_a_job_that_works(home, remedy):
    second = str(home.top / "nas"), f"--data-dir={home.data}"
    assert home.back_up() == 0 and run_command(backup, *second)[0] == 2
    for home.days in (1, 8, 34, 400):
        assert home.back_up() == 0 and f"{second[0]} failed" in home.problems()
    if remedy == "repair":
        os.mkdir(second[0])
        assert run_command(backup, *second)[0] == 0
    else:
        subprocess.run(home.problems().split("`")[-2], shell=True, check=True)
    assert home.problems() == ""


@pytest.mark.parametrize(
    ("good_runs", "is_repeated", "stays"),
    [(0, False, False), (1, False, False), (2, False, True), (0, True, True)],
)
def test_a_working_job_ends_only_the_warnings_about_one_offs(home, good_runs, is_repeated, stays):
    second = str(home.top / "usb"), f"--data-dir={home.data}"
    os.mkdir(second[0])
    for home.days in range(-good_runs, 0):
        assert run_command(backup, *second)[0] == 0
    os.rename(second[0], home.top / "away")
    for home.days in (0, 31) if is_repeated else (0,):
        assert run_command(backup, *second)[0] == 2
    for home.days in (34, 36):
        assert home.back_up() == 0 and "usb failed" in home.problems()
    assert home.next_night() == 0 and bool(home.problems()) == stays
    assert ("usb failed" in home.problems()) == stays
    os.mkdir(second[0])  # like a mount point without its disk
    assert run_command(backup, *second)[0] == (2 if good_runs else 0)


def test_an_inherited_retention_is_named_in_each_run_and_when_the_disk_is_full(home, monkeypatch):
    def no_room(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    assert home.back_up("--keep-weekly=9999") == 0 and "Using" not in home.output
    assert home.next_night() == 0 and "Using --keep-weekly=9999" in home.output
    home.s3.put("new", b"content").ok()
    for call in ("write", "utime"):
        with monkeypatch.context() as patch:
            patch.setattr(os, call, no_room)
            assert home.next_night() == 2
        assert "=9999" in home.problems() and "run once with --keep-weekly=4." in home.problems()
    assert home.next_night("--keep-weekly=4") == 0
    assert home.next_night() == 0 and "Using" not in home.output


def test_the_command_in_a_warning_works_after_a_move(home):
    home.start(home.top / "Ann's data")
    assert run_command(backup, "", f"--data-dir={home.data}")[0] == 2
    home.stop()
    home.data = home.data.rename(home.top / r"Bob's \1")
    assert 'The last backup to "" failed' in home.problems()
    subprocess.run(home.problems().split("`")[-2], shell=True, check=True)
    assert home.problems() == ""


@pytest.mark.parametrize("option", ["--keep-daily=0", "--keep-weekly=-1", "--include="])
def test_a_job_with_an_invalid_value_is_a_failure(home, option):
    assert home.back_up(option) == 2 and "failed" in home.problems() and home.backups() == []


def test_a_run_that_is_killed_counts_as_failed_but_a_run_in_progress_does_not(home):
    def at_the_first_copy(action):
        return lambda: sys.addaudithook(lambda event, _: event == "os.setxattr" and action())

    def exit_with_status():
        os._exit(10 + bool(home.problems()))

    arguments = backup, home.destination, f"--data-dir={home.data}"
    assert in_child(*arguments, prepare=at_the_first_copy(exit_with_status))[0] == 10
    assert "was killed" in home.problems()
    assert in_child(*arguments, prepare=at_the_first_copy(exit_with_status))[0] == 11
    assert home.back_up() == 0 and home.problems() == ""


def test_a_run_that_is_terminated_counts_as_failed(home):
    def terminate():
        sys.addaudithook(
            lambda event, _: event == "os.setxattr" and os.kill(os.getpid(), signal.SIGTERM)
        )

    in_child(backup, home.destination, f"--data-dir={home.data}", prepare=terminate)
    assert "interrupted" in home.problems() and os.listdir(home.destination) == [".lock"]
