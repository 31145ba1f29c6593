"""Lets the log lines of many requests share one system call."""

import contextlib
import functools
import sys

from zs3 import LogFile, os

# A pipe keeps a write of up to 4096 bytes in one piece, so the lines of two workers don't mix.
HELD_LOG_CHARS = 4000


class HeldLog(LogFile):
    """A LogFile that can hold lines until the next call of write() or flush()."""

    _held = ""

    @functools.cached_property
    def _file(self) -> int | None:
        """A descriptor for standard error that never blocks, if there can be one.

        It is opened again, because setting O_NONBLOCK on descriptor 2 would affect other programs.
        """
        if sys.platform == "win32":
            return None
        if self._is_file:
            return 2
        with contextlib.suppress(OSError):  # no /dev/fd, a socket, or a pipe without a reader
            file = os.open("/dev/fd/2", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
            if not os.get_blocking(file):  # on macOS, the flags have no effect
                return file
        return None

    def _send(self, data: bytes) -> int:
        """Like LogFile._send, but with one system call, and without a race among the workers."""
        return super()._send(data) if self._file is None else os.write(self._file, data)

    def write(self, text: str, hold: bool = False) -> None:
        """Write complete lines, or drop them. With `hold`, they share a later system call."""
        with self._lock:
            if self._held and len(self._held) + len(text) > HELD_LOG_CHARS:
                self._write_held()
            self._held += text
            if not hold:
                self._write_held()

    def flush(self) -> None:
        """Write the lines that were held, or drop them."""
        with self._lock:
            if self._held:
                self._write_held()

    def _write_held(self) -> None:
        self._write(self._held)
        self._held = ""


HELD_LOG = HeldLog()  # the full server's standard error
