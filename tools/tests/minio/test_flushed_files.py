"""The order of an import's flushes. ../storage/test_copying_commands.py has tests on real disks."""

import os
import sys
from unittest import mock

import pytest

import zs3
from support.minio_volumes import Old
from support.steps import record_steps
from zs3_tools._minio.migration import first_start, inventory, stored_variables
from zs3_tools._minio.migration.first_start import EarlyOptions

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

CREDENTIALS = {"minioadmin": zs3.Credential("admin", "minioadmin", "minioadmin")}


@pytest.fixture
def old(tmp_path):
    old = Old(tmp_path)
    old.put_settings("photos")
    old.put("photos/cat", b"meow")
    return old


def test_the_first_start_flushes_its_directories_before_the_import_gets_its_name(old, monkeypatch):
    [root] = old.drives
    steps = record_steps(root, monkeypatch)
    with mock.patch.dict(os.environ):
        first_start.VolumeImport(root, EarlyOptions(CREDENTIALS), set()).run()
    record = f"{first_start.UNFINISHED}/{inventory.RECORD}"
    assert steps.has(f"flush {record}.new, name {record}, flush {first_start.UNFINISHED}")
    bucket = f"{first_start.UNFINISHED}/photos"
    last = f"flush {first_start.UNFINISHED}, name {first_start.IMPORTED}, flush ."
    assert steps.has(f"name {bucket}/cat, flush {bucket}, flush {bucket}, {last}")
    assert not steps.has("flush everything")  # which would include other disks


def test_the_stored_variables_are_flushed(tmp_path, monkeypatch):
    steps = record_steps(tmp_path, monkeypatch)
    stored_variables.write_variables(tmp_path, {})
    assert steps.has(f"flush {stored_variables.VARIABLES_FILE}, flush .")


def test_the_list_of_what_was_left_out_is_flushed(old, monkeypatch):
    [root] = old.drives
    old.put("photos/corrupted", b"meow", etag="0" * 32)
    steps = record_steps(root, monkeypatch)
    with mock.patch.dict(os.environ):
        first_start.VolumeImport(root, EarlyOptions(CREDENTIALS), {"objects"}).run()
    left_out = f"{first_start.UNFINISHED}/{first_start.LEFT_OUT}"
    assert steps.has(f"flush {left_out}, name {first_start.IMPORTED}")
