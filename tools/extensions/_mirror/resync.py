"""A resync compares the listings of the source and the target.

It finds objects that were there before the mirror, files that other programs have added, and
objects that the target has lost. A listing is only a hint: the Replicator looks at each key again.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections.abc import Iterator, Sequence

from zs3 import LOG, TAGS, Version, existing

from .sync import RESYNC, WRITE, Change, Outcome, Replicator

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
        self.finished_buckets: set[str] = set()
        self.errors: dict[str, str] = {}  # by bucket
        self.compared = 0
        self.only_on_target = 0
        self.pending = 0
        self.sent = 0
        self.rejected = 0
        self._next_progress = time.monotonic() + PROGRESS_SECONDS

    def finish_key(self, outcome: Outcome | None) -> None:
        """Count a key that compare() has yielded. Its outcome is None if it could not be sent."""
        self.pending -= 1
        if outcome is None:
            self.rejected += 1
        elif outcome is Outcome.SENT:
            self.sent += 1

    def compare(self, bucket: str) -> Iterator[Change]:
        """Yield a change for each key of a bucket that may differ. Raises one of FAILURES."""
        store = self.replicator.store
        versions = self.replicator.prepare(bucket)
        if versions:
            listing = versions.scan(bucket, "", "", "", "")
        else:
            listing = (Version(info.key, info) for info in store.scan(bucket, "", "", ""))
        for key, local, remote in join(listing, self.target.scan(bucket, versions is not None)):
            if not local:
                # If the target's pages are out of order, the key has been seen, or will be.
                if not remote[0].is_marker and not existing(store.stat_object, bucket, key):
                    self.only_on_target += 1
                continue
            self.compared += 1
            self._log_progress(bucket)
            if self.unqueued and local[0].info.modified >= self.unqueued[0] - 1:
                yield Change(bucket, key, WRITE, self.unqueued[0])
            elif self._may_differ(bucket, local, remote):
                yield Change(bucket, key, RESYNC)

    def _may_differ(self, bucket: str, local: list[Version], remote: list[Version]) -> bool:
        """Return whether a key needs a closer look. Its versions are listed newest first."""
        if not remote or not self.target.is_copy(bucket, local[0], remote[0]):
            return True
        if not local[0].is_marker:
            if int(local[0].info.modified) > remote[0].info.modified:  # it may have new metadata
                return True
            if self.checks_tags and TAGS in local[0].info.headers:
                return True
        etags = {version.info.etag for version in remote}
        return not all(
            version.is_marker
            or version.info.etag in etags
            or any(self.target.is_copy(bucket, version, each) for each in remote)
            for version in local[1:]
        )

    def _log_progress(self, bucket: str) -> None:
        if time.monotonic() >= self._next_progress:
            self._next_progress = time.monotonic() + PROGRESS_SECONDS
            text = "mirror: resync is in the bucket %s: %d keys checked, %d sent"
            LOG.info(text, bucket, self.compared, self.sent)
