"""Signed requests and presigned URLs: which are accepted, and the errors for the others."""

import base64
import hmac
import re
import time
import urllib.request
from collections.abc import Callable

import botocore.auth
import botocore.awsrequest
import botocore.credentials
import botocore.session
import pytest
from botocore.config import Config

import zs3
from support.checksums import checksum, md5_base64, sha256_hex
from support.client import (
    Answer,
    Client,
    complete_document,
    decode_words,
    delete_document,
    head_bytes,
    unchanged,
)
from support.marks import full_server, one_store, quick_on_cluster
from support.samples import DAY, EMPTY_SHA256, EXAMPLE, MISSING_KEY, STRANGER
from support.signatures import (
    ADMIN,
    READER,
    Signer,
    amz_date,
    http_date,
    key_path,
    percent,
    presign,
    presign_v2,
)


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
@quick_on_cluster
def test_a_request_without_credentials_is_AccessDenied(s3: Client, method: str) -> None:
    s3.put("k", b"old").ok()
    for path in (f"/{s3.bucket}/k", f"/{s3.bucket}", f"/{s3.bucket}/{MISSING_KEY}"):
        assert s3.unsigned(method, path).error == "AccessDenied"
    assert s3.unsigned("GET", "/").error == "AccessDenied"
    assert unchanged(s3, "k", b"old")


@full_server
def test_a_browser_without_credentials_gets_the_web_console(s3: Client) -> None:
    for _ in s3.ports:
        answer = s3.unsigned("GET", "/", {"accept": "text/html,*/*;q=0.8"}).ok()
        assert answer.headers["content-type"] == "text/html; charset=utf-8"
    assert s3.unsigned("GET", f"/{s3.bucket}", {"accept": "text/html"}).error == "AccessDenied"


def test_an_unknown_access_key_is_InvalidAccessKeyId(s3: Client) -> None:
    answer = s3.using(STRANGER).put("k", b"x")
    assert answer.error == "InvalidAccessKeyId"
    assert answer.text("AWSAccessKeyId") == "AKIASTRANGER"
    assert s3.using(STRANGER).head("k").status == 403
    target = presign("GET", s3.host, f"/{s3.bucket}/k", credential=STRANGER)
    assert s3.unsigned("GET", target).error == "InvalidAccessKeyId"


@quick_on_cluster
def test_SignatureDoesNotMatch_has_the_canonical_request_and_the_string_to_sign(s3: Client) -> None:
    signer = Signer((*ADMIN[:2], "not the secret"))
    query = "x-id=PutObject&a=%20b"
    headers = s3.signed_head(
        "PUT", f"/{s3.bucket}/k", query, {"x-amz-meta-a": "<&>"}, signer=signer
    )
    head = head_bytes("PUT", f"/{s3.bucket}/k?{query}", headers | {"content-length": "1"})
    answer = s3.exchange("PUT", head + b"x")
    assert answer.error == "SignatureDoesNotMatch"
    assert answer.text("AWSAccessKeyId") == ADMIN[1]
    assert answer.text("CanonicalRequest") == signer.canonical_request
    assert answer.text("StringToSign") == signer.string_to_sign
    assert answer.text("SignatureProvided") == signer.seed
    as_hex = signer.canonical_request.encode().hex(" ")
    assert (answer.text("CanonicalRequestBytes") or as_hex).lower().split() == as_hex.split()
    assert ADMIN[2].encode() not in answer.body


TAMPERED = {  # change after signing -> method, target, headers
    "the method": ("DELETE", "/{bucket}/k?a=1", {}),
    "the path": ("GET", "/{bucket}/l?a=1", {}),
    "a doubled slash": ("GET", "//{bucket}/k?a=1", {}),
    "the query": ("GET", "/{bucket}/k?a=2", {}),
    "a removed parameter": ("GET", "/{bucket}/k", {}),
    "an added parameter": ("GET", "/{bucket}/k?a=1&partNumber=1", {}),
    "a signed header": ("GET", "/{bucket}/k?a=1", {"x-amz-meta-a": "changed"}),
    "the host": ("GET", "/{bucket}/k?a=1", {"host": "elsewhere"}),
    "the payload hash": ("GET", "/{bucket}/k?a=1", {"x-amz-content-sha256": "0" * 64}),
    "the date": ("GET", "/{bucket}/k?a=1", {"x-amz-date": "{date}"}),
}


@pytest.mark.parametrize("change", TAMPERED)
@one_store
def test_a_request_that_was_changed_after_signing_is_SignatureDoesNotMatch(
    s3: Client, change: str
) -> None:
    s3.put("k", b"old").ok()
    method, target, headers = TAMPERED[change]
    given = {"x-amz-meta-a": "b"}
    signed = s3.signed_head("GET", f"/{s3.bucket}/k", "a=1", given, EMPTY_SHA256)
    date = amz_date(time.time() + 600)
    signed |= {name: value.format(date=date) for name, value in headers.items()}
    answer = s3.exchange(method, head_bytes(method, target.format(bucket=s3.bucket), signed))
    # After midnight, the changed date differs from the date in the credential scope.
    midnight = "AuthorizationHeaderMalformed" if change == "the date" else ""
    assert answer.error in ("SignatureDoesNotMatch", midnight)
    assert unchanged(s3, "k", b"old")


@quick_on_cluster
def test_an_x_amz_header_that_was_not_signed_is_AccessDenied(s3: Client) -> None:
    for name in ("x-amz-meta-a", "x-amz-copy-source"):
        headers = s3.signed_head("PUT", f"/{s3.bucket}/k", payload=EMPTY_SHA256)
        headers |= {name: f"{s3.bucket}/other", "content-length": "0"}
        answer = s3.exchange("PUT", head_bytes("PUT", f"/{s3.bucket}/k", headers))
        assert answer.error == "AccessDenied"
    assert s3.keys() == []


MALFORMED_AUTHORIZATION = {  # header -> error code
    "AWS4-HMAC-SHA256": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential=a": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential={scope},SignedHeaders=host": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential={scope},Signature=0": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential=,SignedHeaders=host,Signature=0": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential=AKIAADMIN/20240101/us-east-1/s3,SignedHeaders=host,Signature=0":
        "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential=AKIAADMIN/{day}/us-east-1/ec2/aws4_request,SignedHeaders=host,"
    "Signature=0": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential=AKIAADMIN/{day}/us-east-1/s3/aws2_request,SignedHeaders=host,"
    "Signature=0": "AuthorizationHeaderMalformed",
    "AWS4-HMAC-SHA256 Credential=AKIAADMIN/20000101/us-east-1/s3/aws4_request,SignedHeaders=host,"
    "Signature=0": "AuthorizationHeaderMalformed",
    "AWS3 AWSAccessKeyId=AKIAADMIN,Signature=c2lnbmF0dXJl": "InvalidRequest",
    "AWS4-ECDSA-P256-SHA256 Credential={scope},SignedHeaders=host,Signature=0": "InvalidRequest",
    "Basic dXNlcjpwYXNz": "InvalidRequest",
    "Bearer token": "InvalidRequest",
}  # fmt: skip


@pytest.mark.parametrize("authorization", MALFORMED_AUTHORIZATION)
@one_store
def test_a_malformed_authorization_header_is_an_error(s3: Client, authorization: str) -> None:
    date = amz_date()
    scope = f"AKIAADMIN/{date[:8]}/us-east-1/s3/aws4_request"
    value = authorization.format(scope=scope, day=date[:8])
    headers = {"authorization": value, "x-amz-date": date, "x-amz-content-sha256": EMPTY_SHA256}
    answer = s3.unsigned("GET", f"/{s3.bucket}", headers)
    # For an unknown scheme, S3 returns InvalidArgument "Unsupported Authorization Type".
    wanted = MALFORMED_AUTHORIZATION[authorization]
    assert answer.error in (wanted, "InvalidArgument" if wanted == "InvalidRequest" else wanted)


@full_server
def test_an_empty_authorization_header_is_ignored(s3: Client) -> None:
    public = Client(s3.ports, "public-bucket")
    public.put("k", b"for all").ok()
    empty = {"authorization": ""}
    assert s3.unsigned("GET", "/public-bucket/k", empty).ok().body == b"for all"
    assert s3.unsigned("PUT", "/public-bucket/k", empty, b"x").error == "AccessDenied"
    assert s3.unsigned("GET", f"/{s3.bucket}", empty).error == "AccessDenied"
    assert s3.unsigned("GET", "/_zs3/health", empty).status == 200
    target = presign("GET", s3.host, "/public-bucket/k")
    assert s3.unsigned("GET", target, empty).ok().body == b"for all"
    public.delete("k").ok()
    public.close()


@quick_on_cluster
def test_a_request_without_a_date_or_a_payload_hash_is_rejected(s3: Client) -> None:
    path = f"/{s3.bucket}"
    for missing, code in (
        ("x-amz-date", "AccessDenied"),
        ("x-amz-content-sha256", "InvalidRequest"),
    ):
        headers = s3.signed_head("GET", path, payload=EMPTY_SHA256)
        del headers[missing]
        assert s3.exchange("GET", head_bytes("GET", path, headers)).error == code
    headers = s3.signed_head("GET", path, payload="sha256:0")
    assert s3.exchange("GET", head_bytes("GET", path, headers)).error == "InvalidArgument"
    for bad in ("yesterday", "20240230T000000Z", ""):
        headers = s3.signed_head("GET", path, payload=EMPTY_SHA256) | {"x-amz-date": bad}
        answer = s3.exchange("GET", head_bytes("GET", path, headers))
        assert answer.error in ("AccessDenied", "AuthorizationHeaderMalformed")


@quick_on_cluster
def test_a_signature_must_cover_the_host(s3: Client) -> None:
    signer = Signer()
    headers = {"x-amz-date": signer.date, "x-amz-content-sha256": EMPTY_SHA256}
    signature = signer.signature("GET", f"/{s3.bucket}", "", headers, EMPTY_SHA256)
    headers |= {"authorization": signer.authorization(headers, signature), "host": s3.host}
    answer = s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers))
    assert answer.error in ("AccessDenied", "AuthorizationHeaderMalformed", "SignatureDoesNotMatch")


@quick_on_cluster
def test_a_header_named_twice_in_signed_headers_is_AccessDenied(s3: Client) -> None:
    """Otherwise, the canonical request in the error would repeat its value."""
    names = "host" + ";x-amz-meta-a" * 300
    headers = s3.signed_head("GET", f"/{s3.bucket}") | {"x-amz-meta-a": "x" * 4000}
    given = headers["authorization"]
    headers["authorization"] = re.sub("SignedHeaders=[^,]*", f"SignedHeaders={names}", given)
    in_header = s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers))
    target = presign("GET", s3.host, f"/{s3.bucket}")
    target = target.replace("SignedHeaders=host", f"SignedHeaders={percent(names)}")
    in_query = s3.unsigned("GET", target, {"x-amz-meta-a": "x" * 4000})
    for answer in (in_header, in_query):
        assert answer.error == "AccessDenied" and len(answer.body) < 1000


@pytest.mark.parametrize("form", [http_date, amz_date])
@quick_on_cluster
def test_a_date_header_can_replace_x_amz_date(s3: Client, form: Callable[[float], str]) -> None:
    """In both formats. (AWS General Reference, "Handling dates in Signature Version 4")"""
    now = time.time()
    signer = Signer(date=amz_date(now))
    headers = {"host": s3.host, "date": form(now), "x-amz-content-sha256": EMPTY_SHA256}
    signature = signer.signature("GET", f"/{s3.bucket}", "", headers, EMPTY_SHA256)
    headers["authorization"] = signer.authorization(headers, signature)
    s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers)).ok()


@pytest.mark.parametrize("sign", [-1, 1])
@quick_on_cluster
def test_a_date_more_than_15_minutes_off_is_RequestTimeTooSkewed(s3: Client, sign: int) -> None:
    for seconds, code in ((890, ""), (910, "RequestTimeTooSkewed"), (DAY, "RequestTimeTooSkewed")):
        signer = Signer(date=amz_date(time.time() + sign * seconds))
        headers = s3.signed_head("GET", f"/{s3.bucket}", payload=EMPTY_SHA256, signer=signer)
        answer = s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers))
        assert answer.error == code if code else answer.ok()


@pytest.mark.parametrize("region", ["us-east-1", "eu-central-1", "auto", "garage", "local-zone-7"])
@one_store
def test_every_region_is_accepted(s3: Client, region: str) -> None:
    headers = s3.signed_head("GET", f"/{s3.bucket}", signer=Signer(region=region))
    s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers)).ok()


SIGNED_QUERIES = [  # of clients: unsorted, with a raw "/", without "=", with other parameters
    "list-type=2&prefix=a/b&delimiter=/",
    "prefix=a%2Fb&list-type=2&delimiter=%2F",
    "list-type=2&prefix=a~b-c_d.e",
    "list-type=2&prefix=%C3%A9%20&x-id=ListObjectsV2",
    "list-type=2&prefix=a%2bb&max-keys=5",
    "uploads",
    "uploads=",
    "uploads=&prefix=a",
    "location=&",
]


@pytest.mark.parametrize("query", SIGNED_QUERIES)
@one_store
def test_a_query_may_be_encoded_and_ordered_in_any_way(s3: Client, query: str) -> None:
    headers = s3.signed_head("GET", f"/{s3.bucket}", query.rstrip("&"))
    s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}?{query}", headers)).ok()


def test_a_query_is_sorted_by_name_also_if_one_name_begins_with_another(s3: Client) -> None:
    """Sorted with their values, `x-amz-meta-file=1` would come last, since "=" is above "-"."""
    query = "x-amz-meta-file-name=2&x-amz-meta-file=1&a.=4&a=3"
    assert zs3.canonical_query(query) == "a=3&a.=4&x-amz-meta-file=1&x-amz-meta-file-name=2"
    credentials = botocore.credentials.Credentials(*ADMIN[1:])
    url = f"http://{s3.host}/{s3.bucket}/k?x-amz-meta-file=1&x-amz-meta-file-name=2"
    request = botocore.awsrequest.AWSRequest("PUT", url)
    botocore.auth.S3SigV4QueryAuth(credentials, "s3", "us-east-1").add_auth(request)
    s3.unsigned("PUT", request.url.partition(s3.host)[2], body=b"x").ok()
    headers = s3.head("k").headers
    assert (headers["x-amz-meta-file"], headers["x-amz-meta-file-name"]) == ("1", "2")


@quick_on_cluster
def test_a_plus_in_a_query_is_a_space(s3: Client) -> None:
    s3.put("a b", b"x").ok()
    headers = s3.signed_head("GET", f"/{s3.bucket}", "list-type=2&prefix=a%20b")
    answer = s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}?list-type=2&prefix=a+b", headers))
    assert answer.ok().texts("Contents/Key") == ["a b"]


@quick_on_cluster
def test_a_signature_covers_header_values_with_collapsed_spaces(s3: Client) -> None:
    s3.put("k", b"x", x_amz_meta_a="  one   two  ").ok()
    assert s3.head("k").headers["x-amz-meta-a"].split() == ["one", "two"]


@full_server
def test_the_host_may_be_signed_without_its_port(s3: Client) -> None:
    headers = s3.signed_head("GET", f"/{s3.bucket}", headers={"host": "127.0.0.1"})
    s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers | {"host": s3.host})).ok()


@quick_on_cluster
def test_the_authorization_header_may_have_spaces_after_its_commas(s3: Client) -> None:
    headers = s3.signed_head("GET", f"/{s3.bucket}")
    headers["authorization"] = headers["authorization"].replace(",", ",  ")
    s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers)).ok()


# Presigned URLs


def test_presigned_urls_work_for_get_put_head_and_delete(s3: Client) -> None:
    path = key_path(s3.bucket, "é +/k")
    s3.unsigned("PUT", presign("PUT", s3.host, path), body=b"presigned").ok()
    assert s3.unsigned("GET", presign("GET", s3.host, path)).ok().body == b"presigned"
    assert s3.unsigned("HEAD", presign("HEAD", s3.host, path)).ok().headers["content-length"] == "9"
    overridden = presign("GET", s3.host, path, {"response-content-type": "text/x"})
    assert s3.unsigned("GET", overridden).ok().headers["content-type"] == "text/x"
    assert s3.unsigned("DELETE", presign("DELETE", s3.host, path)).ok().status == 204
    assert s3.keys() == []


SDK_ALGORITHM = "x-amz-sdk-checksum-algorithm"


@pytest.mark.parametrize(
    ("algorithm", "placeholder"), [("CRC32", b""), ("CRC32", b"BODY"), ("SHA256", b"")]
)
def test_a_presigned_put_ignores_the_checksum_that_the_javascript_sdk_adds(
    s3: Client, algorithm: str, placeholder: bytes
) -> None:
    name = f"x-amz-checksum-{algorithm.lower()}"
    query = {name: checksum(algorithm, placeholder), SDK_ALGORITHM: algorithm, "x-id": "PutObject"}
    s3.unsigned("PUT", presign("PUT", s3.host, f"/{s3.bucket}/k", query), body=b"meow").ok()
    assert s3.get("k").body == b"meow"


@pytest.mark.parametrize(
    ("query", "right"),
    [
        ({"x-amz-checksum-crc32": checksum("CRC32", b"meow")}, b"meow"),
        ({"X-Amz-Checksum-Crc64nvme": checksum("CRC64NVME", b"meow")}, b"meow"),
        ({"x-amz-checksum-sha256": checksum("SHA256", b"meow"), SDK_ALGORITHM: "SHA256"}, b"meow"),
        ({"x-amz-checksum-sha256": checksum("SHA256", b"")}, b""),
        ({"x-amz-content-sha256": sha256_hex(b"meow")}, b"meow"),
    ],
)
@pytest.mark.parametrize("is_part", [False, True])
def test_a_checksum_that_the_signer_has_put_into_a_url_is_verified(
    s3: Client, query: dict[str, str], right: bytes, is_part: bool
) -> None:
    part = {"partNumber": 1, "uploadId": s3.create_upload("k")} if is_part else {}
    url = presign("PUT", s3.host, f"/{s3.bucket}/k", query | part)
    assert s3.unsigned("PUT", url, body=b"meov").error in ("BadDigest", "XAmzContentSHA256Mismatch")
    assert s3.keys() == []
    s3.unsigned("PUT", url, body=right).ok()


def test_a_server_for_tests_ignores_a_urls_checksum_as_amazon_does() -> None:
    with zs3.start(bucket="photos") as server:
        parameters = {"Bucket": "photos", "Key": "k", "ChecksumSHA256": checksum("SHA256", b"meow")}
        url = server.client(config=Config(signature_version="s3")).generate_presigned_url(
            "put_object", parameters
        )
        with urllib.request.urlopen(
            urllib.request.Request(url, b"other", {"Content-Type": ""}, method="PUT")
        ) as response:
            assert "x-amz-checksum-sha256=" in url and response.status == 200


def test_headers_of_an_object_can_be_in_the_query_of_a_presigned_url(s3: Client) -> None:
    path = f"/{s3.bucket}/k"
    query = {"x-amz-meta-name": "J\u00fcrgen", "x-amz-storage-class": "STANDARD"}
    s3.unsigned("PUT", presign("PUT", s3.host, path, query), body=b"x").ok()
    assert decode_words(s3.head("k").headers["x-amz-meta-name"]) == "J\u00fcrgen"
    s3.unsigned("PUT", presign("PUT", s3.host, path, {"X-Amz-Meta-Name": "b"}), body=b"x").ok()
    assert s3.head("k").headers["x-amz-meta-name"] == "b"
    copied = {"x-amz-copy-source": f"{s3.bucket}/k"}
    s3.unsigned("PUT", presign("PUT", s3.host, f"/{s3.bucket}/l", copied)).ok()
    assert s3.get("l").body == b"x"


def test_delete_objects_needs_its_checksum_in_a_header_of_a_presigned_request(s3: Client) -> None:
    """Otherwise, a web page could send the request without a preflight."""
    s3.put("k", b"x").ok()
    document = delete_document(["k"])
    body = b"%x\r\n%b\r\n0\r\nx-amz-checksum-crc32:%b\r\n\r\n" % (
        len(document), document, checksum("CRC32", document).encode(),
    )  # fmt: skip
    query = {
        "delete": "",
        "X-Amz-Content-Sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-decoded-content-length": len(document),
        "x-amz-trailer": "x-amz-checksum-crc32",
    }
    simple = {"content-type": "text/plain", "origin": "https://evil.example"}
    target = presign("POST", s3.host, f"/{s3.bucket}", query)
    assert s3.unsigned("POST", target, simple, body).error == "MissingContentLength"
    del query["X-Amz-Content-Sha256"]
    target = presign("POST", s3.host, f"/{s3.bucket}", query)
    assert s3.unsigned("POST", target, simple, document).error == "InvalidRequest"
    assert unchanged(s3, "k", b"x")


@pytest.mark.parametrize("name", ["x-amz-meta-foo", "x-amz-tagging", "X-Amz-Meta-Foo"])
@full_server
def test_an_empty_header_in_a_presigned_query_is_not_a_subresource(s3: Client, name: str) -> None:
    target = presign("PUT", s3.host, f"/{s3.bucket}/k", {name: ""})
    s3.unsigned("PUT", target, body=b"x").ok()
    assert s3.head("k").headers.get("x-amz-meta-foo") == ("" if "eta" in name else None)


@pytest.mark.parametrize(
    ("name", "value", "code"),
    [
        ("x-amz-tagging", "a=*", "InvalidArgument"),
        ("x-amz-acl", "authenticated-read", "AccessControlListNotSupported"),
        ("x-amz-storage-class", "GLACIER", "InvalidStorageClass"),
        ("x-amz-object-lock-mode", "COMPLIANCE", "NotImplemented"),
        ("x-amz-meta-a", "b\r\nx: y", "InvalidArgument"),
        ("x-amz-meta-a b", "c", "InvalidArgument"),
        ("x-amz-meta-a", "b" * 2048, "MetadataTooLarge"),
    ],
)
@one_store
@full_server
def test_an_unsupported_header_in_the_query_of_a_presigned_url_is_rejected(
    s3: Client, name: str, value: str, code: str
) -> None:
    target = presign("PUT", s3.host, f"/{s3.bucket}/k", {name: value})
    assert s3.unsigned("PUT", target, body=b"x").error == code
    assert s3.keys() == []


# SDKs move the headers of PutObject into the query of a presigned URL. Header -> value, error code
# or "" if it is stored with the object. (S3 API reference)
PRESIGNED_HEADERS = {
    "Cache-Control": ("max-age=5", ""),
    "Content-Disposition": ("attachment", ""),
    "Content-Encoding": ("gzip", ""),
    "Content-Language": ("fr", ""),
    "Content-MD5": (md5_base64(b"another body"), "BadDigest"),
    "Content-Type": ("text/x", ""),
    "Expires": ("Thu, 01 Dec 2033 16:00:00 GMT", ""),
    "If-Match": ('"0123456789abcdef0123456789abcdef"', "PreconditionFailed"),
    "If-None-Match": ("*", "PreconditionFailed"),
    "x-amz-acl": ("authenticated-read", "AccessControlListNotSupported"),
    "x-amz-grant-full-control": ("id=1", "AccessControlListNotSupported"),
    "x-amz-grant-read": ("id=1", "AccessControlListNotSupported"),
    "x-amz-grant-read-acp": ("id=1", "AccessControlListNotSupported"),
    "x-amz-grant-write-acp": ("id=1", "AccessControlListNotSupported"),
    "x-amz-meta-": ("b", ""),
    "x-amz-object-lock-legal-hold": ("ON", "NotImplemented"),
    "x-amz-object-lock-mode": ("COMPLIANCE", "NotImplemented"),
    "x-amz-object-lock-retain-until-date": ("2033-12-01T16:00:00Z", "NotImplemented"),
    "x-amz-server-side-encryption": ("AES256", "NotImplemented"),
    "x-amz-server-side-encryption-aws-kms-key-id": ("key", "NotImplemented"),
    "x-amz-server-side-encryption-bucket-key-enabled": ("true", "NotImplemented"),
    "x-amz-server-side-encryption-context": ("e30=", "NotImplemented"),
    "x-amz-server-side-encryption-customer-algorithm": ("AES256", "NotImplemented"),
    "x-amz-server-side-encryption-customer-key": ("a2V5", "NotImplemented"),
    "x-amz-server-side-encryption-customer-key-MD5": ("a2V5", "NotImplemented"),
    "x-amz-storage-class": ("GLACIER", "InvalidStorageClass"),
    "x-amz-tagging": ("a=*", "InvalidArgument"),
    "x-amz-website-redirect-location": ("/elsewhere", "NotImplemented"),
    "x-amz-write-offset-bytes": ("3", "NotImplemented"),
}
# These have no effect on the object.
HARMLESS_HEADERS = {"Content-Length", "x-amz-expected-bucket-owner", "x-amz-request-payer"}


@one_store
@pytest.mark.parametrize("name", PRESIGNED_HEADERS)
@full_server
def test_the_name_of_a_header_in_the_query_of_a_presigned_put_may_have_any_case(
    s3: Client, name: str
) -> None:
    value, code = PRESIGNED_HEADERS[name]
    name += "a" if name.endswith("-") else ""
    for spelled in (name, name.lower(), name.upper()):
        s3.put("k", b"old").ok()
        target = presign("PUT", s3.host, f"/{s3.bucket}/k", {spelled: value})
        answer = s3.unsigned("PUT", target, body=b"new")
        if code:
            assert answer.error == code
            assert unchanged(s3, "k", b"old")
        else:
            answer.ok()
            assert s3.head("k").headers[name.lower()] == value


@quick_on_cluster
def test_every_other_header_of_put_object_is_NotImplemented(s3: Client) -> None:
    model = botocore.session.get_session().get_service_model("s3").operation_model("PutObject")
    members = [member.serialization for member in model.input_shape.members.values()]
    names = {item["name"] for item in members if "header" in item.get("location", "")}
    checksums = {name for name in names if re.match("x-amz-(sdk-)?checksum-", name)}
    for name in names - checksums - HARMLESS_HEADERS - PRESIGNED_HEADERS.keys():
        assert s3.on_key("PUT", "k", "", b"x", {name.lower(): "1"}).error == "NotImplemented"


def test_a_condition_in_the_query_of_a_presigned_url_applies_to_each_operation(s3: Client) -> None:
    etag = s3.put("k", b"old").ok().etag
    other = '"0123456789abcdef0123456789abcdef"'
    path, upload = f"/{s3.bucket}/k", s3.create_upload("k")
    document = complete_document([(1, s3.put_part("k", upload, 1, b"new").ok().etag)])
    source = {"x-amz-copy-source": f"{s3.bucket}/k"}
    for method, query, body in (
        ("GET", {"If-Match": other}, b""),
        ("DELETE", {"If-Match": other}, b""),
        ("PUT", source | {"x-amz-copy-source-if-match": other}, b""),
        ("PUT", source | {"x-amz-metadata-directive": "REPLACE", "If-None-Match": "*"}, b""),
        ("POST", {"uploadId": upload, "If-None-Match": "*"}, document),
    ):
        answer = s3.unsigned(method, presign(method, s3.host, path, query), body=body)
        assert answer.error == "PreconditionFailed", query
    assert unchanged(s3, "k", b"old")
    for method in ("GET", "HEAD"):
        target = presign(method, s3.host, path, {"If-None-Match": etag})
        assert s3.unsigned(method, target).status == 304
    part = s3.unsigned("GET", presign("GET", s3.host, path, {"Range": "bytes=1-1"}))
    assert part.status == 206 and part.body == b"l"


def test_x_amz_content_sha256_need_not_be_a_signed_header(s3: Client) -> None:
    """The canonical request has its value in any case."""
    path, signer = f"/{s3.bucket}/k", Signer()
    signed = {"host": s3.host, "x-amz-date": signer.date}
    payload = sha256_hex(b"body")
    proof = signer.signature("PUT", path, "", signed, payload)
    unsigned = {"x-amz-content-sha256": payload, "content-length": "4"}
    head = signed | unsigned | {"authorization": signer.authorization(signed, proof)}
    s3.exchange("PUT", head_bytes("PUT", path, head) + b"body").ok()
    assert s3.exchange("PUT", head_bytes("PUT", path, head) + b"else").status == 400
    s3.unsigned("PUT", presign("PUT", s3.host, path), unsigned, b"body").ok()
    assert unchanged(s3, "k", b"body")


def test_a_presigned_put_without_one_of_its_signed_headers_is_rejected(s3: Client) -> None:
    target = presign("PUT", s3.host, f"/{s3.bucket}/k", headers={"content-type": "text/x"})
    assert s3.unsigned("PUT", target, body=b"x").error in ("SignatureDoesNotMatch", "AccessDenied")
    wrong = s3.unsigned("PUT", target, {"content-type": "text/y"}, b"x")
    assert wrong.error == "SignatureDoesNotMatch"
    s3.unsigned("PUT", target, {"content-type": "text/x"}, b"x").ok()
    assert s3.head("k").headers["content-type"] == "text/x"


@pytest.mark.parametrize("expires", [1, 60, 7 * DAY])
def test_a_presigned_url_can_be_valid_for_1_second_to_7_days(s3: Client, expires: int) -> None:
    soon = time.time() + 60  # 1 second is too short otherwise
    target = presign("GET", s3.host, f"/{s3.bucket}", expires=expires, when=soon)
    s3.unsigned("GET", target).ok()


@pytest.mark.parametrize("expires", [0, -1, 7 * DAY + 1, "soon", "", "1.5", 10**30, "٣"])
def test_an_invalid_x_amz_expires_is_AuthorizationQueryParametersError(
    s3: Client, expires: object
) -> None:
    target = presign("GET", s3.host, f"/{s3.bucket}", expires=expires)
    assert s3.unsigned("GET", target).error == "AuthorizationQueryParametersError"


def test_an_expired_presigned_url_is_AccessDenied(s3: Client) -> None:
    now = time.time()
    alive = presign("GET", s3.host, f"/{s3.bucket}", expires=7 * DAY, when=now - 7 * DAY + 30)
    s3.unsigned("GET", alive).ok()
    dead = presign("GET", s3.host, f"/{s3.bucket}", expires=60, when=now - 62)
    answer = s3.unsigned("GET", dead)
    assert answer.error == "AccessDenied"
    assert answer.text("Message") == "Request has expired"
    early = presign("GET", s3.host, f"/{s3.bucket}", when=now + 1000)
    assert s3.unsigned("GET", early).error in ("AccessDenied", "RequestTimeTooSkewed")


@pytest.mark.parametrize("missing", [
    "X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires", "X-Amz-SignedHeaders",
    "X-Amz-Signature",
])  # fmt: skip
@quick_on_cluster
def test_a_presigned_url_without_one_of_its_parameters_is_rejected(
    s3: Client, missing: str
) -> None:
    target = presign("GET", s3.host, f"/{s3.bucket}")
    without = re.sub(f"{missing}=[^&]*&?", "", target).rstrip("&")
    assert missing not in without
    # Without X-Amz-Algorithm, S3 does not recognize the other parameters as credentials.
    codes = {"AuthorizationQueryParametersError", "AccessDenied"}
    assert s3.unsigned("GET", without).error in codes


PRESIGNED_CHANGES = {
    "X-Amz-Algorithm=AWS4-HMAC-SHA256": (
        "X-Amz-Algorithm=AWS4-HMAC-SHA1",
        "AuthorizationQueryParametersError",
    ),
    "%2Fs3%2F": ("%2Fec2%2F", "AuthorizationQueryParametersError"),
    "%2Faws4_request": ("", "AuthorizationQueryParametersError"),
    "X-Amz-Expires=900": ("X-Amz-Expires=901", "SignatureDoesNotMatch"),
    "X-Amz-Signature=": ("X-Amz-Signature=0", "SignatureDoesNotMatch"),
    "X-Amz-SignedHeaders=host": ("X-Amz-SignedHeaders=", "AuthorizationQueryParametersError"),
    "SignedHeaders=host&": ("SignedHeaders=host%3B%E2%82%AC&", "AuthorizationQueryParametersError"),
    "&X-Amz-Date=": (
        "&X-Amz-Content-Sha256=%E2%82%AC&X-Amz-Date=",
        "AuthorizationQueryParametersError",
    ),
}


@pytest.mark.parametrize("old", PRESIGNED_CHANGES)
def test_a_presigned_url_that_was_changed_is_rejected(s3: Client, old: str) -> None:
    new, code = PRESIGNED_CHANGES[old]
    target = presign("GET", s3.host, f"/{s3.bucket}/k")
    changed = target.replace(old, new)
    assert changed != target
    assert s3.unsigned("GET", changed).error in (code, "AccessDenied" if not new else code)


def test_a_presigned_url_for_another_method_or_path_is_SignatureDoesNotMatch(s3: Client) -> None:
    target = presign("GET", s3.host, f"/{s3.bucket}/k")
    assert s3.unsigned("PUT", target, body=b"x").error == "SignatureDoesNotMatch"
    assert s3.unsigned("DELETE", target).error == "SignatureDoesNotMatch"
    assert s3.unsigned("GET", target.replace("/k?", "/l?")).error == "SignatureDoesNotMatch"
    assert s3.unsigned("GET", f"{target}&partNumber=1").error == "SignatureDoesNotMatch"
    assert s3.keys() == []


@one_store
def test_presigned_urls_of_signature_version_2_are_valid(s3: Client) -> None:
    path = f"/{s3.bucket}/a%20b%2Bc"
    metadata = {"x-amz-meta-a": "b"}
    s3.unsigned(
        "PUT",
        presign_v2("PUT", path, metadata, kind="text/x"),
        body=b"new",
        headers={"content-type": "text/x"},
    ).ok()
    answer = s3.unsigned("GET", presign_v2("GET", path)).ok()
    assert answer.body == b"new" and answer.headers["content-type"] == "text/x"
    assert answer.headers["x-amz-meta-a"] == "b" and "expires" not in answer.headers
    s3.unsigned("HEAD", presign_v2("HEAD", path)).ok()
    other = presign_v2("GET", path, {"response-content-type": "image/png"})
    assert s3.unsigned("GET", other).ok().headers["content-type"] == "image/png"
    s3.unsigned("DELETE", presign_v2("DELETE", path)).ok()
    assert s3.keys() == []


@one_store
def test_an_invalid_presigned_url_of_signature_version_2_is_rejected(s3: Client) -> None:
    s3.put("k", b"old").ok()
    path = f"/{s3.bucket}/k"
    get = presign_v2("GET", path)
    cases = {
        "SignatureDoesNotMatch": [
            ("PUT", get),
            ("GET", get.replace("/k?", "/l?")),
            ("GET", f"{get}&acl"),
            ("GET", f"{get}&%61cl"),
            ("GET", f"{get}&%72esponse-expires=0"),
            ("GET", presign_v2("GET", path, credential=(*ADMIN[:2], "wrong"))),
            ("GET", get.replace("Expires=4", "Expires=5")),
            ("PUT", presign_v2("PUT", path, kind="image/png")),
        ],
        "AccessDenied": [
            ("GET", presign_v2("GET", path, expires=1)),
            ("GET", presign_v2("GET", path, expires="soon")),
            *(
                ("GET", re.sub(f"{name}=[^&]*", "", get))
                for name in ("AWSAccessKeyId", "Expires", "Signature")
            ),
            ("PUT", presign_v2("PUT", path, credential=READER)),
        ],
        "InvalidAccessKeyId": [("GET", get.replace(ADMIN[1], "AKIASTRANGER"))],
        "PreconditionFailed": [("PUT", presign_v2("PUT", path) + "&If-None-Match=*")],
    }
    for code, requests in cases.items():
        for method, target in requests:
            body = b"new" if method == "PUT" else b""
            assert s3.unsigned(method, target, body=body).error == code, target
    assert s3.get("k").ok().body == b"old"


@one_store
def test_signature_version_2_covers_a_header_before_the_parameter_of_that_name(s3: Client) -> None:
    signed = {"x-amz-meta-a": "b"}
    target = presign_v2("PUT", f"/{s3.bucket}/k", signed).replace("-a=b", "-a=c")
    assert s3.unsigned("PUT", target).error == "SignatureDoesNotMatch"
    s3.unsigned("PUT", target, headers=signed).ok()
    assert s3.get("k").ok().headers["x-amz-meta-a"] == "b"


@quick_on_cluster
def test_an_unknown_authorization_scheme_is_InvalidRequest(s3: Client) -> None:
    headers = {"authorization": "Basic dXNlcjpwYXNzd29yZA=="}
    answer = s3.unsigned("GET", f"/{s3.bucket}/k", headers=headers)
    assert answer.error == "InvalidRequest"
    assert "AWS4-HMAC-SHA256" in (answer.text("Message") or "")


# From the S3 developer guide, "Signing and authenticating REST requests"
V2_EXAMPLES = [
    ("GET", "/photos/puppy.jpg", "", {"date": "Tue, 27 Mar 2007 19:36:42 +0000"},
     "qgk2+6Sv9/oM7G3qLEjTH1a1l1g="),
    ("PUT", "/photos/puppy.jpg", "", {"date": "Tue, 27 Mar 2007 21:15:45 +0000",
     "content-type": "image/jpeg", "content-length": "94328"}, "iqRzw+ileNPu1fhspnRs8nOjjIA="),
    ("GET", "/", "prefix=photos&max-keys=50&marker=puppy",
     {"date": "Tue, 27 Mar 2007 19:42:41 +0000"}, "m0WP8eCtspQl5Ahe6L1SozdX9YA="),
]  # fmt: skip


@pytest.mark.parametrize(("method", "path", "query", "headers", "signature"), V2_EXAMPLES)
def test_signature_version_2_has_the_result_published_by_aws(
    method: str, path: str, query: str, headers: dict[str, str], signature: str
) -> None:
    credentials = {EXAMPLE[1]: zs3.Credential("admin", *EXAMPLE[1:])}
    settings = zs3.Settings(credentials, zs3.API, domain="us-west-1.s3.amazonaws.com")
    headers = headers | {"host": "awsexamplebucket1.us-west-1.s3.amazonaws.com"}
    request = zs3.Request(method, path, query, headers, settings, key=path[1:])
    request.query = dict(zs3.split_query(query))
    zs3.check_signature_v2(request, EXAMPLE[1], signature, headers["date"])
    assert request.credential == credentials[EXAMPLE[1]]


def send_v2(
    s3: Client,
    method: str,
    path: str,
    sent: str,
    body: bytes = b"",
    *,
    signed: str = "",
    secret: str = ADMIN[2],
    **headers: str,
) -> Answer:
    """Send a request with a header of Signature Version 2. `signed` is the path and query that it
    covers, if it is another one; `sent` is the Date header, `headers` are x-amz-* headers."""
    named = {f"x-amz-{name.replace('_', '-')}": headers[name] for name in sorted(headers)}
    lines = "".join(f"{name}:{value}\n" for name, value in named.items())
    stamp = "" if "x-amz-date" in named else sent
    text = f"{method}\n\ntext/x\n{stamp}\n{lines}{signed or path}"
    proof = base64.b64encode(hmac.digest(secret.encode(), text.encode(), "sha1")).decode()
    named |= {"authorization": f"AWS {ADMIN[1]}:{proof}", "content-type": "text/x"}
    return s3.unsigned(method, path, named | ({"date": sent} if sent else {}), body=body)


@full_server
def test_signature_version_2_is_verified_in_the_authorization_header(s3: Client) -> None:
    """Older backup tools and NAS devices send it."""
    path, now = f"/{s3.bucket}/k", time.time()
    send_v2(s3, "PUT", path, http_date(now), b"new", meta_a="1").ok()
    assert send_v2(s3, "GET", path, http_date(now + 14 * 60)).ok().body == b"new"
    assert s3.head("k").headers["x-amz-meta-a"] == "1"
    wrong = send_v2(s3, "PUT", path, http_date(now), b"other", secret="wrong")
    assert wrong.error == "SignatureDoesNotMatch"
    old = send_v2(s3, "PUT", path, http_date(now - 16 * 60), b"other")
    assert old.error == "RequestTimeTooSkewed"
    assert unchanged(s3, "k", b"new")


@one_store
@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
@full_server
def test_signature_version_2_covers_non_ascii_metadata(s3: Client, encoding: str) -> None:
    path, date = f"/{s3.bucket}/k", http_date(time.time())
    text = f"PUT\n\n\n{date}\nx-amz-meta-a:café\n{path}"
    proof = base64.b64encode(hmac.digest(ADMIN[2].encode(), text.encode(), "sha1")).decode()
    headers = {
        "authorization": f"AWS {ADMIN[1]}:{proof}",
        "date": date,
        "x-amz-meta-a": "café".encode(encoding).decode("latin-1"),
    }
    s3.unsigned("PUT", path, headers, body=b"x").ok()


@one_store
@full_server
def test_signature_version_2_is_accepted_as_mc_rclone_and_cyberduck_send_it(s3: Client) -> None:
    """Without the "=" of an empty parameter, with a payload hash, and with an ISO date."""
    s3.put("k", b"old").ok()
    bucket, date = f"/{s3.bucket}", http_date(time.time())
    for query, signed in (
        ("location=", "location"),
        ("location=", "location="),
        ("uploads=&prefix=a", "uploads"),
        ("location", "location"),
    ):
        send_v2(s3, "GET", f"{bucket}/?{query}", date, signed=f"{bucket}/?{signed}").ok()
    other = send_v2(s3, "GET", f"{bucket}/?location=", date, signed=f"{bucket}/?acl")
    assert other.error == "SignatureDoesNotMatch"
    signed = f"{bucket}/k?response-content-type=a"
    assert send_v2(s3, "GET", f"{signed}=", date, signed=signed).error == "SignatureDoesNotMatch"
    digest = sha256_hex(b"new")
    send_v2(s3, "PUT", f"{bucket}/k", date, b"new", content_sha256=digest).ok()
    wrong = send_v2(s3, "PUT", f"{bucket}/k", date, b"other", content_sha256=digest)
    assert wrong.error == "XAmzContentSHA256Mismatch"
    for when, error in ((0, ""), (20 * 60, "RequestTimeTooSkewed")):
        iso = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() - when))
        answer = send_v2(s3, "GET", f"{bucket}/k", "", date=iso)
        assert answer.error == error if error else answer.ok().body == b"new"


@pytest.mark.parametrize("date", ["", "Bad Date", "Tue, 07 Jul 1950 21:53:04 GMT"])
@full_server
def test_signature_version_2_without_a_valid_date_is_AccessDenied(s3: Client, date: str) -> None:
    """It must not advise the user to correct the clock."""
    answer = send_v2(s3, "GET", f"/{s3.bucket}/k", date)
    assert answer.error == "AccessDenied"
    assert "requires a valid Date" in (answer.text("Message") or "")


@quick_on_cluster
def test_the_error_names_signed_headers_that_did_not_arrive(s3: Client) -> None:
    """Some proxies silently drop x-amz-meta-my_name."""
    path = f"/{s3.bucket}/k"
    headers = s3.signed_head("GET", path, headers={"x-amz-meta-my_name": "1"})
    answer = s3.exchange("GET", head_bytes("GET", path, headers))
    assert answer.error == "NoSuchKey"
    del headers["x-amz-meta-my_name"]
    answer = s3.exchange("GET", head_bytes("GET", path, headers))
    assert answer.error == "SignatureDoesNotMatch"
    assert "x-amz-meta-my_name" in (answer.text("Message") or "")


def test_a_session_token_is_InvalidToken(s3: Client) -> None:
    headers = s3.signed_head("GET", f"/{s3.bucket}", headers={"x-amz-security-token": "token"})
    assert s3.exchange("GET", head_bytes("GET", f"/{s3.bucket}", headers)).error == "InvalidToken"
    target = presign("GET", s3.host, f"/{s3.bucket}", {"X-Amz-Security-Token": "token"})
    assert s3.unsigned("GET", target).error == "InvalidToken"


def test_a_request_with_two_signatures_is_rejected(s3: Client) -> None:
    target = presign("GET", s3.host, f"/{s3.bucket}")
    path, _, query = target.partition("?")
    headers = s3.signed_head("GET", path, query)
    answer = s3.exchange("GET", head_bytes("GET", target, headers))
    assert answer.error == "InvalidArgument"


def test_an_unsigned_header_does_not_override_a_presigned_query(s3: Client) -> None:
    target = presign("PUT", s3.host, f"/{s3.bucket}/k", {"content-type": "image/png"})
    s3.unsigned("PUT", target, {"content-type": "text/html"}, body=b"x").ok()
    assert s3.head("k").headers["content-type"] == "image/png"
