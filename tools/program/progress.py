"""The progress line of a long command."""

import math
import sys
import threading
import time
from collections.abc import Callable

from ..server.formatting import printable

TERMINAL_SECONDS = 0.5


class ProgressLine:
    """Shows progress on standard error, between the lines of a command's result. Thread-safe.

    describe(seconds) returns the line. A terminal shows it in place. If standard error is not a
    terminal, it gets a new line every `log_seconds`."""

    def __init__(self, describe: Callable[[float], str], log_seconds: float = math.inf) -> None:
        self._describe = describe
        self._is_terminal = sys.stderr.isatty()
        self._interval = TERMINAL_SECONDS if self._is_terminal else log_seconds
        self._began = time.monotonic()
        self._due = self._began if self._is_terminal else self._began + log_seconds
        self._shown_chars = 0
        self._lock = threading.RLock()  # guards the output, and the fields that describe it

    def update(self) -> None:
        """Show the progress if that is due."""
        now = time.monotonic()
        if now < self._due:
            return
        with self._lock:
            self._due = now + self._interval
            line = self._describe(max(now - self._began, TERMINAL_SECONDS))
            if self._is_terminal:
                print(f"\r{line:{self._shown_chars}}", end="", file=sys.stderr, flush=True)
                self._shown_chars = len(line)
            else:
                print(line, file=sys.stderr, flush=True)

    def clear(self) -> None:
        """Remove the progress line from the terminal."""
        with self._lock:
            if self._shown_chars:
                print(f"\r{'':{self._shown_chars}}\r", end="", file=sys.stderr, flush=True)
                self._shown_chars = 0

    def say(self, text: str) -> None:
        """Print a line of the result on standard output."""
        with self._lock:
            self.clear()
            print(printable(text), flush=True)
