"""The S3 API for object versions, independent of how a store keeps them.

In a bucket that has never had versioning, each object is the only version of its key, and has the
version ID "null".
"""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, cast

from zs3 import (
    CONFIGURATIONS,
    COPY,
    ENABLED,
    ERRORS,
    MARKER,
    MAX_SKEW_SECONDS,
    NULL,
    OWNER,
    VERSION_ID,
    VERSIONING,
    Content,
    ListQuery,
    ObjectInfo,
    Request,
    Response,
    S3Error,
    Schema,
    Service,
    Store,
    Traits,
    Xml,
    cached_briefly,
    document,
    escape,
    http_date,
    invalid,
    is_issued,
    iso_date,
    list_entry,
    make_change,
    parse_xml,
    when,
    xml,
)

from ..storage.versions import SUSPENDED, Version, store_of_version, versions_in

ERRORS["IllegalVersioningConfigurationException"] = (400, "The Status element must be specified")
MFA = "zs3-mfa-delete"  # a bucket setting: "Disabled" if a client has sent that value
VERSIONING_SCHEMA: Schema = {
    "VersioningConfiguration": "Status? MfaDelete?",
    "Status": (ENABLED, SUSPENDED),
    "MfaDelete": ("Enabled", "Disabled", ""),
}


def store_of_upload(store: Store, request: Request) -> Store:
    """Return a view of the store that selects the version that an upload has made, if any."""
    bucket = request.bucket
    key = request.key
    upload_id = request.query["uploadId"]
    if store.versions and is_issued(bucket, key, upload_id) and store.versions.state(bucket):
        began = int(upload_id[:16], 16) / 1e9 - MAX_SKEW_SECONDS  # see create_multipart_upload
        for version in store.versions.scan(bucket, key, "", "", ""):
            if version.key != key or version.info.modified < began:
                break
            is_plain = version.is_latest and version.id == NULL  # its response names no version
            if version.info.upload_id == upload_id and not is_plain:
                return cast(Store, store.versions.select(bucket, key, version.id))
    return store


def open_source_version(store: Store, asked: Request) -> tuple[ObjectInfo, Content]:
    """Open the object or version that a copy names as its source."""
    try:
        return store_of_version(store, asked).open_object(asked.bucket, asked.key)
    except S3Error as error:
        if error.code == "MethodNotAllowed":
            raise S3Error(
                "InvalidRequest",
                "The source of a copy request may not specifically refer to a delete marker "
                "by version id.",
            ) from None
        # boto3 encodes an empty version ID as part of the key.
        if error.code == "NoSuchKey" and asked.key.endswith("?versionId="):
            store_of_version(store, replace(asked, query={"versionId": ""}))
        raise


@when(lambda t: "versionId" in t.parameters)
def select_version(service: Service, request: Request) -> None:
    """Make the operation act on the version that ?versionId= names."""
    request.store = store_of_version(service.store, request)
    changes_metadata = "restore" in request.query or CONFIGURATIONS.intersection(request.query)
    is_write = request.method in ("PUT", "POST") and not changes_metadata
    if is_write or "uploadId" in request.query:
        if request.store is not service.store:
            raise S3Error("InvalidArgument", "This operation does not accept a version-id.")
    elif request.key and request.method not in ("GET", "HEAD"):
        # Only the store can tell whether "null" is still the object when the change takes effect.
        version = request.query["versionId"]
        request.store = service.store.versions.select(request.bucket, request.key, version)


def returns_version_id(traits: Traits) -> bool:
    """Return whether the response to a request names the object's version."""
    is_read = traits.method in ("GET", "HEAD") and not traits.is_own
    subresources = traits.settings.api.subresources.intersection(traits.parameters)
    is_about_object = subresources <= {"attributes", "partNumber", "tagging"}
    return is_about_object and (is_read or "tagging" in subresources or COPY in traits.headers)


@when(returns_version_id)
def show_version(service: Service, request: Request, response: Response) -> None:
    """Add the version ID to a response, and say whether that version is a delete marker."""
    bucket = request.bucket_info
    if not response.error and bucket and VERSIONING not in bucket.settings:
        return
    if VERSION_ID in response.headers or not request.key or response.status >= 500:
        return
    version = request.query.get("versionId", "")
    with contextlib.suppress(S3Error, OSError):  # the response is valid without these headers
        versions = cached_briefly(versions_in, service.store, request.bucket)
        # After an error, this look also tells the status about a version that is unreadable.
        # A copy without an ID is the null version, whatever another client has written since.
        is_unknown = response.error or not (version or COPY in request.headers)
        found = versions and is_unknown and versions.find(request.bucket, request.key, version)
        if versions and not response.error:
            response.headers[VERSION_ID] = version or (found.id if found else NULL)
        elif found and found.is_marker and response.error in ("NoSuchKey", "MethodNotAllowed"):
            response.headers |= {MARKER: "true", VERSION_ID: found.id}
            if version:
                response.headers["Last-Modified"] = http_date(int(found.info.modified))


def all_versions(store: Store, query: ListQuery, marker: str, mark: str) -> Iterator[Version]:
    """Return a bucket's versions after a key marker and a version ID marker."""
    after = marker + "\0" if marker else ""
    if versions := versions_in(store, query.bucket):
        start = marker if mark else after
        return versions.scan(query.bucket, query.prefix, start, mark, query.delimiter)
    objects = store.scan(query.bucket, query.prefix, after, query.delimiter)
    return (Version(info.key, info) for info in objects)


def version_entry(query: ListQuery, version: Version) -> str:
    """Render one version or delete marker of a listing."""
    is_latest = "true" if version.is_latest else "false"
    names = f"<VersionId>{escape(version.id)}</VersionId><IsLatest>{is_latest}</IsLatest>"
    if not version.is_marker:
        return f"<Version>{list_entry(query, version.info, OWNER, names)}</Version>"
    rest = xml(LastModified=iso_date(int(version.info.modified)), Owner=OWNER)
    return f"<DeleteMarker>{xml(Key=query.show(version.key))}{names}{rest}</DeleteMarker>"


def listed_versions(query: ListQuery, versions: Iterable[Version]) -> Xml:
    """Like listed_contents, for versions and delete markers."""
    elements = []
    for version in versions:
        style = query.encoding, version.id, version.is_latest
        listed = version.info.listed
        if not listed or listed[0] != style:
            listed = version.info.listed = style, version_entry(query, version)
        elements.append(listed[1])
    return Xml("".join(elements))


def list_object_versions(store: Store, request: Request) -> Response:
    """GET /bucket?versions: list versions and delete markers.

    Tools use this to empty a bucket. Raises InvalidArgument.
    """
    query = ListQuery(request, "max-keys")
    marker = request.query.get("key-marker", "")
    mark = request.query.get("version-id-marker")
    if mark is not None and not (marker and mark):
        wrong = "be empty" if marker else "be specified without a key marker"
        raise invalid("version-id-marker", mark, f"A version-id marker cannot {wrong}.")
    store.stat_bucket(request.bucket)
    found: Any = all_versions(store, query, marker, mark or "")
    page: Any = query.page_of(store, found, marker)
    following = query.show(page.last) if page.is_truncated else None
    has_mark = following and page.last not in page.prefixes
    return document(
        "ListVersionsResult",
        listed_versions(query, page.contents),
        *(xml(CommonPrefixes=xml(Prefix=query.show(prefix))) for prefix in page.prefixes),
        Name=query.bucket,
        **query.fields,
        KeyMarker=query.show(marker),
        VersionIdMarker=mark or "",
        NextKeyMarker=following,
        NextVersionIdMarker=page.contents[-1].mark if has_mark else None,
        MaxKeys=query.limit,
        IsTruncated=page.is_truncated,
    )


def get_bucket_versioning(store: Store, request: Request) -> Response:
    """GET ?versioning: return the bucket's versioning state, if it has ever had one."""
    state = store.versions.state(request.bucket) if store.versions else ""
    settings = store.stat_bucket(request.bucket).settings  # last, to notice a disk that has gone
    return document("VersioningConfiguration", Status=state or None, MfaDelete=settings.get(MFA))


def put_bucket_versioning(store: Store, request: Request) -> Response:
    """PUT ?versioning. Raises MalformedXML, and NotImplemented for MFA Delete."""
    settings = store.stat_bucket(request.bucket).settings
    tree = parse_xml(request.body.read_all(), "VersioningConfiguration", VERSIONING_SCHEMA)
    if not (state := tree.findtext("Status")):
        raise S3Error("IllegalVersioningConfigurationException")
    if "x-amz-mfa" in request.headers or tree.findtext("MfaDelete") == "Enabled":
        raise S3Error("NotImplemented", "MFA Delete is not supported.")
    if not (versions := store.versions):
        raise S3Error("NotImplemented", "This server does not support versioning.")
    make_change(request, lambda bucket, _, value: versions.set_state(bucket, value), state)
    if (mfa_delete := tree.findtext("MfaDelete", "")) or MFA in settings:
        store.change(request.bucket, "", MFA, mfa_delete)
    return Response(200)
