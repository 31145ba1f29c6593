"""Bucket configurations, and requests that zs3 does not support."""

import json
import random
import re

import pytest

from support.checksums import md5_base64
from support.client import Answer, Client, read_exactly, signed_get, unchanged
from support.marks import bare, full_server, one_store, quick_on_cluster
from support.samples import EVERY_ATTRIBUTE, MISSING_KEY, OTHER, STRANGER
from support.signatures import READER, WRITER, key_path, percent, presign

BUCKET_PROBES = {  # Sub-resource -> root element of the response, or error code
    "location": "LocationConstraint", "versioning": "VersioningConfiguration",
    "acl": "AccessControlPolicy",
    "policy": "NoSuchBucketPolicy", "cors": "NoSuchCORSConfiguration",
    "lifecycle": "NoSuchLifecycleConfiguration",
    "tagging": "NoSuchTagSet", "encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "object-lock": "ObjectLockConfigurationNotFoundError",
}  # fmt: skip


@pytest.mark.parametrize("name", BUCKET_PROBES)
@one_store
def test_reading_a_missing_configuration_of_a_bucket_has_the_response_of_s3(
    s3: Client, name: str
) -> None:
    s3.put("k", b"x").ok()
    answer = s3.on_bucket("GET", name)
    expected = BUCKET_PROBES[name]
    if answer.status == 200:
        assert answer.xml.tag == expected
        assert s3.on_bucket("GET", name, bucket="no-such-bucket").error == "NoSuchBucket"
    else:
        assert answer.error == expected


def test_a_new_bucket_has_no_versioning_and_the_acl_of_its_owner(s3: Client) -> None:
    s3.put("k", b"x").ok()
    assert list(s3.on_bucket("GET", "versioning").ok().xml) == []
    for answer in (s3.on_bucket("GET", "acl").ok(), s3.on_key("GET", "k", "acl").ok()):
        assert answer.text("Owner/ID") == answer.text("AccessControlList/Grant/Grantee/ID")
        assert answer.text("AccessControlList/Grant/Permission") == "FULL_CONTROL"
    assert s3.on_key("GET", MISSING_KEY, "acl").error == "NoSuchKey"


OBJECT_PROBES = ["tagging", "legal-hold", "retention", "torrent"]


@pytest.mark.parametrize("name", OBJECT_PROBES)
@full_server
def test_reading_a_missing_configuration_of_an_object_never_returns_its_body(
    s3: Client, name: str
) -> None:
    s3.put("k", b"the body").ok()
    answer = s3.on_key("GET", "k", name)
    assert b"the body" not in answer.body
    if answer.status == 200:
        assert answer.xml.tag == "Tagging" and name == "tagging"
    elif name == "torrent":
        assert answer.error == "NotImplemented"
    else:
        assert answer.error == "InvalidRequest"
        assert answer.text("Message") == "Bucket is missing Object Lock Configuration"


# Configurations that DELETE removes. (S3 API reference, DeleteBucketCors and others)
UNSET_SETTINGS = [
    "cors", "encryption", "lifecycle", "policy", "publicAccessBlock",
    "replication", "tagging", "website",
]  # fmt: skip


@one_store
@pytest.mark.parametrize("name", UNSET_SETTINGS)
@full_server
def test_deleting_a_missing_configuration_succeeds_and_changes_nothing(
    s3: Client, name: str
) -> None:
    s3.put("k", b"old").ok()
    before = shorthand(s3, s3.on_bucket("GET", name))
    for _ in range(2):
        assert s3.on_bucket("DELETE", name).ok().status == 204
    assert shorthand(s3, s3.on_bucket("GET", name)) == before
    assert unchanged(s3, "k", b"old")
    assert s3.on_bucket("DELETE", name, bucket="no-such-bucket").error == "NoSuchBucket"
    assert s3.using(WRITER).on_bucket("DELETE", name).error == "AccessDenied"


@pytest.mark.parametrize("name", ["analytics", "intelligent-tiering", "inventory", "metrics"])
@full_server
def test_a_configuration_with_an_id_is_NoSuchConfiguration(s3: Client, name: str) -> None:
    assert s3.on_bucket("GET", name).ok().text("IsTruncated") == "false"
    for method in ("GET", "DELETE"):
        assert s3.on_bucket(method, {name: "", "id": "x"}).error == "NoSuchConfiguration"
    assert s3.on_bucket("PUT", {name: "", "id": "x"}, b"<x/>").error == "NotImplemented"
    assert s3.on_bucket("GET", name, bucket="no-such-bucket").error == "NoSuchBucket"


@full_server
def test_deleting_the_tags_of_an_object_that_has_none_succeeds(s3: Client) -> None:
    s3.put("k", b"old").ok()
    assert s3.on_key("DELETE", "k", "tagging").ok().status == 204
    assert unchanged(s3, "k", b"old")
    assert s3.on_key("DELETE", MISSING_KEY, "tagging").error == "NoSuchKey"
    assert s3.using(READER).on_key("DELETE", "k", "tagging").error == "AccessDenied"


SUB_RESOURCES = [
    "accelerate", "analytics", "encryption", "intelligent-tiering", "inventory",
    "logging",
    "metrics", "notification", "object-lock", "policyStatus",
    "replication", "requestPayment", "legal-hold", "retention",
    "restore", "select",
    "torrent", "versions", "versionId=3", "metadataTable", "session", "renameObject", "append",
    "something-new",
]  # fmt: skip


@pytest.mark.parametrize("name", SUB_RESOURCES)
@one_store
@full_server
def test_a_write_to_an_unknown_sub_resource_changes_nothing(s3: Client, name: str) -> None:
    s3.put("k", b"old", x_amz_meta_a="1").ok()
    answers = [
        s3.on_key("PUT", "k", name, b"<Tagging/>"), s3.on_key("PUT", "new", name, b"x"),
        s3.on_key("POST", "k", name, b"x"),
        s3.on_bucket("PUT", name, b"<x/>"), s3.on_bucket("POST", name, b"x"),
        s3.on_bucket("PUT", name, b"<x/>", bucket="new-bucket-here"),
        s3.on_key("PUT", "k", name, headers={"x-amz-copy-source": f"{s3.bucket}/k"}),
    ]  # fmt: skip
    if name not in UNSET_SETTINGS:
        answers += [s3.on_key("DELETE", "k", name), s3.on_bucket("DELETE", name)]
    refused = [
        "InvalidArgument" if "versionId" in name else "NotImplemented",
        "MethodNotAllowed",
        "NoSuchBucket",
        "NoSuchConfiguration",
        "MalformedXML",
    ]
    for answer in answers:
        assert answer.error in refused
    assert unchanged(s3, "k", b"old") and s3.head("k").headers["x-amz-meta-a"] == "1"
    assert s3.on_bucket("HEAD", bucket="new-bucket-here").status == 404


@pytest.mark.parametrize("name", SUB_RESOURCES)
@one_store
def test_a_read_of_an_unknown_sub_resource_is_never_the_plain_operation(
    s3: Client, name: str
) -> None:
    s3.put("k", b"the body").ok()
    got = s3.on_key("GET", "k", name)
    assert b"the body" not in got.body
    listed = s3.on_bucket("GET", name)
    assert b"<ListBucketResult" not in listed.body
    for answer in (got, listed):
        if answer.status != 200:
            assert answer.error


@full_server
def test_the_one_version_of_an_object_is_null(s3: Client) -> None:
    s3.put("k", b"x").ok()
    assert s3.get("k", {"versionId": "null"}).ok().body == b"x"
    assert s3.get("k", {"versionId": ""}).error == "InvalidArgument"
    s3.copy("k", "copy").ok()
    assert s3.on_key("DELETE", "copy", {"versionId": "null"}).ok().status == 204
    assert unchanged(s3, "k", b"x")


@pytest.mark.parametrize("version", ["another", "3HL4kqtJvjVBH40Nrjfkd", "NULL"])
@full_server
def test_an_unknown_version_is_InvalidArgument(s3: Client, version: str) -> None:
    """Clients would understand a 404 as a missing object."""
    s3.put("k", b"x").ok()
    query = {"versionId": version}
    copy = {"x-amz-copy-source": f"{s3.bucket}/k?versionId={version}"}
    part = {"partNumber": 1, "uploadId": s3.create_upload("k")}
    for answer in (
        s3.get("k", query), s3.on_key("DELETE", "k", query),
        s3.on_key("GET", "k", query | {"tagging": ""}), s3.on_key("GET", "k", query | {"acl": ""}),
        s3.on_key("GET", "k", query | {"attributes": ""}, headers=EVERY_ATTRIBUTE),
        s3.on_key("PUT", "l", headers=copy), s3.on_key("PUT", "k", part, headers=copy),
    ):  # fmt: skip
        assert answer.error == "InvalidArgument"
        assert answer.text("Message") == "Invalid version id specified"
        assert answer.text("ArgumentValue") == version
    assert s3.head("k", query).status == 400
    assert unchanged(s3, "k", b"x")


@quick_on_cluster
def test_parameters_that_clients_add_to_each_query_are_ignored(s3: Client) -> None:
    for name in ("x-id", "X-Amz-User-Agent", "x-amz-user-agent"):
        s3.on_key("PUT", "k", {name: "PutObject"}, b"x").ok()
        assert s3.on_key("GET", "k", {name: "GetObject"}).ok().body == b"x"
        s3.on_bucket("GET", {name: "ListObjects"}).ok()


@quick_on_cluster
def test_an_unsupported_method_of_a_resource_is_MethodNotAllowed(s3: Client) -> None:
    s3.put("k", b"old").ok()
    answers = [
        s3.request("PUT", "/"), s3.request("DELETE", "/"), s3.request("POST", "/"),
        s3.on_bucket("POST"),
        s3.on_key("PATCH", "k"), s3.on_key("POST", "k"), s3.on_bucket("PATCH"), s3.on_key("TRACE",
        "k"),
        s3.on_key("CONNECT", "k"), s3.on_key("FROBNICATE", "k"),
    ]  # fmt: skip
    for answer in answers:
        assert answer.error in (
            "MethodNotAllowed",
            "NotImplemented",
            "BadRequest",
            "InvalidArgument",
        )
    assert unchanged(s3, "k", b"old")


@one_store
@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("POST", "/{b}/k", "DELETE, GET, HEAD, OPTIONS, PUT"),
        ("PATCH", "/{b}/k", "DELETE, GET, HEAD, OPTIONS, PUT"),
        ("POST", "/{b}", "DELETE, GET, HEAD, OPTIONS, PUT"),
        ("PUT", "/", "GET, OPTIONS"),
        ("DELETE", "/", "GET, OPTIONS"),
    ],
)
def test_MethodNotAllowed_has_the_allowed_methods(
    s3: Client, method: str, path: str, allowed: str
) -> None:
    """(RFC 9110, 15.5.6)"""
    answer = s3.request(method, path.format(b=s3.bucket))
    assert answer.error == "MethodNotAllowed"
    assert answer.headers["allow"] == allowed


@full_server
def test_an_unsupported_method_of_a_sub_resource_is_MethodNotAllowed(s3: Client) -> None:
    """A PUT with an upload id, but without a part number, is not PutObject."""
    number = s3.create_upload("k")
    for answer, allowed in (
        (s3.on_key("PUT", "k", {"uploadId": number}, b"x"), "DELETE, GET, OPTIONS, POST"),
        (s3.on_key("DELETE", "k", "acl"), "GET, OPTIONS, PUT"),
        (s3.on_bucket("GET", "delete"), "OPTIONS, POST"),
    ):
        assert answer.error == "MethodNotAllowed" and answer.headers["allow"] == allowed
    s3.put("k", b"x").ok()
    for name in ("uploads", "versions"):
        answer = s3.get("k", name)
        text = f"There is no such thing as the ?{name} sub-resource for a key"
        assert answer.error == "InvalidRequest" and answer.text("Message") == text


@full_server
def test_an_unsigned_head_bucket_has_the_region(s3: Client) -> None:
    """SDKs request it before they sign. The response with the header is a 403."""
    location = b"<LocationConstraint>eu-west-3</LocationConstraint>"
    body = b"<CreateBucketConfiguration>%b</CreateBucketConfiguration>" % location
    s3.on_bucket("PUT", body=body, bucket=f"{s3.bucket}-eu").ok()
    for client in (s3.using(STRANGER), s3):
        answer = client.on_bucket("HEAD", bucket=f"{s3.bucket}-eu")
        assert answer.headers["x-amz-bucket-region"] == "eu-west-3"
    answer = s3.unsigned("HEAD", f"/{s3.bucket}-eu")
    assert answer.status == 403 and answer.headers["x-amz-bucket-region"] == "eu-west-3"
    assert "x-amz-bucket-region" not in s3.unsigned("HEAD", "/no-such-bucket").headers


@full_server
def test_an_unknown_canned_acl_is_InvalidArgument(s3: Client) -> None:
    """A known ACL that is not supported has a different error code."""
    answer = s3.put("k", b"x", x_amz_acl="privatee")
    assert answer.error == "InvalidArgument" and answer.text("ArgumentValue") == "privatee"
    answer = s3.put("k", b"x", x_amz_acl="authenticated-read")
    assert answer.error == "AccessControlListNotSupported" and s3.keys() == []


@one_store
@full_server
def test_a_request_to_s3_control_is_MethodNotAllowed(s3: Client) -> None:
    """SDKs request the tags of a bucket there, and after a 405 from S3."""
    path = f"/v20180820/tags/{percent(f'arn:aws:s3:::{s3.bucket}')}"
    for method in ("GET", "POST", "PUT", "DELETE"):
        answer = s3.request(method, path, headers={"x-amz-account-id": "123456789012"})
        assert answer.status == 405 and answer.xml.tag == "ErrorResponse"
        assert answer.text("Error/Code") == "MethodNotAllowed" and answer.text("RequestId")
    assert "v20180820" not in s3.service().texts("Buckets/Bucket/Name")
    other = Client(s3.ports, "v20180820")  # a valid name of a bucket
    other.on_bucket("PUT").ok()
    other.put("k", b"x").ok()
    assert unchanged(other, "k", b"x")
    other.delete("k").ok()
    other.on_bucket("DELETE").ok()
    other.close()


MESSAGES = {  # that clients search in messages, since some errors share a code or have none
    "PreconditionFailed": "At least one of the pre-conditions you specified did not hold",
    "NoSuchKey": "The specified key does not exist.",
    "NoSuchBucket": "The specified bucket does not exist",
    "BucketNotEmpty": "The bucket you tried to delete is not empty",
    "InvalidRange": "The requested range is not satisfiable",
    "NoSuchUpload": "The specified upload does not exist. The upload ID may be invalid, or the"
                    " upload may have been aborted or completed.",
    "MethodNotAllowed": "The specified method is not allowed against this resource.",
    "InvalidBucketName": "The specified bucket is not valid.",
    "InvalidAccessKeyId": "The AWS Access Key Id you provided does not exist in our records.",
    "KeyTooLongError": "Your key is too long",
    "BadDigest": "The Content-MD5 you specified did not match what we received.",
}  # fmt: skip


@quick_on_cluster
def test_errors_have_the_messages_of_s3(s3: Client) -> None:
    s3.put("k", b"x").ok()
    for answer in (
        s3.get("k", if_match=OTHER), s3.get("none"), s3.on_bucket("GET", bucket="no-such-bucket"),
        s3.on_bucket("DELETE"), s3.get("k", range="bytes=9-"), s3.put_part("k", "none", 1, b"x"),
        s3.on_key("POST", "k"), s3.on_bucket("PUT", bucket="NO"), s3.using(STRANGER).get("k"),
        s3.put("k" * 1025), s3.put("k", b"x", content_md5=md5_base64(b"y")),
    ):  # fmt: skip
        assert answer.text("Message") == MESSAGES[answer.error]


@full_server
def test_errors_with_the_same_code_have_their_own_messages(s3: Client) -> None:
    """As recorded from S3, with two spaces in InvalidPart. Clients search for these messages."""
    s3.put("k", b"x").ok()
    number = s3.create_upload("k")
    target = presign("GET", s3.host, f"/{s3.bucket}/k").replace("X-Amz-Expires", "x")
    for answer, text in (
        (s3.copy("k", "k"), "it is trying to copy an object to itself without changing the object's"
                            " metadata, storage class, website redirect location or encryption"),
        (s3.get("k", "partNumber=1", range="bytes=0-0"),
         "Cannot specify both Range header and partNumber query parameter"),
        (s3.complete("k", number, [(1, OTHER)]), "could not be found.  The part may not have been"),
        (s3.put("k", b"x", content_md5="MTIz"), "The Content-MD5 you specified was invalid."),
        (s3.put("k", b"x", x_amz_sdk_checksum_algorithm="ADLER"), "Please try again with any of"),
        (s3.copy("", "k"), "Invalid copy source object key"),
        (s3.on_bucket("POST", "delete", b"<Delete/>"), "Content-MD5 OR x-amz-checksum-*"),
        (s3.unsigned("GET", target), "requires the X-Amz-Algorithm, X-Amz-Credential, X-Amz-Sig"),
    ):  # fmt: skip
        assert answer.error and text in (answer.text("Message") or "")


@quick_on_cluster
def test_an_error_has_the_elements_of_s3(s3: Client) -> None:
    answer = s3.get("missing <&>")
    assert answer.error == "NoSuchKey"
    assert answer.body.startswith(b'<?xml version="1.0" encoding="UTF-8"?>')
    assert answer.text("Key") == "missing <&>"
    assert answer.text("Resource") == key_path(s3.bucket, "missing <&>")
    assert answer.text("RequestId") == answer.headers["x-amz-request-id"]
    assert answer.text("HostId") == answer.headers["x-amz-id-2"]


def shorthand(s3: Client, answer: Answer) -> str:
    text = answer.body.decode().replace(s3.bucket, "BUCKET")
    text = re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", "TIME", text)
    return re.sub(r"<(RequestId|HostId)>[^<]+<", r"<\1>ID<", text)


@bare  # `zs3 server` adds MinIO's fields to errors
def test_xml_responses_are_equal_byte_by_byte(s3: Client) -> None:
    """Except dates, ids and names."""
    etag = s3.put("a b", b"x").ok().etag
    s3.put("c/d", b"x").ok()
    when = shorthand(s3, s3.list(delimiter="/", prefix="", fetch_owner="false"))
    assert when == (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        '<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Name>BUCKET</Name><Prefix></Prefix>'
        "<Delimiter>/</Delimiter><KeyCount>2</KeyCount><MaxKeys>1000</MaxKeys><IsTruncated>false</IsTruncated>"
        "<Contents><Key>a b</Key><LastModified>TIME</LastModified>"
        f"<ETag>{etag}</ETag><Size>1</Size><StorageClass>STANDARD</StorageClass></Contents>"
        "<CommonPrefixes><Prefix>c/</Prefix></CommonPrefixes></ListBucketResult>"
    )
    assert shorthand(s3, s3.get("x&y")) == (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        "<Error><Code>NoSuchKey</Code><Message>The specified key does not exist.</Message>"
        "<Key>x&amp;y</Key>"
        "<Resource>/BUCKET/x%26y</Resource><RequestId>ID</RequestId><HostId>ID</HostId></Error>"
    )
    assert shorthand(s3, s3.copy("a b", "e")) == (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        '<CopyObjectResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><LastModified>TIME</LastModified>'
        f"<ETag>{etag}</ETag></CopyObjectResult>"
    )


@pytest.mark.parametrize("change", ["replaced", "deleted"])
@quick_on_cluster
def test_a_read_returns_the_whole_object_that_is_replaced_or_deleted_meanwhile(
    s3: Client, change: str
) -> None:
    body = random.Random(5).randbytes(12 << 20)
    s3.put("k", body).ok()
    with s3.connect() as connection:
        connection.send(signed_get(s3, "k"))
        while connection.file.readline() != b"\r\n":
            pass
        begin = read_exactly(connection.file, 1000)
        if change == "replaced":
            s3.put("k", b"new").ok()
        else:
            s3.delete("k").ok()
        assert begin + read_exactly(connection.file, len(body) - 1000) == body
    assert s3.get("k").status == (200 if change == "replaced" else 404)


@pytest.mark.parametrize("path", [
    "/_zs3/health", "/minio/health/live", "/minio/health/ready", "/minio/health/cluster",
    "/minio/health/cluster/read", "/_localstack/health",
])  # fmt: skip
@full_server
def test_health_needs_no_credentials(s3: Client, path: str) -> None:
    answer = s3.unsigned("GET", path).ok()
    assert answer.headers["content-type"] == "application/json" and json.loads(answer.body)
    assert s3.unsigned("HEAD", path).status == 200
    refused = ("AccessDenied", "NoSuchKey", "NoSuchBucket", "InvalidBucketName")
    assert s3.unsigned("PUT", path, body=b"x").error in refused


@full_server
def test_the_health_endpoint_of_localstack_lists_s3(s3: Client) -> None:
    """Tools written for LocalStack wait for this endpoint."""
    health = json.loads(s3.unsigned("GET", "/_localstack/health").ok().body)
    assert health["services"]["s3"] in ("available", "running")
