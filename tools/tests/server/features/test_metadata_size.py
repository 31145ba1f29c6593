"""The limit on user metadata counts decoded bytes, so a client can send back what it has read."""

import base64

import pytest

import zs3
from support.client import decode_words, head_bytes

NAME = "x-amz-meta-a"
FULL = "ж" * 1023 + "x"  # with the name, exactly 2 KiB in UTF-8
ENCODINGS = {
    "plain": str,
    "B": lambda text: f"=?UTF-8?B?{base64.b64encode(text.encode()).decode()}?=",
    "Q": lambda text: f"=?utf-8?q?={text.encode().hex('=').upper()}?=",
}


def put(s3, value, encoding="utf-8"):
    path = f"/{s3.bucket}/k"
    given = {"host": s3.host, NAME: value.encode(encoding).decode("latin-1")}
    signed = zs3.sign_request("PUT", path, "", given, zs3.Credential(*s3.credential), "us-east-1")
    return s3.exchange("PUT", head_bytes("PUT", path, signed | {"content-length": "0"}))


@pytest.mark.parametrize("encode", ENCODINGS.values(), ids=ENCODINGS)
def test_metadata_at_the_limit_is_stored_and_can_be_sent_back(s3, encode):
    assert put(s3, encode(FULL + "x")).error == "MetadataTooLarge"
    put(s3, encode(FULL)).ok()
    returned = {NAME: s3.head("k").headers[NAME]}
    s3.put("put", **returned).ok()
    s3.copy("k", "copy", x_amz_metadata_directive="REPLACE", **returned).ok()
    s3.multipart("parts", [b"x"], **returned).ok()
    for key in "k", "put", "copy", "parts":
        assert decode_words(s3.head(key).headers[NAME]) == FULL


def test_latin_1_counts_as_the_utf_8_that_is_returned(s3):
    assert put(s3, "é" * 1024, "latin-1").error == "MetadataTooLarge"
    put(s3, "é" * 1023, "latin-1").ok()
    put(s3, s3.head("k").headers[NAME]).ok()


@pytest.mark.parametrize("value", ["=?UTF-8?B?" + "A" * 2040, "=?UTF-8?X?" + "A" * 2040 + "?="])
def test_text_that_only_resembles_an_encoded_word_counts_in_full(s3, value):
    assert put(s3, value).error == "MetadataTooLarge"
