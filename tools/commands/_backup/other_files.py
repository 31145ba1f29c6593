"""Copy the files that are not objects: the buckets' configuration, the keys, and --include."""

import hashlib
import os
import stat
from collections.abc import Callable, Iterator

import zs3

from .._copying.disks import is_inside, make_directories
from .._copying.errors import ReadError, write_error


def read_blocks(path: str) -> Iterator[bytes]:
    """Yield the content of a file. Raises ReadError."""
    try:
        with open(path, "rb") as file:
            while block := file.read(zs3.BLOCK_BYTES):
                yield block
    except OSError as error:
        raise ReadError(f"cannot read {path}: {error.strerror}") from None


def file_digest(path: str) -> str:
    """Return the SHA-256 of a file. Raises ReadError."""
    digest = hashlib.sha256()
    for block in read_blocks(path):
        digest.update(block)
    return digest.hexdigest()


def copy_file(source: str, root: str, name: str) -> str:
    """Copy a file with its date and mode to `name` below `root`, and return its SHA-256.

    New directories are private. Raises ReadError or WriteError.
    """
    try:
        status = zs3.file_status(source)
    except OSError as error:
        raise ReadError(f"cannot read {source}: {error.strerror}") from None
    target = f"{root}/{name}"
    digest = hashlib.sha256()
    try:
        make_directories(root, os.path.dirname(name))
        with open(target, "wb") as copy:
            os.chmod(target, status.st_mode & 0o777 | stat.S_IRUSR | stat.S_IWUSR)
            for block in read_blocks(source):
                digest.update(block)
                copy.write(block)
        os.utime(target, ns=(status.st_mtime_ns,) * 2)
    except ReadError:
        os.unlink(target)
        raise
    except OSError as error:
        raise write_error(error, target) from None
    return digest.hexdigest()


def is_present(path: str, status_of: Callable[[str], object] = os.stat) -> bool:
    """Like os.path.exists, but true if an error hides the answer."""
    try:
        status_of(path)
    except OSError as error:
        return error.errno not in zs3.NO_FILE
    return True


def files_below(
    path: str, destination: str, on_error: Callable[[str], None], above: tuple[str, ...] = ()
) -> Iterator[str]:
    """Yield a file, or the files in a directory, and report what is unreadable.

    Links are followed, unless they lead to the backups, or back to a directory `above` the path.
    """
    place = os.path.realpath(path)
    if place in above or is_inside(place, destination) or zs3.is_zfs_control(path):
        return
    try:
        mode = os.stat(path).st_mode
        names = sorted(os.listdir(path)) if stat.S_ISDIR(mode) else []
    except OSError as error:
        on_error(f"cannot read {path}: {error.strerror}")
        return
    if stat.S_ISREG(mode):
        yield path
    for name in names:
        yield from files_below(f"{path}/{name}", destination, on_error, (*above, place))
