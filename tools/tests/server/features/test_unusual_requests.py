"""Responses to unusual requests, as recorded from S3."""

import contextlib
from datetime import UTC

import pytest

from support.client import Client
from support.signatures import presign_v2
from zs3_tools.server.dates import parse_iso_date

EMPTY = '"d41d8cd98f00b204e9800998ecf8427e"'


def test_head_bucket_has_a_content_type(disk: Client) -> None:
    headers = disk.on_bucket("HEAD").ok().headers
    assert headers["content-type"] == "application/xml"


def test_part_1_or_a_range_of_an_empty_object_has_the_status_200(disk: Client) -> None:
    """Content-Range, which a 206 must have, cannot express an empty range."""
    disk.put("k").ok()
    for method in ("GET", "HEAD"):
        for query, headers in (("partNumber=1", {}), ("", {"range": "bytes=-5"})):
            answer = disk.on_key(method, "k", query, headers=headers)
            assert (answer.status, answer.body, answer.etag) == (200, b"", EMPTY)
            assert answer.headers["content-length"] == "0"
            assert "content-range" not in answer.headers
    assert disk.get("k", "partNumber=2").error == "InvalidPartNumber"


@pytest.mark.parametrize("value", ["文", "a\r\nset-cookie: b", "a\x00b", "\x7f", "🪣"])
def test_a_response_parameter_beyond_ISO_8859_1_is_InvalidArgument(
    disk: Client, value: str
) -> None:
    disk.put("k", b"x").ok()
    answer = disk.get("k", {"response-content-disposition": value})
    assert answer.error == "InvalidArgument"
    assert answer.text("Message") == "Header value cannot be represented using ISO-8859-1."
    assert answer.text("ArgumentName") == "response-content-disposition"
    assert disk.get("k", {"response-content-language": "é"}).headers["content-language"] == "é"


@pytest.mark.parametrize("query", [
    "list-type=2&marker=a", "list-type=2&marker=", "start-after=a", "continuation-token=",
])  # fmt: skip
def test_a_parameter_of_the_other_version_of_ListObjects_is_InvalidArgument(
    disk: Client, query: str
) -> None:
    answer = disk.on_bucket("GET", query)
    assert answer.error == "InvalidArgument" and "list-type=2" in (answer.text("Message") or "")
    assert (answer.text("ArgumentName") or "") in query
    disk.request("GET", "/", "continuation-token=").ok()  # of ListBuckets


@pytest.mark.parametrize("key", [">>>", "???"])  # their tokens end in "-" and "_"
def test_a_continuation_token_is_valid_only_in_url_safe_base64(disk: Client, key: str) -> None:
    for each in (key, "last"):
        disk.put(each).ok()
    token = disk.list(max_keys=1).text("NextContinuationToken") or ""
    assert disk.list(continuation_token=token).texts("Contents/Key") == ["last"]
    query = {"list-type": 2, "continuation-token": token.replace("-", "+").replace("_", "/")}
    assert disk.on_bucket("GET", query).error == "InvalidArgument"


def test_create_bucket_again_with_another_location_is_BucketAlreadyOwnedByYou(disk: Client) -> None:
    location = "<LocationConstraint>eu-west-1</LocationConstraint>"
    document = f"<CreateBucketConfiguration>{location}</CreateBucketConfiguration>".encode()
    disk.on_bucket("PUT").ok()
    assert disk.on_bucket("PUT", "", document).error == "BucketAlreadyOwnedByYou"
    assert disk.on_bucket("GET", "location").ok().xml.text is None  # us-east-1


def test_an_unknown_response_parameter_is_InvalidArgument(disk: Client) -> None:
    """Otherwise, a misspelt one would have no effect."""
    disk.put("k", b"x").ok()
    for method in ("GET", "HEAD"):
        answer = disk.on_key(method, "k", {"response-content-dispositon": "attachment"})
        assert answer.status == 400
    assert disk.get("k", {"response-x": "a"}).error == "InvalidArgument"


@pytest.mark.parametrize("setting", ["cors", "lifecycle", "tagging", "versioning", "website"])
def test_a_configuration_without_a_body_is_MissingRequestBodyError(
    disk: Client, setting: str
) -> None:
    answer = disk.on_bucket("PUT", setting)
    assert answer.error == "MissingRequestBodyError"
    assert answer.text("Message") == "Request Body is empty"
    assert disk.on_bucket("PUT", setting, b"x").error == "MalformedXML"


def test_a_presigned_v2_url_ignores_unsigned_headers_in_its_query(disk: Client) -> None:
    """aws-sdk 2 for JavaScript writes all parameters into the URL, and S3 ignores these."""
    path = f"/{disk.bucket}/k"
    disk.unsigned(
        "PUT",
        presign_v2("PUT", path) + "&Cache-Control=max-age%3D60"
        "&Content-Disposition=attachment&Content-Encoding=gzip",
        body=b"0123456789",
    ).ok()
    headers = disk.head("k").ok().headers
    assert {"cache-control", "content-disposition", "content-encoding"}.isdisjoint(headers)
    assert disk.unsigned("GET", presign_v2("GET", path) + "&Range=bytes%3D1-1").ok().status == 200


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("1970-01-02T00:00:00Z", 86400),
        ("1970-01-02T00:00:00.5Z", 86400.5),
        ("1970-01-02T01:00:00.250000000+01:00", 86400.25),
        ("1970-01-01T23:00:00-0100", 86400),
        ("1970-01-02T00:00:00", None),
        ("1970-01-02", None),
        ("1970-01-02T00:00:00.1.2Z", None),
        ("", None),
    ],
)
def test_an_iso_date_needs_a_time_zone(text, seconds):
    with contextlib.nullcontext() if seconds else pytest.raises(ValueError):
        assert parse_iso_date(text) == seconds


@pytest.mark.parametrize("text", ["1970-01-02", "1970-01-02Z", "1970-01-02T00:00:00"])
def test_a_date_in_a_policy_is_in_utc_by_default(text):
    assert parse_iso_date(text, UTC) == 86400
