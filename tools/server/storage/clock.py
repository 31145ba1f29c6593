"""Measures ages even if the system clock is wrong."""

import contextlib
import enum
import itertools
import math
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from zs3 import (
    MAX_SKEW_SECONDS,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    open,
    os,
    replace_text,
    sync,
    unix_time,
    when,
)

from .nodes import node_of
from .store import NEEDS

CLOCK_SECONDS = 2 * MAX_SKEW_SECONDS  # allowance for clock error, at upload and at deletion
DAY_SECONDS = 86_400
STEADY_SECONDS = 3600.0  # how long the clock must run without a jump before objects expire
MAX_LEAPS = 100  # clock jumps that are remembered individually; further jumps are merged
MAX_STOP_SECONDS = 30 * DAY_SECONDS  # a longer downtime may really be a wrong clock
BUSY_RECORD_SECONDS = 60.0  # how often the time is written to disk while clients write
IDLE_RECORD_SECONDS = 6 * 3600.0  # and otherwise, if a bucket has lifecycle rules or Object Lock
FIRST_TIME = 1_767_225_600  # 2026: a clock that shows an earlier time has not been set


def has_hardware_clock() -> bool:
    """Return whether the clock runs while the machine is off. On some Linux boards it does not."""
    return sys.platform != "linux" or os.path.exists("/sys/class/rtc/rtc0")


def uptime() -> float:
    """Return monotonic seconds, including the time during which the machine was suspended."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


type Leaps = tuple[tuple[float, float], ...]  # for each jump: the time after it, and its seconds


def merge_two_leaps(leaps: Leaps, now: float) -> Leaps:
    """Merge the two consecutive jumps that are the shortest for their age.

    The objects from between them then wait for both. If the oldest two were merged each time, such
    an object would wait for every jump in the machine's life.
    """
    merged = [(after, first + second) for (_, first), (after, second) in itertools.pairwise(leaps)]
    at = min(range(len(merged)), key=lambda at: merged[at][1] / (now - merged[at][0] + 1))
    return (*leaps[:at], merged[at], *leaps[at + 2 :])


class _Reading(enum.Enum):
    """What a reading of the system clock means, given the time that was recorded before."""

    UNSET = "the clock has not been set since the machine started, so the record stays as it is"
    JUMP = "the clock is further ahead than the uptime explains, so no object ages by that much"
    TRUSTED = "the time since the record has really passed"


class Clock:
    """Tracks jumps of the system clock, so that they do not count toward the age of objects.

    The system clock supplies dates, but it can be wrong and can be set at any time, so ages are
    measured against the uptime. When the clock jumps ahead of the uptime, existing objects do not
    age by that jump. While no server is running, a hardware clock is trusted for up to
    MAX_STOP_SECONDS.
    """

    offset = math.inf  # the system clock minus the uptime
    since = 0.0  # the uptime at which the offset last jumped
    noted = math.inf  # the uptime at the last call of note()
    last = math.inf  # the time at the last call of note()
    leaps: Leaps = ()
    next_record = 0.0  # the monotonic time from which a client's write records the time again

    def delay(self, date: float) -> float:
        """Return how many seconds the clock has jumped forward since it showed `date`."""
        return sum(seconds for after, seconds in self.leaps if date <= after)

    def note(self, now: float, up: float, passed: float, last: float, leaps: Any) -> float:
        """Record the time and the uptime, and return a time that is known to have passed.

        `passed`, `last` and `leaps` are what any process last recorded: a time known to have
        passed, the time of that record, and the jumps.
        """
        offset = self.offset
        if abs(now - up - offset) > MAX_SKEW_SECONDS:
            offset = now - up
            self.since = up
        is_steady = up - self.since >= STEADY_SECONDS
        if last < FIRST_TIME:  # 1.4.0 also recorded such times
            last = max(last, passed)
        # A jump to a time that is still in the future was a mistake that has since been corrected.
        corrected = sum(seconds for after, seconds in leaps if after > now)
        leap = now - last - max(up - self.noted, 0.0) + corrected
        reading = self._reading(now, last, leap, is_behind=now < passed and not is_steady)
        if reading is _Reading.UNSET:
            passed = max(passed, last)
        else:
            leaps = tuple(each for each in leaps if each[0] <= now)
            if reading is _Reading.JUMP:
                leaps += ((now, leap),)
            if len(leaps) > MAX_LEAPS:
                leaps = merge_two_leaps(leaps, now)
            passed = min(passed, now)
            if is_steady:
                passed = max(passed, now - CLOCK_SECONDS)
            last = offset + up
        # Assign in this order, because other threads check retention periods concurrently.
        self.last = last
        self.leaps = leaps
        self.offset = offset
        self.noted = up
        return passed

    def _reading(self, now: float, last: float, leap: float, is_behind: bool) -> _Reading:
        """Judge a clock that is `leap` seconds ahead of the time that the uptime suggests."""
        if now < FIRST_TIME <= last:
            return _Reading.UNSET
        if is_behind and leap < -MAX_SKEW_SECONDS:
            return _Reading.UNSET
        has_just_started = self.noted == math.inf
        if has_just_started and has_hardware_clock() and leap <= MAX_STOP_SECONDS:
            return _Reading.TRUSTED  # no server was running for that long
        return _Reading.JUMP if leap > MAX_SKEW_SECONDS else _Reading.TRUSTED


CLOCK = Clock()
NODE_RECORD = threading.Lock()  # guards a node's TimeRecord, which no other process uses


class TimeRecord(NamedTuple):
    """The file .locks/time, which all servers of a data directory share. See Clock.note.

    `passed` is the file's mtime. `offset` is Clock.offset, which tells a later reader that the
    clock has run steadily since, so that the file need not be rewritten while the server is idle.
    The file has a line for `last`, for each jump (the time after it, its length), and for `offset`.
    """

    passed: float
    last: float
    leaps: Leaps = ()
    offset: float = math.nan


def read_time_record(path: str, now: float) -> TimeRecord:
    """Read .locks/time. If it is missing or corrupted, the clock is trusted. Raises OSError."""
    try:
        passed = os.stat(path).st_mtime
    except FileNotFoundError:
        return TimeRecord(0.0, now)
    # After a power failure, the file can be empty or corrupted.
    with contextlib.suppress(ValueError), open(path, encoding="ascii") as file:
        last, *numbers = map(float, file.read().split())
        offset = numbers.pop() if len(numbers) % 2 else math.nan
        return TimeRecord(passed, last, tuple(itertools.pairwise(numbers))[::2], offset)
    return TimeRecord(passed, now)


def exchange_time(
    path: str, flush: Callable[..., None] | None, now: float, up: float, must_record: bool
) -> None:
    """Give CLOCK what other processes have recorded, and record what is new. Raises OSError.

    Without `flush`, the record is only read.
    """
    old = read_time_record(path, now)
    last = old.last
    if abs(old.offset - CLOCK.offset) <= MAX_SKEW_SECONDS:
        last = max(last, CLOCK.last)  # this process has watched the same clock since then
    elif abs(old.offset - (now - up)) <= MAX_SKEW_SECONDS:
        last = max(last, now)  # the machine has neither restarted nor set its clock since then
    passed = CLOCK.note(now, up, old.passed, last, old.leaps)
    is_same_clock = abs(old.offset - CLOCK.offset) <= MAX_SKEW_SECONDS and CLOCK.leaps == old.leaps
    sets_dates = max(passed, old.passed) > now and abs(passed - old.passed) > 1  # see Files.now
    if (must_record or sets_dates or not is_same_clock) and flush:
        lines = [
            CLOCK.last,
            *(f"{after} {seconds}" for after, seconds in CLOCK.leaps),
            CLOCK.offset,
        ]
        # This creates no directory, in case the disk was unmounted since guard().
        replace_text(path, "\n".join(map(str, lines)), flush, passed)


def note_time(store: Store, now: float, up: float, must_record: bool = False) -> float | None:
    """Let CLOCK see the time. It is written to disk only after a jump, or with `must_record`.

    Return a time that has passed even if the clock is CLOCK_SECONDS ahead, or None until the clock
    has run for STEADY_SECONDS without a jump.
    """
    if files := store.local_files:
        with contextlib.suppress(OSError, S3Error), files.lock("clock"):  # a full or lost disk
            files.guard()
            flush = None if files.read_only else files.sync
            exchange_time(f"{files.root}/.locks/time", flush, now, up, must_record)
    else:
        with contextlib.suppress(OSError, S3Error), NODE_RECORD:  # a full or lost disk
            if path := node_of(store).time_record():
                exchange_time(path, sync, now, up, must_record)
    if CLOCK.noted != up:  # the file is unreadable, or this node has other nodes to ask
        CLOCK.note(now, up, 0.0, CLOCK.last, CLOCK.leaps)
    return now - CLOCK_SECONDS if up - CLOCK.since >= STEADY_SECONDS else None


def record_time(store: Store) -> None:
    """Write the time to disk, so that the time until now counts even after a power failure."""
    CLOCK.next_record = time.monotonic() + BUSY_RECORD_SECONDS
    note_time(store, unix_time(), uptime(), must_record=True)


@when(lambda t: t.method not in ("GET", "HEAD") and not (t.is_own or t.settings.is_for_tests))
def note_write(service: Service, request: Request, response: Response) -> None:
    """Record the time while clients write, because the disk is awake anyway."""
    if time.monotonic() > CLOCK.next_record and not response.error:
        record_time(service.store)


def keep_recording_time(service: Service) -> None:
    """Record the time of an idle server, if an age depends on it. Runs forever."""
    while True:
        time.sleep(IDLE_RECORD_SECONDS)
        with contextlib.suppress(S3Error, OSError):  # the disk is missing
            names = [name for info in service.store.list_buckets() for name in info.settings]
            if not {"lifecycle", f"{NEEDS}object-lock"}.isdisjoint(names):
                record_time(service.store)
