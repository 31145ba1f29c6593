"""The local versions: which there are, where they come from, and when they were written."""

import hashlib
from collections.abc import Iterable, Iterator

from zs3 import ObjectInfo, Store

from ..server.storage.versions import Version, Versions

# Clients never see the stored headers that begin with zs3-.
ORIGIN = "zs3-restored"  # marks what `zs3 restore` has copied, and names the original
# The target dates an object when it arrives, which can be after a client has replaced it on the
# source. The replacement then gets this stored header: a time after that arrival. So does an object
# that `zs3 restore --as-of` has chosen instead of the target's later versions.
NEWER_THAN = "zs3-newer-than"


def scan_local(
    store: Store, versions: Versions | None, bucket: str, prefix: str = ""
) -> Iterator[Version]:
    """Yield a bucket's versions, or else its objects, sorted by key and then newest first."""
    if versions:
        return versions.scan(bucket, prefix, "", "", "")
    return (Version(info.key, info) for info in store.scan(bucket, prefix, "", ""))


def latest_of(versions: Iterable[Version | None]) -> Version | None:
    """Return a key's current state: its object or its delete marker.

    A key whose file was lost or deleted by hand has neither, but can have noncurrent versions."""
    return next((version for version in versions if version and version.is_latest), None)


def object_of(state: Version | None) -> ObjectInfo | None:
    """Return the object that clients can read, given a key's current state."""
    return state.info if state and not state.is_marker else None


def identity_of(remote: Version) -> str:
    """Return a digest that tells a remote version from all others."""
    identity = f"{remote.key}\n{remote.id or 'null'}\n{remote.info.etag}"
    return hashlib.sha256(identity.encode()).hexdigest()[:16]


def origin_of(remote: Version) -> str:
    """Return the value of ORIGIN for the copy of a remote version."""
    return f"{int(remote.info.modified)} {identity_of(remote)}"


def stored_origin(local: Version) -> str:
    """Return a local version's ORIGIN, or "" if it has been copied or edited since the restore."""
    origin = local.info.headers.get(ORIGIN, "")
    if local.is_marker:
        return origin
    date = origin.partition(" ")[0]
    is_untouched = date.isdecimal() and abs(int(date) - local.info.modified) <= 2  # FAT rounds
    return origin if is_untouched and not local.info.is_foreign else ""


def restored_from(local: Version) -> str:
    """Return the `identity_of` the remote version that a local version is a copy of, or ""."""
    return stored_origin(local).partition(" ")[2]


def comparable_date(local: ObjectInfo) -> float:
    """Return the date that shows whether a local object is newer than an object on the target."""
    return max(local.modified, float(local.headers.get(NEWER_THAN, 0)))
