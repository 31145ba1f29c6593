"""Whether the target accepts requests, and the last error."""

from __future__ import annotations

import threading
import time

from zs3 import LOG, check_data_directory

from ..._shared.remote_errors import FAILURES, RemoteError, UnprovenError, describe_error
from .evidence import Sides

CHECK_SECONDS = 60.0  # how often an idle mirror checks that the target is still there
MAX_OUTAGE_PAUSE_SECONDS = 10.0
CLOCKS_DIFFER = "the clocks of this machine and the target differ too much"


def describe_outage(error: BaseException) -> str:
    """Return why nothing can be sent, in the target's own words if it has responded."""
    if isinstance(error, RemoteError):
        if error.code == "RequestTimeTooSkewed":
            return f"{CLOCKS_DIFFER} ({error})"
        what = "rejected the credentials" if error.is_about_credentials else "is unavailable"
        return f"the target {what} ({error})"
    if isinstance(error, UnprovenError):
        return describe_error(error)
    return f"cannot reach the target ({describe_error(error)})"


class Link:
    """Tells an outage from the rejection of one key. Thread-safe."""

    def __init__(self, sides: Sides) -> None:
        self._sides = sides
        self.is_online: bool | None = None
        self.pause = 0.0  # between two checks during an outage
        self._next_check = 0.0
        self._outage = ""  # the texts that were last logged
        self._fault = ""
        self._lock = threading.Lock()  # guards the change to being offline

    def check(self, is_urgent: bool) -> None:
        """Ask the target if that is due, and resume sending if it is back."""
        if time.monotonic() < self._next_check and (self.is_online or not is_urgent):
            return
        buckets = self._sides.store.list_buckets()  # in a cluster, this needs a quorum
        try:
            self._sides.target.client.check(buckets[0].name if buckets else "")
        except FAILURES as error:
            self._go_offline(error)
            return
        self._next_check = time.monotonic() + CHECK_SECONDS
        if self.is_online is False:
            LOG.info("mirror: the target is available again")
        self.is_online = True
        self._outage = ""

    def is_outage(self, bucket: str) -> bool:
        """After a failure, find out whether other keys would fail too. If so, go offline."""
        if self.is_online:
            check_data_directory(self._sides.settings)
            self._sides.store.list_buckets()  # raises if the cause is a cluster without a quorum
            try:
                self._sides.target.client.check(bucket)
            except FAILURES as error:
                if self.is_online:  # otherwise, another thread has just found the same
                    self._go_offline(error)
        return not self.is_online

    def _go_offline(self, error: BaseException) -> None:
        text = describe_outage(error)
        self._sides.queues.state.set_error(text)
        with self._lock:
            self.is_online = False
            self.pause = min(2 * self.pause + 0.2, MAX_OUTAGE_PAUSE_SECONDS)
            self._next_check = time.monotonic() + self.pause
            is_new = text != self._outage
            self._outage = text
        self._sides.target.forget_buckets()
        self._sides.target.doubts += 1
        if is_new:
            LOG.warning("mirror: %s; retrying", text)

    def record_fault(self, error: Exception) -> None:
        """Log an error that is not the target's, unless it was the last one too."""
        text = describe_error(error)
        if text != self._fault:
            self._fault = text
            LOG.error("mirror: %s; retrying", text, exc_info=not isinstance(error, FAILURES))
            self._sides.queues.state.set_error(text)
