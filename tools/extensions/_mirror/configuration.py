"""Save the source's bucket configuration and locks on the target, for --mirror-configuration.

They become ordinary objects (see reserved_keys.py), which `zs3 restore --saved-configuration`
applies. Applying them to the target itself could lock the mirror out, or expire the backup."""

from __future__ import annotations

import itertools
import json

from zs3 import VERSIONING, Store, existing, versions_in

from .._shared.remote_server import md5_of
from .reserved_keys import CONFIGURATION_PREFIX, LEGAL_HOLD, LOCK_NAME, RETENTION, VERSIONING_NAME
from .target import Target

DIGEST = "x-amz-meta-md5"  # with SSE-KMS, the ETag would not show whether a document is current


def configuration_document(store: Store, bucket: str, key: str) -> bytes:
    """Return what to save under a key with CONFIGURATION_PREFIX."""
    info = existing(store.stat_bucket, bucket)
    if info is None:  # a later bucket with this name must not inherit its policy
        return b""
    name = key.removeprefix(CONFIGURATION_PREFIX)
    return info.settings.get(VERSIONING if name == VERSIONING_NAME else name, "").encode()


def has_object_lock(store: Store, bucket: str) -> bool:
    """Return whether a bucket exists and uses Object Lock."""
    info = existing(store.stat_bucket, bucket)
    return info is not None and LOCK_NAME in info.settings


def locks_document(store: Store, bucket: str, key: str) -> bytes | None:
    """Return the locks of a key's versions, or None if the bucket or the key cannot have any.

    Versions have other IDs on the target, so their order and content identify them."""
    versions = versions_in(store, bucket) if has_object_lock(store, bucket) else None
    if versions is None:
        return None
    listing = versions.scan(bucket, key, "", "", "")
    rows = [
        {
            "etag": version.info.etag,
            "size": version.info.size,
            "retention": version.info.headers.get(RETENTION, ""),
            "legal_hold": version.info.headers.get(LEGAL_HOLD, ""),
        }
        for version in itertools.takewhile(lambda version: version.key == key, listing)
        if not version.is_marker
    ]
    return json.dumps({"key": key, "versions": rows}).encode() if rows else None


def save_document(target: Target, bucket: str, key: str, body: bytes, since: float) -> bool:
    """Store a document. Return False, and keep the target's, if it differs and predates `since`.

    The target may have the only copy of the configuration, if the source has lost its disk."""
    digest = md5_of([body]).hex()
    if stored := target.current(bucket, key):
        if stored.info.headers.get(DIGEST) == digest:
            return True
        if not stored.is_marker and stored.info.modified < int(since):
            return False
    target.client.request("PUT", bucket, key, headers={DIGEST: digest}, body=body)
    return True
