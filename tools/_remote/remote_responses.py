"""Parse the responses of another S3 server, in the forms that different providers give them."""

import contextlib
import functools
import itertools
import re
import time
from collections.abc import Mapping
from datetime import UTC
from typing import NamedTuple
from urllib.parse import unquote_plus
from xml.etree.ElementTree import Element

from zs3 import ObjectInfo, S3Error, parse_http_date, parse_xml

from ..server.dates import parse_iso_date
from ..server.storage.versions import Version
from .remote_errors import TEMPORARY_STATUSES, RemoteError

MAX_RETRY_AFTER_SECONDS = 300.0
EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"
ENTRIES = ("Contents", "Version", "DeleteMarker")  # the elements of a listing
GENERATION = "generation "  # begins the version IDs of Google Cloud Storage, which are numbers

# All responses within a second have the same Date header.
parse_date_header = functools.lru_cache(maxsize=4)(parse_http_date)


def is_encrypted(headers: Mapping[str, str]) -> bool:
    """Return whether an object is encrypted in such a way that its ETag is not an MD5."""
    if "x-amz-server-side-encryption-customer-algorithm" in headers:
        return True
    return headers.get("x-amz-server-side-encryption", "").startswith("aws:kms")


def is_gzip(info: ObjectInfo) -> bool:
    """Return whether an object is stored with `Content-Encoding: gzip`."""
    return "gzip" in info.headers.get("content-encoding", "").lower()


def may_be_decompressed(headers: Mapping[str, str]) -> bool:
    """Return whether a response may not describe the stored bytes.

    Google and Cloudflare decompress a gzip object unless the request accepts gzip. No other request
    should accept it, because Cloudflare then compresses other objects, and drops their length."""
    is_stored_compressed = headers.get("x-goog-stored-content-encoding") == "gzip"
    is_changed = is_stored_compressed or headers.get("etag", "").startswith("W/")
    return is_changed and "content-encoding" not in headers


def without_echoed_key(body: bytes) -> bytes:
    """Remove the request's own key from a response. It may have characters that XML forbids."""
    return re.sub(rb"<(Key|Resource)>[^<]*</\1>", b"", body)


class Received(NamedTuple):
    """A response, which may not be from an S3 server. Header names are in lower case."""

    status: int
    reason: str
    headers: dict[str, str]
    body: bytes

    def error(self, method: str) -> RemoteError | None:
        """Return the error that this response reports, if any."""
        if self.status < 300 and method != "POST":
            return None
        fields = error_fields(self.body)
        if self.status < 300 and not fields:  # CompleteMultipartUpload can fail after its 200
            return None
        code = fields.get("Code") or self.reason
        if self.status == 404 and self.headers.get("x-amz-delete-marker") == "true":
            code = "DeleteMarker"
        version_id = self.headers.get("x-amz-version-id", "")
        return RemoteError(self.status, code, fields.get("Message", ""), version_id)


class Reply(NamedTuple):
    """A successful response. Header names are in lower case."""

    headers: dict[str, str]
    body: bytes

    def document(self, *roots: str) -> Element:
        """Parse the body as an XML document with one of these root elements. Raises ValueError."""
        for root in roots:
            with contextlib.suppress(S3Error):  # reported below
                return parse_xml(self.body.strip(), root)
        raise ValueError(f"the server's response is not a valid {roots[0]} document")

    def result(self, *roots: str) -> Element:
        """Like `document`, for the result of an operation on a single key."""
        return self._replace(body=without_echoed_key(self.body)).document(*roots)


def retry_after_seconds(status: int, headers: Mapping[str, str]) -> float:
    """Return how long a temporary error asks us to wait, up to a limit."""
    if status not in TEMPORARY_STATUSES:
        return 0.0
    text = headers.get("retry-after", "").strip()
    if text.isdecimal():
        seconds = float(text)
    else:
        server_time = parse_http_date(headers.get("date", "")) or time.time()
        seconds = (parse_http_date(text) or 0) - server_time
    return max(min(seconds, MAX_RETRY_AFTER_SECONDS), 0.0)


def error_fields(body: bytes) -> dict[str, str]:
    """Return the elements of an S3 error document, or {} if the body is something else."""
    try:
        tree = parse_xml(without_echoed_key(body).strip(), "Error")
        return {node.tag: node.text or "" for node in tree}
    except S3Error:
        return {}


def parse_etag(text: str) -> str:
    """Return an ETag without its quotes. Alibaba OSS writes MD5s in upper case."""
    etag = text.removeprefix("W/").strip('"')
    return etag.lower() if re.fullmatch(r"[0-9A-F]{32}(-\d+)?", etag) else etag


def object_info(key: str, headers: dict[str, str]) -> ObjectInfo:
    """Return what the response to HeadObject says about an object."""
    modified = parse_http_date(headers.get("last-modified", ""))
    if modified is None:
        raise ValueError("the server's response has no valid Last-Modified header")
    etag = parse_etag(headers.get("etag", ""))
    size = int(headers.get("content-length", 0))
    if key.endswith("/") and not size and len(etag) > len(EMPTY_MD5):
        etag = EMPTY_MD5  # MinIO leaves the ETag of a folder marker encrypted, except in listings
    return ObjectInfo(key, size, etag, modified, headers)


def parse_date(text: str) -> float:
    """Parse the date in a listing, such as 2026-01-31T12:00:00.123Z. Raises ValueError."""
    return parse_iso_date(text, UTC)


def page_text(page: Element, node: Element, name: str) -> str:
    """Return a key from a listing. Some servers ignore the request to encode keys."""
    text = node.findtext(name, "")
    return unquote_plus(text) if page.findtext("EncodingType") == "url" else text


def parse_page(page: Element) -> list[Version]:
    """Return the objects or versions on a page, sorted by key and then newest first."""
    found = []
    for node in page:
        if node.tag in ENTRIES:
            key = page_text(page, node, "Key")
            size = int(node.findtext("Size") or 0)
            etag = parse_etag(node.findtext("ETag", ""))
            generation = node.findtext("Generation") if node.tag == "Version" else None
            version = Version(
                key,
                ObjectInfo(key, size, etag, parse_date(node.findtext("LastModified", ""))),
                id=node.findtext("VersionId", GENERATION + generation if generation else ""),
                is_latest=node.findtext("IsLatest") != "false",
                is_marker=node.tag == "DeleteMarker",
            )
            found.append(version)
            if deleted := node.findtext("DeletedTime"):  # Google has no delete markers
                found[-1] = version._replace(is_latest=False, since=parse_date(deleted))
    # Some servers list delete markers apart from versions, so only the dates give their order.
    runs = sum(1 for _ in itertools.groupby(found, lambda version: version.is_marker))
    if runs == 2 or page.find("Version/Generation") is not None:  # Google begins with the oldest
        found.sort(key=lambda version: -version.info.modified)
    return sorted(found, key=lambda version: (version.key, not version.is_latest))


def version_query(version: str) -> dict[str, str]:
    """Return the query that selects a version, or the current object if `version` is empty."""
    if version.startswith(GENERATION):
        return {"generation": version.removeprefix(GENERATION)}
    return {"versionId": version} if version else {}
