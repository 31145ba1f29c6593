"""A resync compares the listings of the source and the target.

It finds objects that were there before the mirror, files that other programs have added, and
objects that the target has lost. A listing is only a hint: the Replicator looks at each key again.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from zs3 import LOG, NO_RECORD, TAGS, ObjectInfo, Version, existing

from .configuration import has_object_lock
from .reserved_keys import CONFIGURATION_PREFIX, PROBE_KEY, SAVED_NAMES, is_reserved
from .sync import RESYNC, WRITE, Change, Outcome, Replicator, may_have_overtaken

PROGRESS_SECONDS = 30.0


def join(
    local: Iterator[Version], remote: Iterator[Version]
) -> Iterator[tuple[str, list[Version], list[Version]]]:
    """Yield each key of two sorted listings, with its versions in the first and in the second."""
    labelled = heapq.merge(
        ((version, True) for version in local),
        ((version, False) for version in remote),
        key=lambda pair: pair[0].key,
    )
    for key, group in itertools.groupby(labelled, lambda pair: pair[0].key):
        pairs = list(group)
        yield (
            key,
            [version for version, is_local in pairs if is_local],
            [version for version, is_local in pairs if not is_local],
        )


class Resync:
    """One pass over all buckets, and its result so far."""

    def __init__(
        self, replicator: Replicator, checks_tags: bool, unqueued: Sequence[float] | None
    ) -> None:
        self.replicator = replicator
        self.target = replicator.target
        self.checks_tags = checks_tags  # listings show no tags, so this costs requests
        self.unqueued = unqueued  # the first and last time that a full queue dropped a write
        self.began = time.time()
        self.buckets: set[str] | None = None  # the source's, once they have been listed
        self.finished_buckets: set[str] = set()
        self.errors: dict[str, str] = {}  # by bucket
        self.compared = 0
        self.only_on_target = 0
        self.pending = 0
        self._unsettled: Counter[str] = Counter()  # by bucket: keys that are not sent or queued
        self.sent = 0
        self.rejected = 0
        self._next_progress = time.monotonic() + PROGRESS_SECONDS

    def start_key(self, bucket: str) -> None:
        """Count a key that compare() has yielded."""
        self.pending += 1
        self._unsettled[bucket] += 1

    def finish_key(self, bucket: str, outcome: Outcome | None) -> None:
        """Count the outcome of a key, which is None if an outage or a fault has dropped it."""
        self.pending -= 1
        if outcome is not None:
            self._unsettled[bucket] -= 1
        if outcome in (None, Outcome.REJECTED):
            self.rejected += 1
        elif outcome is Outcome.SENT:
            self.sent += 1

    def has_covered(self, bucket: str) -> bool:
        """Return whether all that a bucket had when the resync began is sent or queued."""
        if self.buckets is None:
            return False
        is_compared = bucket in self.finished_buckets or bucket not in self.buckets
        return is_compared and not self._unsettled[bucket]

    def compare(self, bucket: str) -> Iterator[Change]:
        """Yield a change for each key of a bucket that may differ. Raises one of FAILURES."""
        store = self.replicator.store
        versions = self.replicator.prepare(bucket)
        checks_locks = False  # like tags, they are not in listings
        if self.replicator.saves_configuration:
            checks_locks = self.checks_tags and has_object_lock(store, bucket)
            for name in SAVED_NAMES:
                yield Change(bucket, CONFIGURATION_PREFIX + name, RESYNC)
        if versions:
            listing = versions.scan(bucket, "", "", "", "")
        else:
            listing = (Version(info.key, info) for info in store.scan(bucket, "", "", ""))
        for key, local, remote in join(listing, self.target.scan(bucket, versions is not None)):
            if not local:
                if is_reserved(key) or PROBE_KEY.fullmatch(key):
                    continue
                # If the target's pages are out of order, the key has been seen, or will be.
                if not remote[0].is_marker and not existing(store.stat_object, bucket, key):
                    self.only_on_target += 1
                continue
            self.compared += 1
            self._log_progress(bucket)
            if self.unqueued and self._may_be_unqueued(local[0].info, self.unqueued[0]):
                yield Change(bucket, key, WRITE, self.unqueued[0])
            elif checks_locks or self._may_differ(bucket, local, remote):
                yield Change(bucket, key, RESYNC)

    def _may_be_unqueued(self, local: ObjectInfo, first_dropped: float) -> bool:
        """Return whether this data directory's full queue may have dropped an object's write."""
        pairing = self.replicator.pairing
        written = local.modified - self.target.seconds_ahead(local)
        if pairing.is_backup and first_dropped < pairing.since:
            return written >= pairing.since  # the target may be newer than the backup's objects
        return written >= first_dropped - 1

    def _may_differ(self, bucket: str, local: list[Version], remote: list[Version]) -> bool:
        """Return whether a key needs a closer look. Its versions are listed newest first."""
        if not remote or not self.target.is_copy(bucket, local[0], remote[0]):
            return True
        if not local[0].is_marker:
            if int(local[0].info.modified) > remote[0].info.modified:  # it may have new metadata
                return True
            if may_have_overtaken(local[0].info, remote[0].info):
                return True
            is_plain_file = local[0].info.etag.endswith(NO_RECORD)
            edit = self.replicator.edit(bucket, local[0].key) if is_plain_file else None
            if edit and edit.may_be_later(local[0].info, remote[0].info):
                return True
            if self.checks_tags and TAGS in local[0].info.headers:
                return True
        return self._lacks_version(bucket, local[1:], remote)

    def _lacks_version(self, bucket: str, older: list[Version], remote: list[Version]) -> bool:
        """Return whether the target lacks a noncurrent version. Both lists are newest first."""
        etags = {version.info.etag for version in remote}
        # Where ETags cannot tell, versions of one size look alike, so each needs a copy of its own.
        unmatched = remote[1:]
        for version in older:
            if not (version.is_marker or version.info.etag in etags):
                copies = (each for each in unmatched if self.target.is_copy(bucket, version, each))
                if (copy := next(copies, None)) is None:
                    return True
                unmatched.remove(copy)
        return False

    def _log_progress(self, bucket: str) -> None:
        if time.monotonic() >= self._next_progress:
            self._next_progress = time.monotonic() + PROGRESS_SECONDS
            text = "mirror: resync is in the bucket %s: %d keys checked, %d sent"
            LOG.info(text, bucket, self.compared, self.sent)
