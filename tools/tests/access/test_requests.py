"""The checks of a request, each on its own and at its boundary."""

import hashlib
import io
from types import SimpleNamespace

import pytest

import zs3
from support.stores import raises


def upload(data, headers):
    wire = zs3.WireBody(io.BytesIO(data), len(data))
    return zs3.open_body(zs3.Request("PUT", "/", "", headers, zs3.Settings({}), wire=wire))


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
    monkeypatch.setattr(zs3, "BLOCK_BYTES", 8)
    data = bytes(range(size))
    for declared in size, None:
        assert zs3.Body(io.BytesIO(data), declared).read_all() == data
    for sent, declared in (data, size + 1), (data + b"x", size):
        with raises("IncompleteBody"):
            zs3.Body(io.BytesIO(sent), declared).read_all()


def request_for(method, key="k", headers=None, **query):
    request = zs3.Request(method, "/", "", headers or {}, zs3.Settings({}), bucket="bucket")
    request.key, request.query, request.credential = key, query, object()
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
    request.settings = SimpleNamespace(api=SimpleNamespace(decisions=[fail]))
    request.steps = {zs3.REVEALED: [lambda *_: may_know]}
    with raises(shown):
        zs3.authorize(None, request, "GetObject")


@pytest.mark.parametrize(
    ("number", "checksums", "code"),
    [(1, {}, "InvalidRequest"), (2, {"CRC32": "a"}, "InvalidPartOrder")],
)
def test_only_as_s3_needs_consecutive_parts_with_checksums(monkeypatch, number, checksums, code):
    part = zs3.ObjectInfo("k", 1, "etag", 0.0, checksums={"CRC32": "a"})
    monkeypatch.setattr(zs3, "stored_parts", lambda *_: {1: part, 2: part})
    composite = SimpleNamespace(checksum_type=zs3.COMPOSITE, algorithm="CRC32")
    request = request_for("POST", uploadId="id")
    assert zs3.match_parts(None, request, composite, [(number, "etag", checksums)]) == [part]
    request.settings = SimpleNamespace(as_s3=True, min_part_bytes=1)
    assert zs3.match_parts(None, request, composite, [(1, "etag", part.checksums)]) == [part]
    with raises(code):
        zs3.match_parts(None, request, composite, [(number, "etag", checksums)])


def test_a_server_is_ready_only_with_its_quorum_and_its_buckets():
    store = SimpleNamespace(unready_reason=lambda: "no quorum")
    service = SimpleNamespace(settings=zs3.Settings({}), store=store, ready=False)
    with raises("ServiceUnavailable"):
        zs3.check_ready(service)
    with raises("SlowDown"):
        zs3.check_ready(service, with_quorum=False)


def test_an_upload_without_a_checksum_type_counts_as_FULL_OBJECT():
    info = zs3.ObjectInfo("k", 0, "etag", 0.0)
    zs3.check_whole_object(
        None, request_for("POST", "k", {"x-amz-checksum-type": "FULL_OBJECT"}), info, []
    )
    with raises("InvalidRequest"):
        zs3.check_whole_object(
            None, request_for("POST", "k", {"x-amz-checksum-type": "COMPOSITE"}), info, []
        )


def test_delete_objects_checks_the_condition_and_the_version_of_each_object(monkeypatch):
    def deletion(**fields):
        return zs3.deletion(None, request, {"Key": "k"} | fields, has_versions=False)

    request, seen = request_for("POST", "", {"if-match": "of the request"}), set()
    monkeypatch.setattr(
        zs3, "authorize", lambda _, asked, _action: seen.add(asked.header("if-match"))
    )
    assert deletion(ETag="etag", VersionId="null") == ("k", "", zs3.Condition(if_match="etag"))
    assert seen == {"etag"}
    assert deletion(Size="1").code == "NotImplemented"
    assert deletion(VersionId=zs3.id_of(zs3.new_name(1, ""))).code == "NoSuchVersion"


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
        list(zs3.aws_chunks(request, None, SimpleNamespace(amz_date="20260101", region="r")))
