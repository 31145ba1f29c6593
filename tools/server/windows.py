"""Replaces the system calls that work differently on Windows.

zs3.py imports this file before any other. The other files import `os`, `open`, `fcntl`, `resource`
and `signal` from zs3 if they use a function that is replaced here.
"""

import sys

assert sys.platform == "win32"

import _winapi
import contextlib
import ctypes
import errno
import functools
import msvcrt
import os
import signal
import socket
import stat
import struct
import threading
import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import zs3
from zs3 import LOCK_STRIPES, RACE_TRIES

PAUSE_SECONDS = 0.05  # the delay between the retries and polls below
BUSY_TRIES = 40  # attempts to open or change a file that another program has open
# The access rights of a handle.
READ = 0x80000000
WRITE = 0x40000000
DELETE = 0x10080  # with FILE_READ_ATTRIBUTES
SHARED = 7  # other handles may read, write, rename and delete the file
DIRECTORY = 0x02000000  # open directories too
LINK = 0x00200000  # do not follow symlinks
RENAME = 22  # FileRenameInfoEx
DISPOSE = 21  # FileDispositionInfoEx
ATTRIBUTES = 9  # FileAttributeTagInfo
NAME_SURROGATE = 0x20000000  # in a reparse tag: it is a symlink or a junction
INVALID_HANDLE = 6  # ERROR_INVALID_HANDLE
NOT_SUPPORTED = (1, 50, 87, 665)  # errors from FAT and from some network drives
EPOCH = 116_444_736_000_000_000  # 1970 as a file time, which counts 100 ns since 1601
KERNEL = ctypes.WinDLL("kernel32", use_last_error=True)
WINSOCK = ctypes.WinDLL("ws2_32")

# Allow paths longer than 260 characters by setting IsLongPathAwareProcess in the PEB, as every
# Go program does. The other ways to allow them need an administrator.
NTDLL = ctypes.WinDLL("ntdll")
ctypes.WINFUNCTYPE(ctypes.POINTER(ctypes.c_ubyte))(("RtlGetCurrentPeb", NTDLL))()[3] |= 0x80

# --- Files: allow them to be replaced and deleted while they are open ---


def patiently(call: Callable[..., Any], *arguments: Any) -> Any:
    """Retry a call that another program, such as a virus scanner, is blocking.

    Raises OSError (EAGAIN) if it is still blocked after BUSY_TRIES attempts.
    """
    for _ in range(BUSY_TRIES):
        try:
            return call(*arguments)
        except PermissionError as error:
            if error.winerror not in (5, 32):
                raise
        time.sleep(PAUSE_SECONDS)
    raise OSError(errno.EAGAIN, "Another program has the file open")


def check_directory(path: str, handle: ctypes.c_void_p) -> None:
    """Raise OSError if a handle belongs to a file, or to a link that leads to any files."""
    found = (ctypes.c_uint32 * 2)()
    if KERNEL.GetFileInformationByHandleEx(handle, ATTRIBUTES, found, ctypes.sizeof(found)):
        attributes, tag = found
    else:  # FAT has no reparse tags
        attributes, tag = os.lstat(path).st_file_attributes, 0
    if not attributes & stat.FILE_ATTRIBUTE_DIRECTORY:
        raise NotADirectoryError(errno.ENOTDIR, "Not a directory", path)
    if tag & NAME_SURROGATE and os.listdir(path):
        raise OSError(errno.ENOTEMPTY, "Directory not empty", path)


def change_name(path: str, change: int, details: bytes, is_directory: bool = False) -> bool:
    """Rename or delete a file as on Unix. Return False if the file system cannot do so."""
    handle = _winapi.CreateFile(path, DELETE, SHARED, 0, 3, DIRECTORY | LINK, 0)
    try:
        pointer = ctypes.c_void_p(handle)
        if is_directory:
            check_directory(path, pointer)
        if KERNEL.SetFileInformationByHandle(pointer, change, details, len(details)):
            return True
        if (code := ctypes.get_last_error()) in NOT_SUPPORTED:
            return False
        raise ctypes.WinError(code)
    finally:
        _winapi.CloseHandle(handle)


def rename(path: str, target: str) -> None:
    """Rename a file over its target. The flags 3 are REPLACE_IF_EXISTS and POSIX_SEMANTICS."""
    name = os.path.abspath(target).encode("utf-16-le")
    details = struct.pack("IPI", 3, 0, len(name)) + name + bytes(2)
    if not patiently(change_name, path, RENAME, details):
        patiently(os.replace, path, target)


def remove(path: str, is_directory: bool = False) -> None:
    """Like os.unlink or, with `is_directory`, os.rmdir.

    Windows has one call for both, but an upload can replace a directory just before a DELETE
    removes that directory. The flags 0x13 are DELETE, POSIX_SEMANTICS and IGNORE_READONLY.
    """
    if not patiently(change_name, path, DISPOSE, struct.pack("I", 0x13), is_directory):
        (os.rmdir if is_directory else os.unlink)(path)


def open_shared(path: str, flags: int, mode: int = 0) -> int:
    """Like os.open, but let others rename and delete the file while it is open."""
    hows = {0: 3, os.O_CREAT: 4, os.O_TRUNC: 5, os.O_CREAT | os.O_TRUNC: 2}
    how = hows.get(flags & (os.O_CREAT | os.O_TRUNC | os.O_EXCL), 1)
    rights = (READ, WRITE, READ | WRITE)[flags & 3]
    handle = patiently(_winapi.CreateFile, path, rights, SHARED, 0, how, DIRECTORY, 0)
    return msvcrt.open_osfhandle(handle, flags & os.O_APPEND)


def path_status(path: str, **options: Any) -> os.stat_result:
    """Like os.stat, but look again if the file is deleted or replaced during the call.

    On Windows, os.stat opens the file and then queries the handle. If the file loses its name
    in between, Wine reports an invalid handle.
    """
    for _ in range(RACE_TRIES):
        try:
            return os.stat(path, **options)
        except OSError as error:
            if error.winerror != INVALID_HANDLE:
                raise
    return os.stat(path, **options)


def status(path: str | int, **options: Any) -> os.stat_result:
    """Like os.stat, but raise NotADirectoryError for a file path with a trailing slash."""
    if isinstance(path, str):
        found = path_status(path.rstrip("/"), **options)
    else:
        found = os.stat(path, **options)
    if str(path)[-1] == "/" and not stat.S_ISDIR(found.st_mode):
        raise NotADirectoryError(errno.ENOTDIR, "Not a directory", path)
    return found


def access(path: str, mode: int) -> bool:
    """Like os.access, but a path with a trailing slash must be a directory."""
    return os.access(path, mode) and (path[-1] != "/" or os.path.isdir(path))


# Each lock guards the positions of some descriptors, since threads can share a descriptor.
POSITION_LOCKS = [threading.Lock() for _ in range(LOCK_STRIPES)]


def pread(file: int, count: int, start: int) -> bytes:
    """Like os.pread."""
    with POSITION_LOCKS[file % LOCK_STRIPES]:
        position = os.lseek(file, 0, os.SEEK_CUR)
        try:
            os.lseek(file, start, os.SEEK_SET)
            return os.read(file, count)
        finally:
            os.lseek(file, position, os.SEEK_SET)


def utime(file: str | int, times: Any = None, **options: Any) -> None:
    """Like os.utime, but accept a file descriptor too."""
    if isinstance(file, str):
        return os.utime(file, times, **options)
    modified = struct.pack("Q", options["ns"][1] // 100 + EPOCH)
    if not KERNEL.SetFileTime(ctypes.c_void_p(msvcrt.get_osfhandle(file)), 0, 0, modified):
        raise ctypes.WinError(ctypes.get_last_error())


def flock(file: Any, operation: int) -> None:
    """Like fcntl.flock. It locks a byte far past the end, as locked bytes are unreadable."""
    file = file if isinstance(file, int) else file.fileno()
    place = ctypes.create_string_buffer(struct.pack("PPIIP", 0, 0, 0, 1 << 30, 0))
    handle = ctypes.c_void_p(msvcrt.get_osfhandle(file))
    if operation and not KERNEL.LockFileEx(handle, operation & 3, 0, 1, 0, place):
        raise BlockingIOError(errno.EAGAIN, "Another process has locked the file")


def ioctl(connection: socket.socket | int, request: int, result: bytearray) -> None:
    """Like fcntl.ioctl, for a socket. If it is closed, `result` is left unchanged."""
    if isinstance(connection, int):
        raise OSError(errno.ENOTTY, "Windows has no such call for a file")
    buffer = ctypes.c_uint32.from_buffer(result)
    WINSOCK.ioctlsocket(ctypes.c_void_p(connection.fileno()), request, ctypes.byref(buffer))


def sync_files(*paths: int | str, flush_open: Callable[[int], None] = zs3.sync) -> None:
    """Flush files. Directories need no flush, because the file system journals them."""
    for path in paths:
        if isinstance(path, int):
            flush_open(path)
        elif os.path.isfile(path) and os.access(path, os.W_OK):  # or it cannot be flushed
            with zs3.open(path, "r+b") as file:
                flush_open(file.fileno())


zs3.sync = sync_files
zs3.os = SimpleNamespace(
    **vars(os)
    | {
        "O_NONBLOCK": 0,
        "O_NOCTTY": 0,
        "access": access,
        "major": lambda device: 1,
        "open": open_shared,
        "pread": pread,
        "rename": rename,
        "replace": rename,
        "rmdir": functools.partial(remove, is_directory=True),
        "stat": status,
        "statvfs": lambda path: SimpleNamespace(f_flag=0),
        "unlink": remove,
        "utime": utime,
    }
)
zs3.open = functools.partial(open, opener=open_shared)
# The flags of LockFileEx. A lock is released when its file is closed.
zs3.fcntl = SimpleNamespace(LOCK_UN=0, LOCK_NB=1, LOCK_EX=2, LOCK_SH=4, flock=flock, ioctl=ioctl)
zs3.termios = SimpleNamespace(FIONREAD=0x4004667F)
zs3.resource = SimpleNamespace(RLIMIT_NOFILE=0, getrlimit=lambda kind: (-1, -1))

# --- Connections: each call on a socket is tried twice ---

zs3.Connection.limit = lambda self, seconds: self.socket.settimeout(seconds / 2)

# --- Processes ---


def write_log(log: zs3.LogFile, data: bytes) -> int:
    """Like LogFile._send. The mode 1 is PIPE_NOWAIT, and has no effect on a file."""
    handle = ctypes.c_void_p(msvcrt.get_osfhandle(2))
    KERNEL.SetNamedPipeHandleState(handle, ctypes.byref(ctypes.c_uint32(1)), None, None)
    return os.write(2, data)


zs3.LogFile._send = write_log


def sigwait(signals: Sequence[int]) -> None:
    """Wait for Ctrl+C, and ignore any further Ctrl+C."""
    with contextlib.suppress(KeyboardInterrupt):  # this ends the wait
        while True:
            time.sleep(1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)


zs3.signal = SimpleNamespace(
    **vars(signal) | {"SIG_BLOCK": 0, "pthread_sigmask": lambda *_: None, "sigwait": sigwait}
)
