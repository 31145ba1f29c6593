"""The checks of a request, each on its own and at its boundary."""

import contextlib
import dataclasses
import hashlib
import io
import json

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_base64
from support.patches import patch_zs3
from support.stores import raises
from support.users import deny, policy


def upload(data, headers):
    wire = zs3.WireBody(io.BytesIO(data), len(data))
    return zs3.open_body(zs3.Request("PUT", "/", "", headers, zs3.Settings({}, zs3.API), wire=wire))


@pytest.mark.parametrize(("signed", "sent"), [(b"", b"added"), (b"removed", b""), (b"a", b"b")])
def test_a_body_other_than_the_signed_body_is_rejected(signed, sent):
    headers = {"x-amz-content-sha256": hashlib.sha256(signed).hexdigest()}
    assert upload(signed, headers).read_all() == signed
    with raises("XAmzContentSHA256Mismatch"):
        upload(sent, headers).read_all()


@pytest.mark.parametrize("sign", [-1, 1])
def test_a_date_may_be_off_by_15_minutes_and_no_more(sign):
    zs3.check_skew("", 10_000 + sign * 900, now=10_000)
    with raises("RequestTimeTooSkewed"):
        zs3.check_skew("", 10_000 + sign * 901, now=10_000)


@pytest.mark.parametrize("size", [0, 1, 7, 8, 9, 16, 17])
def test_a_body_of_any_number_of_blocks_has_exactly_its_declared_length(size, monkeypatch):
    patch_zs3(monkeypatch, "BLOCK_BYTES", 8)
    data = bytes(range(size))
    for declared in size, None:
        assert zs3.Body(io.BytesIO(data), declared).read_all() == data
    for sent, declared in (data, size + 1), (data + b"x", size):
        with raises("IncompleteBody"):
            zs3.Body(io.BytesIO(sent), declared).read_all()


def request_for(method, key="k", headers=None, **query):
    request = zs3.Request(
        method, "/", "", headers or {}, zs3.Settings({}, zs3.API), bucket="bucket"
    )
    request.key, request.query, request.credential = key, query, zs3.Credential("admin", "KEY", "")
    return request


def test_a_copy_source_and_amazons_parameters_do_not_change_the_route_of_a_read():
    request = request_for("GET", headers={zs3.COPY: "a/b"}, **{"X-Amz-Unknown": ""})
    assert zs3.find_route(request).name == "GetObject"


def test_an_unknown_method_is_MethodNotAllowed_for_any_subresource():
    with raises("MethodNotAllowed"):
        zs3.find_route(request_for("PATCH", unknown=""))


@pytest.mark.parametrize(
    ("bucket", "key", "code"),
    [("", "k", "InvalidBucketName"), ("bucket", "../k", "InvalidArgument")],
)
def test_names_are_checked_before_access_is_decided(bucket, key, code):
    request = request_for("GET", key)
    request.bucket = bucket
    with raises(code):
        zs3.authorize(None, request, "GetObject")


@pytest.mark.parametrize(
    ("code", "may_know", "shown"),
    [
        ("NoSuchBucket", True, "NoSuchBucket"),
        ("NoSuchBucket", False, "AccessDenied"),
        ("SlowDown", False, "SlowDown"),
    ],
)
def test_a_stranger_learns_only_that_a_decision_can_be_retried(code, may_know, shown):
    def fail(*_):
        raise zs3.S3Error(code)

    request = request_for("GET")
    request.settings = zs3.Settings({}, api=dataclasses.replace(zs3.base_api(), decisions=[fail]))
    request.steps = {zs3.REVEALED: [lambda *_: may_know]}
    with raises(shown):
        zs3.authorize(None, request, "GetObject")


@pytest.mark.parametrize(
    ("number", "has_checksum", "code"),
    [(1, False, "InvalidRequest"), (2, True, "InvalidPartOrder")],
)
def test_a_test_server_needs_consecutive_parts_with_checksums(number, has_checksum, code):
    with zs3.start(bucket="photos") as server, contextlib.closing(raw_client(server)) as s3:
        upload = s3.create_upload("k", x_amz_checksum_algorithm="CRC32")
        etag = s3.put_part("k", upload, number, x_amz_checksum_crc32="AAAAAA==").ok().etag
        part = zs3.xml(
            PartNumber=number, ETag=etag, ChecksumCRC32="AAAAAA==" if has_checksum else None
        )
        body = zs3.xml(CompleteMultipartUpload=zs3.xml(Part=part)).encode()
        assert s3.on_key("POST", "k", {"uploadId": upload}, body).error == code


def test_a_server_is_not_ready_before_it_has_created_its_buckets(store):
    with raises("SlowDown"):
        zs3.check_ready(zs3.Service(store, zs3.Settings({}, zs3.API)))


def test_an_upload_without_a_checksum_type_counts_as_FULL_OBJECT():
    info = zs3.ObjectInfo("k", 0, "etag", 0.0)
    zs3.check_whole_object(
        None, request_for("POST", "k", {"x-amz-checksum-type": "FULL_OBJECT"}), info, []
    )
    with raises("InvalidRequest"):
        zs3.check_whole_object(
            None, request_for("POST", "k", {"x-amz-checksum-type": "COMPOSITE"}), info, []
        )


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ("<ETag>*</ETag>", None),
        ("", "AccessDenied"),
        ("<ETag>*</ETag><Size>0</Size>", "NotImplemented"),
    ],
)
def test_a_policy_sees_the_condition_of_each_object_in_a_batch(disk, fields, code):
    disk.put("k").ok()
    needs_condition = deny("DeleteObject", f"{disk.bucket}/*", Null={"s3:if-match": "true"})
    text = json.dumps(policy(needs_condition | {"Principal": "*"}))
    disk.on_bucket("PUT", "policy", text.encode()).ok()
    body = f"<Delete><Object><Key>k</Key>{fields}</Object></Delete>".encode()
    answer = disk.on_bucket(
        "POST", "delete", body, {"content-md5": md5_base64(body), "if-match": "*"}
    )
    disk.on_bucket("DELETE", "policy").ok()
    assert answer.ok().text("Error/Code") == code


def test_a_trailer_has_a_size_limit():
    def decode(size):
        request, data = request_for("PUT"), b"0\r\n" + b"\n" * size
        request.wire = zs3.WireBody(io.BytesIO(data), len(data))
        return list(zs3.aws_chunks(request, None, None))

    assert decode(zs3.MAX_TRAILER_BYTES) == []
    with raises("InvalidChunkSizeError"):
        decode(zs3.MAX_TRAILER_BYTES + 1)


def test_a_signed_stream_rejects_a_chunk_without_a_signature():
    request = request_for("PUT")
    request.credential, request.wire = zs3.ANYONE, zs3.WireBody(io.BytesIO(b"0\r\n\r\n"), 5)
    with raises("InvalidChunkSizeError"):
        list(zs3.aws_chunks(request, None, zs3.Authorization("", "r", "20260101", "", "")))
