"""The failures of a backup, a restore or a conversion, and their messages."""

import errno
import logging
import os
import shlex
import sys
from collections.abc import Callable
lazy import pwd  # Windows lacks it

import zs3

from ...server.formatting import printable
from .._command_line.admin_client import ServerError

NO_ROOM = (errno.ENOSPC, errno.EDQUOT)


class ReadError(Exception):
    """The content of a file cannot be read. The other files are still copied."""


class WriteError(Exception):
    """The copy cannot be written, which ends the command."""


class FullDiskError(WriteError):
    """The disk has no room for the copy."""


def write_error(error: OSError, directory: str) -> WriteError:
    """Return the error for a failed write to a directory."""
    problem = f"cannot write to {error.filename or directory}: {error.strerror}"
    if error.errno in NO_ROOM:
        return FullDiskError(f"{problem}. Use a larger disk, or make room")
    return WriteError(
        f"{problem}. Check that its disk is mounted and works, and check its permissions"
    )


def user_name(uid: int) -> str:
    """Return a user's name, or else the number. A container's user often has no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def run_as(uid: int) -> str:
    """Return the advice to run a command as another user."""
    name = user_name(uid)
    prefix = f"runuser -u {shlex.quote(name)} --"
    if name.isdigit():
        prefix = f"setpriv --reuid={uid} --regid={uid} --clear-groups"
    return f"put `{prefix}` before the command"


def directory_advice(path: str) -> str:
    """Return how to get a directory that this user can write to.

    Only a path that is known to be free gets a command. `install -d` also changes the owner of an
    existing directory, and a mistyped path can be /root or /etc."""
    path = os.path.abspath(path)
    try:
        os.lstat(path)
    except FileNotFoundError:
        command = ["install", "-d", "-m", "700", "-o", user_name(os.geteuid()), path]
        return f"To create the directory, run `{shlex.join(command)}` as root"
    except OSError:
        return "Check the directories above it, or choose another path"
    return "If it is only for zs3, make that user its owner. Otherwise, name a new directory"


def describe(error: Exception) -> str:
    """Return what went wrong and what to do next, without a final period."""
    if isinstance(error, OSError) and error.errno in NO_ROOM:
        return str(write_error(error, "a file"))
    if isinstance(error, OSError):
        return (
            f"cannot use {error.filename or 'a file'}: {error.strerror or error}. Check that its"
            f" disk is mounted, and that the user {user_name(os.geteuid())} may use it"
        )
    text = error.advice if isinstance(error, zs3.BucketUnavailable) else str(error)
    return text.removesuffix(".")


def exit_status(
    command: str,
    action: Callable[[], int],
    without_linux: str = "Copy the directory of a stopped server",
) -> int:
    """Return the exit status of a command's action, or print its error and return 2."""
    quiet = logging.NullHandler()  # the commands report missing disks in their own words
    zs3.LOG.addHandler(quiet)
    try:
        if sys.platform != "linux":
            raise ValueError(f"this command needs Linux. {without_linux}")
        return action()
    except BrokenPipeError:
        raise  # the output was closed, which says nothing about the disks
    except (OSError, ValueError, ImportError, ServerError, WriteError, zs3.S3Error) as error:
        print(f"zs3 {command}: {printable(describe(error))}.", file=sys.stderr)
        return 2
    finally:
        zs3.LOG.removeHandler(quiet)
