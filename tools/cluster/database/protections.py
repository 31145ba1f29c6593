"""The bucket settings and Object Locks that a merge or a repair must never weaken."""

import contextlib
from collections.abc import Mapping, Sequence

import zs3
from zs3 import S3Error
from zs3_dist import Log, Value

from ...server.features.public_access import POLICY, is_blocked
from ...server.policy.parser import is_public, parse_bucket_policy
from ...server.storage.store import NEEDS

BLOCK_ALL = (
    "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls>"
    "<IgnorePublicAcls>true</IgnorePublicAcls><BlockPublicPolicy>true</BlockPublicPolicy>"
    "<RestrictPublicBuckets>true</RestrictPublicBuckets></PublicAccessBlockConfiguration>"
)

# The Object Lock extension stores these. They are named here because a merge must protect locks
# even on a node that has not loaded the extension.
LOCK_SETTING = "object-lock"
RETENTION = "x-amz-object-lock-mode"  # for example "COMPLIANCE 2030-01-01T00:00:00.000Z"
LEGAL_HOLD = "x-amz-object-lock-legal-hold"
# Bucket settings that only make sense together. If the cluster has changed one setting of a group,
# a returning node changes none.
VERSIONING_SETTINGS = (zs3.VERSIONING, NEEDS + LOCK_SETTING, LOCK_SETTING)
ACCESS_SETTINGS = ("policy", "x-amz-acl", "publicAccessBlock", "ownershipControls")


def settings_related_to(name: str) -> Sequence[str]:
    """Return the group to which a bucket setting belongs. Most settings stand alone."""
    for group in VERSIONING_SETTINGS, ACCESS_SETTINGS:
        if name in group:
            return group
    return [name]


def bucket_settings(log: Log, bucket: str) -> dict[str, str]:
    """Return a bucket's configuration, or {} if the bucket does not exist."""
    return dict((log.bucket(bucket) or {}).get("settings", {}))


def is_locked(value: Value, now: float) -> bool:
    """Return whether a version has a legal hold, or a retention period that has not expired."""
    headers = value["info"].get("headers", {})
    _mode, _, retain_until = headers.get(RETENTION, "").partition(" ")
    return bool(headers.get(LEGAL_HOLD) == "ON" or retain_until > zs3.iso_date(now))


def weakens_lock(header: str, old: str, new: str) -> bool:
    """Return whether changing a header from `old` to `new` makes a version easier to delete."""
    if header == LEGAL_HOLD:
        return old == "ON" and new != "ON"
    if header == RETENTION:
        # The value is "MODE DATE", and the dates sort correctly as text.
        old_mode, _, old_until = old.partition(" ")
        new_mode, _, new_until = new.partition(" ")
        return new_until < old_until or (old_mode == "COMPLIANCE" and new_mode != old_mode)
    return False


def public_policy(bucket: str, settings: Mapping[str, str]) -> str:
    """Return a bucket's policy if it lets everyone in, or ""."""
    text = settings.get(POLICY, "")
    if text and not is_blocked(settings, "RestrictPublicBuckets"):
        with contextlib.suppress(S3Error):  # a malformed policy allows nothing
            if any(map(is_public, parse_bucket_policy(text, bucket))):
                return text
    return ""
