"""Lets the web console delete noncurrent versions, without the risk of deleting a current one.

A version becomes current if another client deletes what is newer. S3 has no condition for that.
"""

from collections.abc import Callable
from typing import Any

from zs3 import NULL, VERSION_ID, Condition, ObjectInfo, Request, S3Error, Store, when

ONLY_NONCURRENT = "x-zs3-only-noncurrent"


@when(lambda t: ONLY_NONCURRENT in t.headers and t.method in ("DELETE", "POST"))
def spare_current_version(request: Request, change: Callable[..., Any], *arguments: Any) -> Any:
    """Delete only a noncurrent version. Raises PreconditionFailed or NoSuchKey.

    A delete marker stays too, because its removal could bring back a deleted object.
    """
    if request.operation != "DeleteObject":
        return change(*arguments)
    version = request.query.get("versionId", "")
    check = NoncurrentCheck(request.store, request.bucket, request.key, version)
    condition: Condition = arguments[0]
    return change(condition._replace(guards=(*condition.guards, check)))


class NoncurrentCheck:
    """The check of one deletion.

    A cluster locks no key, so it applies the deletion only if `latest` is still the latest version.
    """

    def __init__(self, store: Store, bucket: str, key: str, version: str) -> None:
        self.latest = ""  # in a cluster, the name of the key's latest version at the last check
        self._store = store  # may be a view of any version
        self._bucket = bucket
        self._key = key
        self._version = version

    def __call__(self, found: ObjectInfo | None) -> None:
        if found is None:  # also for a delete marker
            raise S3Error("NoSuchKey", Key=self._key)
        if not self._version or self._version == self._current_version():
            raise S3Error("PreconditionFailed", Condition=ONLY_NONCURRENT)

    def _current_version(self) -> str:
        """Return the ID of the key's current version, or ""."""
        if files := self._store.local_files:  # the key is locked, and Versions.find may need that
            info = files.find(self._bucket, self._key, files.stat)
            return info.headers.get(VERSION_ID, NULL) if info else ""
        latest = self._store.versions.find(self._bucket, self._key, "")
        self.latest = latest.mark if latest else ""
        return latest.id if latest else ""
