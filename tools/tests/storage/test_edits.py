"""A file's size and dates tell an intact object from an edited file and from a corrupted file."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import zs3

SECOND = 10**9
COARSE = 1000 * SECOND  # as on FAT
FINE = COARSE + 1


def describe(record, size, mtime, ctime):
    times = {"st_mtime": mtime / SECOND, "st_ctime": ctime / SECOND}
    status = SimpleNamespace(st_size=size, st_mtime_ns=mtime, st_ctime_ns=ctime, **times)
    info = zs3.parse_record("k", status, record)
    return "corrupted" if info.is_damaged else "edited" if info.is_foreign else "intact"


@pytest.mark.parametrize(
    ("stored", "size", "mtime", "ctime", "expected"),
    [
        (FINE, 5, FINE, FINE, "intact"),
        (FINE, 5, FINE + 1, FINE, "edited"),
        (FINE, 4, FINE - 1, FINE, "edited"),
        (FINE, 6, FINE, FINE, "edited"),
        (FINE, 4, FINE, COARSE, "corrupted"),
        (COARSE, 4, COARSE, FINE, "corrupted"),
        (COARSE, 4, COARSE, COARSE + 2 * SECOND, "edited"),
        (COARSE, 4, COARSE, COARSE + 3 * SECOND, "corrupted"),
    ],
)
def test_a_file_that_shrank_without_a_new_date_is_corrupted(stored, size, mtime, ctime, expected):
    record = zs3.record_text(zs3.ObjectInfo("k", 5, "0" * 32, 0.0), stored)
    assert describe(record, size, mtime, ctime) == expected


def test_malformed_metadata_is_corruption_but_missing_metadata_is_not():
    assert describe(b"?", 5, FINE, FINE) == "corrupted"
    assert describe(b"", 5, FINE, FINE) == "edited"


def test_an_edit_makes_an_object_with_lost_metadata_usable_again():
    info = zs3.ObjectInfo("k", 5, "0" * 32, 0.0, {zs3.LOST_RECORD: "true"})
    assert describe(zs3.record_text(info, FINE), 5, FINE + 1, FINE) == "edited"


@pytest.mark.parametrize(
    ("listed", "current", "is_deleted"),
    [(100, 100, True), (101, 100, False), (100, 101, False), (100, None, False)],
)
def test_an_object_expires_only_if_it_is_still_due(monkeypatch, listed, current, is_deleted):
    """A number stands for an object that expires at that time."""

    def due(time):
        return time and zs3.ObjectInfo("k", 0, "etag", time)

    def delete(_request, _change, condition):
        condition.check(due(current))
        deleted.append(True)

    deleted = []
    for name in "age_start", "swept_bucket", "request_for":
        monkeypatch.setattr(zs3, name, Mock())
    monkeypatch.setattr(zs3, "expiry", lambda _, info: (info.modified, "rule"))
    monkeypatch.setattr(zs3, "make_change", delete)
    zs3.expire_object(Mock(), Mock(), due(listed), now=100)
    assert bool(deleted) == is_deleted
