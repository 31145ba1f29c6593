"""Save the source's bucket configuration and locks on the target, for --mirror-configuration.

They become ordinary objects (see reserved_keys.py), which `zs3 restore --saved-configuration`
applies. Applying them to the target itself could lock the mirror out, or expire the backup.

A client may delete private objects, and then add an Allow or remove a Deny. The new policy cannot
just wait for these deletions, because it may also protect later uploads. So it is saved at once
with the label OUT_OF_ORDER, and again without the label when the earlier changes have arrived.

Only a client's change removes a saved setting. If a resync finds that a setting is gone, the disk
may have lost it, so the document stays. A policy or lifecycle rules then get the label too, with
the value GONE: a client may have removed them, and uploaded objects to keep or to hide."""

from __future__ import annotations

import enum
import itertools
import json

from zs3 import BLOCK, NO_RECORD, POLICY, VERSIONING, ObjectInfo, Store, existing, versions_in

from .._shared.remote_server import md5_of
from .reserved_keys import (
    CONFIGURATION_PREFIX,
    GONE,
    LEGAL_HOLD,
    LOCK_NAME,
    LOCKS_PREFIX,
    OUT_OF_ORDER,
    RETENTION,
    RISKY_NAMES,
    VERSIONING_NAME,
)
from .target import Target

DIGEST = "x-amz-meta-md5"  # with SSE-KMS, the ETag would not show whether a document is current


class Saved(enum.Enum):
    """The result of save_document()."""

    DONE = enum.auto()
    EARLY = enum.auto()  # it has the label OUT_OF_ORDER, and must be saved again
    KEPT_OTHER = enum.auto()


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


def may_grant(key: str, body: bytes, stored: ObjectInfo | None) -> bool:
    """Return whether a document could grant more access, if it replaced the stored document."""
    may_lift_limit = stored is not None and (stored.size > 0 or OUT_OF_ORDER in stored.headers)
    if key == CONFIGURATION_PREFIX + POLICY:
        return bool(body) or may_lift_limit
    return key == CONFIGURATION_PREFIX + BLOCK and may_lift_limit


def may_be_loss(target: Target, bucket: str, stored: ObjectInfo, body: bytes) -> bool:
    """Return whether a document lacks something that a fault of the disk could have removed."""
    if not stored.key.startswith(LOCKS_PREFIX):
        return stored.size > 0 and not body
    rows = json.loads(body)["versions"]
    if not any(row["etag"].endswith(NO_RECORD) for row in rows):  # no file has lost its metadata
        return False
    saved_rows = json.loads(b"".join(target.download(bucket, stored)))["versions"]
    return any(
        sum(bool(row[name]) for row in rows) < sum(bool(row[name]) for row in saved_rows)
        for name in ("retention", "legal_hold")
    )


def label_as_gone(target: Target, bucket: str, stored: ObjectInfo) -> None:
    """Store a risky setting again with the label GONE, unless it is labeled or corrupted."""
    is_risky = stored.key.removeprefix(CONFIGURATION_PREFIX) in RISKY_NAMES
    if not is_risky or OUT_OF_ORDER in stored.headers:
        return
    body = b"".join(target.download(bucket, stored))
    digest = md5_of([body]).hex()
    if digest == stored.headers.get(DIGEST):
        headers = {DIGEST: digest, OUT_OF_ORDER: GONE}
        target.client.request("PUT", bucket, stored.key, headers=headers, body=body)


def save_document(
    target: Target, bucket: str, key: str, body: bytes, since: float, is_in_order: bool
) -> Saved:
    """Store a document, unless the target's differs and predates `since`.

    The target may have the only copy of the configuration, if the source has lost its disk. For
    the same reason, a document that lacks a setting or a lock is stored only if `since` is 0.
    `is_in_order` says that the target has all earlier changes of the bucket."""
    digest = md5_of([body]).hex()
    found = target.current(bucket, key)
    stored = found.info if found and not found.is_marker else None
    is_same = stored is not None and stored.headers.get(DIGEST) == digest
    if stored and is_same and OUT_OF_ORDER not in stored.headers:
        return Saved.DONE
    if stored and not is_same and stored.modified < int(since):
        return Saved.KEPT_OTHER
    if stored and since and may_be_loss(target, bucket, stored, body):
        label_as_gone(target, bucket, stored)
        return Saved.KEPT_OTHER
    is_early = not is_in_order and may_grant(key, body, stored)
    if not (is_same and is_early):
        headers = {DIGEST: digest} | ({OUT_OF_ORDER: "true"} if is_early else {})
        target.client.request("PUT", bucket, key, headers=headers, body=body)
    return Saved.EARLY if is_early else Saved.DONE
