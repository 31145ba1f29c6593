"""Requests and checks for buckets with versioning."""

import urllib.parse
from collections.abc import Iterator
from typing import NamedTuple

import zs3
from support.checksums import md5_base64
from support.client import Answer, Client


def set_versioning(s3: Client, state: str) -> None:
    document = f"<VersioningConfiguration><Status>{state}</Status></VersioningConfiguration>"
    s3.on_bucket("PUT", "versioning", document.encode()).ok()


def state_of(s3: Client) -> str:
    return s3.on_bucket("GET", "versioning").ok().text("Status") or ""


def id_of(answer: Answer) -> str | None:
    return answer.ok().headers.get("x-amz-version-id")


class Row(NamedTuple):
    """A row of ListObjectVersions. A delete marker has no size."""

    key: str
    id: str
    is_latest: bool
    size: int | None


def versions(s3: Client, size: int = 1000, **parameters: object) -> list[Row]:
    """Return all versions, fetched in pages of this size."""
    return [row for page in version_pages(s3, size, **parameters) for row in page]


def version_pages(s3: Client, size: int = 1000, **parameters: object) -> Iterator[list[Row]]:
    following: dict[str, object] = {}
    given = {"versions": "", "max-keys": size, "encoding-type": "url"} | parameters
    while True:
        answer = s3.on_bucket("GET", given | following).ok()
        assert len(answer.xml.findall("*/Key")) <= size
        yield [
            Row(
                urllib.parse.unquote_plus(item.findtext("Key", "")),
                item.findtext("VersionId", ""),
                item.findtext("IsLatest") == "true",
                int(item.findtext("Size", "")) if item.tag == "Version" else None,
            )
            for item in answer.xml
            if item.tag in ("Version", "DeleteMarker")
        ]
        if answer.text("IsTruncated") == "false":
            return
        following = {"key-marker": urllib.parse.unquote_plus(answer.text("NextKeyMarker") or "")}
        if mark := answer.text("NextVersionIdMarker"):
            following["version-id-marker"] = mark


def delete(s3: Client, key: str, version: str) -> Answer:
    return s3.on_key("DELETE", key, {"versionId": version})


def delete_versions(s3: Client, pairs) -> Answer:
    """Send DeleteObjects for pairs of a key and a version ID, which may be None."""
    objects = [zs3.xml(Key=key, VersionId=version) for key, version in pairs]
    body = zs3.xml(Delete=zs3.xml(Object=objects)).encode()
    return s3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)}).ok()
