"""Check the user, the directories and the disks of a backup or a restore, and flush the result."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator

import zs3

from ..._shared.formatting import printable
from .copier import WriteError

GUIDE = "docs/guides/backup.md in the zs3 repository"


class Busy(ValueError):
    """Another run of the command is using a directory."""


def user_name(uid: int) -> str:
    """Return a user's name, or else the number. A container's user often has no name."""
    import pwd  # noqa: PLC0415 - Windows lacks it

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def run_as(uid: int) -> str:
    """Return the advice to run a command as another user."""
    name = user_name(uid)
    prefix = f"setpriv --reuid={uid} --regid={uid} --clear-groups"
    return f"put `{prefix if name.isdigit() else f'runuser -u {name} --'}` before the command"


def is_inside(path: str, directory: str) -> bool:
    """Return whether a path is a directory or is below it, after following links."""
    return f"{os.path.realpath(path)}/".startswith(os.path.join(os.path.realpath(directory), ""))


def check_apart(first: str, second: str) -> None:
    """Raise ValueError if one directory is inside the other."""
    if is_inside(first, second) or is_inside(second, first):
        raise ValueError(f"{first} and {second} overlap. Choose directories outside each other")


def check_mounted(path: str) -> None:
    """Raise ValueError if the system expects a disk at or above a path, but it is missing."""
    if point := zs3.missing_mount(path):
        raise ValueError(f"/etc/fstab has a disk for {point}, which is not mounted. Mount it")


def check_disk(directory: str, needs_links: bool) -> None:
    """Raise ValueError unless a directory's disk can keep an exact copy. May raise OSError."""
    date = 1_700_000_000_123_456_789
    lacks = []
    with tempfile.TemporaryDirectory(dir=directory) as probes:
        path = f"{probes}/probe"
        open(path, "xb").close()
        os.utime(path, ns=(date, date))
        if os.stat(path).st_mtime_ns != date:
            lacks.append("times in nanoseconds")
        if not zs3.keeps_names(probes, zs3.HARD_NAMES):
            lacks.append("exact file names")
        try:
            os.link(path, f"{path}2")
        except OSError:
            lacks += ["hard links"] if needs_links else []
    if lacks:
        raise ValueError(
            f"the disk of {directory} does not support {' or '.join(lacks)}. Use ext4, XFS, btrfs"
            f" or ZFS, or tar as in {GUIDE}"
        )


@contextlib.contextmanager
def exclusively(path: str) -> Iterator[None]:
    """Lock a file during a `with` block. Raises Busy instead of waiting, or OSError."""
    try:
        lock = zs3.flocked(path, zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB)
    except BlockingIOError:
        directory = os.path.dirname(path)
        raise Busy(f"another run is writing to {directory}. Wait for it to finish") from None
    with lock:
        yield


def flush_tree(directory: str) -> None:
    """Flush everything below a directory that is on its disk. Raises OSError."""
    if not zs3.is_on_local_disk(directory):  # syncfs(2) may not reach NFS or FUSE servers
        for parent, _, names in os.walk(directory):
            zs3.sync(*(f"{parent}/{name}" for name in names), parent)
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), directory)
    finally:
        os.close(descriptor)


def remove(path: str) -> None:
    """Delete a file or a directory if it exists, without following links. Raises OSError."""
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path)
    else:
        zs3.discard(path)


def describe(error: Exception) -> str:
    """Return what went wrong and what to do next, without a final period."""
    if isinstance(error, OSError):
        return (
            f"cannot use {error.filename or 'a file'}: {error.strerror or error}. Check that its"
            f" disk is mounted and has room, and that the user {user_name(os.geteuid())} may use it"
        )
    text = error.advice if isinstance(error, zs3.BucketUnavailable) else str(error)
    return text.removesuffix(".")


def run(command: str, action: Callable[[], int]) -> int:
    """Return the exit status of a command's action, or print its error and return 2."""
    quiet = logging.NullHandler()  # the commands report missing disks in their own words
    zs3.LOG.addHandler(quiet)
    try:
        if sys.platform != "linux":
            raise ValueError("this command needs Linux. Copy the directory of a stopped server")
        return action()
    except BrokenPipeError:
        raise  # the output was closed, which says nothing about the disks
    except (OSError, ValueError, WriteError, zs3.S3Error) as error:
        print(f"zs3 {command}: {printable(describe(error))}.", file=sys.stderr)
        return 2
    finally:
        zs3.LOG.removeHandler(quiet)
