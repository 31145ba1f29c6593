"""Tell the responses of an S3 server from the responses of a portal or a proxy.

A login page has the status 200, and a proxy without its server responds with 404. So a success or
an absence counts only with evidence that an S3 server gave it. No header can be required: Garage
and Cloudflare R2 send few. RemoteServer asks again if a response has no evidence either way."""

import enum
import re
from collections.abc import Hashable

from .remote_addresses import Call
from .remote_responses import Received

S3_HEADERS = {
    "x-amz-bucket-region",
    "x-amz-delete-marker",
    "x-amz-id-2",
    "x-amz-request-id",
    "x-amz-version-id",
    "x-amzn-requestid",  # from moto
}
S3_ETAG = re.compile(r'"?[0-9a-fA-F]{32}(-\d+)?"?')  # also with SSE-KMS; not nginx's or Apache's
# XML whose root element is in CamelCase, unlike <html> and <HTML>
DOCUMENT = re.compile(rb"(?:\xef\xbb\xbf)?\s*(?:<\?[^>]*>\s*)*<(?:\w+:)?(?P<root>[A-Z]+[a-z]\w*)")
S3_ROOT = re.compile(rb"Error|LocationConstraint|Tagging|\w+(Configuration|Result)")


class Proof(enum.Enum):
    """What a response shows about its sender."""

    S3 = enum.auto()
    NOT_S3 = enum.auto()
    NONE = enum.auto()  # such as Garage's 204, or a proxy's own page for its server's 404


def proof_in(call: Call, response: Received) -> Proof:
    """Return what the response to a request shows about its sender."""
    headers = response.headers
    is_success = response.status < 300
    has_s3_header = not S3_HEADERS.isdisjoint(headers)
    if document := DOCUMENT.match(response.body):
        if has_s3_header or S3_ROOT.fullmatch(document["root"]):
            return Proof.S3
    elif response.body.strip() and not (is_success and may_return_any_text(call)):
        if not is_success:
            return Proof.NONE
        # With an ETag, it is an object: a page that the proxy has fetched from a bucket.
        return Proof.S3 if has_s3_header and "etag" not in headers else Proof.NOT_S3
    if has_s3_header or (is_success and S3_ETAG.fullmatch(headers.get("etag", ""))):
        return Proof.S3
    if call.method == "HEAD" and not is_success and "/xml" in headers.get("content-type", ""):
        return Proof.S3  # the head of an error document
    if is_success and is_upload(call) and "etag" not in headers:
        return Proof.NOT_S3
    return Proof.NONE


def may_return_any_text(call: Call) -> bool:
    """Return whether a request can get an object or a bucket policy, instead of XML."""
    return call.method == "GET" and bool(call.key or "policy" in call.query)


def is_upload(call: Call) -> bool:
    """Return whether a request is PutObject or UploadPart, which return an ETag."""
    is_to_object = bool(call.key) and call.query.keys() <= {"partNumber", "uploadId"}
    return call.method == "PUT" and is_to_object


def shape_of(call: Call, response: Received) -> Hashable:
    """Return what two responses without proof have in common if they have the same sender."""
    headers = response.headers
    names = frozenset(name for name in headers if not name.startswith("x-amz-meta-"))
    return call.method, response.status, headers.get("server"), headers.get("content-type"), names
