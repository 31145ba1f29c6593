"""The standard library and the disk of macOS on Linux, as far as zs3 can notice, for maintainers
without a Mac. Each Python that is started with this directory on its path imports this file:

    PYTHONPATH=tools/dev/macos python -m pytest test_zs3.py

The facts are from the source of CPython and of Apple's kernel, xnu."""

import ctypes
import errno
import fcntl
import os
import resource
import select
import socket
import sys
import sysconfig
import tempfile
import time
import types
import urllib.request  # noqa: F401 - before the name of the system changes
from pathlib import Path

import disks

HERE = Path(__file__).resolve().parent
MISSING = {  # in Python on macOS
    os: "copy_file_range eventfd memfd_create pidfd_open posix_fadvise posix_fallocate"
    " sched_getaffinity sched_setaffinity splice unshare setns O_DIRECT O_PATH O_TMPFILE",
    resource: "prlimit",
    select: "POLLRDHUP",
    socket: "MSG_MORE TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}
MISSING_IN_C = ("fallocate", "fallocate64", "mallopt", "malloc_trim", "prctl", "unshare")
FULL_FSYNC = 51
OPEN_FILES = 256  # the limit that programs start with


class Socket(socket.socket):
    """A socket of Darwin."""

    __slots__ = ()

    def accept(self):
        """Without an address if an IPv6 client has already disconnected."""
        connection, address = super().accept()
        if self.family == socket.AF_INET6:
            try:
                connection.getpeername()
            except OSError:
                address = None
        return connection, address

    def send(self, data, flags=0):
        """MSG_DONTWAIT does not prevent that this waits."""
        return super().send(data, flags & ~socket.MSG_DONTWAIT)


def send_file(*given, call=os.sendfile, **more):
    """Another error if the client has disconnected."""
    try:
        return call(*given, **more)
    except BrokenPipeError, ConnectionResetError:
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN)) from None


def open_file(path, flags, mode=0o777, *, dir_fd=None, call=os.open):
    """To open /dev/fd/N is to duplicate N: the flags have no effect."""
    if str(path).startswith("/dev/fd/"):
        return os.dup(int(path[8:]))
    return call(path, flags, mode, dir_fd=dir_fd)


def control_file(file, command, *given, call=fcntl.fcntl):
    """Knows F_FULLFSYNC."""
    return os.fsync(file) if command == FULL_FSYNC else call(file, command, *given)


def function_of_c(library, name, call=ctypes.CDLL.__getattr__):
    if name in MISSING_IN_C:
        raise AttributeError(name)
    return call(library, name)


for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
os.open, os.sendfile = open_file, send_file
fcntl.fcntl, fcntl.F_FULLFSYNC = control_file, FULL_FSYNC
ctypes.CDLL.__getattr__ = function_of_c
Socket.__name__ = "socket"
socket.socket = Socket
tempfile._O_TMPFILE_WORKS = False
sysconfig.get_config_vars()  # reads a file that has the name of the system
_, most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, most))
proxies = sys.modules["_scproxy"] = types.ModuleType("_scproxy")
proxies._get_proxy_settings = proxies._get_proxies = dict

disks.simulate(disks.APFS._replace(path_bytes=1024))
sys.platform = "darwin"
os.environ["PYTHONPATH"] = str(HERE)  # also for programs that start in another directory
