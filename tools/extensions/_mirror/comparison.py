"""One comparison of the listings of the source and the target.

It finds objects that were there before the mirror, files that other programs have added, and
objects that the target has lost. A listing is only a hint: the Replicator looks at each key again.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from zs3 import LOG, TAGS, Files, LoopCheck, S3Error, Version, existing, is_bucket_name

from .._shared.origins import scan_local
from .._shared.remote_server import tolerating
from .backlog import Backlog
from .changes import SETTING, Outcome, Place
from .configuration import has_object_lock
from .evidence import Evidence, Sides
from .replicator import prepare
from .reserved_keys import CONFIGURATION_PREFIX, PROBE_KEY, RISKY_NAMES, SAVED_NAMES, is_reserved

PROGRESS_SECONDS = 30.0
MAX_COUNTED = 10_000  # objects of a bucket that may be someone else's, and of any size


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


def unreadable_paths(files: Files, bucket: str) -> Iterator[str]:
    """Yield the directories and files of a bucket that the server may not or cannot read."""
    is_loop = LoopCheck(files.root)
    errors: list[OSError] = []
    for area in ("", ".keys", ".versions"):
        top = files.directory(bucket, area)
        for parent, directories, names in os.walk(top, onerror=errors.append, followlinks=True):
            if is_loop(f"{parent}/"):
                directories.clear()
            elif not os.access(parent, os.X_OK) and os.path.exists(parent):
                directories.clear()
                yield parent
            else:
                paths = (f"{parent}/{name}" for name in names)
                yield from (p for p in paths if not os.access(p, os.R_OK) and os.path.isfile(p))
    for error in errors:
        is_gone = isinstance(error, FileNotFoundError | NotADirectoryError)
        if not is_gone and os.path.basename(error.filename) != "lost+found":
            yield error.filename


def is_client_object(version: Version) -> bool:
    """Return whether something in the target's listing is an object that a restore would copy."""
    return not (version.is_marker or is_reserved(version.key) or PROBE_KEY.fullmatch(version.key))


class Comparison:
    """One pass over all buckets, and its result so far. Methods raise one of FAILURES."""

    def __init__(
        self, sides: Sides, backlog: Backlog, checks_tags: bool, unqueued: Sequence[float] | None
    ) -> None:
        self._sides = sides
        self._backlog = backlog
        self._checks_tags = checks_tags  # listings show no tags or locks, so this costs requests
        self.unqueued = unqueued  # the first and last time that a full queue dropped a write
        self.doubts = sides.target.doubts
        self.began = time.time()
        self.errors: dict[str, str] = {}  # by bucket
        self.rejected = 0
        earlier = sides.queues.state.read()
        self.lost_buckets = set(earlier.get("lost_buckets", ()))  # the source lacks their objects
        self._lacked = self.lost_buckets.union(earlier.get("other_buckets", ()))
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)  # by bucket
        self._finished: set[str] = set()
        self._other_buckets: list[str] = []
        self._unreadable_example = ""
        self._next_progress = time.monotonic() + PROGRESS_SECONDS

    def count(self, place: Place, outcome: Outcome) -> None:
        """Count the outcome of a key that compare() has yielded."""
        if not place[1].startswith(SETTING):
            self._counts[place[0]][outcome.name.lower()] += 1

    def total(self, name: str) -> int:
        return sum(counts[name] for counts in list(self._counts.values()))

    def fields(self) -> dict[str, Any]:
        """Return the result for the status."""
        return {
            "same": self.total("same") + self.total("unchanged") + self.total("sent"),
            "unreadable": self.total("unreadable"),
            "unreadable_example": self._unreadable_example,
            "only_on_target": self.total("only_on_target"),
            "lost_buckets": sorted(self.lost_buckets),
            "other_buckets": self._other_buckets,
        }

    def compare(self, bucket: str) -> Iterator[str]:
        """Yield each key of a bucket that may differ, unless the bucket is finished."""
        if bucket in self._finished:
            return
        store, settings, target, *_ = self._sides
        counts = self._counts[bucket] = Counter()
        store.stat_bucket(bucket)  # raises if its settings are damaged
        versions = prepare(self._sides, bucket)
        saves_settings = settings.options["mirror_configuration"]
        checks_locks = saves_settings and self._checks_tags and has_object_lock(store, bucket)
        if saves_settings:
            yield from (SETTING + name for name in SAVED_NAMES)
        listing = scan_local(store, versions, bucket)
        for key, local, remote in join(listing, target.scan(bucket, versions is not None)):
            if key == CONFIGURATION_PREFIX + RISKY_NAMES[0] and not saves_settings:
                yield SETTING + RISKY_NAMES[0]  # an earlier run has saved the settings
            if not local:
                self._count_remote(bucket, remote[0])
                continue
            counts["compared"] += 1
            self._log_progress(bucket)
            if remote and local[0].info.is_damaged:
                self._count_unreadable(bucket, f"{bucket}/{key}")
            elif checks_locks or self._may_differ(bucket, local, remote):
                yield key
            else:
                counts["same"] += 1
        for path in unreadable_paths(store.local_files, bucket) if store.local_files else ():
            self._count_unreadable(bucket, path)
        if self._is_lost(bucket):
            self.lost_buckets.add(bucket)
        else:
            self.lost_buckets.discard(bucket)
        if not versions:
            target.has_versioning(bucket)  # for the status
        self._finished.add(bucket)

    def _is_lost(self, bucket: str) -> bool:
        """Return whether the source seems to have lost objects. New uploads don't end the alarm."""
        counts = self._counts[bucket]
        is_empty = counts["only_on_target"] and not (counts["compared"] or counts["unreadable"])
        is_suspect = bucket in self._lacked and not self._sides.overwrites
        return bool(is_empty) or counts["never_held"] > (0 if is_suspect else counts["compared"])

    def compare_other_buckets(self, own: list[str]) -> None:
        """Look at the buckets that only the target has. They may belong to someone else."""
        target = self._sides.target
        self._other_buckets = []
        names: set[str] = set()
        with tolerating():
            names = set(filter(is_bucket_name, target.client.list_buckets())).difference(own)
        self.lost_buckets.intersection_update(own)
        for bucket in sorted(names):
            if existing(self._sides.store.stat_bucket, bucket):  # a client has just created it
                self.lost_buckets |= {bucket} & self._lacked
                continue
            target.versioned.pop(bucket, None)
            with tolerating():
                objects = filter(is_client_object, target.scan(bucket, False))
                first = next(objects, None)
                if first is None or (bucket, first.key) in self._backlog.lanes:
                    continue
                self._other_buckets.append(bucket)
                is_ours = self._sides.receipts.get((bucket, first.key))
                if is_ours or not self.total("compared"):
                    rest = itertools.islice(objects, None if is_ours else MAX_COUNTED - 1)
                    self._counts[bucket]["only_on_target"] = 1 + sum(1 for _ in rest)
                    self.lost_buckets.add(bucket)

    def _count_unreadable(self, bucket: str, name: str) -> None:
        self._counts[bucket]["unreadable"] += 1
        self._unreadable_example = name[:200]

    def _count_remote(self, bucket: str, remote: Version) -> None:
        """Count a key that only the target's listing has, unless its deletion is queued."""
        place = bucket, remote.key
        if not is_client_object(remote) or place in self._backlog.lanes:
            return
        # If the target's pages are out of order, the key has been seen, or will be.
        with contextlib.suppress(OSError, S3Error):  # it is absent, unreadable or no valid key
            self._sides.store.stat_object(*place)
            return
        self._counts[bucket]["only_on_target"] += 1
        if not Evidence(self._sides, place, remote.info).is_sent():
            self._counts[bucket]["never_held"] += 1

    def _may_differ(self, bucket: str, local: list[Version], remote: list[Version]) -> bool:
        """Return whether a key needs a closer look. Its versions are listed newest first."""
        if not remote or local[0].is_marker != remote[0].is_marker:
            return True
        if not local[0].is_marker:
            own = local[0].info
            copy = remote[0].info
            evidence = Evidence(self._sides, (bucket, own.key), copy)
            if not evidence.is_current(own):
                # An object that was written after its copy may have new metadata.
                if evidence.receipt or own.etag != copy.etag or int(own.modified) > copy.modified:
                    return True
                evidence.record(own, own.modified, copy.etag)
            if self._checks_tags and TAGS in own.headers:
                return True
        return self._lacks_version(bucket, local[1:], remote)

    def _lacks_version(self, bucket: str, older: list[Version], remote: list[Version]) -> bool:
        """Return whether the target lacks a noncurrent version. Both lists are newest first."""
        etags = {version.info.etag for version in remote}
        # Where ETags cannot tell, versions of one size look alike, so each needs a copy of its own.
        unmatched = remote[1:]
        is_copy = self._sides.target.is_copy
        for version in older:
            if not (version.is_marker or version.info.etag in etags):
                copies = (each for each in unmatched if is_copy(bucket, version, each))
                if (copy := next(copies, None)) is None:
                    return True
                unmatched.remove(copy)
        return False

    def _log_progress(self, bucket: str) -> None:
        if time.monotonic() >= self._next_progress:
            self._next_progress = time.monotonic() + PROGRESS_SECONDS
            text = "mirror: resync is in the bucket %s: %d keys checked, %d sent"
            LOG.info(text, bucket, self.total("compared"), self.total("sent"))
