"""Count a bucket by listing it, so that a version that moves meanwhile is counted once."""

from typing import NamedTuple

from zs3 import FileStore, Store

from ..._remote.origins import scan_local
from ...server.features.lifecycle_rules import rules_for
from ...server.storage.uncached_listings import without_caches
from ...server.storage.versions import versions_in
from ...server.usage.forecast import with_readable_rules


class Totals(NamedTuple):
    """A bucket's versions, without its delete markers."""

    objects: int
    size: int
    noncurrent: int
    noncurrent_bytes: int
    unexpiring_bytes: int  # in the noncurrent versions that no lifecycle rule expires


def count_objects(store: Store, bucket: str, uses_caches: bool) -> Totals:
    """List a bucket. Raises S3Error or OSError."""
    if isinstance(store, FileStore) and not uses_caches:  # a cluster's listing needs little memory
        store = without_caches(store)
    versions = versions_in(store, bucket)
    configured = with_readable_rules(store.stat_bucket(bucket)) if versions else None
    objects = 0
    size = 0
    noncurrent = 0
    noncurrent_bytes = 0
    unexpiring_bytes = 0
    for version in scan_local(store, versions, bucket):
        if version.is_marker:
            continue
        objects += 1
        size += version.info.size
        if configured and not version.is_latest:
            noncurrent += 1
            noncurrent_bytes += version.info.size
            if not any(rule.noncurrent_days for rule in rules_for(configured, version.info)):
                unexpiring_bytes += version.info.size
    return Totals(objects, size, noncurrent, noncurrent_bytes, unexpiring_bytes)
