"""Works out when the server will free the space of a version or an upload.

The dates come from the functions with which the sweeps decide. This file only adds what a later
sweep will find, such as the noncurrent version that an expired object becomes.
"""

import bisect
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from zs3 import NULL, BucketInfo, ObjectInfo, Request, S3Error, writes_null

from ..features.lifecycle_rules import FOUND, age_start, expiry, noncurrent_expiry, rules_of
from ..stages import RETAINED
from ..storage.clock import CLOCK, DAY_SECONDS
from ..storage.versions import Version, state_of


def with_readable_rules(bucket: BucketInfo) -> BucketInfo:
    """Return a bucket without its lifecycle rules if they are damaged, and so have no effect."""
    try:
        rules_of(bucket)
    except S3Error:  # the status reports that
        return bucket._replace(settings={})
    return bucket


def next_midnight(moment: float) -> float:
    """Return when the first daily sweep after a moment is due."""
    return (moment // DAY_SECONDS + 1) * DAY_SECONDS if moment < math.inf else moment


class Forecast:
    """The Unix times at which a bucket's space is freed, if no client changes anything.

    Infinity means never.
    """

    def __init__(self, request: Request) -> None:
        settings = request.settings
        self._request = request
        self._bucket = with_readable_rules(request.store.stat_bucket(request.bucket))
        self._idle_seconds = settings.options.get("upload_expiry") or math.inf
        if settings.read_only:
            self._bucket = self._bucket._replace(settings={})
            self._idle_seconds = math.inf
        self._replaces_null = writes_null(state_of(request.store, request.bucket)())
        self._next_sweep = next_midnight(settings.now())

    def expires_objects(self, prefix: str) -> bool:
        """Return whether a lifecycle rule may expire a current object with this prefix."""
        return any(
            rule.prefix.startswith(prefix) or prefix.startswith(rule.prefix)
            for rule in rules_of(self._bucket)
            if rule.days or rule.date < math.inf
        )

    def expires_versions(self, prefix: str) -> bool:
        """Return whether a lifecycle rule for noncurrent versions covers all of a prefix."""
        return any(
            prefix.startswith(rule.prefix)
            and not rule.tags
            and (rule.above, rule.below) == (-1, math.inf)
            for rule in rules_of(self._bucket)
            if rule.noncurrent_days
        )

    def locked_until(self, info: ObjectInfo) -> float:
        """Return until when an extension, such as Object Lock, protects a version, or 0."""
        steps = self._request.steps.get(RETAINED, ())
        return max((until(self._request, info) for until in steps), default=0.0)

    def of_upload(self, record: ObjectInfo | None, parts: Sequence[ObjectInfo]) -> float:
        """Return when an upload is aborted. `record` has the key of the future object."""
        idle_since = max(part.modified + CLOCK.delay(part.modified) for part in parts)
        by_rule = expiry(self._bucket, record, is_upload=True)[0] if record else math.inf
        return min(by_rule, idle_since + self._idle_seconds)

    def of_versions(self, versions: Iterable[Version]) -> Iterator[tuple[Version, float]]:
        """Yield the versions of one key, newest first and without delete markers, with dates."""
        newer: list[float] = []  # the sorted dates of the noncurrent versions so far
        replaced = math.inf  # when the current version becomes noncurrent
        with_current: list[float] = []  # like `newer`, from then on
        for version in versions:
            if version.is_marker:
                continue
            if not version.is_latest:
                is_dated = version.since < math.inf
                dated = version if is_dated else version._replace(since=self._next_sweep)
                date = self._of_noncurrent(dated, newer, 0.0)
                if replaced < date:
                    date = min(date, self._of_noncurrent(dated, with_current, replaced))
                bisect.insort(newer, date)
            elif self._replaces_null and version.id == NULL:
                yield version, self._of_current(version.info)
                continue
            else:  # it only gets a delete marker
                replaced = max(self._of_current(version.info), self._request.settings.now())
                date = self._of_noncurrent(version._replace(since=replaced), [], replaced)
            bisect.insort(with_current, date)
            yield version, date

    def _of_current(self, info: ObjectInfo) -> float:
        if age_start(self._bucket, info) == math.inf:  # another program's file
            info = replace(info, headers=info.headers | {FOUND: f"{info.etag} {self._next_sweep}"})
        return expiry(self._bucket, info)[0]

    def _of_noncurrent(self, version: Version, newer: list[float], earliest: float) -> float:
        """Return the first date at which a rule applies, given the dates of the newer versions."""
        date = earliest
        if locked := self.locked_until(version.info):
            date = max(date, next_midnight(locked))
        while True:
            remaining = len(newer) - bisect.bisect_left(newer, date)
            due = noncurrent_expiry(self._bucket, version, remaining)
            if due <= date:
                return date
            date = due
