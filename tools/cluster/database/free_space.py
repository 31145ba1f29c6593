"""Checks that the disk has room to copy a database."""

import errno
import math
import os
import shutil
from pathlib import Path

SPARE_BYTES = 256 << 10  # size of the file that a node deletes to start on a full disk


def database_files(path: str | Path) -> list[Path]:
    """Return the files with the content of a database: the file itself, and any write-ahead log."""
    return list(filter(Path.exists, (Path(path), Path(f"{path}-wal"))))


def require_free_space(path: str, size: int, text: str) -> None:
    """Raise OSError unless the disk of `path` has room for `size` bytes and a small margin.

    `text` is the error message, with {} in place of the number of MiB that are needed."""
    needed = size + 4 * SPARE_BYTES
    if shutil.disk_usage(path).free < needed:
        raise OSError(errno.ENOSPC, text.format(math.ceil(needed / (1 << 20))))


def require_room_for_copy(path: str) -> None:
    """Raise OSError unless the disk has room to mend a copy of a database that is not open."""
    size = sum(map(os.path.getsize, database_files(path)))
    require_free_space(path, size, "its repair needs {} MiB of free space")
