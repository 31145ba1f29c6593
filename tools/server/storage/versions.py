"""What the operations know about the versions of objects, whichever store keeps them."""

import math
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import NamedTuple, Protocol, cast

from zs3 import (
    NULL,
    NewValue,
    ObjectInfo,
    Request,
    S3Error,
    Store,
    invalid,
    is_version_id,
    writes_null,
)

# A public ACL -> the value that a bucket stores for it. Up to 1.21.0, a bucket stored the
# ACL's own name. Such a bucket still publishes its objects that have no ACL, unlike in S3.
BUCKET_ACLS = {"public-read": "public-list", "public-read-write": "public-list-write"}
NOT_INHERITED = "none"  # the ACL of an object that has none, if it is requested by its version ID

SUSPENDED = "Suspended"  # the other value of the bucket setting VERSIONING

# True during an operation that must not destroy a version. The stores enforce this as they write,
# because an admin can suspend versioning after the request has been authorized.
APPEND_ONLY = ContextVar("APPEND_ONLY", default=False)


def is_the_object(version: str | None, state: Callable[[], object]) -> bool:
    """Return whether an ID means the object itself, as NULL does in a bucket without versioning."""
    return version == NULL and not state()


def check_appendable(bucket: str, state: str | None) -> None:
    """Raise AccessDenied unless a write keeps all versions in this versioning state."""
    if writes_null(state):
        raise S3Error(
            "AccessDenied",
            f"This access key is append-only, so it cannot write to the bucket {bucket} until an"
            " admin enables versioning again.",
        )


class Version(NamedTuple):
    """A version of an object, or a delete marker.

    `mark` is the version-id-marker that continues a listing after this version. `since` is when the
    version became noncurrent; it is infinite for the latest version, or if the time is unknown.
    """

    key: str
    info: ObjectInfo
    id: str = NULL
    mark: str = NULL
    is_latest: bool = True
    is_marker: bool = False
    since: float = math.inf


class Versions(Protocol):
    """Access to object versions. A store that supports versioning has it as `store.versions`."""

    def state(self, bucket: str) -> str:
        """Return ENABLED, SUSPENDED, or "" if the bucket has never had versioning."""

    def set_state(self, bucket: str, state: NewValue) -> None:
        """Set a bucket's versioning state to ENABLED or SUSPENDED.

        Raises NoSuchBucket, or NotImplemented if the store cannot keep versions.
        """

    def find(self, bucket: str, key: str, version: str) -> Version | None:
        """Return the version or delete marker with this ID, or the latest if the ID is ""."""

    def select(self, bucket: str, key: str, version: str) -> Store:
        """Return a view of the store in which this key refers to the given version.

        The view's methods raise NoSuchVersion, or MethodNotAllowed for a delete marker. The
        exception is delete_object, which deletes the version permanently and returns the header
        VERSION_ID, plus MARKER if it was a delete marker. As long as the bucket has never had
        versioning, the version "null" is the object itself.
        """

    def scan(
        self, bucket: str, prefix: str, start: str, mark: str, delimiter: str
    ) -> Iterator[Version]:
        """Like Store.scan, but yield all versions of each key, newest first.

        If `mark` is given, the key `start` resumes after that version or, if that version has been
        deleted, after the position that it had.
        """

    def prune(self, bucket: str, choose: Callable[[list[Version]], set[str]]) -> None:
        """Permanently delete versions of each key that has noncurrent versions or a delete marker.

        `choose` gets the key's versions, newest first, and returns the `mark` of each version to
        delete. If the key changes in the meantime, `choose` is asked again before anything is
        deleted.
        """


def versions_in(store: Store, bucket: str) -> Versions | None:
    """Return the store's Versions if the bucket has ever had versioning, otherwise None."""
    versions: Versions | None = store.versions
    return versions if versions and versions.state(bucket) else None


def state_of(store: Store, bucket: str) -> Callable[[], str]:
    """Return a function that looks up a bucket's versioning state, for the rules in zs3.py."""
    return lambda: store.versions.state(bucket) if store.versions else ""


def store_of_version(store: Store, request: Request) -> Store:
    """Return a view of the store that selects the version in ?versionId=, if there is any.

    Raises InvalidArgument or NoSuchBucket.
    """
    version = request.query.get("versionId")
    state = state_of(store, request.bucket)
    if version is None or is_the_object(version, state):
        return store
    if not is_version_id(version, state):
        store.stat_bucket(request.bucket)  # raises NoSuchBucket
        raise invalid(
            "versionId",
            version,
            "Invalid version id specified" if version else "Version id cannot be the empty string",
        )
    return cast(Store, store.versions.select(request.bucket, request.key, version))


def missing_version(store: Store, bucket: str, key: str, version: str) -> S3Error:
    """Return NoSuchVersion. If the ID means the object, raise NoSuchKey or NoSuchBucket instead."""
    if is_the_object(version, state_of(store, bucket)):
        store.stat_object(bucket, key)
    return S3Error("NoSuchVersion", Key=key, VersionId=version)
