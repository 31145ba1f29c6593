"""btrfs hides a file from a reader of its directory if the file is replaced meanwhile."""

import os
import sys

import pytest

from support.stores import stored
from tools.tests.server.storage.nas_disks import change_listings


@pytest.mark.skipif(sys.platform != "linux", reason="needs device numbers")
def test_one_overwrite_hides_no_folder_from_a_listing(store, monkeypatch):
    def miss_once(path, entries):
        reads.append(path)
        return [] if path.endswith("/state") and reads.count(path) == 1 else entries

    reads = []
    stored(store, b"new", "state/latest")
    monkeypatch.setattr(os, "major", lambda _: 0)  # as for btrfs
    change_listings(monkeypatch, miss_once)
    assert [info.key for info in store.scan("bucket", "", "", "/")] == ["state/latest"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs device numbers")
def test_the_further_readings_do_not_multiply_in_empty_directories(store, tmp_path, monkeypatch):
    reads = []
    (tmp_path / "bucket/a/b/c/d").mkdir(parents=True)
    monkeypatch.setattr(os, "major", lambda _: 0)
    change_listings(monkeypatch, lambda path, entries: reads.append(path) or entries)
    assert list(store.scan("bucket", "", "", "/")) == []
    assert reads.count(f"{tmp_path}/bucket/a/b/c/d") == 3
