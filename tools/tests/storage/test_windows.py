"""The replacements for system calls on Windows."""

import sys

import pytest

import zs3

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="these calls exist only on Windows")


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    return tmp_path / "file"


def interrupt_stat(monkeypatch, path, change):
    """Make the next stat of a path fail as it does if `change` happens during the call."""
    stat = zs3.windows.stat
    changes = [change]

    def interrupted_stat(name, **options):
        if name == str(path) and changes:
            changes.pop()()
            raise OSError(0, "Invalid handle", name, zs3.INVALID_HANDLE)
        return stat(name, **options)

    monkeypatch.setattr(zs3.windows, "stat", interrupted_stat)


def test_a_file_that_is_deleted_during_stat_is_missing(path, monkeypatch):
    interrupt_stat(monkeypatch, path, path.unlink)
    with pytest.raises(FileNotFoundError):
        zs3.os.stat(str(path))


def test_a_file_that_is_replaced_during_stat_has_the_new_size(path, monkeypatch):
    interrupt_stat(monkeypatch, path, lambda: path.write_bytes(b"longer"))
    assert zs3.os.stat(str(path)).st_size == len(b"longer")
