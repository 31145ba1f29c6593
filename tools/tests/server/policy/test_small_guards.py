"""Checks that keep a request from what it may not do, in cases that other tests do not reach."""

import base64
import contextlib
import hmac
import io

import pytest

import zs3
from support.boto import raw_client
from support.guards import denying, request_by
from support.stores import body_of, raises, stored
from zs3 import find_origin
from zs3_tools.server.features.access_decisions import GRANTED, decide, policies_allow
from zs3_tools.server.features.websites import find_index
from zs3_tools.server.policy.addresses import client_address, is_secure
from zs3_tools.server.policy.conditions import parse_network
from zs3_tools.server.serving.console_access import show_permissions
from zs3_tools.server.serving.own_paths import STATUS_PATH

SECRET_NAMES = {zs3.REVEALED: [lambda *_: False]}


@pytest.fixture
def running(store):
    return zs3.Service(store, zs3.Settings({}, zs3.API))


FOREIGN_POST = {"host": "localhost", "origin": "http://example.com"}


@pytest.mark.parametrize(
    ("mode", "headers"),
    [
        ("only_local", FOREIGN_POST | {"authorization": "signed"}),
        (
            "has_known_secret",
            {
                "host": "example.com",
                "origin": "http://example.com",
                "sec-fetch-site": "same-origin",
            },
        ),
    ],
)
def test_a_web_page_is_kept_out_only_while_the_credentials_are_well_known(mode, headers):
    request = request_by("", method="POST", headers=headers)
    zs3.check_host(None, request)
    request.settings = zs3.Settings({}, zs3.API, **{mode: True})
    with raises("AccessDenied"):
        zs3.check_host(None, request)


def test_the_console_learns_that_a_reader_cannot_write_and_a_bucket_is_private(running):
    request = request_by("reader", operation="ListObjects")
    show_permissions(running, request, response := zs3.Response(200))
    assert response.headers["x-zs3-permissions"] == "versions"
    assert response.headers["x-zs3-public"] == "no"


def test_an_embedded_server_hands_out_the_credentials_of_an_admin():
    with zs3.start(acl="reader:READER:secret,admin:ROOT:secret") as server:
        assert server.environment["AWS_ACCESS_KEY_ID"] == "ROOT"


@pytest.mark.parametrize("query", ["x-amz-acl=private&x-amz-acl=public-read", "publicAccessBlock"])
def test_a_parameter_that_version_2_cannot_cover_is_AccessDenied(query):
    settings = zs3.Settings({"KEY": zs3.Credential("admin", "KEY", "secret")}, zs3.API)
    with raises("AccessDenied"):
        zs3.check_signature_v2(request_by("", query, settings=settings), "KEY", "signature", "60")


def test_a_version_2_signature_for_a_folder_does_not_fit_the_key_without_its_slash():
    settings = zs3.Settings({"KEY": zs3.Credential("admin", "KEY", "secret")}, zs3.API)
    folder, other = (
        request_by("", path=f"/bucket/{key}", key=key, settings=settings) for key in ("k/", "k")
    )
    given = base64.b64encode(hmac.digest(b"secret", b"GET\n\n\n60\n/bucket/k/", "sha1")).decode()
    zs3.check_signature_v2(folder, "KEY", given, "60")
    with raises("SignatureDoesNotMatch"):
        zs3.check_signature_v2(other, "KEY", given, "60")


def test_signed_chunks_in_an_unsigned_request_are_AccessDenied():
    headers = {
        zs3.DECODED_LENGTH: "1",
        "x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
    }
    with raises("AccessDenied"):
        zs3.decode_body(request_by("", headers=headers), body_of(b""))
    headers["x-amz-content-sha256"] = zs3.UNSIGNED_TRAILER
    zs3.decode_body(request_by("", headers=headers), body_of(b""))


def test_a_malformed_address_or_number_in_a_condition_is_AccessDenied():
    with raises("AccessDenied"):
        client_address(request_by("", client="unknown"))
    with raises("AccessDenied"):
        zs3.compare("NumericLessThan", "ten", "10")


def test_a_subresource_of_a_bucket_without_a_bucket_is_NotImplemented():
    with raises("NotImplemented"):
        zs3.find_route(request_by("admin", "versioning=x", bucket=""))


def test_a_deletion_without_a_body_gets_its_100_Continue(running):
    responses = []
    wire = zs3.WireBody(io.BytesIO(), 0, lambda: responses.append(100))
    request = request_by("admin", method="DELETE", wire=wire, steps={zs3.ROUTED: []})
    request.store = running.store
    responses.append(running.perform(request, zs3.find_route(request)).status)
    assert responses == [100, 204]


def test_temporary_credentials_of_an_admin_are_not_root(extension):
    assert not extension("temporary_keys")["Session"]("admin", "KEY", "secret").is_root()
    assert zs3.Unverified("admin", "KEY", "").is_root()


def test_an_extension_for_access_keys_gets_the_token_of_a_query_or_a_form():
    steps = {zs3.KEY_WANTED: [lambda _, token: token]}
    assert zs3.find_credential(request_by("", "X-Amz-Security-Token=t", steps=steps), "KEY") == "t"
    assert zs3.find_credential(request_by("", steps=steps), "KEY", form_token="t") == "t"


def test_one_objection_keeps_a_buckets_name_secret():
    settings = zs3.Settings(zs3.parse_acl("reader@other:OTHER:secret"), zs3.API)
    request = request_by(zs3.POLICY_ROLE, settings=settings, steps={zs3.REVEALED: [zs3.may_know]})
    assert zs3.may_reveal(request, "bucket")
    request.steps[zs3.REVEALED] += SECRET_NAMES[zs3.REVEALED]
    assert not zs3.may_reveal(request, "bucket")


def test_a_role_gets_nothing_from_the_policies_of_a_user_with_its_access_key():
    request = request_by("reader", steps={GRANTED: [lambda *_: True]})
    assert not policies_allow(None, request, "admin:*")


def test_a_public_acl_for_a_bucket_needs_PutBucketAcl(store):
    with raises("AccessDenied"):
        zs3.check_public_acl(store, request_by("admin", steps=denying("PutBucketAcl")))


def test_each_of_several_trusted_proxies_can_claim_https():
    settings = zs3.Settings(
        {}, zs3.API, options={"trusted_proxy": [*map(parse_network, ["192.0.2.1", "192.0.2.2"])]}
    )
    headers = {"x-forwarded-proto": "https"}
    assert is_secure(request_by("", client="192.0.2.2", headers=headers, settings=settings))


def test_even_an_admin_can_only_read_the_status():
    with zs3.start() as server, contextlib.closing(raw_client(server)) as s3:
        assert s3.request("GET", STATUS_PATH).status == 200
        assert s3.request("PUT", STATUS_PATH).error == "AccessDenied"


def test_the_server_of_part_1_enforces_roles(store):
    assert zs3.decide_by_role(store, request_by("reader"), "GetObject")
    assert not zs3.decide_by_role(store, request_by("reader"), "PutObject")


def test_a_private_object_that_replaces_a_public_object_during_a_read_is_AccessDenied(store):
    stored(store, b"public", **{zs3.ACL: "public-read"})
    request = request_by("", key="k")
    assert decide(store, request, "GetObject")
    with raises("AccessDenied"):
        request.check_found(stored(store, b"private"))


def test_a_stranger_learns_nothing_about_a_buckets_website_or_cors_rules(store, running):
    website = zs3.xml(WebsiteConfiguration=zs3.xml(IndexDocument=zs3.xml(Suffix="index")))
    store.change("bucket", "", zs3.WEBSITE, website)
    request = request_by("", steps=SECRET_NAMES)
    find_index(running, request)
    assert not request.key
    preflight = request_by("", method="OPTIONS", headers={"origin": "null"}, steps=SECRET_NAMES)
    with raises("BadRequest"):  # as if the bucket had rules
        find_origin(running, preflight)
