"""Read what clients see of a real server."""

import html
from pathlib import Path

from nas_check.model import (
    POLICY,
    USER,
    USER_ACCESS,
    Model,
    Version,
    View,
    existence_of,
    md5,
    parts_of,
    privacy_of,
    versioning_of,
)
from small_client import Client, RequestFailed

BUCKETS = ("history", "locked", "plain")


def unquoted(etag: str) -> str:
    return html.unescape(etag).strip('"')


def listing(client: Client, target: str, *tags: str) -> list[dict[str, str]]:
    reply = client.request("GET", target)
    if reply.all("IsTruncated") == ["true"]:
        raise RuntimeError(f"{target} has more than one page")
    return reply.rows(*tags)


def list_objects(client: Client, bucket: str) -> dict[str, str]:
    """Return the ETag of each object, by its path."""
    rows = listing(client, f"/{bucket}", "Contents")
    return {f"/{bucket}/{row['Key']}": unquoted(row["ETag"]) for row in rows}


def list_versions(client: Client, bucket: str) -> dict[str, list[Version]]:
    """Return the IDs and ETags of each object's versions. Raises RuntimeError."""
    found: dict[str, list[Version]] = {}
    for row in listing(client, f"/{bucket}?versions", "Version", "DeleteMarker"):
        version = Version(row["VersionId"], etag=unquoted(row.get("ETag", "")))
        found.setdefault(f"/{bucket}/{row['Key']}", []).append(version)
    current = {path: newest.etag for path, (newest, *_) in found.items() if not newest.is_marker}
    if (objects := list_objects(client, bucket)) != current:
        raise RuntimeError(f"the listings of /{bucket} differ: {objects.items() ^ current.items()}")
    return found


def is_allowed(
    client: Client, method: str, target: str, credential: tuple[str, str] | None
) -> bool:
    reply = client.send(method, target, credential=credential)
    if reply.status not in (200, 403):
        raise RequestFailed(f"{method} {target}", reply)
    return reply.status == 200


def expect_status(client: Client, method: str, target: str, status: int) -> None:
    reply = client.send(method, target)
    if reply.status != status:
        raise RequestFailed(f"{method} {target} should return {status}", reply)


def read_version(client: Client, path: str, listed: Version, is_current: bool) -> Version:
    """Read a version that is not a delete marker, and try to delete it if it is locked."""
    by_id = f"{path}?versionId={listed.id}"
    target = path if is_current else by_id
    _, headers, text = client.request("GET", target)
    if unquoted(headers["etag"]) != listed.etag:
        raise RuntimeError(f"{target} has the ETag {headers['etag']}, but {listed.etag} is listed")
    tags = []
    if "x-amz-tagging-count" in headers:
        tags = client.request("GET", f"{by_id}&tagging").all("Value")
    version = listed._replace(
        md5=md5(text),
        note=headers.get("x-amz-meta-note", ""),
        tags=tuple(tags),
        is_public=is_allowed(client, "HEAD", target, None),
        is_held=headers.get("x-amz-object-lock-legal-hold") == "ON",
        is_retained="x-amz-object-lock-mode" in headers,
    )
    if version.is_locked:
        expect_status(client, "DELETE", by_id, 403)
    return version


def read_object(client: Client, model: Model, path: str, listed: list[Version]) -> list[Version]:
    """Read an object's versions. For a path that no request has touched, the listing is enough."""
    if path not in model.touched:
        known = model.versions(path)
        if [Version(each.id, etag=each.etag) for each in known] == listed:
            return known
    if not listed or listed[0].is_marker:
        expect_status(client, "GET", path, 404)
    return [
        version if version.is_marker else read_version(client, path, version, age == 0)
        for age, version in enumerate(listed)
    ]


def read_uploads(client: Client, bucket: str, view: View) -> None:
    for row in listing(client, f"/{bucket}?uploads", "Upload"):
        path = f"/{bucket}/{row['Key']}"
        if path in view.uploads:
            raise RuntimeError(f"{path} has two incomplete uploads")
        view.uploads[path] = row["UploadId"]
        etags = client.request("GET", f"{path}?uploadId={row['UploadId']}").all("ETag")
        view.facts[parts_of(path)] = tuple(map(unquoted, etags))


def is_private(file: Path) -> bool:
    return file.exists() and not file.stat().st_mode & 0o077


def observe(client: Client, model: Model, data_dir: str = "", is_plain: bool = False) -> View:
    """Return what clients see, without changing it. Raises RuntimeError.

    `is_plain` is for a server without versions and policies."""
    view = View({}, {}, {})
    for bucket in client.request("GET", "/").all("Name"):
        view.facts[existence_of(bucket)] = True
    if not (is_plain or is_allowed(client, "GET", "/history?prefix=secret", None)):
        view.facts[POLICY] = True
    if USER_ACCESS in model.facts and is_allowed(client, "HEAD", "/plain", USER):
        view.facts[USER_ACCESS] = True
    listed: dict[str, list[Version]] = {path: [] for path in model.writes}
    for bucket in BUCKETS:
        for status in client.request("GET", f"/{bucket}?versioning").all("Status"):
            view.facts[versioning_of(bucket)] = status
        if is_plain:
            etags = list_objects(client, bucket)
            listed |= {path: [Version(etag=etag)] for path, etag in etags.items()}
        else:
            listed |= list_versions(client, bucket)
        read_uploads(client, bucket, view)
    for path, versions in listed.items():
        view.versions[path] = read_object(client, model, path, versions)
        if privacy_of(path) in model.facts and is_private(Path(data_dir + path)):
            view.facts[privacy_of(path)] = True
    return view
