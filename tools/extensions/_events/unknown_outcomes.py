"""Find out whether an event's change happened, after a crash or an error has left that unknown."""

from typing import Any
from urllib.parse import unquote_plus

from zs3 import VERSION_ID, ObjectInfo, Store, existing

from ...server.storage.versions import versions_in
from .._queues.durable_queue import Entry
from .records import DELETION_EVENTS, add_object

# In an unconfirmed record: how to recognize its change. Records of a batch's plan, of reads and of
# releases up to 1.17 lack it.
EXPECTED = "zs3-expected"


def state_of(info: ObjectInfo | None, header: str) -> str:
    """Return what a change alters: a stored header or, without `header`, the whole object.

    States are compared only for equality, so a wrong clock does no harm."""
    if info is None:
        return ""
    if header:
        return info.headers.get(header, "")
    return f"{info.etag} {info.modified} {info.headers.get(VERSION_ID, 'null')}"


def shows_change(record: dict[str, Any], info: ObjectInfo | None) -> bool:
    """Return whether an object is as the change of an unconfirmed record would have left it."""
    fields = record["s3"]["object"]
    expected = record.get(EXPECTED)
    if record["eventName"].startswith(DELETION_EVENTS):
        # A version that had no state may have been a delete marker.
        was_missing = expected and not expected["before"] and "versionId" not in fields
        return info is None and not was_missing
    if not (info and expected):
        return info is not None
    state = state_of(info, expected["header"])
    if state == expected["before"]:
        return False
    if expected["header"]:
        return bool(state == expected["value"] and info.etag == fields["eTag"])
    return bool(info.etag == expected["value"])


def confirm_record(store: Store, record: dict[str, Any]) -> bool:
    """Return whether the change of an unconfirmed record happened. If so, complete the record."""
    bucket = record["s3"]["bucket"]["name"]
    fields = record["s3"]["object"]
    key = unquote_plus(fields["key"])
    version = fields.get("versionId", "")
    found = None
    if versions := existing(versions_in, store, bucket):
        found = versions.find(bucket, key, version)
        info = found.info if found and (version or not found.is_marker) else None
    else:
        info = existing(store.stat_object, bucket, key)
    if not shows_change(record, info):
        return False
    record.pop(EXPECTED, None)
    if found:
        fields["versionId"] = found.id
    add_object(record, info)
    return True


def has_happened(store: Store, entry: Entry) -> bool:
    """Return whether a queued message is to be sent, and complete its records."""
    # If a power failure has corrupted the confirmation, the entry has its unconfirmed record.
    return all(
        (entry.is_confirmed and EXPECTED not in record) or confirm_record(store, record)
        for record in entry.message[1].get("Records", [])
    )
