"""Values for the members of S3's operations, and calls that are generated from them.

A member that no table here names gets the values of its enumeration or its type."""

import base64
import functools
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from botocore.model import Shape

from support.checksums import CHECKSUMS, checksum, md5_base64, md5_hex
from tools.tests.lone.calls import ROUTED, Call, input_of, members, ways_of

BODY = b"0123456789"
ETAG = f'"{md5_hex(BODY)}"'
OTHER_ETAG = f'"{md5_hex(b"other")}"'
PAST, FUTURE = "2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z"
SSE_KEY = b"k" * 32
# Each call finds these objects, and an upload to KEY that has two parts. See Side.prepare().
BUCKET, EMPTY_BUCKET = "photos", "empty"
KEY, SOURCE, IN_PARTS = "a", "dir/source", "dir/in parts"
UPLOAD = "the upload"
NEW_BUCKET = "missing"

BY_TYPE: dict[str, Sequence[Any]] = {
    "blob": (BODY, b"", b"other"),
    "boolean": (True, False),
    "integer": (1, 0, 2, -1, 10001),
    "long": (len(BODY), 0, 2 * len(BODY)),
    "map": ({"color": "red"}, {"a": "=?UTF-8?B?w6k=?=", "B": ""}, {"large": "x" * 9000}),
    "string": ("text", ""),
    "timestamp": (PAST, FUTURE),
}
# The end of a member's path -> its values. The first match counts.
BY_NAME: dict[str, Sequence[Any]] = {
    "Bucket": (BUCKET, EMPTY_BUCKET, NEW_BUCKET, "Bad_Name"),
    "CopySource": (
        "photos/dir/source", "/photos/dir/in%20parts", "photos/a", "photos/missing", "missing/a",
        "photos/dir/source?versionId=null", "photos/dir/source?versionId=1", "photos",
    ),
    "CopySourceRange": ("bytes=2-5", "bytes=5-99", "2-5"),
    "ContentEncoding": ("gzip", "aws-chunked"),
    "ContentLength": (len(BODY),),  # with any other length, the server would wait or read on
    "ContentMD5": (md5_base64(BODY), md5_base64(b"other"), "text"),
    "ContentType": ("text/html", ""),
    "CustomerAlgorithm": ("AES256",),
    "CustomerKey": (base64.b64encode(SSE_KEY).decode(),),
    "CustomerKeyMD5": (md5_base64(SSE_KEY),),
    "Delimiter": ("/", "r", ""),
    "ETag": (ETAG, OTHER_ETAG),
    "Key": (KEY, SOURCE, IN_PARTS, "a/b", "dir/", "é +%&", "x//y", "dir/../a", "k" * 1025),
    "LocationConstraint": ("eu-west-1", "EU", "us-east-1", "not a region"),
    "Match": (ETAG, OTHER_ETAG, "*"),
    "Owner": ("123456789012", "text"),
    "Prefix": ("dir/", "a", "p", ""),
    "Range": ("bytes=2-5", "bytes=-3", "bytes=8-", "bytes=99-", "bytes=0-1,4-5"),
    "Tagging": ("color=red", ""),
    "UploadId": (UPLOAD, "missing"),
    "UploadIdMarker": (UPLOAD, "missing"),
    "PartNumberMarker": BY_TYPE["integer"],
    "Marker": (KEY, "dir/", "z"),
    "StartAfter": (KEY, "dir/", "z"),
    "VersionId": ("null", "0" * 24, ""),
    "WebsiteRedirectLocation": ("/other", "text"),
    "ChecksumMD5": (md5_base64(BODY), md5_base64(b"other")),
    **{f"Checksum{name}": (checksum(name, BODY), checksum(name, b"other")) for name in CHECKSUMS},
}  # fmt: skip
GRANTS = ('uri="http://acs.amazonaws.com/groups/global/AllUsers"', 'id="someone"')
# What a call needs to succeed, besides the first value of each required member.
USUAL: dict[str, dict[str, Any]] = {
    "CompleteMultipartUpload": {
        "MultipartUpload.Parts.PartNumber": (1, 2),
        "MultipartUpload.Parts.ETag": (ETAG, ETAG),
    },
    "CreateBucket": {"Bucket": NEW_BUCKET},
    "DeleteBucket": {"Bucket": EMPTY_BUCKET},
    "DeleteObjects": {"Delete.Objects.Key": (KEY, "missing")},
    "PutObject": {"Body": BODY},
    "UploadPart": {"Body": BODY},
}
# Headers that clients send although the model lacks them.
OTHER_HEADERS = [
    {"content-range": "bytes 0-9/20"},
    {"if-range": OTHER_ETAG, "range": "bytes=2-5"},
    {"x-amz-meta-snowball-auto-extract": "true"},
    {"x-amz-security-token": "text"},
    {"x-minio-force-delete": "true"},
]


def values_of(path: str, shape: Shape) -> Sequence[Any]:
    if path.startswith("Grant"):
        return GRANTS
    for end, values in BY_NAME.items():
        if path.endswith(end):
            return values
    if choices := getattr(shape, "enum", None):
        return (*choices, "text")
    return BY_TYPE[shape.type_name]


def usual_values(operation: str) -> dict[str, Any]:
    """Return the values of the simplest call."""
    shape = input_of(operation)
    required = {
        path: values_of(path, member)[0]
        for path, member in members(shape)
        if path in shape.required_members
    }
    return required | USUAL.get(operation, {})


def usual_call(operation: str, way: str = "signed", **values: Any) -> Call:
    return Call(operation, usual_values(operation) | values, way)


@functools.cache
def variations(operation: str) -> dict[str, Sequence[Any]]:
    """Return each member of an operation, with its values."""
    return {path: values_of(path, shape) for path, shape in members(input_of(operation))}


def continuing(operation: str, upload: Mapping[str, Any]) -> Call:
    """Return a call for an open upload, with those of its values that the operation takes."""
    return usual_call(operation, **{k: v for k, v in upload.items() if k in variations(operation)})


def calls_with_each_value(operation: str, way: str) -> Iterator[Call]:
    """Yield the simplest call, and the calls that differ from it in one member."""
    yield usual_call(operation, way)
    for path, values in variations(operation).items():
        for value in values:
            yield usual_call(operation, way, **{path: value})


def calls_with_each_member(operation: str) -> Iterator[Call]:
    """Yield a signed call with the first value of each member."""
    for path, values in variations(operation).items():
        yield usual_call(operation, **{path: values[0]})


@functools.cache
def stray_headers() -> list[dict[str, str]]:
    """Return OTHER_HEADERS, and the header of each member of any routed operation."""
    found = {}
    for operation in ROUTED:
        before = usual_call(operation).message({}).headers
        for path, values in variations(operation).items():
            after = usual_call(operation, **{path: values[0]}).message({}).headers
            found |= {name: after[name] for name in after.keys() - before.keys()}
    del found["content-length"]
    return [*OTHER_HEADERS, *({name: found[name]} for name in sorted(found))]


def calls_with_stray_headers(operation: str) -> Iterator[Call]:
    """Yield calls with the headers of other operations, as If-Match in CreateMultipartUpload."""
    for headers in stray_headers():
        yield Call(operation, usual_values(operation), headers=headers)


def random_call(rng: random.Random, uploads: Mapping[str, Mapping[str, Any]]) -> Call:
    """Return a call with several members. `uploads` has the values that name each open upload."""
    weights = [len(variations(operation)) for operation in ROUTED]
    [operation] = rng.choices(ROUTED, weights)
    choices = variations(operation)
    values = usual_values(operation)
    if "Key" in values:
        values["Key"] = rng.choice(choices["Key"][:5])
    if "UploadId" in values and uploads:
        values |= continuing(operation, uploads[rng.choice(sorted(uploads))]).values
    for path in rng.choices(sorted(choices), k=rng.randrange(5)):
        values[path] = rng.choice(choices[path][: rng.choice((2, 99))])
    if values.get("Body", BODY) != BODY:
        values.pop("ContentLength", None)
    return Call(operation, values, rng.choice(["signed", rng.choice(ways_of(operation))]))
