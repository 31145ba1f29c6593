"""Tags, canned ACLs and CORS rules."""

import re

import pytest

from support.client import ORIGIN, Answer, Client, dashed, tagging
from support.marks import one_store
from support.signatures import query_string


def tags_of(answer: Answer) -> list[tuple[str, str]]:
    return [
        (tag.findtext("Key") or "", tag.findtext("Value") or "")
        for tag in answer.ok().xml.iter("Tag")
    ]


def test_object_tags_can_be_set_replaced_and_deleted(s3: Client) -> None:
    s3.put("k", b"x", x_amz_tagging="a=1&b=z%C3%BC%20x").ok()
    assert tags_of(s3.get("k", {"tagging": ""})) == [("a", "1"), ("b", "zü x")]
    old = s3.head("k").ok().headers
    assert old["x-amz-tagging-count"] == "2" and "x-amz-tagging" not in old
    for tags in ([], [("c", "")]):
        assert s3.on_key("PUT", "k", {"tagging": ""}, tagging(tags)).ok().status == 200
    assert tags_of(s3.get("k", {"tagging": ""})) == [("c", "")]
    new = s3.head("k").ok().headers
    assert all(new[name] == old[name] for name in ("etag", "last-modified", "content-length"))
    s3.on_key("DELETE", "k", {"tagging": ""}).ok()
    assert tags_of(s3.get("k", {"tagging": ""})) == []
    assert "x-amz-tagging-count" not in s3.head("k").ok().headers
    assert s3.on_key("PUT", "none", {"tagging": ""}, tagging([])).error == "NoSuchKey"


def test_a_copy_keeps_the_source_tags_unless_the_directive_is_REPLACE(s3: Client) -> None:
    s3.put("k", b"x", x_amz_tagging="a=1").ok()
    source = f"/{s3.bucket}/k"
    s3.put("same", x_amz_copy_source=source).ok()
    assert tags_of(s3.get("same", {"tagging": ""})) == [("a", "1")]
    new = {"x_amz_tagging_directive": "REPLACE", "x_amz_tagging": "b=2"}
    s3.put("new", x_amz_copy_source=source, **new).ok()
    assert tags_of(s3.get("new", {"tagging": ""})) == [("b", "2")]


WRONG_TAGS = {
    "BadRequest": [[(str(n), "x") for n in range(11)]],
    "InvalidTag": [
        [("a", "1"), ("a", "2")],
        [("", "x")],
        [("a" * 129, "x")],
        [("a", "x" * 257)],
        [("aws:a", "x")],
        [("a!", "x")],
        [("a", "*")],
    ],
}
NO_QUERY = [[("a", "1"), ("a", "2")], [("a!", "x")], [("a", "*")]]  # as the value of a header


@pytest.mark.parametrize("code", WRONG_TAGS)
def test_tags_beyond_the_limits_are_rejected(s3: Client, code: str) -> None:
    most = [(f"{n:03}" + "k" * 125, "v" * 256) for n in range(10)]
    s3.put("k", b"x").ok()
    s3.on_key("PUT", "k", {"tagging": ""}, tagging(most)).ok()
    for tags in WRONG_TAGS[code]:
        assert s3.on_key("PUT", "k", {"tagging": ""}, tagging(tags)).error == code
        text = "&".join(query_string({key: value}) for key, value in tags)
        answer = s3.put("k", b"new", x_amz_tagging=text)
        if answer.error == "InvalidArgument":  # recorded from S3 for a malformed query
            assert "without tag name duplicates" in (answer.text("Message") or "")
        assert answer.error == ("InvalidArgument" if tags in NO_QUERY else code)
    assert tags_of(s3.get("k", {"tagging": ""})) == most and s3.get("k").ok().body == b"x"


def test_a_bucket_can_have_up_to_50_tags(s3: Client) -> None:
    assert s3.on_bucket("GET", {"tagging": ""}).error == "NoSuchTagSet"
    many = [(f"k{n}", "v") for n in range(51)]
    for agent, status in (("MinIO (linux; x64) minio-js/8.0.6", 200), ("aws-cli/2", 204)):
        headers = {"user-agent": agent}  # minio-js expects 200
        answer = s3.on_bucket("PUT", {"tagging": ""}, body=tagging(many[:50]), headers=headers)
        assert answer.ok().status == status
    assert s3.on_bucket("PUT", {"tagging": ""}, body=tagging(many)).error == "BadRequest"
    assert tags_of(s3.on_bucket("GET", {"tagging": ""})) == many[:50]
    s3.on_bucket("DELETE", {"tagging": ""}).ok()
    assert s3.on_bucket("GET", {"tagging": ""}).error == "NoSuchTagSet"


def test_an_unsigned_request_can_only_read_a_public_read_object(s3: Client) -> None:
    s3.put("k", b"x", x_amz_acl="public-read").ok()
    s3.put("private", b"x").ok()
    path = f"/{s3.bucket}/k"
    assert s3.unsigned("GET", path).ok().body == b"x"
    s3.unsigned("HEAD", path).ok()
    for method, target in (
        ("PUT", path),
        ("DELETE", path),
        ("GET", f"{path}?tagging"),
        ("GET", f"{path}?acl"),
        ("GET", f"/{s3.bucket}"),
        ("GET", f"/{s3.bucket}/private"),
        ("GET", f"/{s3.bucket}/none"),
    ):
        assert s3.unsigned(method, target).error == "AccessDenied", target
    assert b"AllUsers" in s3.get("k", {"acl": ""}).ok().body
    s3.put("k", b"new").ok()
    assert s3.unsigned("GET", path).error == "AccessDenied"
    assert s3.on_key("PUT", "k", {"acl": ""}).error == "MissingSecurityHeader"
    s3.on_key("PUT", "k", {"acl": ""}, headers={"x-amz-acl": "public-read"}).ok()
    assert s3.unsigned("GET", path).ok().body == b"new"
    s3.on_key("PUT", "k", {"acl": ""}, headers={"x-amz-acl": "private"}).ok()
    assert s3.unsigned("GET", path).error == "AccessDenied"


def test_an_unsigned_request_can_list_a_public_read_bucket(s3: Client) -> None:
    s3.put("k", b"x").ok()
    s3.on_bucket("PUT", {"acl": ""}, headers={"x-amz-acl": "public-read"}).ok()
    s3.unsigned("GET", f"/{s3.bucket}").ok()
    assert s3.unsigned("PUT", f"/{s3.bucket}/k", body=b"new").error == "AccessDenied"
    other = s3.on_bucket("PUT", {"acl": ""}, headers={"x-amz-acl": "authenticated-read"})
    assert other.error == "AccessControlListNotSupported"
    s3.on_bucket("PUT", {"acl": ""}, headers={"x-amz-acl": "private"}).ok()
    assert s3.unsigned("GET", f"/{s3.bucket}").error == "AccessDenied"


@one_store
def test_an_unsigned_request_for_a_missing_bucket_is_NoSuchBucket(s3: Client) -> None:
    """Applications use HEAD to check whether a name is available."""
    for path in ("/no-such-bucket", "/no-such-bucket/k"):
        assert s3.unsigned("GET", path).error == "NoSuchBucket"
        assert s3.unsigned("HEAD", path).status == 404
    for method in ("PUT", "DELETE"):
        assert s3.unsigned(method, "/no-such-bucket/k").error == "NoSuchBucket"
    assert s3.unsigned("PUT", "/no-such-bucket", body=b"").error == "AccessDenied"


def test_an_acl_document_other_than_a_canned_acl_is_rejected(s3: Client) -> None:
    s3.put("k", b"x").ok()
    owners = s3.get("k", "acl").ok().body
    public = {"x-amz-acl": "public-read"}
    assert s3.on_key("PUT", "k", "acl", owners, public).error == "UnexpectedContent"
    empty = b"<AccessControlPolicy/>"
    assert s3.on_key("PUT", "k", "acl", empty).error == "MalformedACLError"
    assert s3.get("k", "acl").ok().body == owners
    s3.on_key("PUT", "k", "acl", headers=public).ok()
    other = re.sub(rb"(<Grantee.*<ID>)[0-9a-f]+", rb"\g<1>" + b"f" * 64, owners)
    assert s3.on_key("PUT", "k", "acl", other).error == "AccessControlListNotSupported"
    assert s3.unsigned("GET", f"/{s3.bucket}/k").ok().body == b"x"
    s3.on_key("PUT", "k", "acl", owners).ok()  # backup tools send this on restore
    assert s3.get("k", "acl").ok().body == owners


def cors_rules(*rules: str) -> bytes:
    """The document of PutBucketCors."""
    inner = "".join(f"<CORSRule>{rule}</CORSRule>" for rule in rules)
    return f"<CORSConfiguration>{inner}</CORSConfiguration>".encode()


FROM_SHOPS = (
    "<AllowedOrigin>https://*.shop.example</AllowedOrigin><AllowedMethod>PUT</AllowedMethod>"
    "<AllowedHeader>x-amz-*</AllowedHeader><ExposeHeader>ETag</ExposeHeader>"
    "<MaxAgeSeconds>30</MaxAgeSeconds>"
)


def test_a_cors_configuration_decides_preflights_until_it_is_deleted(s3: Client) -> None:
    path, shop = f"/{s3.bucket}/k", "https://a.shop.example"

    def preflight(origin: str, method: str, names: str = "") -> Answer:
        wanted = {"origin": origin, "access-control-request-method": method}
        named = {"access-control-request-headers": names} if names else {}
        return s3.unsigned("OPTIONS", path, headers=wanted | named)

    assert s3.on_bucket("GET", "cors").error == "NoSuchCORSConfiguration"
    s3.on_bucket("PUT", "cors", cors_rules(FROM_SHOPS)).ok()
    assert b"https://*.shop.example" in s3.on_bucket("GET", "cors").ok().body
    allowed = preflight(shop, "PUT", "x-amz-date, X-Amz-Meta-A").ok().headers
    assert allowed["access-control-allow-origin"] == shop
    assert allowed["access-control-allow-methods"] == "PUT"
    assert allowed["access-control-max-age"] == "30"
    for origin, method, names in (
        (shop, "GET", ""),
        (shop, "PUT", "content-type"),
        ("https://shop.example", "PUT", ""),
    ):
        assert preflight(origin, method, names).error == "AccessForbidden"
    headers = s3.on_key("PUT", "k", body=b"x", headers={"origin": shop}).ok().headers
    assert headers["access-control-expose-headers"] == "ETag"
    s3.on_bucket("DELETE", "cors").ok()
    assert preflight(shop, "PUT").error == "AccessForbidden"


FROM_ANYWHERE = "<AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod>"


@one_store
def test_every_cross_origin_response_has_the_headers_of_its_cors_rule(s3: Client) -> None:
    """As recorded from S3: * for a rule of *, and no header for what the rule does not set."""
    shop = {"origin": "https://a.shop.example"}
    s3.on_bucket("PUT", "cors", cors_rules(FROM_SHOPS, FROM_ANYWHERE)).ok()
    s3.put("k", b"x").ok()

    def cors_headers(method: str, wanted: str) -> dict[str, str]:
        asked = shop | ({"access-control-request-method": wanted} if wanted != method else {})
        headers = s3.on_key(method, "k", body=b"x"[method != "PUT" :], headers=asked).ok().headers
        assert headers["vary"].startswith("Origin, Access-Control-Request-Headers")
        return {name[15:]: headers[name] for name in headers if name[:15] == "access-control-"}

    for_shops = {
        "allow-origin": shop["origin"], "allow-credentials": "true", "allow-methods": "PUT",
        "expose-headers": "ETag", "max-age": "30",
    }  # fmt: skip
    assert cors_headers("OPTIONS", "PUT") == cors_headers("PUT", "PUT") == for_shops
    for_all = {"allow-origin": "*", "allow-methods": "GET"}
    assert cors_headers("OPTIONS", "GET") == cors_headers("GET", "GET") == for_all


def test_the_error_of_a_preflight_names_the_missing_header(s3: Client) -> None:
    def message(**headers: str) -> str:
        answer = s3.unsigned("OPTIONS", f"/{s3.bucket}/k", dashed(headers))
        return f"{answer.error}: {answer.text('Message')}"

    needed = "BadRequest: Insufficient information. Origin request header needed."
    assert message(access_control_request_method="PUT") == needed
    unknown = "BadRequest: Invalid Access-Control-Request-Method: null"
    assert message(origin=ORIGIN) == unknown
    assert "AccessForbidden: CORSResponse: This CORS request is not allowed." in message(
        origin="https://evil.example", access_control_request_method="PUT"
    )


@pytest.mark.parametrize(("rule", "code"), [
    ("", "MalformedXML"),
    (FROM_SHOPS.replace("PUT", "PATCH"), "InvalidRequest"),
    (FROM_SHOPS.replace("https:", "*:"), "InvalidRequest"),
    (FROM_SHOPS.replace("30", "soon"), "MalformedXML"),
])  # fmt: skip
def test_an_invalid_cors_configuration_is_rejected(s3: Client, rule: str, code: str) -> None:
    assert s3.on_bucket("PUT", "cors", cors_rules(rule)).error == code
    assert s3.on_bucket("GET", "cors").error == "NoSuchCORSConfiguration"
