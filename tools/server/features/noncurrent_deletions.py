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
    version = request.query.get("versionId")

    def check(found: ObjectInfo | None) -> None:
        if found is None:  # also for a delete marker
            raise S3Error("NoSuchKey", Key=request.key)
        if not version or version == _current_version(request.store, request.bucket, request.key):
            raise S3Error("PreconditionFailed", Condition=ONLY_NONCURRENT)

    condition: Condition = arguments[0]
    return change(condition._replace(checks=(*condition.checks, check)))


def _current_version(store: Store, bucket: str, key: str) -> str:
    """Return the ID of a key's current version, or "". The store may be a view of any version."""
    if files := store.local_files:  # the key is locked, and Versions.find may need that lock
        info = files.find(bucket, key, files.stat)
        return info.headers.get(VERSION_ID, NULL) if info else ""
    latest = store.versions.find(bucket, key, "")
    return latest.id if latest else ""
