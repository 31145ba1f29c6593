"""Request bodies: their encodings, hashes and checksums."""

import base64
import contextlib
import random
import socket
from collections.abc import Iterator

import pytest

from support.checksums import CHECKSUMS, checksum, md5_base64, md5_hex, sha256_hex
from support.client import (
    Client,
    complete_document,
    delete_document,
    head_bytes,
    http_chunked,
    unchanged,
)
from support.marks import one_store, quick_on_cluster
from support.samples import DATA, EMPTY_SHA256, FRAMING_ERRORS
from support.signatures import Signer
from support.uploads import CHUNK_SIGNED, TRAILER_SIGNED, TRAILER_UNSIGNED, aws_chunked, upload

BODY_MODES = ["hash", "UNSIGNED-PAYLOAD", CHUNK_SIGNED, TRAILER_SIGNED, TRAILER_UNSIGNED]
FRAMINGS = ["length", "http chunked"]


@pytest.mark.parametrize("framing", FRAMINGS)
@pytest.mark.parametrize("mode", BODY_MODES)
@pytest.mark.parametrize("algorithm", ["", *CHECKSUMS])
@one_store
def test_every_body_mode_works_with_every_checksum(
    s3: Client, mode: str, framing: str, algorithm: str
) -> None:
    for data in (DATA, b"", b"x"):
        answer = upload(s3, "k", data, mode, algorithm=algorithm, framing=framing).ok()
        assert answer.etag == f'"{md5_hex(data)}"'
        got = s3.get("k", x_amz_checksum_mode="ENABLED").ok()
        assert got.body == data and "content-encoding" not in got.headers
        if algorithm:
            name = f"x-amz-checksum-{algorithm.lower()}"
            assert got.headers[name] == answer.headers[name] == checksum(algorithm, data)
            assert got.headers["x-amz-checksum-type"] == "FULL_OBJECT"


@pytest.mark.parametrize("mode", BODY_MODES)
def test_a_body_of_many_chunks_is_stored_unchanged(s3: Client, mode: str) -> None:
    data = random.Random(8).randbytes(500_000)
    for framing, chunk in (("length", 65536), ("http chunked", 8192), ("length", 500_000)):
        upload(s3, "k", data, mode, algorithm="CRC32", framing=framing, chunk=chunk).ok()
        assert s3.get("k").ok().body == data


def wrong_bodies() -> Iterator[tuple[str, str, str, str]]:
    """Yield (mode, algorithm, error in the request, possible error codes)."""
    framing = " ".join(FRAMING_ERRORS)
    for mode in BODY_MODES:
        yield mode, "", "content-md5", "BadDigest"
        yield mode, "", "form of the content-md5", "InvalidDigest"
        for algorithm in CHECKSUMS:
            yield mode, algorithm, "checksum", "BadDigest"
            malformed = (
                "InvalidRequest MalformedTrailerError" if "TRAILER" in mode else "InvalidRequest"
            )
            yield mode, algorithm, "form of the checksum", malformed
    yield "hash", "", "payload hash", "XAmzContentSHA256Mismatch"
    for mode in (CHUNK_SIGNED, TRAILER_SIGNED, TRAILER_UNSIGNED):
        algorithm = "" if mode == CHUNK_SIGNED else "CRC32"
        yield mode, algorithm, "decoded length too large", "IncompleteBody InvalidRequest"
        yield mode, algorithm, "decoded length too small", "IncompleteBody InvalidRequest"
        yield mode, algorithm, "size of chunk 1", framing
        yield mode, algorithm, "no last chunk", framing
        if mode == TRAILER_UNSIGNED:
            continue
        for wrong in (
            "signature of chunk 0", "signature of chunk 2", "signature of the last chunk",
            "a flipped bit in chunk 0",
            "a flipped bit in chunk 3", "chunks swapped",
        ):  # fmt: skip
            yield mode, algorithm, wrong, "SignatureDoesNotMatch"
        yield mode, algorithm, "no signature of chunk 1", "SignatureDoesNotMatch " + framing
    for mode in (TRAILER_SIGNED, TRAILER_UNSIGNED):
        yield mode, "CRC32", "no trailer", "MalformedTrailerError"
        yield mode, "CRC32", "another trailer", "MalformedTrailerError"
    yield TRAILER_SIGNED, "CRC32", "trailer signature", "SignatureDoesNotMatch"
    yield (
        TRAILER_SIGNED,
        "CRC32",
        "no trailer signature",
        "SignatureDoesNotMatch MalformedTrailerError",
    )


@pytest.mark.parametrize("framing", FRAMINGS)
@pytest.mark.parametrize(("mode", "algorithm", "wrong", "codes"), [*wrong_bodies()])
@one_store
def test_a_body_that_differs_from_its_declaration_is_not_stored(
    s3: Client, mode: str, algorithm: str, wrong: str, codes: str, framing: str
) -> None:
    s3.put("k", b"old").ok()
    for key in ("k", "new"):
        answer = upload(s3, key, DATA, mode, algorithm=algorithm, wrong=wrong, framing=framing)
        assert answer.error in codes.split()
    assert unchanged(s3, "k", b"old")


@pytest.mark.parametrize(("mode", "algorithm", "wrong"), [
    ("hash", "", "payload hash"), ("UNSIGNED-PAYLOAD", "CRC32", "checksum"), (CHUNK_SIGNED, "",
    "signature of chunk 2"),
    (TRAILER_UNSIGNED, "SHA256", "checksum"), ("hash", "", "content-md5"),
])  # fmt: skip
def test_a_part_that_differs_from_its_declaration_is_not_stored(
    s3: Client, mode: str, algorithm: str, wrong: str
) -> None:
    number = s3.create_upload("k")
    query = f"partNumber=1&uploadId={number}"
    good = upload(s3, "k", b"the part", mode, algorithm=algorithm, query=query).ok()
    bad = upload(s3, "k", DATA, mode, algorithm=algorithm, wrong=wrong, query=query)
    assert bad.error in ("XAmzContentSHA256Mismatch", "BadDigest", "SignatureDoesNotMatch")
    parts = s3.on_key("GET", "k", {"uploadId": number}).ok()
    assert parts.texts("Part/ETag") == [good.etag]
    s3.complete("k", number, [(1, good.etag)]).ok()
    assert unchanged(s3, "k", b"the part")


WRONG_DIGESTS = {  # of an empty body: header -> value and code
    "x-amz-content-sha256": (sha256_hex(b"x"), "XAmzContentSHA256Mismatch"),
    "content-md5": (md5_base64(b"x"), "BadDigest"),
    "x-amz-checksum-crc32": (checksum("CRC32", b"x"), "BadDigest"),
}


@pytest.mark.parametrize("name", WRONG_DIGESTS)
def test_a_deletion_whose_body_differs_from_its_declaration_changes_nothing(
    s3: Client, name: str
) -> None:
    value, code = WRONG_DIGESTS[name]
    assert s3.on_bucket("DELETE", headers={name: value}).error == code
    s3.put("k", b"old").ok()
    assert s3.on_key("DELETE", "k", headers={name: value}).error == code
    assert unchanged(s3, "k", b"old")
    assert s3.on_key("DELETE", "k", body=b"with a body").status == 204
    number = s3.create_upload("k")
    answer = s3.on_key("DELETE", "k", {"uploadId": number}, headers={name: value})
    # The AWS common runtime sends the checksum of the object in AbortMultipartUpload.
    assert answer.status == 204 if "checksum" in name else answer.error == code
    left = [] if "checksum" in name else [number]
    assert s3.on_bucket("GET", "uploads").ok().texts("Upload/UploadId") == left


def test_a_right_content_md5_is_accepted(s3: Client) -> None:
    for mode in BODY_MODES:
        upload(s3, "k", DATA, mode, headers={"content-md5": md5_base64(DATA)}).ok()


def test_checksums_are_returned_on_request_and_not_with_a_range(s3: Client) -> None:
    value = checksum("CRC32C", DATA)
    s3.put("k", DATA, x_amz_checksum_crc32c=value).ok()
    for method in (s3.get, s3.head):
        assert "x-amz-checksum-crc32c" not in method("k").ok().headers
        whole = method("k", x_amz_checksum_mode="ENABLED").ok()
        assert whole.headers["x-amz-checksum-crc32c"] == value
        part = method("k", x_amz_checksum_mode="ENABLED", range="bytes=0-9").ok()
        assert part.status == 206 and "x-amz-checksum-crc32c" not in part.headers


@quick_on_cluster
def test_two_checksums_at_once_are_InvalidRequest(s3: Client) -> None:
    answer = s3.put(
        "k",
        DATA,
        x_amz_checksum_sha1=checksum("SHA1", DATA),
        x_amz_checksum_crc32=checksum("CRC32", DATA),
    )
    assert answer.error == "InvalidRequest"
    assert s3.keys() == []


@one_store
@pytest.mark.parametrize("named", [*CHECKSUMS, "SHA512", "MD5", "XXHASH64", "XXHASH3"])
def test_x_amz_sdk_checksum_algorithm_is_ignored_with_a_checksum(s3: Client, named: str) -> None:
    """(S3 API reference: "If you provide an individual checksum, Amazon S3 ignores ...")"""
    sdk = {"x-amz-sdk-checksum-algorithm": named}
    document = delete_document(["k"])
    part = {"partNumber": 1, "uploadId": s3.create_upload("k")}
    for given in CHECKSUMS:
        name = f"x-amz-checksum-{given.lower()}"
        for query in ({}, part):
            wrong = sdk | {name: checksum(given, b"another body")}
            assert s3.on_key("PUT", "k", query, b"body", wrong).error == "BadDigest"
            s3.on_key("PUT", "k", query, b"body", sdk | {name: checksum(given, b"body")}).ok()
        right = sdk | {name: checksum(given, document)}
        assert s3.on_bucket("POST", "delete", document, right).ok().texts("Deleted/Key") == ["k"]


@pytest.mark.parametrize("named", ["CRC32", "MD4"])
def test_an_sdk_checksum_algorithm_without_a_checksum_is_InvalidRequest(
    s3: Client, named: str
) -> None:
    answer = s3.put("k", b"x", x_amz_sdk_checksum_algorithm=named)
    assert answer.error == "InvalidRequest" and s3.keys() == []


@pytest.mark.parametrize(("name", "value"), [
    ("x-amz-checksum-md4", "AAAA"), ("x-amz-decoded-content-length", "many"),
    ("x-amz-trailer", "x-amz-meta-a"), ("x-amz-trailer", "x-amz-checksum-"),
])  # fmt: skip
@quick_on_cluster
def test_an_invalid_declaration_of_the_body_is_rejected(s3: Client, name: str, value: str) -> None:
    mode = TRAILER_UNSIGNED if name in ("x-amz-trailer", "x-amz-decoded-content-length") else "hash"
    path = f"/{s3.bucket}/k"
    given = {"x-amz-decoded-content-length": "1", "x-amz-trailer": "x-amz-checksum-crc32"}
    given = (given if mode != "hash" else {}) | {name: value}
    headers = s3.signed_head("PUT", path, "", given, sha256_hex(b"x") if mode == "hash" else mode)
    body = b"x" if mode == "hash" else b"1\r\nx\r\n0\r\nx-amz-meta-a:1\r\n\r\n"
    head = head_bytes("PUT", path, headers | {"content-length": str(len(body))})
    answer = s3.exchange("PUT", head + body)
    assert answer.error in ("InvalidRequest", "InvalidArgument", "MalformedTrailerError")
    assert s3.keys() == []


def test_the_decoded_length_of_a_body_without_aws_chunked_must_be_its_length(s3: Client) -> None:
    for length, code in ((5, ""), (4, "IncompleteBody"), (6, "IncompleteBody")):
        given = {"x-amz-decoded-content-length": str(length), "transfer-encoding": "chunked"}
        headers = s3.signed_head("PUT", f"/{s3.bucket}/k", "", given, "UNSIGNED-PAYLOAD")
        head = head_bytes("PUT", f"/{s3.bucket}/k", headers)
        answer = s3.exchange("PUT", head + b"5\r\nhello\r\n0\r\n\r\n")
        assert answer.error == code if code else answer.ok()
    s3.put("k", b"hello", x_amz_decoded_content_length="5").ok()
    framed = b"5\r\nhello\r\n0\r\n\r\n"
    headers = {"content_encoding": "aws-chunked", "x_amz_decoded_content_length": "5"}
    assert s3.put("k", framed, **headers).error == "InvalidRequest"
    assert unchanged(s3, "k", b"hello")


def test_a_streaming_body_without_its_decoded_length_is_MissingContentLength(s3: Client) -> None:
    headers = s3.signed_head("PUT", f"/{s3.bucket}/k", payload=TRAILER_UNSIGNED)
    head = head_bytes("PUT", f"/{s3.bucket}/k", headers | {"content-length": "6"})
    assert s3.exchange("PUT", head + b"0\r\n\r\n\n").error == "MissingContentLength"


@pytest.mark.parametrize("size", [4096, 4097])
def test_a_trailer_has_at_most_4_KB(s3: Client, size: int) -> None:
    name, path = "x-amz-checksum-crc32", f"/{s3.bucket}/k"
    trailer = f"{name}:{checksum('CRC32', b'')}".ljust(size - 4).encode() + b"\r\n\r\n"
    given = {
        "x-amz-trailer": name, "x-amz-decoded-content-length": "0",
        "content-length": str(3 + size),
    }  # fmt: skip
    head = head_bytes("PUT", path, s3.signed_head("PUT", path, "", given, TRAILER_UNSIGNED))
    answer = s3.exchange("PUT", head + b"0\r\n" + trailer)
    assert answer.error == "InvalidChunkSizeError" if size > 4096 else answer.ok()


@quick_on_cluster
def test_an_unknown_x_amz_content_sha256_is_rejected(s3: Client) -> None:
    for mode in (
        "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD",
        "STREAMING-NONSENSE",
        "0" * 63,
        "G" * 64,
    ):
        answer = upload(s3, "k", b"x", mode)
        assert answer.error in ("InvalidArgument", "NotImplemented")
    assert s3.keys() == []


@quick_on_cluster
def test_a_put_without_a_length_is_MissingContentLength(s3: Client) -> None:
    headers = s3.signed_head("PUT", f"/{s3.bucket}/k", payload=EMPTY_SHA256)
    assert (
        s3.exchange("PUT", head_bytes("PUT", f"/{s3.bucket}/k", headers)).error
        == "MissingContentLength"
    )


@pytest.mark.parametrize("query", ["", "partNumber=1&uploadId={upload}"])
@quick_on_cluster
def test_a_put_of_more_than_5_GiB_is_EntityTooLarge_before_its_body(s3: Client, query: str) -> None:
    query = query.format(upload=s3.create_upload("k"))
    target = f"/{s3.bucket}/k" + ("?" + query if query else "")
    headers = s3.signed_head("PUT", f"/{s3.bucket}/k", query) | {"expect": "100-continue"}
    with s3.connect() as connection:
        connection.send(head_bytes("PUT", target, headers | {"content-length": str((5 << 30) + 1)}))
        assert connection.answer().error == "EntityTooLarge"
    with s3.connect() as connection:
        connection.send(head_bytes("PUT", target, headers | {"content-length": str(5 << 30)}))
        assert connection.file.readline() == b"HTTP/1.1 100 Continue\r\n"
    assert s3.keys() == []


@pytest.mark.parametrize("mode", BODY_MODES)
@pytest.mark.parametrize("framing", FRAMINGS)
def test_an_upload_whose_client_disconnects_is_not_stored(
    s3: Client, mode: str, framing: str
) -> None:
    s3.put("k", b"old").ok()
    signer = Signer()
    given = {"x-amz-decoded-content-length": "3500"} if mode.startswith("STREAM") else {}
    payload = sha256_hex(DATA) if mode == "hash" else mode
    headers = s3.signed_head("PUT", f"/{s3.bucket}/k", "", given, payload, signer)
    body = DATA
    if mode.startswith("STREAM"):
        body = aws_chunked(mode, signer, [DATA], "")
    headers |= (
        {"content-length": str(len(body))}
        if framing == "length"
        else {"transfer-encoding": "chunked"}
    )
    wire = head_bytes("PUT", f"/{s3.bucket}/k", headers) + (
        body if framing == "length" else http_chunked(body)
    )
    for end in (-1, -2000, -len(body)):
        with s3.connect() as connection:
            connection.send(wire[:end])
            socket.socket.shutdown(connection.socket, socket.SHUT_WR)  # keeps TLS on
            with contextlib.suppress(ConnectionError, TimeoutError):
                answer = connection.answer()
                assert answer.error in FRAMING_ERRORS
    assert unchanged(s3, "k", b"old")


def test_the_javascript_sdk_can_choose_md5(s3: Client) -> None:
    sdk = {"x_amz_sdk_checksum_algorithm": "MD5"}
    assert s3.put("k", DATA, **sdk).error == "InvalidRequest"
    assert s3.put("k", DATA, content_md5=md5_base64(b"other"), **sdk).error == "BadDigest"
    assert s3.keys() == []
    s3.put("k", DATA, content_md5=md5_base64(DATA), **sdk).ok()
    s3.copy("k", "copy", x_amz_checksum_algorithm="MD5").ok()
    s3.multipart("parts", [DATA], x_amz_checksum_algorithm="MD5").ok()
    assert s3.delete_objects(["k"], **sdk).texts("Deleted/Key") == ["k"]
    assert [s3.get(key).body for key in ("copy", "parts")] == [DATA, DATA]


def test_content_md5_in_a_trailer_is_verified(s3: Client) -> None:
    """The JavaScript SDK sends it for a stream."""

    def put(hashed: bytes, **more: str):
        trailer = f"content-md5:{md5_base64(hashed)}"
        body = aws_chunked(TRAILER_UNSIGNED, Signer(s3.credential), [DATA], trailer)
        return s3.put(
            "k", body, x_amz_content_sha256=TRAILER_UNSIGNED, x_amz_trailer="content-md5",
            x_amz_decoded_content_length=str(len(DATA)), x_amz_sdk_checksum_algorithm="MD5", **more,
        )  # fmt: skip

    assert put(b"other").error == "BadDigest"
    assert put(DATA, content_md5=md5_base64(b"other")).error == "InvalidRequest"
    assert s3.keys() == []
    put(DATA).ok()
    assert s3.get("k").body == DATA


def test_x_amz_checksum_md5_is_verified_like_content_md5(s3: Client) -> None:
    right, wrong = md5_base64(DATA), md5_base64(b"other")
    for checksum_md5, content_md5 in ((wrong, None), (wrong, right), (right, wrong)):
        more = {"content_md5": content_md5} if content_md5 else {}
        assert s3.put("k", DATA, x_amz_checksum_md5=checksum_md5, **more).error == "BadDigest"
    assert s3.keys() == []
    s3.put("k", DATA, x_amz_checksum_md5=right, content_md5=right).ok()
    document = delete_document(["k"])
    headers = {"x-amz-checksum-md5": md5_base64(document), "x-amz-sdk-checksum-algorithm": "MD5"}
    assert s3.on_bucket("POST", "delete", document, headers).ok().texts("Deleted/Key") == ["k"]


def test_x_amz_checksum_md5_in_a_trailer_is_verified(s3: Client) -> None:
    for hashed, status in ((b"other", 400), (DATA, 200)):
        trailer = f"x-amz-checksum-md5:{md5_base64(hashed)}"
        body = aws_chunked(TRAILER_UNSIGNED, Signer(s3.credential), [DATA], trailer)
        answer = s3.put(
            "k", body, x_amz_content_sha256=TRAILER_UNSIGNED, x_amz_trailer="x-amz-checksum-md5",
            x_amz_decoded_content_length=str(len(DATA)),
        )  # fmt: skip
        assert answer.status == status
    assert s3.get("k").body == DATA


@pytest.mark.parametrize("at_creation", [{}, {"x_amz_checksum_type": "COMPOSITE"}])
@pytest.mark.parametrize("at_completion", [{}, {"x-amz-checksum-type": "COMPOSITE"}])
def test_a_multipart_upload_with_md5_verifies_its_parts_its_list_and_the_whole(
    s3: Client, at_creation, at_completion
) -> None:
    right, wrong = md5_base64(DATA), md5_base64(b"other")
    composite = md5_base64(base64.b64decode(right))
    upload = s3.create_upload("k", x_amz_checksum_algorithm="MD5", **at_creation)
    assert s3.put_part("k", upload, 1, DATA, x_amz_checksum_md5=wrong).error == "BadDigest"
    etag = s3.put_part("k", upload, 1, DATA, x_amz_checksum_md5=right).ok().headers["etag"]

    def complete(listed: str, whole: str):
        part = f"<PartNumber>1</PartNumber><ETag>{etag}</ETag><ChecksumMD5>{listed}</ChecksumMD5>"
        body = f"<CompleteMultipartUpload><Part>{part}</Part></CompleteMultipartUpload>".encode()
        headers = {"x-amz-checksum-md5": whole, **at_completion}
        return s3.on_key("POST", "k", {"uploadId": upload}, body, headers)

    assert complete(wrong, f"{composite}-1").error == "InvalidPart"
    assert complete(right, f"{wrong}-1").error == "BadDigest"
    assert s3.keys() == []
    complete(right, f"{composite}-1").ok()
    assert s3.get("k").body == DATA


@pytest.mark.parametrize("name", ["xxhash3", "xxhash64", "xxhash128"])
def test_an_xxhash_checksum_is_rejected(s3: Client, name: str) -> None:
    assert s3.put("k", DATA, **{f"x_amz_checksum_{name}": "AAAAAAAAAAA="}).error == "InvalidRequest"
    assert s3.keys() == []


@pytest.mark.parametrize(
    ("kind", "number", "is_listed", "error"),
    [
        ("COMPOSITE", 1, False, "InvalidRequest"),
        ("COMPOSITE", 2, True, "InvalidPartOrder"),
        ("COMPOSITE", 1, True, ""),
        ("FULL_OBJECT", 2, False, ""),
    ],
)
def test_a_composite_checksum_needs_consecutive_parts_with_their_checksums(
    s3, kind, number, is_listed, error
):
    upload = s3.create_upload("k", x_amz_checksum_algorithm="CRC32", x_amz_checksum_type=kind)
    etag = s3.put_part("k", upload, number, b"x").ok().etag
    listed = {number: f"<ChecksumCRC32>{checksum('CRC32', b'x')}</ChecksumCRC32>" * is_listed}
    response = s3.on_key(
        "POST", "k", {"uploadId": upload}, complete_document([(number, etag)], listed)
    )
    assert response.error == error if error else response.ok()
