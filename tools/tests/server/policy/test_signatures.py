"""Signature Version 4 agrees with the examples that AWS publishes in the S3 API reference,
"Authenticating Requests (AWS Signature Version 4)"."""

import datetime
import io
from typing import Any, NamedTuple

import pytest

import zs3
from support.checksums import (
    checksum,
    md5_hex,
    sha256_hex,
)
from support.samples import DAY, EMPTY_SHA256, EXAMPLE
from support.signatures import Signer
from support.stores import raises

EXAMPLE_DATE = "20130524T000000Z"
EXAMPLE_HOST = "examplebucket.s3.amazonaws.com"


class Example(NamedTuple):
    method: str
    path: str
    query: str
    headers: dict[str, str]
    payload: str
    hashed: str  # of the canonical request
    signature: str


PRESIGNED_QUERY = (
    "X-Amz-Algorithm=AWS4-HMAC-SHA256"
    "&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request"
    "&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host"
)
AWS_EXAMPLES = {
    "GET Object": Example(
        "GET", "/test.txt", "",
        {"host": EXAMPLE_HOST, "range": "bytes=0-9", "x-amz-content-sha256": EMPTY_SHA256,
         "x-amz-date": EXAMPLE_DATE}, EMPTY_SHA256,
        "7344ae5b7ee6c3e7e6b0fe0640412a37625d1fbfff95c48bbb2dc43964946972",
        "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"),
    "PUT Object": Example(
        "PUT", "/test%24file.text", "",
        {"date": "Fri, 24 May 2013 00:00:00 GMT", "host": EXAMPLE_HOST, "x-amz-date": EXAMPLE_DATE,
         "x-amz-content-sha256": sha256_hex(b"Welcome to Amazon S3."),
         "x-amz-storage-class": "REDUCED_REDUNDANCY"}, sha256_hex(b"Welcome to Amazon S3."),
        "9e0e90d9c76de8fa5b200d8c849cd5b8dc7a3be3951ddb7f6a76b4158342019d",
        "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"),
    "GET Bucket lifecycle": Example(
        "GET", "/", "lifecycle",
        {"host": EXAMPLE_HOST, "x-amz-content-sha256": EMPTY_SHA256, "x-amz-date": EXAMPLE_DATE},
        EMPTY_SHA256,
        "9766c798316ff2757b517bc739a67f6213b4ab36dd5da2f94eaebf79c77395ca",
        "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
    "GET Bucket (List Objects)": Example(
        "GET", "/", "max-keys=2&prefix=J",
        {"host": EXAMPLE_HOST, "x-amz-content-sha256": EMPTY_SHA256, "x-amz-date": EXAMPLE_DATE},
        EMPTY_SHA256,
        "df57d21db20da04d7fa30298dd4488ba3a2b47ca3a489c74750e0f1e7df1b9b7",
        "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
    "presigned GET": Example(
        "GET", "/test.txt", PRESIGNED_QUERY, {"host": EXAMPLE_HOST}, "UNSIGNED-PAYLOAD",
        "3bfa292879f6447bbcda7001decf97f4a54dc650c8942174ae0a9121cf58ad04",
        "aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404"),
    "chunked PUT": Example(
        "PUT", "/examplebucket/chunkObject.txt", "",
        {"content-encoding": "aws-chunked", "content-length": "66824", "host": "s3.amazonaws.com",
         "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "x-amz-date": EXAMPLE_DATE,
         "x-amz-decoded-content-length": "66560", "x-amz-storage-class": "REDUCED_REDUNDANCY"},
        "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
        "cee3fed04b70f867d036f722359b0b1f2f0e5dc0efadbc082b76c4c60e316455",
        "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9"),
    "chunked PUT with a trailer": Example(
        "PUT", "/examplebucket/chunkObject.txt", "",
        {"content-encoding": "aws-chunked", "host": "s3.amazonaws.com",
         "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
         "x-amz-date": EXAMPLE_DATE,
         "x-amz-decoded-content-length": "66560", "x-amz-storage-class": "REDUCED_REDUNDANCY",
         "x-amz-trailer": "x-amz-checksum-crc32c"},
        "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
        "44d48b8c2f70eae815a0198cc73d7a546a73a93359c070abbaa5e6c7de112559",
        "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e"),
}  # fmt: skip

# The signatures of the chunks of 65,536, 1,024 and 0 bytes "a" of the two chunked examples.
CHUNK_SIGNATURES = {
    "chunked PUT": [
        "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
        "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
        "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
    ],
    "chunked PUT with a trailer": [
        "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
        "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
        "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
    ],
}
TRAILER_SIGNATURE = "d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435"


@pytest.mark.parametrize("name", AWS_EXAMPLES)
def test_the_signer_of_the_tests_computes_the_signatures_published_by_aws(name: str) -> None:
    example = AWS_EXAMPLES[name]
    signer = Signer(EXAMPLE, EXAMPLE_DATE)
    assert signer.signature(*example[:5]) == example.signature
    assert sha256_hex(signer.canonical_request.encode()) == example.hashed
    chunks = [b"a" * 65536, b"a" * 1024, b""]
    for data, signature in zip(chunks, CHUNK_SIGNATURES.get(name, []), strict=False):
        assert signer.chunk(data) == signature
    if name == "chunked PUT with a trailer":
        line = f"x-amz-checksum-crc32c:{checksum('CRC32C', b'a' * 66560)}\n"
        assert line == "x-amz-checksum-crc32c:sOO8/Q==\n"
        assert signer.trailer(line) == TRAILER_SIGNATURE


def example_request(name: str, secret: str = EXAMPLE[2]) -> Any:
    """An example as a request to a server that has `secret` for its access key."""
    example = AWS_EXAMPLES[name]
    credential = zs3.Credential("admin", EXAMPLE[1], secret)
    credentials = {credential.access: credential}
    settings = zs3.Settings(credentials, zs3.API, domain="s3.amazonaws.com", cloud_headers=True)
    headers, query = dict(example.headers), example.query
    if name == "presigned GET":
        query += f"&X-Amz-Signature={example.signature}"
    else:
        signed = ";".join(sorted(headers))
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={EXAMPLE[1]}/20130524/us-east-1/s3/aws4_request,"
            f"SignedHeaders={signed},Signature={example.signature}"
        )
    request = zs3.Request(example.method, example.path, query, headers, settings)
    request.query = dict(zs3.split_query(query))
    return request


EXAMPLE_TIME = datetime.datetime(2013, 5, 24, tzinfo=datetime.UTC).timestamp()


@pytest.mark.parametrize("name", AWS_EXAMPLES)
def test_each_step_of_a_signature_has_the_result_published_by_aws(name: str) -> None:
    example = AWS_EXAMPLES[name]
    names = ";".join(sorted(example.headers))
    canonical = zs3.canonical_request(*example[:4], names, example.payload)
    assert sha256_hex(canonical.encode()) == example.hashed
    text = zs3.string_to_sign(EXAMPLE_DATE, "20130524/us-east-1/s3/aws4_request", canonical)
    assert (
        text
        == f"AWS4-HMAC-SHA256\n{EXAMPLE_DATE}\n20130524/us-east-1/s3/aws4_request\n{example.hashed}"
    )
    key = zs3.signing_key(EXAMPLE[2], "20130524", "us-east-1")
    assert zs3.signature(key, text) == example.signature


@pytest.mark.parametrize("name", AWS_EXAMPLES)
def test_the_examples_of_aws_are_valid_at_their_time_only(name: str) -> None:
    is_presigned, request = name == "presigned GET", example_request(name)
    authenticate = zs3.check_signature_v4 if is_presigned else zs3.authenticate
    authenticate(request, EXAMPLE_TIME)
    assert request.credential.access == EXAMPLE[1]
    with raises("AccessDenied" if is_presigned else "RequestTimeTooSkewed"):
        authenticate(request, EXAMPLE_TIME + DAY + 1)
    with raises("SignatureDoesNotMatch"):
        authenticate(example_request(name, "another secret"), EXAMPLE_TIME)
    request.path += "x"
    with raises("SignatureDoesNotMatch"):
        authenticate(request, EXAMPLE_TIME)


@pytest.mark.parametrize("name", CHUNK_SIGNATURES)
@pytest.mark.parametrize("spoil", [-1, 100, 66200])
def test_a_changed_byte_in_the_chunked_examples_of_aws_is_SignatureDoesNotMatch(
    name: str, spoil: int
) -> None:
    """`spoil` is the position of the changed byte, or -1 for the original."""
    body = b""
    for data, proof in zip([b"a" * 65536, b"a" * 1024, b""], CHUNK_SIGNATURES[name], strict=True):
        body += b"%x;chunk-signature=%b\r\n%b" % (
            len(data),
            proof.encode(),
            data + b"\r\n" if data else b"",
        )
    if "trailer" in name:
        body += (
            b"x-amz-checksum-crc32c:sOO8/Q==\r\nx-amz-trailer-signature:"
            + TRAILER_SIGNATURE.encode()
            + b"\r\n"
        )
    body += b"\r\n"
    if spoil >= 0:
        body = body[:spoil] + b"b" + body[spoil + 1 :]
    request = example_request(name)
    request.wire = zs3.WireBody(io.BytesIO(body), len(body))
    zs3.authenticate(request, EXAMPLE_TIME)
    request.body = zs3.open_body(request)
    for run in zs3.steps_for(request)[zs3.ROUTED]:
        run(zs3.Service(None, request.settings), request)
    if spoil >= 0:
        with raises("SignatureDoesNotMatch"):
            list(request.body)
    else:
        assert b"".join(bytes(block) for block in request.body) == b"a" * 66560
        assert request.body.md5 == md5_hex(b"a" * 66560)
