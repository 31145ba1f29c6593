"""The records of events (S3 "Event message structure"), with MinIO's fields for its webhooks."""

from typing import Any
from urllib.parse import quote_plus

from zs3 import (
    HOST_ID,
    STORED_HEADERS,
    VERSION_ID,
    BucketInfo,
    ObjectInfo,
    Request,
    bucket_region,
    header_text,
    iso_date,
    request_url,
)

from ..._remote.event_rules import EventRule
from ...server.features.media_types import object_headers
from ...server.storage.parts_in_place import EMPTY_MD5
from ...server.storage.versions import versions_in

# Operation -> event. Deletions depend on more than the operation: see event_name().
EVENT_NAMES = {
    "PutObject": "ObjectCreated:Put",
    "PostObject": "ObjectCreated:Post",
    "CopyObject": "ObjectCreated:Copy",
    "CompleteMultipartUpload": "ObjectCreated:CompleteMultipartUpload",
    "PutObjectAcl": "ObjectAcl:Put",
    "PutObjectRetention": "ObjectRetention:Put",
    "PutObjectTagging": "ObjectTagging:Put",
    "DeleteObjectTagging": "ObjectTagging:Delete",
    "RestoreObject": "ObjectRestore:Post",
    "GetObject": "ObjectAccessed:Get",
    "HeadObject": "ObjectAccessed:Head",
}
# The records of these events have the object's ETag, but no size and no sequencer.
METADATA_EVENTS = ("ObjectAcl:", "ObjectRetention:", "ObjectTagging:")
VERSION_2_3_EVENTS = (*METADATA_EVENTS, "Lifecycle")
DELETION_EVENTS = ("ObjectRemoved:", "LifecycleExpiration:")


def event_time(request: Request) -> str:
    """Return the server's time, with milliseconds."""
    now = request.settings.now()
    return iso_date(int(now)).replace(".000", f".{int(now % 1 * 1000):03}")


def event_name(request: Request) -> str:
    """Return the event that a change of an object causes, or "" if S3 has none for it."""
    if request.operation != "DeleteObject":
        return EVENT_NAMES.get(request.operation, "")
    group = "ObjectRemoved" if request.client else "LifecycleExpiration"
    adds_marker = "versionId" not in request.query and versions_in(request.store, request.bucket)
    return f"{group}:DeleteMarkerCreated" if adds_marker else f"{group}:Delete"


def object_fields(event: str, result: Any) -> dict[str, Any]:
    """Return the fields of a record's object, from an ObjectInfo or a deletion's headers."""
    fields: dict[str, Any] = {}
    headers = result or {}
    if isinstance(result, ObjectInfo):
        headers = result.headers
        if not event.startswith(METADATA_EVENTS):
            fields["size"] = result.size
        fields["eTag"] = result.etag
    elif event.endswith("DeleteMarkerCreated"):
        fields["eTag"] = EMPTY_MD5  # as S3 reports it for a new delete marker
    if VERSION_ID in headers:
        fields["versionId"] = headers[VERSION_ID]
    return fields


def add_metadata(record: dict[str, Any], result: Any) -> None:
    """Add an object's content type and metadata to a record that has MinIO's fields."""
    if "source" not in record or not isinstance(result, ObjectInfo):
        return
    metadata = {}
    for name, value in object_headers(result).items():
        if name.startswith("x-amz-meta-"):  # spelled as in Go
            metadata["-".join(map(str.capitalize, name.split("-")))] = header_text(value)
        elif name in STORED_HEADERS:
            metadata[name] = header_text(value)
    added = {"contentType": metadata.get("content-type", ""), "userMetadata": metadata}
    record["s3"]["object"] |= added | {"size": result.size}  # S3 omits the size for tags


def add_minio_fields(record: dict[str, Any], request: Request) -> None:
    """Add what MinIO's records say about a request, and S3's do not."""
    agent = request.header("user-agent") if request.client else "Internal: [ILM-Expiry]"
    record["source"] = {"host": request.client, "port": "", "userAgent": agent}
    record["requestParameters"]["principalId"] = request.credential.access
    record["requestParameters"]["region"] = record["awsRegion"]
    if request.client:
        endpoint = request_url(request).removesuffix(request.path)
        record["responseElements"]["x-minio-origin-endpoint"] = endpoint


def new_record(
    request: Request, bucket: BucketInfo, event: str, rule: EventRule, sequencer: str
) -> dict[str, Any]:
    """Return the record of an event, with what the request says about the object."""
    fields = {"key": quote_plus(request.key, "/")}
    if rule.is_for_minio or not event.startswith(METADATA_EVENTS):
        fields["sequencer"] = sequencer
    if "versionId" in request.query:
        fields["versionId"] = request.query["versionId"]
    principal = request.credential.access or "Anonymous"
    event = rule.name_of(event)
    record = {
        "eventVersion": "2.3" if event.startswith(VERSION_2_3_EVENTS) else "2.1",
        "eventSource": "aws:s3",
        "eventName": event,
        "eventTime": event_time(request),
        "awsRegion": bucket_region(bucket),
        "userIdentity": {"principalId": principal if request.client else "s3.amazonaws.com"},
        "requestParameters": {"sourceIPAddress": request.client or "s3.amazonaws.com"},
        "responseElements": {"x-amz-request-id": request.id, "x-amz-id-2": HOST_ID},
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": rule.id,
            "bucket": {
                "name": bucket.name,
                "arn": f"arn:aws:s3:::{bucket.name}",
                "ownerIdentity": {"principalId": "zs3"},
            },
            "object": fields,
        },
    }
    if rule.is_for_minio:
        add_minio_fields(record, request)
    return record


def add_object(record: dict[str, Any], result: Any) -> None:
    """Complete a record with an ObjectInfo, or with a deletion's headers."""
    record["s3"]["object"] |= object_fields(record["eventName"], result)
    add_metadata(record, result)
