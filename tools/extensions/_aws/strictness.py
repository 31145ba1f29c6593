"""Requests that a test server treats as Amazon S3 does, and other servers more leniently.

tools/server/features/amazon_in_tests.py has the checks that need no extension.
"""

import collections
import re
from dataclasses import replace

from zs3 import (
    COPY,
    REGION,
    Operation,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    find_bucket,
    invalid,
    mismatch,
    parse_xml,
    string_to_sign_v2,
    when,
)

from ...server.features.public_access import OWNERSHIP_HEADER, OWNERSHIPS
from .common import is_test_server, on_test_servers, peek_body

BYPASS = "x-amz-bypass-governance-retention"
SIGNED_HEADERS = ("content-md5", "content-type")  # besides x-amz-*, in Signature Version 2

# --- Signatures ---


@when(lambda t: is_test_server(t) and "Signature" in t.parameters)
def require_signed_headers(service: Service, request: Request) -> None:
    """Raise SignatureDoesNotMatch unless a Version 2 URL is used with the headers that it signed.

    SDKs copy Content-Type and Content-MD5 into the URL, but S3 reads only the request's headers.
    """
    query = request.query
    for parameter, value in query.items():
        name = parameter.lower()
        sent = request.header(name).encode("latin-1")
        if name in SIGNED_HEADERS and sent != value.strip().encode():
            as_sent = replace(request, headers=dict.fromkeys(SIGNED_HEADERS, "") | request.headers)
            text = string_to_sign_v2(
                as_sent, request.path, request.raw_query, query.get("Expires", "")
            )
            hint = f"This URL was signed with the header {name}: {value}, so you must send it."
            raise mismatch(query.get("AWSAccessKeyId", ""), text, query["Signature"], Hint=hint)


@when(is_test_server)
def check_request(service: Service, request: Request) -> None:
    """Reject the pseudo-region aws-global in a signature, and an empty encoding-type."""
    if request.auth and request.auth.region == "aws-global":
        raise S3Error(
            "AuthorizationHeaderMalformed",
            "The authorization header is malformed; the region 'aws-global' is wrong; expecting"
            f" '{REGION}'",
            Region=REGION,
        )
    encoding = request.query.get("encoding-type", "url")
    if encoding != "url" and request.operation.startswith("List"):
        raise invalid("encoding-type", encoding, "Invalid Encoding Method specified in Request")


# --- Objects ---


@when(lambda t: is_test_server(t) and COPY in t.headers)
def accept_url_as_source(service: Service, request: Request) -> None:
    """Reduce a copy source that is a path-style URL of this server to its path."""
    host = re.escape(request.header("host"))
    request.headers[COPY] = re.sub(f"^https?://{host}/", "/", request.headers[COPY])


@on_test_servers
def delete_objects(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap DeleteObjects to reject bypassing retention in a bucket without Object Lock."""
    settings = store.stat_bucket(request.bucket).settings
    if BYPASS in request.headers and "object-lock" not in settings:
        raise invalid(BYPASS, None, f"{BYPASS} is only applicable to Object Lock enabled buckets.")
    return operation(store, request)


# --- Tags and buckets ---


def count_tags(body: bytes, root: str) -> int:
    """Return the number of tags in a document. Raises MalformedXML for an incomplete tag."""
    tags = list(parse_xml(body, root).iter("Tag")) if body.strip() else []
    if any(tag.find("Key") is None or tag.find("Value") is None for tag in tags):
        raise S3Error("MalformedXML", "Each Tag needs a Key and a Value.")
    keys = [tag.findtext("Key") for tag in tags]
    if len(set(keys)) < len(keys):
        repeated = collections.Counter(keys).most_common(1)[0][0]
        raise S3Error(
            "InvalidTag", "Cannot provide multiple Tags with the same key", TagKey=repeated
        )
    return len(tags)


@on_test_servers
def put_tagging(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap PutBucketTagging and PutObjectTagging to require a key and a value in each tag."""
    count_tags(peek_body(request), "Tagging")
    return operation(store, request)


@on_test_servers
def create_bucket(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap CreateBucket to check its ownership and tags. With tags, it cannot be repeated."""
    ownership = request.headers.get(OWNERSHIP_HEADER)
    if ownership not in (None, *OWNERSHIPS):
        raise invalid(OWNERSHIP_HEADER, None, f"Invalid {OWNERSHIP_HEADER} header: {ownership}")
    has_tags = count_tags(peek_body(request), "CreateBucketConfiguration") > 0
    if has_tags and find_bucket(store, request.bucket):
        raise S3Error("BucketAlreadyOwnedByYou", BucketName=request.bucket)
    return operation(store, request)
