"""A file's size and dates tell an intact object from an edited file and from a corrupted file."""

import contextlib
import os
from types import SimpleNamespace

import pytest

import zs3
from support.stores import raises, stored

SECOND = 10**9
COARSE = 1000 * SECOND  # as on FAT
FINE = COARSE + 1


def describe(record, size, mtime, ctime):
    times = {"st_mtime": mtime / SECOND, "st_ctime": ctime / SECOND}
    status = SimpleNamespace(st_size=size, st_mtime_ns=mtime, st_ctime_ns=ctime, **times)
    info = zs3.parse_record("k", status, record)
    return "corrupted" if info.is_damaged else "edited" if info.is_foreign else "intact"


@pytest.mark.parametrize(
    ("recorded", "size", "mtime", "ctime", "expected"),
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
def test_a_file_that_shrank_without_a_new_date_is_corrupted(recorded, size, mtime, ctime, expected):
    record = zs3.record_text(zs3.ObjectInfo("k", 5, "0" * 32, 0.0), recorded)
    assert describe(record, size, mtime, ctime) == expected


def test_malformed_metadata_is_corruption_but_missing_metadata_is_not():
    assert describe(b"?", 5, FINE, FINE) == "corrupted"
    assert describe(b"", 5, FINE, FINE) == "edited"


def test_an_edit_makes_an_object_with_lost_metadata_usable_again():
    info = zs3.ObjectInfo("k", 5, "0" * 32, 0.0, {zs3.LOST_RECORD: "true"})
    assert describe(zs3.record_text(info, FINE), 5, FINE + 1, FINE) == "edited"


def test_tags_do_not_replace_corrupted_metadata(store):
    stored(store, b"old", **{zs3.LOST_RECORD: "true"})
    with raises("ObjectCorrupted"):
        store.change("bucket", "k", zs3.TAGS, "a=b")


def test_a_source_with_lost_metadata_or_a_concurrent_edit_is_not_copied(store, tmp_path):
    stored(store, b"old")
    info, content = store.open_object("bucket", "k")
    with contextlib.closing(content):
        (tmp_path / "bucket/k").write_bytes(b"new")
        os.utime(tmp_path / "bucket/k", (1, 1))
        with raises("SlowDown"):
            zs3.verify_source(info, content)
        info.headers = {zs3.LOST_RECORD: "true"}
        with raises("ObjectCorrupted"):
            zs3.verify_source(info, content)


def test_tags_need_a_bucket_but_no_intact_content(store, tmp_path):
    with raises("NoSuchBucket"):
        store.change("missing", "k", zs3.TAGS, "a=b")
    info = stored(store, b"old")
    info.size, info.wrong_size = 5, 3
    assert store.files.unchanged(f"{tmp_path}/bucket/k", info).st_size == 3
