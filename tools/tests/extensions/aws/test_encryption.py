"""SSE-S3, SSE-KMS and SSE-C with the aws extension."""

import base64
import contextlib
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from botocore.config import Config

import zs3
from support.boto import error_of, raw_client
from support.checksums import md5_base64
from support.client import post_presigned
from support.servers import Server
from zs3_tools.server.storage.store import ServerStore

PHOTOS = {"Bucket": "photos"}
CAT = {"Bucket": "photos", "Key": "cat"}
COPY = {"Bucket": "photos", "Key": "copy", "CopySource": "photos/cat"}
ARN = "arn:aws:kms:us-east-1:123456789012"
KEY_ID = "1234abcd-12ab-34cd-56ef-1234567890ab"
KMS = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": f"{ARN}:key/{KEY_ID}"}
SECRET = b"k" * 32
KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": SECRET.decode()}
OTHER_KEY = KEY | {"SSECustomerKey": "o" * 32}
SOURCE_KEY = {f"CopySource{name}": value for name, value in KEY.items()}
SHOWN_KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKeyMD5": md5_base64(SECRET)}
SSE = "x-amz-server-side-encryption"


def encryption_of(response):
    prefixes = ("SSE", "ServerSideEncryption", "BucketKey")
    return {name: value for name, value in response.items() if name.startswith(prefixes)}


def set_default(s3, algorithm="aws:kms", key=None, **rule):
    default = {"SSEAlgorithm": algorithm} | ({"KMSMasterKeyID": key} if key else {})
    rules = {"Rules": [{"ApplyServerSideEncryptionByDefault": default, **rule}]}
    s3.put_bucket_encryption(**PHOTOS, ServerSideEncryptionConfiguration=rules)
    return rules


def test_kms_settings_are_returned_by_writes_and_reads(s3):
    context = {"SSEKMSEncryptionContext": base64.b64encode(b'{"a": "b"}').decode()}
    settings = KMS | {"BucketKeyEnabled": True}
    assert encryption_of(s3.put_object(**CAT, **settings, **context)) == settings | context
    assert encryption_of(s3.get_object(**CAT)) == settings
    assert f"{SSE}-context" not in s3.head_object(**CAT)["ResponseMetadata"]["HTTPHeaders"]


@pytest.mark.parametrize(
    ("given", "shown"),
    [(KEY_ID, f"{ARN}:key/{KEY_ID}"), ("alias/app", f"{ARN}:alias/app"), ("test-key", "test-key")],
)
def test_a_kms_key_is_reported_as_an_arn(s3, given, shown):
    assert s3.put_object(**CAT, **KMS | {"SSEKMSKeyId": given})["SSEKMSKeyId"] == shown


def test_the_default_of_a_bucket_applies_unless_the_request_chooses(s3):
    rules = set_default(s3, key=KEY_ID, BucketKeyEnabled=True)
    assert s3.get_bucket_encryption(**PHOTOS)["ServerSideEncryptionConfiguration"] == rules
    expected = KMS | {"BucketKeyEnabled": True}
    assert encryption_of(s3.put_object(**CAT)) == expected
    assert encryption_of(s3.create_multipart_upload(**CAT)) == expected
    assert post_presigned(s3.generate_presigned_post("photos", "form"))[0] == 204
    assert encryption_of(s3.head_object(**PHOTOS, Key="form")) == expected
    managed = s3.put_object(**CAT, ServerSideEncryption="aws:kms")["SSEKMSKeyId"]
    assert managed.startswith(f"{ARN}:key/") and KEY_ID not in managed
    plain = {"ServerSideEncryption": "AES256"}
    assert encryption_of(s3.put_object(**CAT, **plain)) == plain
    assert encryption_of(s3.put_object(**CAT, **KEY)) == SHOWN_KEY
    s3.delete_bucket_encryption(**PHOTOS)
    assert encryption_of(s3.put_object(**CAT)) == plain


def test_an_invalid_default_is_rejected(s3):
    assert error_of(set_default, s3=s3, algorithm="AES256", key=KEY_ID) == "InvalidArgument"
    assert error_of(set_default, s3=s3, algorithm="DES") == "MalformedXML"


def test_a_default_key_cannot_add_headers_to_a_response(s3):
    set_default(s3, key="a\nSet-Cookie: b")
    assert error_of(s3.put_object, **CAT) == "InvalidArgument"


def test_a_copy_does_not_inherit_the_encryption(s3):
    s3.put_object(**CAT, **KMS)
    s3.copy_object(**COPY)
    assert encryption_of(s3.head_object(**PHOTOS, Key="copy")) == {"ServerSideEncryption": "AES256"}


def test_kms_needs_signature_version_4(server, s3):
    s3.put_object(**CAT, Body=b"meow", **KMS)
    old = server.client(config=Config(signature_version="s3"))
    with pytest.raises(urllib.error.HTTPError, match="400") as caught:
        urllib.request.urlopen(old.generate_presigned_url("get_object", CAT))
    caught.value.close()
    with urllib.request.urlopen(s3.generate_presigned_url("get_object", CAT)) as response:
        assert response.read() == b"meow"


def test_each_read_of_an_sse_c_object_needs_its_key(s3):
    assert encryption_of(s3.put_object(**CAT, Body=b"meow", **KEY)) == SHOWN_KEY
    assert error_of(s3.get_object, **CAT) == "InvalidRequest"
    assert error_of(s3.get_object, **CAT, **OTHER_KEY) == "AccessDenied"
    assert s3.get_object(**CAT, **KEY)["Body"].read() == b"meow"
    attributes = CAT | {"ObjectAttributes": ["ETag"]}
    # boto3 encodes the key for the other operations, but not for GetObjectAttributes.
    encoded = SHOWN_KEY | {"SSECustomerKey": base64.b64encode(SECRET).decode()}
    assert error_of(s3.get_object_attributes, **attributes) == "InvalidRequest"
    assert error_of(s3.get_object_attributes, **attributes, **encoded) == ""
    assert error_of(s3.head_object, **CAT) == "400"
    assert encryption_of(s3.head_object(**CAT, **KEY)) == SHOWN_KEY
    assert error_of(s3.copy_object, **COPY) == "InvalidRequest"
    s3.copy_object(**COPY, **SOURCE_KEY)
    assert s3.get_object(**PHOTOS, Key="copy")["Body"].read() == b"meow"
    assert error_of(s3.get_object, **PHOTOS, Key="copy", **KEY) == "InvalidRequest"


def test_a_copy_onto_itself_changes_the_key_of_only_the_new_version(s3):
    s3.put_bucket_versioning(**PHOTOS, VersioningConfiguration={"Status": "Enabled"})
    first = s3.put_object(**CAT, **KEY)["VersionId"]
    s3.copy_object(**CAT, CopySource="photos/cat", **SOURCE_KEY, **OTHER_KEY)
    assert error_of(s3.get_object, **CAT, **KEY) == "AccessDenied"
    assert error_of(s3.get_object, **CAT, **KEY, VersionId=first) == ""


@pytest.mark.parametrize("checksum", [{}, {"ChecksumAlgorithm": "CRC32"}])
def test_each_part_needs_the_key_of_its_upload(s3, checksum):
    upload = CAT | {"UploadId": s3.create_multipart_upload(**CAT, **KEY, **checksum)["UploadId"]}
    for key in ({}, OTHER_KEY):
        assert error_of(s3.upload_part, **upload, PartNumber=1, **key) == "InvalidRequest"
    part = s3.upload_part(**upload, PartNumber=1, Body=b"meow", **KEY)
    assert encryption_of(part) == SHOWN_KEY
    listed = {"PartNumber": 1, "ETag": part["ETag"]}
    if checksum:
        listed["ChecksumCRC32"] = part["ChecksumCRC32"]
    upload["MultipartUpload"] = {"Parts": [listed]}
    complete = s3.complete_multipart_upload
    assert error_of(complete, **upload) == ("InvalidRequest" if checksum else "")
    assert error_of(complete, **upload, **KEY) == ""
    assert s3.get_object(**CAT, **KEY)["Body"].read() == b"meow"


def test_a_bucket_can_block_sse_c(s3):
    s3.put_object(**CAT, **KEY)
    set_default(s3, "AES256", BlockedEncryptionTypes={"EncryptionType": ["SSE-C"]})
    assert error_of(s3.put_object, **CAT, **KEY) == "AccessDenied"
    assert error_of(s3.get_object, **CAT, **KEY) == ""


VALID = {
    f"{SSE}-customer-algorithm": "AES256",
    f"{SSE}-customer-key": base64.b64encode(SECRET).decode(),
    f"{SSE}-customer-key-md5": md5_base64(SECRET),
}


@pytest.mark.parametrize(
    "headers",
    [
        {SSE: "aes:kms"},
        {SSE: "AES256", f"{SSE}-aws-kms-key-id": KEY_ID},
        {f"{SSE}-aws-kms-key-id": KEY_ID},
        {SSE: "aws:kms", f"{SSE}-context": "{}"},
        {SSE: "aws:kms", f"{SSE}-bucket-key-enabled": "yes"},
        VALID | {SSE: "AES256"},
        VALID | {f"{SSE}-customer-algorithm": "AES128"},
        VALID | {f"{SSE}-customer-key": base64.b64encode(SECRET[1:]).decode()},
        VALID | {f"{SSE}-customer-key-md5": md5_base64(b"other")},
        *({name: text for name, text in VALID.items() if name != left_out} for left_out in VALID),
    ],
)
def test_invalid_headers_are_rejected_without_showing_the_key(server, s3, headers):
    with contextlib.closing(raw_client(server)) as raw:
        answer = raw.put("cat", **headers)
        assert answer.error in ("InvalidArgument", "InvalidEncryptionAlgorithmError")
        assert base64.b64encode(SECRET)[:20] not in answer.body
        assert raw.keys() == []


def test_the_file_is_plain_and_the_key_is_not_stored(server, s3):
    s3.put_object(**CAT, Body=b"meow", **KEY)
    assert Path(server.data_dir, "photos/cat").read_bytes() == b"meow"
    with contextlib.closing(ServerStore(server.data_dir)) as store:
        assert VALID[f"{SSE}-customer-key"] not in str(store.stat_object("photos", "cat"))


def test_other_servers_in_the_process_still_reject_kms(s3):
    with zs3.start(bucket="photos") as other:
        assert error_of(other.client().put_object, **CAT, **KMS) == "NotImplemented"


def test_the_command_warns_that_nothing_is_encrypted(folder):
    with Server("--extension=aws", "--bucket=photos", "--acl=admin:a:b", data=folder) as server:
        with contextlib.closing(server.client("photos").using(("admin", "a", "b"))) as raw:
            raw.put("cat", x_amz_storage_class="GLACIER", **{SSE: "aws:kms"}).ok()
            assert raw.get("cat").text("Code") == "InvalidObjectState"
        server.wait_for_line("It encrypts nothing")
