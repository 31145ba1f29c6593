"""Unmount a real disk just before any system call that looks for a path on it."""

import contextlib
import ctypes
import itertools
import os
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from support.backup_site import in_child, inside
from support.mounts import private_mounts

MS_BIND = 4096
MNT_DETACH = 2
CALLS = (
    "access", "getxattr", "link", "listdir", "lstat", "mkdir", "open", "readlink", "rename",
    "replace", "rmdir", "scandir", "setxattr", "stat", "statvfs", "unlink", "utime",
)  # fmt: skip

each_disk = pytest.mark.parametrize("point", ["data/photos", "data"])


def with_own_mounts(function):
    """Call a function in a forked process that has its own mount namespace."""
    command = SimpleNamespace(main=lambda _: function() or 0)
    with private_mounts() as mounts:
        status, output = in_child(command, prepare=inside(mounts))
    assert status == 0, output


class StoppedClock:
    """Decides when the server's caches expire. Use it only within with_own_mounts()."""

    def __init__(self):
        self.now = time.monotonic()
        time.monotonic = lambda: self.now

    def expire_caches(self):
        self.now += 1


class Disk:
    """A directory that is mounted at `point`. Use it only within with_own_mounts()."""

    def __init__(self, source, point, is_own_device=True):
        self.libc = ctypes.CDLL(None)
        self.source = source
        self.point = point
        self.is_mounted = False
        self.events = {}
        self.lock = threading.RLock()  # keeps a thread from unmounting after going_at() has ended
        self.calls = itertools.count()
        source.mkdir()
        point.mkdir(parents=True, exist_ok=True)
        if is_own_device:
            assert not self.libc.mount(b"disk", bytes(source), b"tmpfs", 0, None)
        self.mount()
        original = open
        for module in list(sys.modules.values()):  # builtins, and zs3's files, which import it
            if vars(module).get("open") is original:
                module.open = self.counted(original)
        for name in CALLS:
            setattr(os, name, self.counted(getattr(os, name)))

    def mount(self):
        if not self.is_mounted:
            assert not self.libc.mount(bytes(self.source), bytes(self.point), None, MS_BIND, None)
            self.is_mounted = True

    def unmount(self):
        assert not self.libc.umount2(bytes(self.point), MNT_DETACH)
        self.is_mounted = False

    def counted(self, function):
        def call(*arguments, **options):
            places = str(self.point), "/proc/self/mount"
            if any(str(path).startswith(places) for path in arguments[:2]):
                with self.lock:
                    if event := self.events.pop(next(self.calls), None):
                        event()
            return function(*arguments, **options)

        return call

    @contextlib.contextmanager
    def going_at(self, step, absence=sys.maxsize):
        """Be missing from a block's system call number `step` on, for `absence` calls."""
        self.calls = itertools.count()
        self.events = {step: self.unmount, step + absence: self.mount}
        try:
            yield
        finally:
            with self.lock:
                self.has_gone = step not in self.events
                self.events = {}
                self.mount()

    def steps(self, stride=1):
        """Yield the numbers for going_at(), until a block ends before its step."""
        for step in itertools.count(0, stride):
            yield step
            if not self.has_gone:
                return
