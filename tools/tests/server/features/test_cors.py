"""The limits of PutBucketCors, and the headers of responses to web pages. test_roles.py has the
other tests of CORS."""

import json

import pytest

from support.client import Answer, Client
from zs3_tools.server.storage.store import ServerStore

RULE = {"AllowedOrigin": "https://app.shop.example", "AllowedMethod": "GET"}
SHOP = {"origin": RULE["AllowedOrigin"]}


def configuration(count: int = 1, **elements: str) -> bytes:
    """A document with `count` equal rules: RULE with these elements."""
    given = {**RULE, **elements}
    inner = "".join(f"<{name}>{text}</{name}>" for name, text in given.items() if text)
    rules = f"<CORSRule>{inner}</CORSRule>" * count
    return f"<CORSConfiguration>{rules}</CORSConfiguration>".encode()


def padded(size: int) -> bytes:
    """A configuration with comments, of `size` bytes."""
    comments, blanks = divmod(size - len(configuration()), len("<!---->"))
    return configuration() + b"<!---->" * comments + b" " * blanks


def put(s3: Client, document: bytes) -> Answer:
    return s3.on_bucket("PUT", "cors", document)


WILDCARD = "can not have more than one wildcard."
# Document, error code ("" if it is accepted), and the message as recorded from S3.
DOCUMENTS: list[tuple[bytes, str, str]] = [
    (configuration(100), "", ""),
    (configuration(101), "InvalidRequest",
     "The number of CORS rules should not exceed allowed limit of 100 rules."),
    (configuration(0), "MalformedXML", ""),
    (configuration(AllowedOrigin=""), "MalformedXML", ""),
    (configuration(AllowedMethod=""), "MalformedXML", ""),
    (configuration(AllowedMethod="PATCH"), "InvalidRequest",
     "Found unsupported HTTP method in CORS config. Unsupported method is PATCH"),
    (configuration(AllowedMethod="get"), "InvalidRequest",
     "Found unsupported HTTP method in CORS config. Unsupported method is get"),
    (configuration(AllowedOrigin="https://*.a"), "", ""),
    (configuration(AllowedOrigin="*.a.*"), "InvalidRequest", f'AllowedOrigin "*.a.*" {WILDCARD}'),
    (configuration(AllowedHeader="x-amz-*"), "", ""),
    (configuration(AllowedHeader="x-*-*"), "InvalidRequest", f'AllowedHeader "x-*-*" {WILDCARD}'),
    (configuration(ExposeHeader="ETag"), "", ""),
    (configuration(ExposeHeader="*"), "InvalidRequest", 'ExposeHeader "*" contains wildcard. We'
     " currently do not support wildcard for ExposeHeader."),
    (configuration(ExposeHeader="x-amz-*"), "InvalidRequest", 'ExposeHeader "x-amz-*" contains'
     " wildcard. We currently do not support wildcard for ExposeHeader."),
    (configuration(ExposeHeader="ETag&#13;&#10;Set-Cookie: a"), "InvalidRequest", ""),
    (configuration(ID="a" * 255), "", ""),
    (configuration(ID="a" * 256), "InvalidRequest", ""),
    (configuration(MaxAgeSeconds="2147483647"), "", ""),
    (configuration(MaxAgeSeconds="-1"), "", ""),
    (configuration(MaxAgeSeconds="1.5"), "MalformedXML", ""),
    (b"nonsense", "MalformedXML", ""),
    (padded(64 * 1024), "", ""),
    (padded(64 * 1024 + 1), "EntityTooLarge", ""),
]  # fmt: skip


@pytest.mark.parametrize(("document", "code", "message"), DOCUMENTS, ids=range(len(DOCUMENTS)))
def test_a_cors_configuration_within_the_limits_is_stored_and_any_other_rejected(
    disk: Client, document: bytes, code: str, message: str
) -> None:
    answer = put(disk, document)
    if code:
        assert answer.error == code and message in (answer.text("Message") or "")
        assert disk.on_bucket("GET", "cors").error == "NoSuchCORSConfiguration"
    else:
        answer.ok()
        assert b"<CORSRule>" in disk.on_bucket("GET", "cors").ok().body


def test_rules_that_an_earlier_release_accepted_are_still_applied(disk: Client) -> None:
    put(disk, configuration()).ok()
    path = disk.folder.parent / ".meta" / disk.bucket / "created"
    settings = json.loads(path.read_text())
    old = configuration(101, ExposeHeader="*").decode()
    path.write_text(json.dumps({**settings, "cors": old}))
    headers = disk.put("k", b"x", **SHOP, access_control_request_method="GET").ok().headers
    assert headers["access-control-allow-origin"] == SHOP["origin"]
    assert "ETag" in headers["access-control-expose-headers"].split(", ")


def test_a_configuration_is_returned_without_unknown_elements(disk: Client) -> None:
    """A browser that opens a presigned URL of it would run scripts in these elements."""
    script = '<x:script xmlns:x="http://www.w3.org/1999/xhtml">alert()</x:script>'
    stored = configuration(ID="a &lt;b&gt;").replace(b"<ID>", script.encode() + b"<ID>")
    assert put(disk, stored).error == "MalformedXML"
    store = ServerStore(str(disk.folder.parent))  # earlier releases stored such documents
    store.change(disk.bucket, "", "cors", stored.decode())
    store.close()
    body = disk.on_bucket("GET", "cors").ok().body
    assert b"script" not in body and b"<ID>a &lt;b&gt;</ID>" in body


def test_responses_vary_by_origin_even_if_no_rule_matches(disk: Client) -> None:
    """Otherwise a cache would send the response without CORS headers to an allowed origin."""
    put(disk, configuration()).ok()
    disk.put("k", b"x").ok()
    for origin in (SHOP["origin"], "https://evil.example", "null", ""):  # "": of an <img>
        for method, key in (("GET", "k"), ("HEAD", "k"), ("GET", "missing"), ("DELETE", "k")):
            answer = disk.on_key(method, key, headers={"origin": origin} if origin else {})
            assert answer.headers["vary"].split(", ")[0] == "Origin"
            allowed = answer.headers.get("access-control-allow-origin")
            is_allowed = origin == SHOP["origin"] and method == "GET"
            assert allowed == (origin if is_allowed else None)


def test_a_rejected_preflight_is_AccessForbidden_with_the_method_and_the_resource_type(
    disk: Client,
) -> None:
    """As recorded from S3."""
    put(disk, configuration()).ok()
    asked = {"origin": "https://evil.example", "access-control-request-method": "PUT"}
    for path, resource in ((f"/{disk.bucket}/k", "OBJECT"), (f"/{disk.bucket}", "BUCKET")):
        answer = disk.unsigned("OPTIONS", path, asked)
        assert answer.error == "AccessForbidden" and answer.headers["vary"] == "Origin"
        assert (answer.text("Method"), answer.text("ResourceType")) == ("PUT", resource)
