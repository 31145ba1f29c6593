"""The response fields in which a test server follows Amazon S3, and other servers do not.

Code that reads a field that Amazon S3 no longer returns should fail in its tests. Other servers
keep such fields, because their clients may rely on them.
"""

import base64
import contextlib
import quopri
import re

from zs3 import (
    REGION,
    ObjectInfo,
    Operation,
    Request,
    Response,
    Service,
    Store,
    bucket_region,
    header_text,
    host_bucket,
    when,
)

from ...server.policy.statements import ARN
from .common import edit_document, is_test_server, on_test_servers

BUCKET_ARN = "x-amz-bucket-arn"
# The operations that return an owner or a grantee.
WITH_OWNERS = (
    "GetBucketAcl", "GetObjectAcl", "ListBuckets", "ListMultipartUploads", "ListObjectVersions",
    "ListObjects", "ListObjectsV2", "ListParts",
)  # fmt: skip
ENCODED_WORD = re.compile(r"=\?UTF-8\?([BQ])\?([^?]*)\?=", re.IGNORECASE)  # RFC 2047

# --- Buckets and listings ---


@on_test_servers
def remove_display_names(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap an operation in WITH_OWNERS. Only the initiator of an upload still has a name."""
    pattern = "<DisplayName>[^<]*</DisplayName>(?!</Initiator>)"
    return edit_document(operation(store, request), pattern, "")


@on_test_servers
def list_buckets(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap ListBuckets to add each bucket's ARN."""
    pattern = "(<Name>([^<]*)</Name>.*?)(?=</Bucket>)"
    return edit_document(operation(store, request), pattern, rf"\1<BucketArn>{ARN}\2</BucketArn>")


@on_test_servers
def head_bucket(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap HeadBucket to add the bucket's ARN."""
    response = operation(store, request)
    response.headers[BUCKET_ARN] = ARN + request.bucket
    return response


def virtual_host_url(request: Request) -> str:
    """Return the URL of a request's bucket in virtual-hosted style."""
    port = re.search(":[0-9]+$|$", request.header("host"))
    assert port
    return f"http://{request.bucket}.{request.settings.domain or 'localhost'}{port[0]}/"


@on_test_servers
def create_bucket(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap CreateBucket to add the ARN. Outside of us-east-1, the location is a URL."""
    response = operation(store, request)
    response.headers[BUCKET_ARN] = ARN + request.bucket
    if bucket_region(store.stat_bucket(request.bucket)) != REGION:
        response.headers["Location"] = virtual_host_url(request)
    return response


@on_test_servers
def get_location(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap GetBucketLocation to write us-east-1 as an empty element."""
    return edit_document(operation(store, request), '"></LocationConstraint>', '"/>')


@on_test_servers
def list_uploads(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap ListMultipartUploads so that a common prefix on the last page is not a marker."""
    pattern = (
        "(?s)(?<=<NextKeyMarker>)[^<]+"
        "(?=</NextKeyMarker><NextUploadIdMarker></.*<IsTruncated>false<)"
    )
    return edit_document(operation(store, request), pattern, "")


# --- Objects ---


@on_test_servers
def post_object(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap PostObject to return a virtual-hosted-style location, if the server has a domain."""
    response = operation(store, request)
    if not request.settings.domain or host_bucket(request) or response.status == 303:
        return response
    path_style = f"https?://[^/]+/{re.escape(request.bucket)}/"
    url = virtual_host_url(request)
    response.headers["Location"] = re.sub(f"^{path_style}", url, response.headers["Location"])
    return edit_document(response, f"(?<=<Location>){path_style}", url)


def decode_word(word: re.Match[str]) -> str:
    """Return the text of an encoded word, or the word itself if it is invalid."""
    with contextlib.suppress(ValueError):  # not base64, or not UTF-8
        if word[1].upper() == "B":
            return base64.b64decode(word[2], validate=True).decode()
        return quopri.decodestring(word[2].encode(), header=True).decode()
    return word[0]


def encode_word(text: str) -> str:
    """Return text as a header value: as it is, in the Q encoding, or in base64 if it is binary."""
    if re.fullmatch("[\t -~]*", text):
        return text
    if re.search("[\x00-\x1f\x7f\ufffd]", text):
        return f"=?UTF-8?B?{base64.b64encode(text.encode()).decode()}?="
    escaped = re.sub(rb"[^ -~]|[=?_]", lambda byte: b"=%02X" % ord(byte[0]), text.encode())
    return f"=?UTF-8?Q?{escaped.decode().replace(' ', '_')}?="


@when(is_test_server)
def show_metadata(request: Request, info: ObjectInfo, headers: dict[str, str]) -> None:
    """Decode the encoded words in user metadata, and encode the values again as S3 does."""
    for name, value in info.headers.items():
        if name.startswith("x-amz-meta-"):
            joined = re.sub(r"(?<=\?=)\s+(?==\?)", "", header_text(value))  # RFC 2047, 6.2
            headers[name] = encode_word(ENCODED_WORD.sub(decode_word, joined))


# --- CORS ---


@when(is_test_server)
def show_cors(service: Service, request: Request, response: Response) -> None:
    """Send Vary only if a CORS rule matched, and a space between the allowed headers."""
    if request.cors_rule is None:
        response.headers.pop("Vary", None)
    elif allowed := response.headers.get("Access-Control-Allow-Headers"):
        response.headers["Access-Control-Allow-Headers"] = re.sub(", *", ", ", allowed)
