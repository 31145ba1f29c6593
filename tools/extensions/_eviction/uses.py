"""Remember when the objects of a bucket were last used.

A file's mtime says when it was uploaded. Its atime cannot say when a client read it, because every
backup moves the atime. So reads go into a hash table of a fixed size, in which a full row forgets
its oldest entry. The workers share the table in memory, and copy changed rows to a file for the
next start. Reads take no lock and no flush: without its entry, an object is only evicted sooner.
"""

import contextlib
import ctypes
import mmap
import struct
import threading
import time
import weakref
import zlib
from collections.abc import Callable
from os import stat_result

from zs3 import os, unix_time, warn_once

from ...program.shared_memory import shared

ENTRY = struct.Struct("<4sd")  # the CRC of an object key, and a date
ROW_BYTES = 10 * ENTRY.size  # the latest entry comes first
ROWS = 2**15  # 327,680 keys in 3.75 MiB
LAST_UPLOAD = ".."  # this entry has the second of the last upload. No object has such a key
MAX_DATE = 2.0**35  # a date after the year 3000 is corrupted
SLOW_UPLOAD_SECONDS = 1.0  # from the mtime of a file to the end of its flush


def modification_date(status: stat_result) -> float:
    """Return a file's mtime, or 0 if that is corrupted."""
    return status.st_mtime if status.st_mtime < MAX_DATE else 0.0


class ForwardClock:
    """Follows the system clock, but runs on from the latest known date if that clock is behind.

    Otherwise, a recorder that boots in 1970 would take its newest clips for its oldest.
    """

    def __init__(self) -> None:
        self._offset = shared(ctypes.c_double)  # from the monotonic clock

    def now(self) -> float:
        """Return the date for a use that happens now."""
        return max(unix_time(), time.monotonic() + self._offset.value)

    def is_ahead(self) -> bool:
        """Return whether the system clock is behind this clock."""
        return time.monotonic() + self._offset.value > unix_time()

    def pass_date(self, date: float) -> None:
        """Make all further dates later than this date."""
        offset = date - time.monotonic()
        if offset > self._offset.value:  # noqa: PLR1730 - a needless write could undo a worker's
            self._offset.value = offset


class Uses:
    """The dates on which a bucket's objects were last uploaded or read."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._file: int | None = None  # each worker opens it for its first write
        self._file_lock = threading.Lock()  # guards that descriptor and its position
        self._table = mmap.mmap(-1, ROWS * ROW_BYTES)
        with contextlib.suppress(OSError), open(path, "rb") as file:  # the bucket may be new
            file.readinto(self._table)
        self.clock = ForwardClock()
        if (saved := self._recorded(LAST_UPLOAD)) > unix_time():
            self.clock.pass_date(saved + 1)
        self._last_upload = shared(ctypes.c_double)
        self._last_upload.value = self.clock.now()  # at the latest

    def last_use(self, key: str, status: stat_result) -> float:
        """Return when an object was last used, given the status of its file."""
        return max(self._recorded(key), modification_date(status))

    def note_read(self, key: str) -> None:
        """Record a read. To spare the disk, only a key's first read after any upload is saved."""
        start, previous = self._record(key, self.clock.now())
        if previous <= self._last_upload.value:
            self._save_row(start)

    def expect_upload(self, key: str) -> None:
        """Keep an object from looking old in the moment between its upload and note_upload()."""
        if self.clock.is_ahead():
            self._record(key, self.clock.now())

    def note_upload(self, key: str, modified: float, flush: Callable[..., None]) -> None:
        """Record an upload. The object needs an entry only if its mtime is misleading."""
        self.clock.pass_date(modified)
        now = self.clock.now()
        is_new_second = int(now) != int(self._last_upload.value) or self._file is None
        self._last_upload.value = now
        is_misleading = self.clock.is_ahead() or now - modified > SLOW_UPLOAD_SECONDS
        names = [key] if is_misleading else []
        if is_new_second:
            names.append(LAST_UPLOAD)
        for name in names:
            start, _ = self._record(name, now)
            self._save_row(start)
        if now - unix_time() > SLOW_UPLOAD_SECONDS:
            # The clock is behind, so without its entry, the newest object would look oldest.
            with contextlib.suppress(OSError):  # the upload itself has been flushed
                flush(self._path)

    def _recorded(self, key: str) -> float:
        start, tag = locate(key)
        _, date = find_entry(self._table[start : start + ROW_BYTES], tag)
        return date

    def _record(self, key: str, date: float) -> tuple[int, float]:
        """Move a key to the front of its row. Return the row's offset and the previous date."""
        start, tag = locate(key)
        row = self._table[start : start + ROW_BYTES]
        offset, previous = find_entry(row, tag)
        self._table[start : start + offset + ENTRY.size] = ENTRY.pack(tag, date) + row[:offset]
        return start, previous

    def _save_row(self, start: int) -> None:
        try:
            with self._file_lock:
                if self._file is None:
                    self._file = open_table(self._path)
                    weakref.finalize(self, os.close, self._file)
                os.lseek(self._file, start, os.SEEK_SET)
                os.write(self._file, self._table[start : start + ROW_BYTES])
        except OSError as error:
            text = "eviction: cannot write %s, so a restart will forget recent reads: %s"
            warn_once(text, self._path, error.strerror)


def locate(key: str) -> tuple[int, bytes]:
    """Return the offset of a key's row, and the tag of its entry."""
    crc = zlib.crc32(key.encode())
    return crc % ROWS * ROW_BYTES, crc.to_bytes(4, "little")


def find_entry(row: bytes, tag: bytes) -> tuple[int, float]:
    """Return the offset and the date of a tag's entry, or else the oldest entry's offset and 0."""
    offset = row.find(tag)
    if offset % ENTRY.size:  # also true for -1
        return ROW_BYTES - ENTRY.size, 0.0
    _, date = ENTRY.unpack_from(row, offset)
    return offset, date if 0 < date < MAX_DATE else 0.0


def open_table(path: str) -> int:
    """Open or create a table's file for writing. Raises OSError."""
    with contextlib.suppress(FileExistsError):  # makedirs could recreate a removed data directory
        os.mkdir(os.path.dirname(path))
    return os.open(path, os.O_WRONLY | os.O_CREAT, 0o666)
