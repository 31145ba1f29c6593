"""Disks of macOS and others that change, mix up or reject names, simulated by functions of `os`."""

import builtins
import errno
import functools
import io
import os
import shutil
import unicodedata
from collections.abc import Callable
from typing import Any, NamedTuple

NO_ATTRIBUTES = ("getxattr", "setxattr", "listxattr", "removexattr")
TWO_PATHS = ("link", "rename", "replace")
ONE_PATH = ("chmod", "chown", "listdir", "lstat", "mkdir", "open", "readlink", "rmdir", "scandir",
            "stat", "unlink", "utime")  # fmt: skip


class Disk(NamedTuple):
    """Names with the same folded() are one file, whose name is the first one as written(). That
    can raise OSError for a name."""

    folded: Callable[[str], str]
    written: Callable[[str], str] = str
    has_attributes: bool = False
    date_seconds: int = 0  # between two possible dates of a file
    path_bytes: int = 4096


decomposed = functools.partial(unicodedata.normalize, "NFD")


def without_case(name: str) -> str:
    """The same for names that macOS does not distinguish."""
    return decomposed(decomposed(name).casefold())


def known(name: str) -> str:
    """The name. An error for characters that are newer than the system."""
    if any(unicodedata.category(each) == "Cn" or each == "\U0001fadf" for each in name):
        raise OSError(errno.EILSEQ, os.strerror(errno.EILSEQ), name)
    return name


def for_windows(name: str) -> str:
    """The name without dots and spaces at its end. Each directory has the device CON."""
    if name.upper() == "CON" or {*name} & {*'"*:<>?\\|', *map(chr, range(32))}:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), name)
    return name.rstrip(". ") or name


APFS = Disk(without_case, known)
HFS = Disk(without_case, decomposed)
FAT = Disk(lambda name: name.rstrip(". ").upper(), for_windows, date_seconds=2)
SHARED = Disk(str.casefold, has_attributes=True)  # a directory of a Mac in a Linux container


def simulate(disk: Disk) -> None:
    """Replace the functions for paths by those of a disk."""
    lstat, listdir, rename, utime, access = os.lstat, os.listdir, os.rename, os.utime, os.access

    def on_disk(path: Any) -> Any:
        """The path with the names that its files and directories have on the disk."""
        if isinstance(path, os.PathLike):
            path = os.fspath(path)
        if not isinstance(path, str) or path in ("", "/"):
            return path
        if len(os.fsencode(path)) >= disk.path_bytes:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), path)
        directory, name = os.path.split(path.rstrip("/"))
        disk.written(name)
        try:
            lstat(path)
            return path
        except OSError:
            directory, slash = on_disk(directory), path[len(path.rstrip("/")) :]
        try:
            found = [each for each in listdir(directory) if disk.folded(each) == disk.folded(name)]
        except OSError:
            found = []
        return os.path.join(directory, *found[:1] or [disk.written(name)]) + slash

    def changed(call: Callable[..., Any], paths: int) -> Callable[..., Any]:
        def change(*given: Any, **more: Any) -> Any:
            return call(*map(on_disk, given[:paths]), *given[paths:], **more)

        return change

    def check(path: Any, mode: int) -> bool:
        try:
            return access(on_disk(path), mode)
        except OSError:
            return False

    def move(source: Any, target: Any) -> None:
        """The file gets the new name, also if it replaces one with another spelling."""
        old = on_disk(target)
        rename(on_disk(source), old)
        name = disk.written(os.path.basename(os.fspath(target)))
        rename(old, os.path.join(os.path.dirname(old), name))

    def set_dates(path: Any, times: Any = None, **more: Any) -> None:
        unit = disk.date_seconds * 10**9 or 1
        if "ns" in more:
            more["ns"] = tuple(date // unit * unit for date in more["ns"])
        utime(path, times, **more)

    os.rename, os.replace, os.utime = move, move, set_dates
    for name in (*ONE_PATH, *TWO_PATHS):
        setattr(os, name, changed(getattr(os, name), 1 + (name in TWO_PATHS)))
    os.access = check  # type: ignore[assignment]
    builtins.open = io.open = changed(open, 1)
    if not disk.has_attributes:
        for name in NO_ATTRIBUTES:
            vars(os).pop(name, None)
        vars(shutil)["_copyxattr"] = lambda *_, **__: None  # shutil was imported earlier
