"""Archive storage classes and RestoreObject, for the aws extension.

An archived object is an ordinary file that the server refuses to read. RestoreObject records when
the restore will finish and when it will expire, and each read compares these times with the
server's clock, so a test can finish a restore with advance().
"""

import html
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import unquote_plus

from zs3 import (
    ANY_ELEMENTS,
    ERRORS,
    STORAGE_CLASS,
    ObjectInfo,
    Operation,
    Request,
    Response,
    S3Error,
    Schema,
    Store,
    check_schema,
    existing,
    http_date,
    iso_date,
    open_copy_source,
    parse_integer,
    parse_xml,
    xml,
)

from ...server.features.lifecycle_rules import midnight_after
from ...server.storage.versions import store_of_version

ERRORS |= {
    "InvalidObjectState": (403, "The operation is not valid for the object's storage class"),
    "RestoreAlreadyInProgress": (409, "Object restore is already in progress"),
}

RESTORE = "zs3-restore"  # a stored header: the fields of a Restore, separated by spaces
HOUR_SECONDS = 3600
# Archive storage class -> retrieval tier -> how long a restore takes. These are the upper ends of
# the ranges in the API reference of RestoreObject.
RESTORE_SECONDS = {
    "GLACIER": {"Expedited": 300, "Standard": 5 * HOUR_SECONDS, "Bulk": 12 * HOUR_SECONDS},
    "DEEP_ARCHIVE": {"Standard": 12 * HOUR_SECONDS, "Bulk": 48 * HOUR_SECONDS},
}
SELECT_ELEMENTS = {"Type", "SelectParameters", "OutputLocation"}
SCHEMA: Schema = {
    "RestoreRequest": "Days GlacierJobParameters? Description?",
    "GlacierJobParameters": "Tier",
    "Tier": ("Expedited", "Standard", "Bulk"),
}
ARCHIVED_ENTRY = re.compile(f"<StorageClass>({'|'.join(RESTORE_SECONDS)})</StorageClass>")


class Restore(NamedTuple):
    """A restore: how long its tier takes, and when it finishes and expires, as Unix times."""

    seconds: int
    finishes: int
    expires: int


def restore_of(headers: Mapping[str, str], now: float) -> Restore | None:
    """Return an object's restore, unless it has none or the restored copy has expired."""
    restore = Restore(*map(int, headers[RESTORE].split())) if RESTORE in headers else None
    return restore if restore and now < restore.expires else None


def check_readable(request: Request, info: ObjectInfo) -> None:
    """Raise InvalidObjectState if an object is archived and has no restored copy."""
    storage_class = info.headers.get(STORAGE_CLASS)
    if storage_class in RESTORE_SECONDS:
        now = request.settings.now()
        restore = restore_of(info.headers, now)
        if restore is None or now < restore.finishes:
            raise S3Error("InvalidObjectState", StorageClass=storage_class)


def check_read(request: Request, info: ObjectInfo, headers: dict[str, str]) -> None:
    """Reject GetObject for an archived object, and add x-amz-restore to the response."""
    if request.method == "GET":
        check_readable(request, info)
    now = request.settings.now()
    restore = restore_of(info.headers, now)
    if restore and now < restore.finishes:
        headers["x-amz-restore"] = 'ongoing-request="true"'
    elif restore:
        date = http_date(restore.expires)
        headers["x-amz-restore"] = f'ongoing-request="false", expiry-date="{date}"'


def check_source(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap a copy to reject an archived source."""
    with open_copy_source(store, request) as (source, _):
        check_readable(request, source)
    return operation(store, request)


def restore_object(store: Store, request: Request) -> Response:
    """POST /bucket/key?restore: start a restore, speed it up, or change when it expires.

    Raises InvalidObjectState if the object is not archived, and RestoreAlreadyInProgress.
    """
    tree = parse_xml(request.body.read_all(), "RestoreRequest", ANY_ELEMENTS)
    if SELECT_ELEMENTS & {child.tag for child in tree}:
        raise S3Error("NotImplemented", "Restores of the type SELECT are not supported.")
    check_schema(tree, SCHEMA)
    days = parse_integer(tree.findtext("Days", ""), "Days", 1, 2**31 - 1)
    tier = tree.findtext("GlacierJobParameters/Tier", "Standard")
    now = int(request.settings.now())
    response = Response(202)

    def restored(headers: Mapping[str, str]) -> str:
        tiers = RESTORE_SECONDS.get(headers.get(STORAGE_CLASS, ""))
        if tiers is None:
            text = "Restore is not allowed for the object's current storage class"
            raise S3Error("InvalidObjectState", text)
        if tier not in tiers:
            raise S3Error(
                "InvalidArgument", f"{tier} retrievals are not available for this object."
            )
        earlier = restore_of(headers, now)
        finishes = now + tiers[tier]
        if earlier and earlier.finishes <= now:
            response.status = 200
            finishes = now
        elif earlier and tiers[tier] >= earlier.seconds:
            raise S3Error("RestoreAlreadyInProgress")
        elif earlier:
            finishes = min(finishes, earlier.finishes)
        return f"{tiers[tier]} {finishes} {int(midnight_after(finishes, days))}"

    store.change(request.bucket, request.key, RESTORE, restored)
    return response


def restore_status(store: Store, request: Request, entry: str) -> str:
    """Return the RestoreStatus element for the XML of a listed object, or "" if it has none."""
    fields = dict(re.findall("<(Key|VersionId)>([^<]*)<", entry))
    key = html.unescape(fields["Key"])
    if request.query.get("encoding-type"):
        key = unquote_plus(key)
    query = {"versionId": fields["VersionId"]} if "VersionId" in fields else {}
    version = store_of_version(store, replace(request, key=key, query=query))
    info = existing(version.stat_object, request.bucket, key)
    now = request.settings.now()
    restore = restore_of(info.headers, now) if info else None
    if restore is None:
        return ""
    is_running = now < restore.finishes
    date = None if is_running else iso_date(restore.expires)
    return xml(RestoreStatus=xml(IsRestoreInProgress=is_running, RestoreExpiryDate=date))


def list_with_restores(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap a listing to add RestoreStatus, if x-amz-optional-object-attributes asks for it."""
    wanted = request.header("x-amz-optional-object-attributes")
    if wanted not in ("", "RestoreStatus"):
        raise S3Error("InvalidArgument", "Invalid attribute name specified.")
    response = operation(store, request)

    def amend(entry: re.Match[str]) -> str:
        is_archived = ARCHIVED_ENTRY.search(entry[0])
        return entry[0] + (restore_status(store, request, entry[0]) if is_archived else "")

    if wanted and isinstance(response.body, bytes):
        entries = re.compile(r"<(Contents|Version)>.*?(?=</\1>)", re.DOTALL)
        response.body = entries.sub(amend, response.body.decode()).encode()
    return response
