"""The replacements for system calls on Windows."""

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.eviction import KIB, report, serving, upload
from support.servers import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="does not apply: only for Windows")


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    return tmp_path / "file"


def interrupt_stat(monkeypatch, path, change):
    """Make the next stat of a path fail as it does if `change` happens during the call."""
    stat = os.stat
    changes = [change]

    def interrupted_stat(name, **options):
        if name == str(path) and changes:
            changes.pop()()
            raise OSError(0, "Invalid handle", name, 6)  # ERROR_INVALID_HANDLE
        return stat(name, **options)

    monkeypatch.setattr(os, "stat", interrupted_stat)


def test_a_file_that_is_deleted_during_stat_is_missing(path, monkeypatch):
    interrupt_stat(monkeypatch, path, path.unlink)
    with pytest.raises(FileNotFoundError):
        zs3.os.stat(str(path))


def test_a_file_that_is_replaced_during_stat_has_the_new_size(path, monkeypatch):
    interrupt_stat(monkeypatch, path, lambda: path.write_bytes(b"longer"))
    assert zs3.os.stat(str(path)).st_size == len(b"longer")


def test_threads_that_share_a_descriptor_each_read_their_own_range(path):
    content = os.urandom(1 << 16)
    path.write_bytes(content)
    starts = range(0, len(content), 64)
    with open(path, "rb", buffering=0) as file, ThreadPoolExecutor(8) as threads:
        pieces = threads.map(lambda start: zs3.os.pread(file.fileno(), 64, start), starts)
        assert b"".join(pieces) == content
        assert file.tell() == 0


def test_rmdir_keeps_a_file_that_has_replaced_the_directory(path):
    with pytest.raises(NotADirectoryError):
        zs3.os.rmdir(str(path))
    assert path.read_bytes() == b"old"
    path.unlink()
    path.mkdir()
    zs3.os.rmdir(str(path))
    assert not path.exists()


def test_asking_for_unread_bytes_neither_waits_nor_reads():
    def unread():
        count = bytearray(4)
        zs3.fcntl.ioctl(receiver, zs3.termios.FIONREAD, count)
        return int.from_bytes(count, "little")

    sender, receiver = socket.socketpair()
    with sender, receiver:
        assert unread() == 0
        sender.sendall(b"GET")
        receiver.recv(1, socket.MSG_PEEK)
        assert unread() == unread() == 3
    assert unread() == 0


def test_eviction_deletes_the_least_recently_used_objects(tmp_path):
    with serving(tmp_path / "data") as s3:
        old = [*upload(s3, "old/", 3), *upload(s3, "not:a:file:name", 3)]
        s3.put("large", bytes(300 * KIB)).ok()
        s3.get(old[0]).ok()
    with serving(tmp_path / "data") as s3:
        new = upload(s3, "new/", 7)
        wait_until(lambda: s3.keys() == sorted([old[0], *new]))
        assert report(s3)["evictions"] == 6 and not report(s3)["problems"]
