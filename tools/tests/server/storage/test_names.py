"""Which object keys may become paths. test_key_paths.py generates further names."""

import contextlib
import sys

import pytest

import zs3
from support.stores import raises, stored
from zs3_tools.server.storage.store import ServerStore


@pytest.mark.parametrize("segment", ["", ".", "..", "a\0b"])
def test_a_key_with_a_special_segment_has_no_literal_path(tmp_path, segment):
    files = zs3.Files(str(tmp_path), zs3.sync)
    for key in segment, f"{segment}/a", f"a/{segment}", f"{'a' * 100}/{segment}/a":
        assert not zs3.is_path(key) and not [*files.paths("bucket", key)]


def test_an_object_key_has_1_to_1024_bytes():
    zs3.check_key("é" * 512)
    with raises("KeyTooLongError"):
        zs3.check_key("é" * 512 + "a")
    with raises("InvalidArgument"):
        zs3.check_key("")


def test_a_file_name_has_at_most_255_bytes_and_is_not_reserved():
    assert zs3.is_path("a/" + "é" * 127 + "a") and zs3.is_path("a/.hidden")
    assert not zs3.is_path("a/" + "é" * 128) and not zs3.is_path("a/.zs3-tmp/b")


def test_the_store_checks_names_whoever_calls_it(tmp_path):
    with contextlib.closing(ServerStore(str(tmp_path))) as store:
        with raises("NoSuchBucket"):
            store.delete_object("bucket", "k", zs3.NO_CONDITION)
        store.create_bucket("bucket")
        with raises("InvalidArgument"):
            stored(store, b"", "a/../k")


@pytest.mark.parametrize("bucket", ["..", ".meta", ".keys/..", "a/b"])
def test_an_invalid_bucket_name_has_no_directory(tmp_path, bucket):
    with raises("NoSuchBucket"):
        zs3.Files(str(tmp_path), zs3.sync).directory(bucket)


def test_the_separator_of_windows_is_no_part_of_a_file_name(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("os.sep", "\\")
        is_path = zs3.is_path("..\\" + "k" * 100)
    assert not is_path


@pytest.mark.skipif(sys.platform != "linux", reason="needs file names that are not UTF-8")
def test_a_quoted_byte_means_the_raw_byte_only_if_just_that_file_exists(tmp_path):
    quoted, raw = "\u201bFF", "\udcff"
    for created, expected in ("other", quoted), (raw, raw), (quoted, quoted):
        (tmp_path / created).touch()
        assert zs3.file_name(f"{tmp_path}/", quoted) == expected
