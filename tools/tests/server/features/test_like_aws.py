"""A server of zs3.start() has the restrictions and defaults of Amazon S3. Other servers do not."""

import pytest

import zs3
from support.boto import NO_RETRIES, error_of, raw_client
from support.checksums import checksum, md5_base64
from support.client import head_bytes, http_chunked, tagging
from zs3_tools.server.storage.parts_in_place import EMPTY_MD5

PHOTOS = {"Bucket": "photos"}
ENCRYPTION = "x-amz-server-side-encryption"
OBJECT_HEADERS = {
    "x-amz-meta-author": "ann",
    "x-amz-acl": "private",
    "x-amz-storage-class": "STANDARD",
    "x-amz-tagging": "a=b",
    "x-amz-metadata-directive": "REPLACE",
    ENCRYPTION: "AES256",
}


@pytest.fixture(scope="module")
def server():
    with zs3.start(bucket="photos") as server:
        yield server


@pytest.fixture(scope="module")
def boto(server):
    return server.client(config=NO_RETRIES)


@pytest.fixture
def s3(server):
    server.reset()
    client = raw_client(server)
    yield client
    client.close()


@pytest.mark.parametrize("name", OBJECT_HEADERS)
@pytest.mark.parametrize("source", [{}, {"x-amz-copy-source": "photos/old"}])
def test_a_header_of_an_object_on_a_part_is_InvalidArgument(s3, name, source):
    s3.put("old", b"x").ok()
    header = {name: OBJECT_HEADERS[name]}
    upload = s3.create_upload("k", **header)
    assert s3.put_part("k", upload, 1, **source, **header).error == "InvalidArgument"
    s3.put_part("k", upload, 1, **source).ok()


def test_only_a_new_object_takes_an_encryption(s3):
    header = {ENCRYPTION: "AES256"}
    s3.put("k", b"x", **header).ok()
    upload = s3.create_upload("k", **header)
    parts = [(1, s3.put_part("k", upload, 1, b"x").etag)]
    assert s3.get("k", **header).error == "InvalidArgument"
    assert s3.head("k", **header).status == 400
    assert s3.delete("k", **header).error == "InvalidArgument"
    assert s3.complete("k", upload, parts, **header).error == "InvalidArgument"
    assert s3.complete("k", upload, parts).ok().headers[ENCRYPTION] == "AES256"


def test_a_server_outside_of_tests_stays_lenient(disk):
    upload = disk.create_upload("k")
    disk.put_part("k", upload, 1, b"x", x_amz_meta_author="ann").ok()
    disk.on_bucket("PUT", "tagging", tagging([("a", "b")])).ok()
    assert ENCRYPTION not in disk.put("k", b"x").ok().headers
    assert disk.on_bucket("GET", "encryption").status == 404


def test_buckets_and_objects_report_aes256_by_default(s3, boto):
    for _ in range(2):
        rules = boto.get_bucket_encryption(**PHOTOS)["ServerSideEncryptionConfiguration"]["Rules"]
        assert rules[0]["ApplyServerSideEncryptionByDefault"] == {"SSEAlgorithm": "AES256"}
        for answer in (s3.put("k", b"x"), s3.get("k"), s3.head("k"), s3.copy("k", "copy")):
            assert answer.ok().headers[ENCRYPTION] == "AES256"
        boto.delete_bucket_encryption(**PHOTOS)
    assert s3.copy("k", "k").error == "InvalidRequest"  # the default is not a change
    assert error_of(boto.get_bucket_encryption, Bucket="missing") == "NoSuchBucket"


def test_an_upload_without_a_checksum_gets_crc64nvme(s3):
    s3.put("k", b"meow").ok()
    headers = s3.head("k", x_amz_checksum_mode="ENABLED").headers
    assert headers["x-amz-checksum-crc64nvme"] == checksum("CRC64NVME", b"meow")


def test_an_upload_of_unknown_length_is_NotImplemented(s3):
    headers = s3.signed_head("PUT", "/photos/k", "", {"transfer-encoding": "chunked"})
    request = head_bytes("PUT", "/photos/k", headers) + http_chunked(b"meow")
    assert s3.exchange("PUT", request).error == "NotImplemented"


def test_the_headers_of_a_put_are_limited_to_8_kib(s3):
    s3.put("k", content_disposition="a" * 7500).ok()
    answer = s3.put("k", content_disposition="a" * 8192)
    assert (answer.status, answer.text("Code")) == (400, "RequestHeaderSectionTooLarge")


def test_a_configuration_needs_a_checksum(s3):
    body = tagging([("a", "b")])
    assert s3.on_bucket("PUT", "tagging", body).error == "InvalidRequest"
    s3.on_bucket("PUT", "tagging", body, {"content-md5": md5_base64(body)}).ok()


def test_buckets_are_listed_with_their_region_only_on_request(s3, boto):
    assert "BucketRegion" not in boto.list_buckets()["Buckets"][0]
    assert boto.list_buckets(MaxBuckets=10)["Buckets"][0]["BucketRegion"] == "us-east-1"


@pytest.mark.parametrize(
    ("region", "location", "code"),
    [
        ("us-east-1", "", ""),
        ("us-east-1", "eu-west-1", ""),
        ("us-east-1", "us-east-1", "InvalidLocationConstraint"),
        ("us-east-1", "moon", "InvalidLocationConstraint"),
        ("eu-west-1", "eu-west-1", ""),
        ("eu-west-1", "EU", ""),
        ("eu-west-1", "", "IllegalLocationConstraintException"),
        ("eu-west-1", "us-west-2", "IllegalLocationConstraintException"),
        ("garage", "", ""),
        ("garage", "garage", ""),
    ],
)
def test_the_location_of_a_bucket_must_suit_the_region(server, s3, region, location, code):
    given = {"CreateBucketConfiguration": {"LocationConstraint": location}} if location else {}
    client = server.client(region_name=region)
    assert error_of(client.create_bucket, Bucket="new", **given) == code
    assert s3.on_bucket("HEAD", bucket="new").status == (404 if code else 200)


def test_unsupported_features_are_rejected_by_name(server, s3):
    message = s3.put("k", **{ENCRYPTION: "aws:kms"}).text("Message")
    assert "aws:kms" in message and "--extension=aws" in message
    client = server.client(config=NO_RETRIES)
    assert error_of(client.list_objects_v2, Bucket="photos--use1-az4--x-s3") == "NotImplemented"


def move(storage_class, days=None, **more):
    return {"StorageClass": storage_class, **({} if days is None else {"Days": days}), **more}


def noncurrent(days, newer):
    return {"NoncurrentDays": days, "NewerNoncurrentVersions": newer}


def sizes(above, below):
    return {"And": {"ObjectSizeGreaterThan": above, "ObjectSizeLessThan": below}}


EXPIRES = {"Expiration": {"Days": 90}}
DATE = "2040-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        ({"Transitions": [move("GLACIER", 0)]}, ""),
        ({"Transitions": [move("STANDARD_IA", 1)]}, ""),
        ({"Transitions": [move("GLACIER", Date=DATE)]}, ""),
        ({"Transitions": [move("GLACIER", 89), move("STANDARD_IA", 30)], **EXPIRES}, ""),
        ({"Transitions": [move("GLACIER", 90)], **EXPIRES}, "InvalidArgument"),
        ({"Transitions": [move("GLACIER", 30), move("STANDARD_IA", 60)]}, "InvalidArgument"),
        ({"Transitions": [move("GLACIER", 30), move("GLACIER", 60)]}, "InvalidRequest"),
        ({"Transitions": [move("GLACIER", -1)]}, "InvalidArgument"),
        ({"Transitions": [move("GLACIER")]}, "MalformedXML"),
        ({"Transitions": [move("GLACIER", 1, Date=DATE)]}, "MalformedXML"),
        ({"Transitions": [move("GLACIER", Date="2040-01-01T12:00:00Z")]}, "InvalidArgument"),
        ({"Transitions": [move("GLACIER", Date=DATE)], **EXPIRES}, "InvalidRequest"),
        ({"Transitions": [move("STANDARD", 30)]}, "MalformedXML"),
        ({"NoncurrentVersionTransitions": [move("GLACIER")]}, "MalformedXML"),
        ({"NoncurrentVersionExpiration": noncurrent(1, 100)}, ""),
        ({"NoncurrentVersionExpiration": noncurrent(1, 101)}, "InvalidArgument"),
        (
            {
                "NoncurrentVersionTransitions": [move("GLACIER", NoncurrentDays=5)],
                "NoncurrentVersionExpiration": {"NoncurrentDays": 5},
            },
            "InvalidArgument",
        ),
        ({"Filter": sizes(5, 6), **EXPIRES}, ""),
        ({"Filter": sizes(5, 5), **EXPIRES}, "InvalidRequest"),
        ({"Filter": {"And": {"Prefix": "a"}}, **EXPIRES}, "MalformedXML"),
    ],
)
def test_a_lifecycle_rule_must_meet_the_constraints_of_s3(s3, boto, rule, code):
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, **rule}]}
    put = boto.put_bucket_lifecycle_configuration
    assert error_of(put, **PHOTOS, LifecycleConfiguration=rules) == code
    assert s3.on_bucket("GET", "lifecycle").status == (404 if code else 200)


def test_lifecycle_rules_with_a_prefix_cannot_have_features_of_filters(s3, boto):
    old = {"Status": "Enabled", "Prefix": "a/", **EXPIRES}
    new = {"Status": "Enabled", "Filter": {"Prefix": "b/"}, **EXPIRES}
    keeps = old | {"NoncurrentVersionExpiration": noncurrent(1, 1)}
    put = boto.put_bucket_lifecycle_configuration
    for rules, code in ([old], ""), ([old, new], "InvalidRequest"), ([keeps], "InvalidRequest"):
        assert error_of(put, **PHOTOS, LifecycleConfiguration={"Rules": rules}) == code


@pytest.mark.parametrize("etag", [EMPTY_MD5, "*"])
@pytest.mark.parametrize("is_versioned", [True, False])
def test_a_conditional_delete_of_a_version_is_NotImplemented(s3, boto, etag, is_versioned):
    if is_versioned:
        boto.put_bucket_versioning(**PHOTOS, VersioningConfiguration={"Status": "Enabled"})
    version = {"Key": "k", "VersionId": boto.put_object(**PHOTOS, Key="k").get("VersionId", "null")}
    assert error_of(boto.delete_object, **PHOTOS, **version, IfMatch=etag) == "NotImplemented"
    batch = boto.delete_objects(**PHOTOS, Delete={"Objects": [version | {"ETag": etag}]})
    assert [error["Code"] for error in batch["Errors"]] == ["NotImplemented"]
    assert s3.keys() == ["k"]
    boto.delete_object(**PHOTOS, Key="k", IfMatch=etag)
    assert s3.keys() == []
