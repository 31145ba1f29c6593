"""Keep versioning out of the buckets of --evict, because it would end their eviction permanently.

PutBucketVersioning, Object Lock and append-only keys all enable it through Versions.set_state.
"""

from collections.abc import Collection
from typing import Any, cast

from zs3 import FileStore, S3Error

from ...server.storage.versions import Versions


class RestrictedVersions:
    """A view of a store's Versions in which some buckets cannot get versioning."""

    def __init__(self, versions: Versions, buckets: Collection[str]) -> None:
        self._versions = versions
        self._buckets = buckets

    def __getattr__(self, name: str) -> Any:
        return getattr(self._versions, name)

    def set_state(self, bucket: str, state: Any) -> None:
        """Like Versions.set_state. Raises InvalidRequest."""
        if bucket in self._buckets and not self._versions.state(bucket):
            raise S3Error(
                "InvalidRequest",
                f"The bucket {bucket} cannot have versioning, Object Lock or append-only keys,"
                " because the server's option --evict deletes its objects.",
            )
        self._versions.set_state(bucket, state)


def restricted_store(base: type[FileStore], buckets: Collection[str]) -> type[FileStore]:
    """Return a subclass of a server's store in which these buckets cannot get versioning."""

    class RestrictedStore(base):  # type: ignore[misc, valid-type]
        versions: Versions | None

        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            if self.versions:
                self.versions = cast(Versions, RestrictedVersions(self.versions, buckets))

    return RestrictedStore
