"""Reserves the space for a copy before it begins."""

import contextlib
import ctypes
import errno
import sys
from collections.abc import Sequence

from zs3 import BLOCK_BYTES, KiB, fcntl, os

FICLONE = 0x40049409  # the Linux ioctl that shares another file's blocks (a reflink)
SHARED_BYTES = 64 * KiB  # a multiple of every block size that reflinks use
RECORD_BYTES = 64 * KiB  # space to keep free for a copy's metadata record and directory


def fallocate(file: int, mode: int, start: int, size: int) -> int:
    """Call fallocate(2). Return 0, or the errno of the failure."""
    libc = ctypes.CDLL(None, use_errno=True)
    call = getattr(libc, "fallocate64", None) or getattr(libc, "fallocate", None)
    if not call:
        return errno.ENOSYS
    failed = call(file, mode, ctypes.c_int64(start), ctypes.c_int64(size))
    return ctypes.get_errno() if failed else 0


def allocate(file: int, size: int, start: int = 0) -> None:
    """Allocate space for a file. Raises OSError if the disk is full or a quota is reached.

    This avoids os.posix_fallocate, which writes to every block if the file system cannot allocate.
    """
    code = fallocate(file, 0, start, size)
    if code == 0:
        return
    if code in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        raise OSError(code, os.strerror(code))
    disk = os.statvfs(file)
    if disk.f_blocks and disk.f_bavail * disk.f_frsize < size:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def reserve_space(file: int, sizes: Sequence[int], source: int | None = None) -> None:
    """Allocate the space for a copy, to detect a full disk before a slow operation sends 200.

    On btrfs and XFS, a kernel copy needs no space: it shares the source's blocks, provided that
    it starts at a multiple of the block size (ioctl_ficlonerange(2)).
    """
    if sys.platform == "win32":
        return os.ftruncate(file, sum(sizes))  # extending a file allocates its space
    if (size := sum(sizes)) <= BLOCK_BYTES:
        return  # a small copy finishes before the status is sent
    has_kernel_copy = hasattr(os, "copy_file_range")  # conda's builds of Python lack it
    is_aligned = not any(part % SHARED_BYTES for part in sizes[:-1])
    if source is not None and has_kernel_copy and is_aligned:
        with contextlib.suppress(OSError):  # the file system cannot share blocks
            fcntl.ioctl(file, FICLONE, source)
            return
    allocate(file, size + RECORD_BYTES)
    os.ftruncate(file, size)
