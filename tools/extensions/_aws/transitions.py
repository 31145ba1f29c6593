"""Lifecycle transitions, for the aws extension.

A transition changes an object's stored x-amz-storage-class, and nothing else. The rules follow S3's
"Transitioning objects using Amazon S3 Lifecycle".
"""

import functools
import math
import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from zs3 import LOG, STORAGE_CLASS, BucketInfo, KiB, S3Error, Service, Store, existing, parse_xml

from ..._remote.origins import scan_local
from ...server.features.amazon_in_tests import TRANSITION_CLASSES, action_time
from ...server.features.lifecycle_rules import MINIMUM_SIZE, TRANSITIONS, ExpiryRule, rules_for
from ...server.storage.clock import DAY_SECONDS
from ...server.storage.versions import Version, versions_in

SMALL_OBJECT_BYTES = 128 * KiB  # by default, smaller objects are not moved
SWEEP_SECONDS = 3600.0  # how often a server that tests do not control looks for objects to move


class Transition(NamedTuple):
    """A Transition or NoncurrentVersionTransition. `time` is a number of days or a Unix time."""

    is_noncurrent: bool
    storage_class: str
    time: float
    has_date: bool
    newer_versions: int  # how many noncurrent versions stay where they are

    def due(self, start: float) -> float:
        """Return when a version moves whose age counts from `start`. S3 rounds up to midnight."""
        return self.time if self.has_date else (start // DAY_SECONDS + self.time + 1) * DAY_SECONDS


@functools.lru_cache(maxsize=64)
def parse_transitions(text: str) -> dict[str, list[Transition]]:
    """Return the transitions in a lifecycle configuration, by the ID of their rule."""
    found: dict[str, list[Transition]] = {}
    for rule in parse_xml(text.encode(), "LifecycleConfiguration"):
        for action in rule:
            if action.tag in TRANSITIONS and action.findtext("StorageClass") in TRANSITION_CLASSES:
                transition = Transition(
                    action.tag != "Transition",
                    action.findtext("StorageClass", ""),
                    action_time(action),
                    action.find("Date") is not None,
                    int(action.findtext("NewerNoncurrentVersions", "0")),
                )
                found.setdefault(rule.findtext("ID", ""), []).append(transition)
    return found


def coldness(storage_class: str) -> int:
    """Return the position of a storage class in TRANSITION_CLASSES, or -1 for STANDARD."""
    return TRANSITION_CLASSES.index(storage_class) if storage_class in TRANSITION_CLASSES else -1


def can_move(source: str, target: str) -> bool:
    """Return whether S3 moves objects from one storage class to another."""
    return coldness(source) < coldness(target) and (source, target) != ("ONEZONE_IA", "GLACIER_IR")


def is_large_enough(bucket: BucketInfo, rule: ExpiryRule, size: int, target: str) -> bool:
    """Return whether an object has the minimum size. A rule with a size filter sets its own."""
    has_filter = rule.above >= 0 or rule.below < math.inf
    varies = bucket.settings.get(MINIMUM_SIZE) == "varies_by_storage_class"
    is_archive = target in ("GLACIER", "DEEP_ARCHIVE")
    return size >= SMALL_OBJECT_BYTES or has_filter or (varies and is_archive)


def due_classes(bucket: BucketInfo, version: Version, newer: int, now: float) -> Iterator[str]:
    """Yield the storage classes that are due for a version with `newer` noncurrent successors."""
    transitions = parse_transitions(bucket.settings["lifecycle"])
    start = max(version.info.modified, bucket.created) if version.is_latest else version.since
    for rule in rules_for(bucket, version.info):
        for transition in transitions.get(rule.id, ()):
            if (
                transition.is_noncurrent != version.is_latest
                and newer >= transition.newer_versions
                and transition.due(start) <= now
                and is_large_enough(bucket, rule, version.info.size, transition.storage_class)
            ):
                yield transition.storage_class


def move_version(store: Store, bucket: str, version: Version, targets: list[str]) -> None:
    """Give a version the coldest of these storage classes that it can move to."""

    def coldest(headers: Mapping[str, str]) -> str:
        current = headers.get(STORAGE_CLASS, "")
        possible = [target for target in targets if can_move(current, target)]
        return max(possible, key=coldness, default=current)

    if coldest(version.info.headers) != version.info.headers.get(STORAGE_CLASS, ""):
        versions = versions_in(store, bucket)
        selected = versions.select(bucket, version.key, version.id) if versions else store
        existing(selected.change, bucket, version.key, STORAGE_CLASS, coldest)


def move_in_bucket(store: Store, bucket: BucketInfo, now: float) -> None:
    """Apply the transitions that are due to all versions in a bucket."""
    newer = 0
    for version in scan_local(store, versions_in(store, bucket.name), bucket.name):
        if version.is_latest:
            newer = 0
        if not version.is_marker:
            move_version(store, bucket.name, version, [*due_classes(bucket, version, newer, now)])
            if not version.is_latest:
                newer += 1


def move_objects(service: Service, now: float) -> None:
    """Apply the transitions that are due in all buckets."""
    for bucket in service.store.list_buckets():
        if "Transition>" not in bucket.settings.get("lifecycle", ""):
            continue
        try:
            move_in_bucket(service.store, bucket, now)
        except (S3Error, OSError, ValueError) as error:  # only test servers validate transitions
            LOG.warning("aws: cannot apply the lifecycle transitions of %s: %s", bucket.name, error)


def keep_moving_objects(service: Service) -> None:
    """Apply transitions periodically, in a server that was started from the command line."""
    while True:
        time.sleep(SWEEP_SECONDS)
        try:
            move_objects(service, time.time())
        except (S3Error, OSError) as error:
            LOG.warning("aws: cannot list the buckets for lifecycle transitions: %s", error)
