"""Keep locks and lifecycle rules from taking effect earlier in the cluster.

A standalone server remembers how far its clock has jumped, and adds that to the deadlines of older
objects (see server/storage/clock.py). A cluster stores no jumps, so they become part of the
deadlines themselves.
"""

import contextlib
import math
import time
from collections.abc import Iterator

import zs3

from ..._remote.reserved_keys import RETENTION
from ...server.dates import parse_iso_date
from ...server.features.lifecycle_rules import (
    ExpiryRule,
    age_start,
    midnight_after,
    parse_midnight,
    render_element,
    rules_for,
    rules_of,
)
from ...server.formatting import format_duration, plural
from ...server.storage.clock import DAY_SECONDS, Clock, read_time_record, uptime
from .histories import NewVersion

MAX_DAYS = 2**31 - 1  # in a lifecycle rule
# The elements of a lifecycle rule that set a deadline.
DAYS = "Expiration/Days"
DATE = "Expiration/Date"
NONCURRENT_DAYS = "NoncurrentVersionExpiration/NoncurrentDays"


def recorded_clock(root: str) -> tuple[Clock, float]:
    """Return a clock with the old server's jumps, and the seconds since its record. Raises OSError.

    The time since the record is no jump here. If the clock is wrong now, the old server would
    forget that jump after a correction, but a longer retention period could never be taken back.
    """
    now = time.time()
    record = read_time_record(f"{root}/.locks/time", now)
    clock = Clock()
    clock.note(now, uptime(), record.passed, record.last, record.leaps)
    clock.leaps = tuple((after, seconds) for after, seconds in clock.leaps if after != now)
    return clock, now - record.last


class Deadlines:
    """Finds out how much later one bucket's deadlines must be, while its versions are copied."""

    def __init__(self, bucket: zs3.BucketInfo, clock: Clock) -> None:
        self._bucket = bucket
        self._clock = clock
        self._now = time.time()
        self._has_rules = False
        with contextlib.suppress(zs3.S3Error):  # malformed rules delete nothing, on either side
            self._has_rules = bool(rules_of(bucket))
        self._extra_days: dict[tuple[str, str], int] = {}  # by a rule's ID and its element
        self._extended_locks = 0
        self._longest_extension = 0.0

    def extended_lock(self, info: zs3.ObjectInfo) -> dict[str, str]:
        """Return the stored header of a version that the old server keeps locked for longer."""
        delay = self._clock.delay(info.modified)
        if not (delay and RETENTION in info.headers):
            return {}
        mode, _, date = info.headers[RETENTION].partition(" ")
        until = parse_iso_date(date) + math.ceil(delay)
        if until <= self._now:
            return {}
        self._extended_locks += 1
        self._longest_extension = max(self._longest_extension, delay)
        return {RETENTION: f"{mode} {zs3.iso_date(until)}"}

    def add(self, version: NewVersion) -> None:
        """Compare when the old server and the cluster would expire a version."""
        old = version.old
        for rule in rules_for(self._bucket, old.info) if self._has_rules else ():
            if not old.is_marker:  # a noncurrent version can become current again
                start = age_start(self._bucket, old.info)
                delay = self._clock.delay(start)
                by_age = midnight_after(start, rule.days)
                self._compare(rule, DAYS, by_age + delay, by_age)
                self._compare(rule, DATE, rule.date + delay, rule.date)
            if not old.is_latest:
                since = old.since(self._now)
                was_due = midnight_after(since, rule.noncurrent_days) + self._clock.delay(since)
                is_due = midnight_after(version.since, rule.noncurrent_days)
                self._compare(rule, NONCURRENT_DAYS, was_due, is_due)

    def _compare(self, rule: ExpiryRule, element: str, was_due: float, is_due: float) -> None:
        if was_due > max(is_due, self._now):
            days = math.ceil((was_due - is_due) / DAY_SECONDS)
            place = rule.id, element
            self._extra_days[place] = max(days, self._extra_days.get(place, 0))

    def later_rules(self) -> str:
        """Return the lifecycle configuration with later deadlines, or "" if it can stay."""
        if not self._extra_days:
            return ""
        tree = zs3.parse_xml(self._bucket.settings["lifecycle"].encode(), "LifecycleConfiguration")
        rules = {rule.findtext("ID", ""): rule for rule in tree}
        for (rule, element), days in self._extra_days.items():
            node = rules[rule].find(element)
            assert node is not None and node.text
            if element == DATE:
                node.text = zs3.iso_date(parse_midnight(node.text) + days * DAY_SECONDS)
            else:
                node.text = str(min(int(node.text) + days, MAX_DAYS))
        content = "".join(map(render_element, tree))
        return f"<{tree.tag}{zs3.S3_NAMESPACE}>{content}</{tree.tag}>"

    def change_lines(self) -> Iterator[str]:
        """Name the deadlines that are later than before."""
        bucket = self._bucket.name
        if self._extended_locks:
            yield (
                f"Changed: in {bucket}, the retention of {plural(self._extended_locks, 'version')}"
                f" shows a date up to {format_duration(self._longest_extension)} later. The old"
                " server enforced that date too, because its clock had jumped."
            )
        for (rule, element), days in self._extra_days.items():
            yield (
                f"Changed: in {bucket}, the lifecycle rule {rule!r} gets {plural(days, 'day')} more"
                f" in {element}. Otherwise, a clock jump or a change by hand would make some"
                " versions expire earlier than on the old server."
            )
