"""Helpers for tests that call a store directly, without HTTP."""

import contextlib
import io
import os
from collections.abc import Iterator

import pytest

import zs3
from support.flushes import avoid_equal_hashes

# The start of a program that kills a function at each of its system calls in turn, and checks the
# files after each kill.
KILLING = """
import io, itertools, os, shutil, sys, traceback
import zs3

CALLS = (
    "mkdir", "rename", "replace", "link", "rmdir", "unlink", "symlink", "setxattr", "write", "utime"
)

def run(act, *given):
    # Call a function in a new process, and return the exit status.
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    code = 1
    try:
        act(*given)
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)

def kill_at(last):
    # Exit instead of making the system call with this number.
    steps = itertools.count(1)
    def killed(call):
        def step(*given, **more):
            if next(steps) == last:
                os._exit(9)
            return call(*given, **more)
        return step
    for name in CALLS:
        setattr(os, name, killed(getattr(os, name)))

def kill_at_each_call(prepare, work, check):
    # Kill work() at its first system call, then at its second one, and so on until it returns.
    # After each kill, check() must succeed.
    for last in itertools.count(1):
        prepare()
        code = run(work, last)
        assert code in (0, 9) and run(check) == 0, (last, code)
        shutil.rmtree(sys.argv[1])
        if code == 0:
            break
    assert last > 50
"""


@contextlib.contextmanager
def raises(code: str) -> Iterator[None]:
    """Assert that the block raises S3Error with this code."""
    with pytest.raises(zs3.S3Error) as caught:
        yield
    assert caught.value.code == code


def body_of(data: bytes) -> zs3.Body:
    return zs3.Body(io.BytesIO(data), len(data))


def stored(store: zs3.FileStore, body: bytes, key: str = "k", **headers: str) -> zs3.ObjectInfo:
    return store.put_object("bucket", key, body_of(body), headers, zs3.NO_CONDITION)


def part_of_an_upload(store: zs3.Store) -> tuple[zs3.ObjectInfo, zs3.ObjectInfo]:
    """Create a bucket and store a part. Returns the part and the object that it would become."""
    store.create_bucket("bucket")
    key, body = f"bucket/{'0' * 32}/00001", body_of(b"old")
    part = store.put_object(zs3.UPLOADS, key, body, {}, zs3.NO_CONDITION)
    return part, zs3.ObjectInfo("k", 3, zs3.multipart_etag([part.etag]), 0.0, upload_id="0" * 32)


def flushes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace os.fsync() by a recorder. Returns the list of the paths that get flushed."""
    avoid_equal_hashes(monkeypatch)
    paths: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda fd: paths.append(os.readlink(f"/proc/self/fd/{fd}")))
    return paths
