"""Which backups `zs3 backup` deletes, and when."""

import errno
import json
import os

import pytest

from support.backup_site import ONE_DAY
from support.corruption import flip_bit
from support.flushes import replace_syncfs


def dates(home):
    return [path.name[7:17] for path in home.backups()]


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


@pytest.mark.parametrize("wrong_day", [-4000, 4000])
def test_a_run_with_a_wrong_clock_expires_no_backup(home, wrong_day):
    options = "--keep-daily=2", "--keep-weekly=2", "--keep-monthly=2"
    for home.days in (0, 30, 37, 44, 45):
        assert home.back_up(*options) == 0
    before = set(home.backups())
    for home.days in (wrong_day, 45.1):
        assert home.back_up(*options) == 0 and before < set(home.backups())


def test_only_a_complete_backup_expires_a_complete_backup(home):
    options = "--keep-daily=2", "--keep-weekly=2", "--keep-monthly=0"
    assert [home.next_night(*options) for _ in range(2)] == [0, 0]
    flip_bit(home.data / "photos/cat")
    for home.days in (3, 9, 10, 16, 17, 18):
        assert home.back_up(*options) == 1
    complete = ["2030-01-06", "2030-01-07"]
    weeks = ["2030-01-14", "2030-01-21"]
    assert dates(home) == [*complete, *weeks, "2030-01-22", "2030-01-23"]
    home.s3.delete("cat").ok()
    assert home.next_night(*options) == 0 and home.problems() == ""
    assert dates(home) == [complete[1], *weeks, "2030-01-23", "2030-01-24"]


def test_a_backup_without_a_manifest_expires_like_an_incomplete_backup(home):
    options = "--keep-daily=3", *ONE_DAY[1:]
    assert [home.next_night(*options) for _ in range(2)] == [0, 0]
    (home.backups()[1] / ".backup.json").write_text("from a newer release")
    assert [home.next_night(*options) for _ in range(2)] == [0, 0] and len(home.backups()) == 4
    assert home.next_night(*options) == 0
    assert dates(home) == ["2030-01-08", "2030-01-09", "2030-01-10"]


def test_a_shorter_retention_makes_room_before_the_copy(home):
    assert [home.next_night() for _ in range(3)] == [0, 0, 0]
    mkdir = os.mkdir

    def mkdir_if_there_is_room(path, *mode):
        if len(home.backups()) > 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        mkdir(path, *mode)

    home.patch.setattr(os, "mkdir", mkdir_if_there_is_room)
    assert home.next_night() == 2 and "make room" in home.output
    assert home.next_night(*ONE_DAY) == 0 and dates(home) == ["2030-01-10"]


def forget_retention(home):
    """Make the manifests look like those of 1.13.0."""
    for path in home.destination.glob("0*/.backup.json"):
        stored = json.loads(path.read_text())
        del stored["retention"]
        path.write_text(json.dumps(stored))


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize(("period", "step"), [("daily", 1), ("weekly", 7), ("monthly", 31)])
def test_only_an_option_shortens_the_history(home, period, step, is_recorded):
    for home.days in range(0, 12 * step, step):
        assert home.back_up(f"--keep-{period}=24") == 0
    if not is_recorded:
        forget_retention(home)
    another = "--keep-weekly=4" if period == "daily" else "--keep-daily=7"
    home.days += step
    assert [home.back_up(), home.back_up(another), home.back_up()] == [0, 0, 0]
    assert len(home.backups()) == 15
    assert home.back_up(*ONE_DAY) == 0 and len(set(dates(home))) == 1
    assert home.next_night() == 0 and len(set(dates(home))) == 2  # the defaults are larger
