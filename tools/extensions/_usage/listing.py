"""Count a bucket by listing it, so that a version that moves meanwhile is counted once."""

from typing import NamedTuple

from zs3 import FileStore, Store

from ..._remote.origins import scan_local
from ...server.storage.uncached_listings import without_caches
from ...server.storage.versions import versions_in


class Totals(NamedTuple):
    """A bucket's versions, without its delete markers."""

    objects: int
    noncurrent: int
    size: int


def count_objects(store: Store, bucket: str, uses_caches: bool) -> Totals:
    """List a bucket. Raises S3Error or OSError."""
    if isinstance(store, FileStore) and not uses_caches:  # a cluster's listing needs little memory
        store = without_caches(store)
    objects = 0
    noncurrent = 0
    size = 0
    for version in scan_local(store, versions_in(store, bucket), bucket):
        if not version.is_marker:
            objects += 1
            noncurrent += not version.is_latest
            size += version.info.size
    return Totals(objects, noncurrent, size)
