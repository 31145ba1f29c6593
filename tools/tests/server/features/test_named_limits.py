"""A request that exceeds a limit gets an error that names the limit."""

import pytest

import zs3
from support.checksums import md5_base64
from support.client import head_bytes, tagging

DOCUMENTS = {
    "a policy": ("policy", b" " * 20481, "EntityTooLarge", 20480),
    "CORS rules": ("cors", b" " * 65537, "EntityTooLarge", 65536),
    "any XML": ("lifecycle", b" " * 4194305, "EntityTooLarge", 4194304),
    "XML elements": ("lifecycle", b"<a/>" * 50003, "MalformedXML", 50002),
    "an XML tag": ("lifecycle", b"<" + b"a" * 16384 + b"/>", "MalformedXML", 16384),
    "a tag's key": ("tagging", tagging([("k" * 129, "v")]), "InvalidTag", 128),
    "a tag's value": ("tagging", tagging([("k", "v" * 257)]), "InvalidTag", 256),
}


@pytest.mark.parametrize("name", DOCUMENTS)
def test_the_message_names_the_limit_of_a_document(s3, name):
    query, body, code, limit = DOCUMENTS[name]
    answer = s3.on_bucket("PUT", query, body, {"content-md5": md5_base64(body)})
    assert answer.error == code
    assert f" {limit}" in answer.text("Message")


@pytest.mark.parametrize(
    ("body", "limit"), [(b"1;" + b"x" * 512 + b"\r\n", 512), (b"0\r\n" + b"x" * 4097, 4096)]
)
def test_the_message_names_the_limit_of_a_chunked_body(s3, body, limit):
    path = f"/{s3.bucket}/k"
    sizes = {"content-length": str(len(body)), zs3.DECODED_LENGTH: "0"}
    headers = sizes | {"x-amz-trailer": "x-amz-checksum-crc32"}
    signed = s3.signed_head("PUT", path, "", headers, "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
    answer = s3.exchange("PUT", head_bytes("PUT", path, signed) + body)
    assert f"at most {limit} bytes" in answer.text("Message")


def test_a_field_names_the_limit_where_the_message_is_amazons(s3):
    assert s3.put("k" * 1025).text("MaxSizeAllowed") == "1024"
    assert s3.put("k", x_amz_meta_a="x" * 2048).text("MaxSizeAllowed") == "2048"
