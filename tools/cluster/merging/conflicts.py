"""Keeps both objects if the two sides of a merge have different objects under one key."""

from collections.abc import Mapping

import zs3
from zs3 import LOG, VersionName
from zs3_dist import Log, Message, Value, command, do_create, revision


def is_duplicate(ours: Mapping[VersionName, Value], theirs: Mapping[VersionName, Value]) -> bool:
    """Return whether both sides of a merge have the same unversioned object under a key.

    Each argument maps version names to versions. Only ETags and headers are compared."""
    if not theirs or any(name.id != zs3.NULL or name.is_marker for name in [*ours, *theirs]):
        return False
    first, *others = (value["info"] for value in [*ours.values(), *theirs.values()])
    return all(
        first.get(part) == other.get(part) for other in others for part in ("etag", "headers")
    )


def conflict_key(key: str, name: str) -> str:
    """Return the key under which a merge keeps the version `name` after a conflict at `key`.

    The key is shortened so that the result stays within S3's limit of 1,024 bytes."""
    shortened = key.encode()[:1000].decode(errors="ignore")
    time_digits = name[8:16]  # the first 16 hex digits of a version's name encode its time
    return f"{shortened}.conflict-{time_digits}"


@command("bring")
def do_bring(
    log: Log, bucket: str, key: str, name: str, value: Value, is_own: bool = False
) -> Message:
    """Apply the command "bring", with which a merge adds the version `name` from another log.

    If an unversioned bucket has a different object under the key, the incoming object is stored as
    KEY.conflict-SUFFIX. With `is_own`, the older of the two objects gets that key instead. Releases
    1.5 and 1.6 sent `is_own`, so stored logs may still contain it."""
    # Create the bucket, unless it exists.
    do_create(log, bucket, {"created": value["info"]["modified"], "settings": {}})
    if log.versioning(bucket):
        null_version = log.find(bucket, key, "null")
        if null_version and VersionName(name).id == "null" and null_version != (key, name, value):
            # A key has only one null version, so derive another version ID from a hash.
            name = name.replace("null", revision(value)[:8])
    elif existing := log.find(bucket, key):
        _, old_name, old_value = existing
        if old_value["info"]["etag"] == value["info"]["etag"]:
            return {}
        if is_own and name < old_name:  # the newer version has the lower name
            log.remove(bucket, key, "null")
            log.add(bucket, key, name, value)
            _add_under_conflict_key(log, bucket, key, old_name, old_value)
        else:
            _add_under_conflict_key(log, bucket, key, name, value)
        return {}
    log.add(bucket, key, name, value)
    return {}


def _add_under_conflict_key(log: Log, bucket: str, key: str, name: str, value: Value) -> None:
    """Add a version as KEY.conflict-SUFFIX, because a different object already has its key."""
    new_key = conflict_key(key, name)
    LOG.warning("bucket %s: both clusters have %r, so one object is now %r", bucket, key, new_key)
    if new_key != key:  # a long key is cut to fit the suffix, which can yield the same key again
        log.add(bucket, new_key, name, value)
