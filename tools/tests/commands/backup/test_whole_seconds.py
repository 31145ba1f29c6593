"""A disk with coarse dates gets a restore exactly if it can keep the backup's dates."""

import errno
import os

import pytest

from support.backup_site import BackedUp, served_by, served_from


@pytest.fixture
def home():
    with BackedUp() as empty:
        yield empty


def round_dates(patch, seconds=1):
    def utime(path, times=None, *, ns=None, real=os.utime, **options):
        if ns:
            options["ns"] = tuple(each - each % (seconds * 10**9) for each in ns)
        real(path, times, **options)

    patch.setattr(os, "utime", utime)


def back_up_from_ubifs(home):
    with pytest.MonkeyPatch.context() as patch:
        round_dates(patch)
        s3 = home.client("photos", is_versioned=True)
        for key in "cat", "cat", "odd//key":
            s3.put(key, b"meow").ok()
    assert home.back_up() == 0, home.output


@pytest.mark.parametrize(("seconds", "status"), [(1, 0), (2, 2)], ids=["UBIFS", "FAT"])
def test_a_backup_with_whole_seconds_needs_only_whole_seconds(home, seconds, status):
    back_up_from_ubifs(home)
    round_dates(home.patch, seconds)
    assert home.restore() == status, home.output
    assert status or served_from(home.restored) == served_by(home.s3)


def test_the_disk_of_a_linked_bucket_also_needs_only_whole_seconds(home, tmp_path):
    back_up_from_ubifs(home)
    round_dates(home.patch)
    (tmp_path / "flash").mkdir()
    (tmp_path / "new").mkdir()
    (tmp_path / "new/photos").symlink_to(tmp_path / "flash")
    assert home.restore(into=tmp_path / "new") == 0, home.output
    assert (tmp_path / "flash/cat").read_bytes() == b"meow"


@pytest.mark.parametrize("key", ["dog", "odd//dog", "cat"], ids=["plain", "encoded", "noncurrent"])
def test_one_finer_date_needs_nanoseconds(home, key):
    home.s3.put(key).ok()
    back_up_from_ubifs(home)
    round_dates(home.patch)
    assert home.restore() == 2
    assert "times in nanoseconds" in home.output


def test_a_broken_inode_does_not_stop_a_restore_that_accepts_damage(home):
    def stat(path, real=os.stat, **options):
        if str(path) == broken:
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return real(path, **options)

    back_up_from_ubifs(home)
    broken = str(home.backups()[-1] / "photos/cat")
    round_dates(home.patch)
    home.patch.setattr(os, "stat", stat)
    home.restore("--accept-damage")
    assert "Restored" in home.output
    assert ("photos", "odd//key") in {name[:2] for name in served_from(home.restored)}
