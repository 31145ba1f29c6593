"""What a test server rejects and returns as Amazon S3 does, and other servers do not."""

import base64
import zlib
from urllib.parse import urlsplit

import pytest
from botocore.exceptions import ClientError

from support.boto import error_of
from support.servers import Server
from support.visits import visit

PHOTOS = {"Bucket": "photos"}
CAT = {**PHOTOS, "Key": "cat"}
MEOW_CRC32 = base64.b64encode(zlib.crc32(b"meow").to_bytes(4, "big")).decode()
MALFORMED = "The XML you provided was not well-formed or did not validate against our published"


def failure(call, **arguments):
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    return raised.value.response["Error"]


def begin(s3, **options):
    """Upload one part. Return the upload, and the arguments that complete it without checksums."""
    upload = {**CAT, "UploadId": s3.create_multipart_upload(**CAT, **options)["UploadId"]}
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"meow", ChecksumAlgorithm="CRC32")["ETag"]
    return upload, {**upload, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}


def with_checksum(completion, **checksum):
    (part,) = completion["MultipartUpload"]["Parts"]
    return completion | {"MultipartUpload": {"Parts": [part | checksum]}}


# --- Fields ---


def test_owners_have_no_name_and_buckets_have_an_arn(s3):
    s3.put_object(**PHOTOS, Key="<DisplayName>a</DisplayName>")
    (listed,) = s3.list_objects(**PHOTOS)["Contents"]
    assert listed["Key"] == "<DisplayName>a</DisplayName>" and [*listed["Owner"]] == ["ID"]
    parts = s3.list_parts(**begin(s3)[0])
    assert "DisplayName" in parts["Initiator"] and "DisplayName" not in parts["Owner"]
    assert s3.create_bucket(Bucket="films")["BucketArn"] == "arn:aws:s3:::films"
    assert s3.head_bucket(**PHOTOS)["BucketArn"] == "arn:aws:s3:::photos"
    arns = [bucket["BucketArn"] for bucket in s3.list_buckets()["Buckets"]]
    assert arns == ["arn:aws:s3:::films", "arn:aws:s3:::photos"]


def test_an_ordinary_server_with_the_extension_keeps_its_fields_and_messages(tmp_path):
    flags = ("--extension=aws", "--bucket=photos", "--public-read=photos")
    with Server(*flags, "--acl=admin:a:b", data=tmp_path / "data") as server:
        (tmp_path / "data/photos/cat").touch()
        assert b"<DisplayName>" in visit(server, "/photos?encoding-type=").body
        assert b"<Hint>" not in visit(server, "/not_valid").body


@pytest.mark.parametrize(
    ("sent", "returned"),
    [
        ("=?UTF-8?B?YWJj?=", "abc"),
        ("=?utf-8?b?w6k=?= =?UTF-8?Q?_=5F?=", "=?UTF-8?Q?=C3=A9_=5F?="),
        ("=?UTF-8?Q?a=0D=0Ab:_c?=", "=?UTF-8?B?YQ0KYjogYw==?="),  # never a line break
        ("=?UTF-8?B?!?=", "=?UTF-8?B?!?="),
    ],
)
def test_encoded_words_in_metadata_are_normalized(s3, sent, returned):
    s3.put_object(**CAT, Metadata={"name": sent})
    assert s3.head_object(**CAT)["Metadata"] == {"name": returned}


# --- Checksums ---


def test_an_upload_without_an_algorithm_keeps_no_checksums_and_gets_crc64nvme(server, s3):
    upload, completion = begin(s3)
    assert "ChecksumCRC32" not in s3.list_parts(**upload)["Parts"][0]
    complete = s3.complete_multipart_upload
    assert (
        error_of(complete, **with_checksum(completion, ChecksumCRC32=MEOW_CRC32)) == "InvalidPart"
    )
    assert error_of(complete, **completion, ChecksumType="FULL_OBJECT") == "InvalidRequest"
    s3.put_bucket_acl(**PHOTOS, ACL="public-read-write")
    expected = visit(server, "/photos/plain", "PUT", body=b"meow").headers[
        "x-amz-checksum-crc64nvme"
    ]
    for _ in range(2):  # a client may repeat the request
        assert complete(**completion)["ChecksumCRC64NVME"] == expected
    for selection in ({}, {"PartNumber": 1}, {"Range": "bytes=0-9"}):
        head = s3.head_object(**CAT, ChecksumMode="ENABLED", **selection)
        assert head["ChecksumCRC64NVME"] == expected
    assert "ChecksumCRC64NVME" not in s3.head_object(
        **CAT, ChecksumMode="ENABLED", Range="bytes=1-"
    )


def test_a_full_object_checksum_needs_its_type_and_lists_no_parts(s3):
    _, completion = begin(s3, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    complete = s3.complete_multipart_upload
    assert error_of(complete, **completion, ChecksumCRC32=MEOW_CRC32) == "BadDigest"
    complete(**completion, ChecksumCRC32=MEOW_CRC32, ChecksumType="FULL_OBJECT")
    attributes = s3.get_object_attributes(**CAT, ObjectAttributes=["ObjectParts"])
    assert attributes["ObjectParts"] == {"TotalPartsCount": 1}


def test_a_composite_checksum_lists_its_parts(s3):
    _, completion = begin(s3, ChecksumAlgorithm="CRC32")
    complete = s3.complete_multipart_upload
    assert "must include the checksum for each part" in failure(complete, **completion)["Message"]
    assert error_of(complete, **with_checksum(completion, ChecksumSHA1="AA==")) == "BadDigest"
    complete(**with_checksum(completion, ChecksumCRC32=MEOW_CRC32))
    parts = s3.get_object_attributes(**CAT, ObjectAttributes=["ObjectParts"])["ObjectParts"]
    assert (parts["NextPartNumberMarker"], len(parts["Parts"])) == (1, 1)


# --- Requests ---


@pytest.mark.parametrize(
    ("headers", "status"),
    [({"Content-Type": "image/png"}, 200), ({"Content-Type": "a/b"}, 403), ({}, 403)],
)
def test_a_version_2_url_needs_its_content_type(server, s3, headers, status):
    url = server.client().generate_presigned_url("put_object", {**CAT, "ContentType": "image/png"})
    assert visit(server, "?".join(urlsplit(url)[2:4]), "PUT", headers).status == status


def test_requests_that_amazon_s3_rejects(s3):
    bypass = {"Delete": {"Objects": [{"Key": "cat"}]}, "BypassGovernanceRetention": True}
    assert error_of(s3.delete_objects, **PHOTOS, **bypass) == "InvalidArgument"
    assert error_of(s3.list_objects_v2, **PHOTOS, EncodingType="") == "InvalidArgument"
    assert error_of(s3.create_bucket, Bucket="films", ObjectOwnership="") == "InvalidArgument"
    tagged = {"Bucket": "films", "CreateBucketConfiguration": {"Tags": [{"Key": "a", "Value": ""}]}}
    s3.create_bucket(**tagged)
    assert error_of(s3.create_bucket, **tagged) == "BucketAlreadyOwnedByYou"


def test_a_delete_marker_has_no_tags_or_acl_to_change(s3):
    s3.put_bucket_versioning(**PHOTOS, VersioningConfiguration={"Status": "Enabled"})
    assert error_of(s3.get_object_tagging, **CAT) == "NoSuchKey"
    s3.delete_object(**CAT)
    assert error_of(s3.get_object_tagging, **CAT) == "MethodNotAllowed"
    assert failure(s3.put_object_acl, **CAT, ACL="private")["Method"] == "PUT"


def test_an_encrypted_object_can_be_copied_onto_itself(s3):
    s3.put_object(**CAT, ServerSideEncryption="aws:kms")
    assert s3.copy_object(**CAT, CopySource=CAT)["ServerSideEncryption"] == "AES256"


# --- Errors ---


@pytest.mark.parametrize(
    ("operation", "arguments", "message", "details"),
    [
        ("put_bucket_cors", {**PHOTOS, "CORSConfiguration": {"CORSRules": []}}, MALFORMED, {}),
        ("put_bucket_request_payment", {**PHOTOS, "RequestPaymentConfiguration": {"Payer": "Me"}},
         MALFORMED, {"Hint": "Payer must be Requester or BucketOwner"}),
        ("put_object", {**CAT, "StorageClass": "<COLD>&{}"}, "The storage class you specified",
         {"StorageClassRequested": "<COLD>&{}"}),
        ("put_object", {**CAT, "IfNoneMatch": "a"}, "A header you", {"Header": "If-None-Match"}),
        ("put_object", {**CAT, "IfMatch": "*"}, "A header you", {"Header": "If-Match"}),
        ("put_object", {**CAT, "IfMatch": "a"}, "The specified key", {"Key": "cat"}),
        ("put_object", {**CAT, "ContentMD5": "a"}, "The Content-MD5", {"Content-MD5": "a"}),
        ("put_object", {**CAT, "ChecksumCRC32": "a", "ChecksumSHA1": "a"}, "Expecting a", {}),
        ("get_object", {**PHOTOS, "Key": "</Key>&"}, "The specified key", {"Key": "</Key>&"}),
        ("create_multipart_upload", {**CAT, "ChecksumType": "COMPOSITE"}, "The x-amz-check", {}),
        ("create_multipart_upload",
         {**CAT, "ChecksumType": "FULL_OBJECT", "ChecksumAlgorithm": "SHA1"},
         "The FULL_OBJECT checksum type cannot be used with the sha1 checksum algorithm.", {}),
        ("get_object", {**CAT, "Bucket": "a_b"}, "The specified bucket is not valid.",
         {"BucketName": "a_b"}),
        ("put_bucket_versioning", {**PHOTOS, "VersioningConfiguration": {}}, "The Versioning", {}),
    ],
)  # fmt: skip
def test_errors_have_amazons_words(s3, operation, arguments, message, details):
    error = failure(getattr(s3, operation), **arguments)
    assert error["Message"].startswith(message)
    assert all(error[name].startswith(text) for name, text in details.items())


def test_errors_of_multipart_uploads_have_amazons_words(s3):
    upload, completion = begin(s3)
    error = failure(s3.upload_part, **upload, PartNumber=10001)
    assert error["Message"] == "Part number must be an integer between 1 and 10000, inclusive"
    error = failure(s3.complete_multipart_upload, **completion, MpuObjectSize=5)
    assert error["Message"].endswith("header value 5 does not match what was computed: 4")


def test_a_composite_md5_is_verified(s3):
    place = {"Bucket": "photos", "Key": "scan"}
    place["UploadId"] = s3.create_multipart_upload(**place, ChecksumAlgorithm="MD5")["UploadId"]
    etag = s3.upload_part(**place, PartNumber=1, Body=b"")["ETag"]
    md5 = "1B2M2Y8AsgTpgAmY7PhCfg=="
    place["MultipartUpload"] = {"Parts": [{"PartNumber": 1, "ETag": etag, "ChecksumMD5": md5}]}
    with pytest.raises(s3.exceptions.ClientError, match="BadDigest"):
        s3.complete_multipart_upload(**place, ChecksumType="COMPOSITE", ChecksumMD5=f"{md5}-1")
    assert s3.complete_multipart_upload(**place, ChecksumType="COMPOSITE")["Key"] == "scan"
