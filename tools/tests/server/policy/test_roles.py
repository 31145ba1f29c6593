"""Roles, anonymous reads, CORS and virtual hosts."""

import re

import pytest

from support.checksums import md5_base64
from support.client import ORIGIN, Client, complete_document, delete_document, preflight, unchanged
from support.marks import full_server, one_store, quick_on_cluster
from support.samples import MISSING_KEY, STRANGER
from support.signatures import ADMIN, READER, WRITER, presign

ROLE_TABLE = [  # method, path below the bucket, query, body -> roles that may
    ("GET", "/k", "", b"", "reader writer admin"),
    ("HEAD", "/k", "", b"", "reader writer admin"),
    ("GET", "", "list-type=2", b"", "reader writer admin"),
    ("GET", "", "location", b"", "reader writer admin"),
    ("HEAD", "", "", b"", "reader writer admin"),
    ("PUT", "/k", "", b"new", "writer admin"),
    ("DELETE", "/k", "", b"", "writer admin"),
    ("POST", "/k", "uploads", b"", "writer admin"),
    ("POST", "", "delete", b"<Delete><Object><Key>k</Key></Object></Delete>", "writer admin"),
    ("PUT", "-new", "", b"", "admin"),
    ("DELETE", "-empty", "", b"", "admin"),
]
ROLES = {"admin": ADMIN, "writer": WRITER, "reader": READER}


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize(("method", "path", "query", "body", "roles"), ROLE_TABLE)
@one_store
def test_a_role_has_its_permissions_only(
    s3: Client, role: str, method: str, path: str, query: str, body: bytes, roles: str
) -> None:
    s3.put("k", b"old").ok()
    s3.on_bucket("PUT", bucket=f"{s3.bucket}-empty").ok()
    client = s3.using(ROLES[role])
    headers = {"content-md5": md5_base64(body)} if query == "delete" else {}
    answer = client.request(method, f"/{s3.bucket}{path}", query, body, headers)
    client.close()
    if role in roles:
        answer.ok()
    else:
        error = answer.text("Error/Code") if query == "delete" else answer.error
        assert error == "AccessDenied"
        assert unchanged(s3, "k", b"old")
        assert s3.on_bucket("HEAD", bucket=f"{s3.bucket}-new").status == 404
        assert s3.on_bucket("HEAD", bucket=f"{s3.bucket}-empty").status == 200


def test_a_reader_cannot_write_by_copying(s3: Client) -> None:
    s3.put("k", b"old").ok()
    assert s3.using(READER).copy("k", "l").error == "AccessDenied"
    number = s3.create_upload("l")
    assert s3.using(READER).put_part("l", number, 1, b"x").error == "AccessDenied"
    target = presign("PUT", s3.host, f"/{s3.bucket}/l", credential=READER)
    assert s3.unsigned("PUT", target, body=b"x").error == "AccessDenied"
    assert s3.keys() == ["k"]


@full_server
def test_an_unsigned_request_can_only_read_a_public_bucket(s3: Client) -> None:
    public = Client(s3.ports, "public-bucket")
    public.put("dir/k", b"for all").ok()
    assert s3.unsigned("GET", "/public-bucket/dir/k").ok().body == b"for all"
    assert s3.unsigned("HEAD", "/public-bucket/dir/k").ok().headers["content-length"] == "7"
    assert s3.unsigned("GET", "/public-bucket/dir/k", {"range": "bytes=0-2"}).ok().body == b"for"
    for method, target in (
        ("PUT", "/public-bucket/dir/k"), ("DELETE", "/public-bucket/dir/k"), ("DELETE",
        "/public-bucket"),
        ("POST", "/public-bucket/dir/k?uploads"), ("POST", "/public-bucket?delete"), ("GET", "/"),
        ("PUT", "/public-bucket"), ("GET", f"/{s3.bucket}"), ("GET", "/public-bucket?versions"),
        ("GET", "/public-bucket?uploads"),
    ):  # fmt: skip
        assert s3.unsigned(method, target).error == "AccessDenied", target
    # S3 rejects response-* without a signature.
    answer = s3.unsigned("GET", "/public-bucket/dir/k?response-content-type=text/html")
    assert answer.error in ("InvalidRequest", "AccessDenied")
    # Invalid credentials are an error, although none are necessary.
    assert public.using(STRANGER).get("dir/k").error == "InvalidAccessKeyId"
    assert public.get("dir/k").ok().body == b"for all"
    copy = {"x-amz-copy-source": "public-bucket/dir/k"}
    assert s3.unsigned("PUT", f"/{s3.bucket}/stolen", copy).error == "AccessDenied"
    public.delete("dir/k").ok()
    public.close()


@full_server
def test_the_acl_of_a_public_bucket_has_a_grant_for_all_users(s3: Client) -> None:
    public = Client(s3.ports, "public-bucket")
    public.put("k", b"x").ok()
    everyone = "http://acs.amazonaws.com/groups/global/AllUsers"
    for client, readers, status in ((public, [everyone], "true"), (s3, [], None)):
        client.put("k", b"x").ok()
        for answer in (client.on_bucket("GET", "acl"), client.on_key("GET", "k", "acl")):
            assert answer.ok().texts("AccessControlList/Grant/Grantee/URI") == readers
            permissions = answer.texts("AccessControlList/Grant/Permission")
            assert permissions == ["FULL_CONTROL", *(["READ"] * len(readers))]
        answer = client.on_bucket("GET", "policyStatus")
        assert answer.text("IsPublic") == status
        assert status or answer.error == "NoSuchBucketPolicy"
    public.delete("k").ok()
    public.close()


@pytest.mark.parametrize("name", ["annotation", "abac", "metadataConfiguration", "session"])
@full_server
def test_an_unsigned_request_for_an_unknown_subresource_is_rejected(s3: Client, name: str) -> None:
    public = Client(s3.ports, "public-bucket")
    public.put("k", b"for all").ok()
    for target in (f"/public-bucket/k?{name}", f"/public-bucket?{name}"):
        assert s3.unsigned("GET", target).error in ("NotImplemented", "AccessDenied")
        assert s3.unsigned("HEAD", target).status in (403, 501)
    public.delete("k").ok()
    public.close()


@pytest.mark.parametrize("query", ["1699999", "v=", "utm&x=1", "x-amz-meta-a=", "a&b&c=&d=1"])
@one_store
@full_server
def test_an_unsigned_request_for_a_public_object_may_have_unknown_parameters(
    s3: Client, query: str
) -> None:
    """Web pages add parameters to URLs, to avoid caches or to count visits."""
    public = Client(s3.ports, "public-bucket")
    public.put("k", b"for all").ok()
    assert s3.unsigned("GET", f"/public-bucket/k?{query}").ok().body == b"for all"
    assert s3.unsigned("HEAD", f"/public-bucket/k?{query}").ok().headers["content-length"] == "7"
    assert s3.unsigned("PUT", f"/public-bucket/k?{query}").error == "AccessDenied"
    for name in ("acl", "uploadId=", "torrent", "versions", "session=1", "policy=x"):
        answer = s3.unsigned("GET", f"/public-bucket/k?{name}&{query}")
        assert answer.error in ("NotImplemented", "AccessDenied", "InvalidRequest")
    public.delete("k").ok()
    public.close()


@quick_on_cluster
def test_the_expected_owner_of_a_bucket_is_ignored(s3: Client) -> None:
    s3.put("k", b"x", x_amz_expected_bucket_owner="111122223333").ok()
    assert s3.get("k", x_amz_expected_bucket_owner="444455556666").ok().body == b"x"


@full_server
def test_a_cors_preflight_needs_no_authentication(s3: Client) -> None:
    for method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
        answer = preflight(s3, ORIGIN, method).ok()
        assert answer.headers["access-control-allow-origin"] in (ORIGIN, "*")
        assert method in answer.headers["access-control-allow-methods"]
        allowed = answer.headers["access-control-allow-headers"].lower()
        assert allowed == "*" or {"authorization", "x-amz-date", "content-type"} <= set(
            re.split(", *", allowed)
        )
        assert answer.body == b""


@full_server
def test_a_cors_preflight_from_another_origin_is_rejected(s3: Client) -> None:
    for origin in (
        "https://evil.example",
        "https://app.example.evil.example",
        "http://app.example",
        "null",
    ):
        answer = preflight(s3, origin)
        assert (
            answer.error == "AccessForbidden"
            and "access-control-allow-origin" not in answer.headers
        )


@full_server
def test_a_cors_preflight_without_a_method_or_an_origin_is_BadRequest(s3: Client) -> None:
    asked = {"origin": ORIGIN, "access-control-request-method": "GET"}
    s3.unsigned("OPTIONS", f"/{s3.bucket}/k", asked).ok()
    for name in asked:
        answer = s3.unsigned("OPTIONS", f"/{s3.bucket}/k", asked | {name: ""})
        assert answer.error == "BadRequest" and name in (answer.text("Message") or "").lower()
    assert s3.unsigned("OPTIONS", f"/{s3.bucket}/k").error == "BadRequest"


@full_server
def test_an_error_has_cors_headers(s3: Client) -> None:
    s3.put("k", b"x").ok()
    for answer in (s3.get("k", origin=ORIGIN), s3.get(MISSING_KEY, origin=ORIGIN),
                   s3.unsigned("GET", f"/{s3.bucket}/k", {"origin": ORIGIN})):  # fmt: skip
        assert answer.headers["access-control-allow-origin"] in (ORIGIN, "*")
        exposed = answer.headers["access-control-expose-headers"].lower().split(", ")
        assert {"etag", "content-type", "content-length", "x-amz-request-id"} <= {*exposed}
        if answer.headers["access-control-allow-origin"] != "*":
            assert "origin" in answer.headers["vary"].lower()
    assert "access-control-allow-origin" not in s3.get("k", origin="https://evil.example").headers
    plain = s3.get("k").headers  # a cache must not return this response to a web page
    assert "access-control-allow-origin" not in plain and plain["vary"] == "Origin"


@full_server
def test_a_response_to_a_named_origin_allows_credentials(s3: Client) -> None:
    """Credentials are cookies, or the password of a proxy. With them, browsers accept no *."""
    s3.put("k", b"x").ok()
    for answer in (preflight(s3, ORIGIN), s3.get("k", origin=ORIGIN), s3.get("no", origin=ORIGIN)):
        assert answer.headers["access-control-allow-origin"] == ORIGIN
        assert answer.headers["access-control-allow-credentials"] == "true"
    answer = s3.get("k", origin="https://evil.example").ok()
    assert "access-control-allow-credentials" not in answer.headers


def test_the_domain_option_enables_virtual_hosted_style_addressing(s3: Client) -> None:
    """`--domain=s3.test`: bucket.s3.test/key is s3.test/bucket/key."""
    port = s3.host.partition(":")[2]
    virtual = Client(s3.ports)
    for host in (f"{s3.bucket}.s3.test:{port}", f"{s3.bucket}.s3.test", f"{s3.bucket}.S3.Test"):
        virtual.host = host
        virtual.request("PUT", "/dir/k", body=b"virtual").ok()
        assert s3.get("dir/k").ok().body == b"virtual"
        assert virtual.request("GET", "/dir/k").ok().body == b"virtual"
        assert virtual.request("GET", "/", "list-type=2").ok().texts("Contents/Key") == ["dir/k"]
        assert virtual.request("HEAD", "/").ok().body == b""
        virtual.request("DELETE", "/dir/k").ok()
        target = presign("PUT", host, "/presigned")
        virtual.unsigned("PUT", target, body=b"x").ok()
        virtual.request("DELETE", "/presigned").ok()
    virtual.host = "s3.test"
    assert virtual.request("GET", "/").ok().xml.tag == "ListAllMyBucketsResult"
    assert virtual.request("GET", f"/{s3.bucket}").ok().xml.tag == "ListBucketResult"
    virtual.host = "no-such-bucket.s3.test"
    assert virtual.request("GET", "/k").error == "NoSuchBucket"
    virtual.host = ".s3.test"
    assert virtual.request("GET", f"/{s3.bucket}").ok().xml.tag == "ListBucketResult"
    virtual.host = "evils3.test"
    assert virtual.request("GET", "/").ok().xml.tag == "ListAllMyBucketsResult"
    virtual.close()


HOSTS_OF_A_BUCKET = [
    "{b}.localhost", "{b}.localhost:9000", "{B}.LocalHost", "{b}.localhost.", "{b}.s3.localhost:80",
    "{b}.s3.test", "{B}.S3.Test:9000",
]  # fmt: skip


@one_store
@pytest.mark.parametrize("host", HOSTS_OF_A_BUCKET)
def test_in_a_virtual_hosted_request_the_whole_path_is_the_key(s3: Client, host: str) -> None:
    """Below localhost, this needs no option."""
    other = Client(s3.ports, f"{s3.bucket}-other")
    other.on_bucket("PUT").ok()
    other.put("k", b"old").ok()
    virtual, path = Client(s3.ports), f"/{other.bucket}"
    virtual.host = host.format(b=s3.bucket, B=s3.bucket.upper())
    copy = {"x-amz-copy-source": f"{other.bucket}/k"}
    virtual.request("PUT", f"{path}/k", body=b"new").ok()
    virtual.request("PUT", f"{path}-empty").ok()
    virtual.request("PUT", f"{path}/copy", headers=copy).ok()
    virtual.unsigned("PUT", presign("PUT", virtual.host, f"{path}/presigned"), body=b"x").ok()
    upload = virtual.request("POST", f"{path}/parts", "uploads").ok().text("UploadId")
    part = virtual.request("PUT", f"{path}/parts", f"partNumber=1&uploadId={upload}", b"x").ok()
    document = complete_document([(1, part.etag)])
    virtual.request("POST", f"{path}/parts", f"uploadId={upload}", document).ok()
    names = ["-empty", "/copy", "/k", "/parts", "/presigned"]
    assert s3.keys() == [other.bucket + name for name in names]
    assert virtual.request("GET", "/", "list-type=2").ok().texts("Contents/Key") == s3.keys()
    assert virtual.request("GET", f"{path}/k").ok().body == b"new"
    assert virtual.request("DELETE", path).ok().status == 204  # of a missing object
    document = delete_document([f"{other.bucket}/k"])
    given = {"content-md5": md5_base64(document)}
    virtual.request("POST", "/", "delete", document, given).ok()
    virtual.request("DELETE", f"{path}-empty").ok()
    assert len(s3.keys()) == 3
    assert unchanged(other, "k", b"old")
    assert s3.on_bucket("HEAD", bucket=f"{other.bucket}-empty").status == 404
    virtual.close()
    other.close()


HOSTS_OF_THE_SERVER = [
    "localhost", "LOCALHOST:9000", "localhost.", "s3.localhost:9000", "s3.test", "127.0.0.1",
    "127.0.0.1:9000", "[::1]", "[::1]:9000", "[fd00::7]:80", "10.0.0.7:9000", "minio", "minio:9000",
    "storage.internal", "host.docker.internal:9000", "s3.example.com", "objects.example.com:443",
]  # fmt: skip


@one_store
@pytest.mark.parametrize("host", HOSTS_OF_THE_SERVER)
def test_with_any_other_host_the_bucket_is_in_the_path(s3: Client, host: str) -> None:
    path = Client(s3.ports, s3.bucket)
    path.host = host
    path.put("a/k", b"x").ok()
    assert path.keys() == s3.keys() == ["a/k"]
    assert s3.bucket in path.service().ok().texts("Buckets/Bucket/Name")
    path.delete("a/k").ok()
    path.on_bucket("DELETE").ok()
    path.close()


@pytest.mark.parametrize(
    "host", ["{b}.example.com", "{b}.s3.example.com:9000", "{B}.Example.com", "{b}.minio"]
)
@one_store
def test_a_host_that_begins_with_a_bucket_is_rejected_with_a_hint_to_domain(
    s3: Client, host: str
) -> None:
    """Without --domain, the server cannot know whether the host or the path has the bucket."""
    other = Client(s3.ports, f"{s3.bucket}-other")
    other.on_bucket("PUT").ok()
    other.put("k", b"old").ok()
    s3.host = host.format(b=s3.bucket, B=s3.bucket.upper())
    path = f"/{other.bucket}"
    for method, target, body in (
        ("PUT", f"{path}/k", b"new"), ("PUT", f"{path}-new", b""), ("DELETE", f"{path}/k", b""),
        ("DELETE", path, b""), ("GET", f"{path}/k", b""), ("POST", f"{path}/k?uploads", b""),
    ):  # fmt: skip
        answer = s3.request(method, *target.split("?"), body=body)
        assert answer.error == "InvalidRequest"
        assert "--domain=" in (answer.text("Message") or "")
    s3.put("k", b"by path").ok()
    assert unchanged(s3, "k", b"by path")
    s3.host = other.host
    assert unchanged(other, "k", b"old")
    assert s3.on_bucket("HEAD", bucket=f"{other.bucket}-new").status == 404
    other.close()


def test_a_host_is_rejected_as_soon_as_it_begins_with_an_existing_bucket(s3: Client) -> None:
    later = f"{s3.bucket}-later"
    virtual = Client(s3.ports)
    virtual.host = f"{later}.example.com"
    virtual.request("GET", f"/{s3.bucket}").ok()
    s3.on_bucket("PUT", bucket=later).ok()
    assert virtual.request("PUT", f"/{s3.bucket}/k", body=b"x").error == "InvalidRequest"
    assert s3.keys() == []
    virtual.close()


@pytest.mark.parametrize("name", ["ab", "my_photos", "a..b"])
def test_a_host_below_localhost_with_an_invalid_bucket_name_is_InvalidBucketName(
    s3: Client, name: str
) -> None:
    virtual = Client(s3.ports)
    virtual.host = f"{name}.localhost"
    assert virtual.request("PUT", f"/{s3.bucket}/k", body=b"x").error == "InvalidBucketName"
    assert s3.keys() == []
    virtual.close()
