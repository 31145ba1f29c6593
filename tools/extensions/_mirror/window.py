"""How many bytes of uploads may be under way at once.

Uploads that share a short-lived line all break off unfinished, and begin again. So while uploads
keep breaking off, fewer run at once. This file uses no disk or network."""

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from ..._remote import connections
from ..._remote.remote_errors import RemoteError, RetryNowError, is_timeout

MIN_WINDOW_BYTES = 128 * 2**10  # a smaller upload doesn't wait, because it wastes little
QUICK_SECONDS = 10.0  # after such an upload, the line has time for more
CALM_SECONDS = 300.0  # so long after a break, the line counts as stable again
HUNG_TIMEOUTS = 4 / 3  # an upload that hardly moves times out sooner than this
STALE_SECONDS = 1.0  # an idle connection that the server has closed fails sooner than this


def has_target_timed_out(error: Exception) -> bool:
    """Return whether the target has stopped waiting. A short outage shows in no other way."""
    if not isinstance(error, RemoteError):
        return False
    return error.code == "RequestTimeout" or error.status == 408


def has_broken_off(error: Exception, seconds: float) -> bool:
    """Return whether an upload has lost its line. A rejection is no break."""
    if is_timeout(error) or has_target_timed_out(error):
        # An upload that has hung from its start has wasted nothing.
        return seconds > connections.TIMEOUT_SECONDS * HUNG_TIMEOUTS
    if isinstance(error, RetryNowError):
        return isinstance(error.__cause__, OSError) and seconds > STALE_SECONDS
    return isinstance(error, OSError)


class Upload(NamedTuple):
    """An attempt at an upload that is under way."""

    bucket: str
    size: int


class Window:
    """Admits uploads in order, as far as their sizes fit, and always at least one. Thread-safe."""

    def __init__(self, first_bytes: float, after_break: bool) -> None:
        self._limit = 0 if after_break else first_bytes
        self._running: list[Upload] = []
        self._waiting: deque[object] = deque()
        self.broken_at = time.monotonic() if after_break else -math.inf
        self.stable_at = -math.inf  # when an upload last arrived over a stable line
        self._lock = threading.Condition()  # guards all of the above

    @property
    def is_crowded(self) -> bool:
        """Whether several uploads share the line, or wait for it."""
        return len(self._running) + len(self._waiting) > 1

    @contextlib.contextmanager
    def admitting(self, bucket: str, size: int) -> Iterator[None]:
        """Wait until an attempt at an upload may begin, and learn from its end."""
        self._enter(bucket, size)
        began = time.monotonic()
        try:
            yield
        except Exception as error:
            if has_broken_off(error, time.monotonic() - began):
                self._narrow(size)
            raise
        else:
            self._widen(size, time.monotonic() - began)
        finally:
            with self._lock:
                self._running.remove(Upload(bucket, size))
                self._lock.notify_all()

    def note_outage(self) -> None:
        """Learn that the line is down. After a break, that time doesn't count as stable."""
        with self._lock:
            if self.broken_at > self.stable_at:
                self.broken_at = time.monotonic()

    def _is_calm(self) -> bool:
        return time.monotonic() >= self.broken_at + CALM_SECONDS

    def _running_bytes(self) -> int:
        return sum(upload.size for upload in self._running)

    def _enter(self, bucket: str, size: int) -> None:
        def may_begin() -> bool:
            is_first = all(upload.bucket != bucket for upload in self._running)
            if is_first and self._is_calm():
                return True  # the other uploads may be hanging, because their bucket fails
            fits = not self._running or self._running_bytes() + size <= self._limit
            return fits and self._waiting[0] is ticket

        ticket = object()
        with self._lock:
            self._waiting.append(ticket)
            self._lock.wait_for(may_begin)
            self._waiting.remove(ticket)
            self._running.append(Upload(bucket, size))
            self._lock.notify_all()

    def _narrow(self, size: int) -> None:
        """Take a broken upload's place away. If the line has failed, the others will follow."""
        with self._lock:
            self._limit = min(self._limit, self._running_bytes()) - size
            self.broken_at = time.monotonic()

    def _widen(self, size: int, seconds: float) -> None:
        """Make room for one more upload if the line is quick or stable, and for all if both."""
        with self._lock:
            is_quick = seconds < QUICK_SECONDS
            is_calm = self._is_calm()
            if is_calm:
                self.stable_at = time.monotonic()
            if is_quick and is_calm:
                self._limit = math.inf
            elif is_quick or is_calm:
                self._limit = max(self._limit, size) + size
