"""Record the flushes of a server in this process, and make them fail or wait."""

import collections
import contextlib
import ctypes
import errno
import itertools
import os

import pytest

import zs3
from support.client import Client
from support.patches import patch_zs3
from support.servers import ACL
from zs3_tools.server.storage import flushes
from zs3_tools.server.storage.flushes import NO_NEW_DIRECTORIES

WHOLE_DISK = "the whole disk"


def replace_syncfs(patch, syncfs):
    """Let syncfs(file), which returns whether it has succeeded, replace the system call."""

    class Library(ctypes.CDLL):
        def syncfs(self, file):
            return 0 if syncfs(file) else -1

    patch.setattr(ctypes, "CDLL", Library)
    patch_zs3(patch, "is_on_local_disk", lambda _: True)


def avoid_equal_hashes(patch):
    """Give each directory its own slot. Two directories with the same hash can cost a flush."""
    slots = collections.defaultdict(itertools.cycle(range(len(flushes.NEW_DIRECTORIES))).__next__)
    patch.setattr(flushes, "hash", slots.__getitem__, raising=False)


class Disk(contextlib.ExitStack):
    """Takes the place of fsync and syncfs for a server in this process."""

    def __init__(self, data):
        super().__init__()
        self.data = data
        self.paths = []  # of the flushes so far, relative to the data directory
        self.on_flush = lambda path: None
        self.numbers = itertools.count()
        patch = self.enter_context(pytest.MonkeyPatch.context())
        patch.delenv("ZS3_FSYNC", raising=False)
        patch.setattr(os, "fsync", self.fsync)
        replace_syncfs(patch, self.syncfs)
        avoid_equal_hashes(patch)
        patch.setattr(flushes, "NEW_DIRECTORIES", bytearray(NO_NEW_DIRECTORIES))
        patch_zs3(patch, "BATCHED_KEYS", bytearray(len(flushes.BATCHED_KEYS)))

    def start(self, **options):
        options = {"acl": ACL.removeprefix("--acl="), "extension": "object-lock"} | options
        self.server = self.enter_context(zs3.start(data_dir=self.data, **options))

    def client(self, bucket=""):
        port = int(self.server.url.rpartition(":")[2])
        client = Client([port], bucket or f"bucket-{next(self.numbers)}")
        return self.enter_context(contextlib.closing(client))

    def fsync(self, file):
        path = os.path.relpath(os.readlink(f"/proc/self/fd/{file}"), self.data)
        if not path.startswith(("..", ".locks")):
            self.paths.append(path)
            self.on_flush(path)

    def syncfs(self, _file):
        self.paths.append(WHOLE_DISK)
        self.on_flush(WHOLE_DISK)
        return True

    def flushes_of(self, write):
        self.paths = []
        assert is_success(write())
        return [*self.paths]

    def with_failure(self, write, number):
        """Send a request, and fail only its flush with this number."""

        def fail(_path):
            if len(self.paths) == number:
                raise OSError(errno.EIO, os.strerror(errno.EIO))

        self.paths = []
        self.on_flush = fail
        response = write()
        self.on_flush = lambda path: None
        return response


def is_success(response):
    return response.status < 300 and b"<Error>" not in response.body
