"""Whether a failure is an outage, the fault of one bucket, or the rejection of one key.

README.md explains the rule, under "Outages"."""

import contextlib
import math
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

from zs3 import LOG, existing

from ..._remote.remote_errors import (
    FAILURES,
    ConnectTimeoutError,
    RemoteError,
    UnprovenError,
    describe_error,
    may_pass,
    tolerating,
)
from ..._remote.remote_server import FIRST_KEY, Supervisor
from ...server.storage.guards import check_data_directory
from .evidence import Sides

CHECK_SECONDS = 60.0  # how often an idle mirror checks that the target is still there
MAX_OUTAGE_PAUSE_SECONDS = 10.0  # between two checks of the target, or of a failing bucket
PAUSED_POLL_SECONDS = 0.2
MAX_WITNESSES = 2  # if so many other buckets fail too, the target is down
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


class MustWaitError(ConnectionError):
    """A request was not sent, because the target is offline or its bucket is being checked."""


class FailingBucketError(ConnectionError):
    """A request was not sent, because its bucket fails while other buckets work."""


@dataclass
class Trouble:
    """A bucket's failure. Until it is confirmed, it may have been the end of an outage."""

    reason: str = ""  # why its last check has failed
    is_confirmed: bool = False
    next_check: float = 0.0  # it is infinite while a thread checks the bucket


class Link(Supervisor):
    """Decides which requests go to the target, and what a failure means. Thread-safe."""

    def __init__(self, sides: Sides) -> None:
        self._sides = sides
        self._client = sides.target.client
        self.is_online: bool | None = None
        self.pause = 0.0  # between two checks during an outage
        self.troubles: dict[str, Trouble] = {}  # by bucket
        self._next_check = 0.0
        self._failed_bucket = ""  # whose check has shown the outage
        self._failed_witnesses: dict[str, float] = {}  # by bucket: when _serves_any() failed
        self._pausing_thread = 0  # see pausing()
        self._outage = ""  # the texts that were last logged
        self._fault = ""
        self._lock = threading.Lock()  # guards the change to being offline, and each next_check

    # --- Before a request ---

    def admit(self, bucket: str, is_slow: bool = False) -> None:
        """Return if a request may be sent. Raises MustWaitError or FailingBucketError."""
        if bucket and is_slow:  # or its requests could occupy all threads
            self.troubles.setdefault(bucket, Trouble())
        while self._must_wait(bucket):
            if not self._is_pausing():
                raise MustWaitError("the target is unavailable")
            time.sleep(PAUSED_POLL_SECONDS)

    def before_rewrite(self, bucket: str, key: str) -> None:
        self._sides.target.check_top(bucket, key)

    def _must_wait(self, bucket: str) -> bool:
        if self.is_online and bucket in self.troubles:
            self._check_trouble(bucket)
        trouble = self.troubles.get(bucket)
        if self.is_online and trouble and trouble.is_confirmed:
            text = f"the target's bucket fails, while others work ({trouble.reason})"
            raise FailingBucketError(text)
        return not self.is_online or trouble is not None

    def _check_trouble(self, bucket: str) -> None:
        """Check a troubled bucket if that is due, and no other thread is doing it."""
        with self._lock:
            trouble = self.troubles.get(bucket)
            if not trouble or time.monotonic() < trouble.next_check:
                return
            trouble.next_check = math.inf
        try:
            if not trouble.is_confirmed:
                self._client.close()  # silence on an old connection would say nothing
            if self._ask(bucket):
                trouble.is_confirmed = True
        finally:
            has_pause = trouble.is_confirmed and not self._sides.settings.is_for_tests
            trouble.next_check = time.monotonic() + MAX_OUTAGE_PAUSE_SECONDS if has_pause else 0.0

    # --- After a failure ---

    def is_outage(self, bucket: str, error: BaseException) -> bool:
        """Return whether a failure may not be the fault of its key or bucket, so that it waits."""
        if isinstance(error, MustWaitError | FailingBucketError):
            return isinstance(error, MustWaitError)
        if self.is_online:
            # Neither a missing disk nor a missing quorum is the key's fault, so both raise.
            check_data_directory(self._sides.settings)
            if not self._sides.store.local_files:
                existing(self._sides.store.stat_bucket, bucket)
            self._ask(bucket)
        trouble = self.troubles.get(bucket)
        return not self.is_online or (trouble is not None and not trouble.is_confirmed)

    @contextlib.contextmanager
    def pausing(self) -> Iterator[None]:
        """Let this thread's requests wait for the end of an outage, instead of failing."""
        self._pausing_thread = threading.get_ident()
        try:
            yield
        finally:
            self._pausing_thread = 0

    def _is_pausing(self) -> bool:
        if self._pausing_thread != threading.get_ident() or self._sides.settings.is_for_tests:
            return False
        return self._sides.queues.waiting.is_sender()

    def outlasts(self, bucket: str, error: BaseException) -> bool:
        is_expired = isinstance(error, RemoteError) and error.is_about_credentials
        may_be_outage = may_pass(error) or is_expired
        return may_be_outage and self._is_pausing() and self.is_outage(bucket, error)

    # --- Asking the target ---

    def check(self, is_urgent: bool) -> None:
        """Ask the target if that is due, and resume sending if it is back."""
        if time.monotonic() < self._next_check and (self.is_online or not is_urgent):
            return
        buckets = self._buckets()
        # A target can deny access to another bucket even while it is down.
        is_repeated = not self.is_online and self._failed_bucket in buckets
        if not self._ask(self._failed_bucket if is_repeated else next(iter(buckets), "")):
            return
        self._next_check = time.monotonic() + CHECK_SECONDS
        if self.is_online is False:
            LOG.info("mirror: the target is available again")
        self.is_online = True
        self._outage = ""

    def _buckets(self) -> list[str]:
        """Return the source's buckets, with the troubled buckets last. A cluster needs a quorum."""
        names = [info.name for info in self._sides.store.list_buckets()]
        return sorted(names, key=self.troubles.__contains__)

    def _ask(self, bucket: str) -> bool:
        """Check a bucket, and return whether the target is up. If it isn't, go offline."""
        try:
            self._client.check(bucket)
        except FAILURES as error:
            others = [name for name in self._buckets() if name != bucket]
            if isinstance(error, ConnectTimeoutError):  # the same host would cost another timeout
                host = self._client.host(bucket)
                others = [name for name in others if self._client.host(name) != host]
            if not self._serves_any(others):
                self._go_offline(bucket, error)
                return False
            self.troubles.setdefault(bucket, Trouble()).reason = describe_error(error)
        else:
            self.troubles.pop(bucket, None)
        return True

    def _serves_any(self, buckets: list[str]) -> bool:
        """Return whether the target lists any of these buckets, or knows that it is missing."""
        failures = 0
        # They take turns, or a few failing buckets would hide the working buckets forever.
        for bucket in sorted(buckets, key=lambda name: self._failed_witnesses.get(name, 0.0)):
            try:
                with tolerating():  # a denial says nothing, so the next bucket is asked
                    with tolerating(404):
                        self._client.request("GET", bucket, query=FIRST_KEY, attempts=1)
                    return True
            except FAILURES:
                self._failed_witnesses[bucket] = time.monotonic()
                failures += 1
                if failures == MAX_WITNESSES:
                    break
        return False

    def _go_offline(self, bucket: str, error: BaseException) -> None:
        text = describe_outage(error)
        self._sides.queues.state.set_error(text)
        with self._lock:
            if self.is_online is not False or time.monotonic() >= self._next_check:
                self.pause = min(2 * self.pause + 0.2, MAX_OUTAGE_PAUSE_SECONDS)
                self._next_check = time.monotonic() + self.pause
            self.is_online = False
            self._failed_bucket = bucket
            is_new = text != self._outage
            self._outage = text
        self._sides.target.note_outage()
        if is_new:
            LOG.warning("mirror: %s; retrying", text)

    def record_fault(self, error: Exception) -> None:
        """Log an error that is not the target's, unless it was the last one too."""
        text = describe_error(error)
        if text != self._fault:
            self._fault = text
            LOG.error("mirror: %s; retrying", text, exc_info=not isinstance(error, FAILURES))
            self._sides.queues.state.set_error(text)
