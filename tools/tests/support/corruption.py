"""Corrupt stored files as a failing disk does: without changing their modification times."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def keeping_times(path: Path) -> Iterator[None]:
    """Restore a file's times after a `with` block."""
    before = path.stat()
    yield
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def flip_bit(path: Path, offset: int = 0) -> None:
    """Flip one bit of a file."""
    with keeping_times(path), open(path, "r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def find_file(directory: Path, content: bytes) -> Path:
    """Return the only file under a directory that has this content."""
    (path,) = (
        path for path in directory.rglob("*") if path.is_file() and path.read_bytes() == content
    )
    return path
