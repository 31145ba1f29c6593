"""Frees the space of a large file, or of a batch of files, after the response has been sent.

Removing a name is quick. Freeing the blocks is slow, and happens when the file's last descriptor
is closed. So the file is opened before it is unlinked, and another thread closes it.
"""

import contextlib
import shutil
import threading
from collections.abc import Iterator

from zs3 import GiB, MiB, os, resource

from .mounts import is_on_local_disk

LARGE_FILE_BYTES = 32 * MiB
AMPLE_SPACE_BYTES = 5 * GiB  # with less free space than this, the next upload may need the blocks,
AMPLE_SPACE_FACTOR = 10  # and also with less than this multiple of the file's size
CLOSING = threading.BoundedSemaphore(4)  # limits the threads that are closing files
HELD_SHARE = 1 / 3  # a batch keeps files open only up to this share of the descriptors


def has_ample_space(path: str, size: int) -> bool:
    """Return whether a file is on a local disk that can do without its space for a few seconds."""
    is_local = is_on_local_disk(path)  # NFS would rename an open file instead
    needed = max(AMPLE_SPACE_BYTES, AMPLE_SPACE_FACTOR * size)
    return is_local and shutil.disk_usage(path).free >= needed


def close_later(*files: int) -> None:
    """Close files in another thread, unless too many threads are doing that already."""

    def close_all() -> None:
        for file in files:
            with contextlib.suppress(OSError):  # the descriptor is released anyway
                os.close(file)

    def close() -> None:
        try:
            close_all()
        finally:
            CLOSING.release()

    if not CLOSING.acquire(blocking=False):
        close_all()
        return
    try:
        threading.Thread(target=close, name="close_later", daemon=True).start()
    except RuntimeError:  # the system allows no more threads
        close()


def _hold(path: str, held: list[int]) -> None:
    """Open a file and add it to `held`, unless descriptors are scarce."""
    in_use = held[-1] if held else 0  # at least, since a file gets the lowest free number
    if in_use < HELD_SHARE * resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
        with contextlib.suppress(OSError):  # the server may not read it
            held.append(os.open(path, os.O_RDONLY | os.O_NONBLOCK))


@contextlib.contextmanager
def freeing_later(path: str, status: os.stat_result, held: list[int] | None) -> Iterator[None]:
    """Keep a file open while a `with` block deletes it, if that is worthwhile.

    A batch passes `held`, and closes those files afterward. It holds even small files, because with
    the mount option `discard`, each of them waits.
    """
    file = None
    if status.st_size >= LARGE_FILE_BYTES:
        if has_ample_space(path, status.st_size):
            with contextlib.suppress(OSError):  # the server may not read it
                file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    elif held is not None and status.st_blocks:
        _hold(path, held)
    try:
        yield
    finally:
        if file is not None:
            close_later(file)
