"""Each condition of an access decision and of a presigned URL."""

import base64
import contextlib
import json
import time
from urllib.parse import parse_qsl

import pytest

import zs3
from support.boto import raw_client
from support.checksums import sha256_hex
from support.patches import patch_zs3
from support.signatures import ADMIN, presign
from support.stores import body_of, raises, stored
from zs3_tools.server.features.access_decisions import decide
from zs3_tools.server.features.access_settings import requested_policy
from zs3_tools.server.features.presigned_post import check_policy
from zs3_tools.server.features.public_access import public_grants
from zs3_tools.server.policy.context import PolicyContext
from zs3_tools.server.policy.statements import Statement
from zs3_tools.server.serving.console_access import public_access


def policy(effect, *principals, action="*"):
    resources = ["arn:aws:s3:::bucket", "arn:aws:s3:::bucket/*"]
    statement = {"Effect": effect, "Action": f"s3:{action}", "Resource": resources}
    statements = [statement | {"Principal": {"AWS": each}} for each in principals]
    return {zs3.POLICY: json.dumps({"Statement": statements})}


def block(name):
    return {"publicAccessBlock": f"<{name}>true</{name}>"}


USER = "arn:aws:iam::000000000000:user/KEY"
OTHER = "arn:aws:iam::000000000000:user/OTHER"
PUBLIC_ACL = {zs3.ACL: "public-read"}
RESTRICTED = block("RestrictPublicBuckets")


@pytest.fixture
def store(store):
    stored(store, b"")
    stored(store, b"", "open", **{zs3.ACL: "public-read-write"})
    return store


def outcome(store, role, action, path, **options):
    """Return whether a role, or "" for an anonymous client, may do this, or else the error."""
    request = zs3.Request("GET", "/", "", {}, zs3.Settings({}, zs3.API, **options), store=store)
    path, _, query = path.partition("?")
    request.bucket, _, request.key = path.partition("/")
    request.query = dict(parse_qsl(query))
    request.credential = zs3.Credential(role, "KEY", "secret") if role else zs3.ANYONE
    try:
        return decide(store, request, action)
    except zs3.S3Error as error:
        return error.code


@pytest.mark.parametrize(
    ("settings", "role", "action", "path", "expected"),
    [
        ({}, "reader", "DeleteObject", "bucket", True),
        ({}, "reader@other", "DeleteObject", "bucket", False),
        ({}, "reader", "DeleteObject", "bucket/k", False),
        ({}, "reader", "DeleteBucket", "bucket", False),
        ({}, "reader@other", "GetObject", "bucket/k", False),
        ({}, "reader@bucket", "GetObject", "bucket/k", True),
        ({}, "", "ListAllMyBuckets", "", False),
        ({}, "reader", "CreateBucket", "missing", False),
        ({}, "reader", "GetObject", "missing/k", True),
        ({}, "reader", "PutObject", "missing/k", "NoSuchBucket"),
        ({}, "reader@other", "GetObject", "missing/k", False),
        ({}, "", "GetObject", "bucket/open", True),
        ({}, "", "PutObject", "bucket/open", False),
        ({zs3.NEEDS + "unknown": "1"}, "admin", "PutObject", "bucket/k", "NotImplemented"),
        (PUBLIC_ACL, "", "GetObject", "bucket/k", True),
        (PUBLIC_ACL | block("IgnorePublicAcls"), "", "GetObject", "bucket/k", False),
        ({zs3.OWNERSHIP: zs3.BUCKET_OWNER_ENFORCED}, "", "GetObject", "bucket/open", False),
        (RESTRICTED, "", "GetObject", "bucket/open", True),
        (policy("Allow", "*"), "", "GetObject", "bucket/k", True),
        (
            policy("Allow", "*", action="GetObject"),
            "",
            "GetObject",
            "bucket/k?versionId=null",
            False,
        ),
        (policy("Allow", "*", USER) | RESTRICTED, "", "GetObject", "bucket/k", False),
        (policy("Allow", "*", USER) | RESTRICTED, "reader", "PutObject", "bucket/k", True),
        (policy("Allow", "*", OTHER) | RESTRICTED, "reader", "PutObject", "bucket/k", False),
        (policy("Deny", "*"), "admin", "CreateBucket", "bucket", "AccessDenied"),
        (policy("Deny", "*"), "admin", "PutBucketPolicy", "bucket", True),
        (policy("Deny", "*"), "admin@bucket", "PutBucketPolicy", "bucket", "AccessDenied"),
    ],
)
def test_roles_policies_and_acls_make_one_decision(store, settings, role, action, path, expected):
    for name, value in settings.items():
        store.change("bucket", "", name, value)
    if "versionId" in path:
        store.versions.set_state("bucket", zs3.ENABLED)
    assert outcome(store, role, action, path) == expected


def test_restricting_a_public_policy_keeps_its_denials(store):
    document = json.loads(policy("Allow", "*", action="GetObject")[zs3.POLICY])
    denial = json.loads(policy("Deny", "*", action="DeleteObject")[zs3.POLICY])
    document["Statement"] += denial["Statement"]
    for name, value in (RESTRICTED | {zs3.POLICY: json.dumps(document)}).items():
        store.change("bucket", "", name, value)
    assert outcome(store, "admin", "DeleteObject", "bucket/k") == "AccessDenied"


def test_public_read_allows_only_reads(store):
    assert outcome(store, "", "GetObject", "bucket/k", public_read={"bucket"}) is True
    assert outcome(store, "", "PutObject", "bucket/k", public_read={"bucket"}) is False


def test_an_object_whose_acl_is_lost_is_private():
    assert not public_grants(PUBLIC_ACL, {zs3.LOST_RECORD: "true"})


def test_a_bucket_that_another_server_makes_private_admits_no_anonymous_client(
    tmp_path, monkeypatch
):
    options = {"data_dir": tmp_path / "shared", "bucket": "photos"}
    with (
        zs3.start(**options, own_process=True) as first,  # or it would clear the other's cache
        zs3.start(**options) as second,
        contextlib.closing(raw_client(first)) as owner,
        contextlib.closing(raw_client(second)) as other,
    ):
        monkeypatch.setattr(time, "monotonic", lambda: 1.0)  # the cache must not expire by itself
        owner.on_bucket("PUT", "acl", headers={zs3.ACL: "public-read"}).ok()
        other.on_bucket("GET").ok()  # the server may now cache the bucket's configuration
        other.unsigned("GET", "/photos").ok()
        owner.on_bucket("PUT", "acl", headers={zs3.ACL: "private"}).ok()
        assert other.unsigned("GET", "/photos").error == "AccessDenied"


def test_an_object_that_an_extension_denies_is_not_shown_as_public(store):
    request = zs3.Request(
        "GET", "/", "", {}, zs3.Settings({}, zs3.API), bucket="bucket", key="open"
    )
    assert public_access(store, request) == "yes"
    request.steps = {zs3.DECIDED: [lambda *_: False]}
    assert public_access(store, request) == "partly"


def test_the_denial_of_a_stranger_forgets_the_bucket(store):
    request = zs3.Request("GET", "/", "", {}, zs3.Settings({}, zs3.API), bucket="bucket", key="k")
    assert not decide(store, request, "GetObject") and request.bucket_info
    request.steps = {zs3.REVEALED: [lambda *_: False]}
    with raises("AccessDenied"):
        zs3.authorize(store, request, "GetObject")
    assert not request.bucket_info


SIGNED_AT = 1_700_000_000


def presigned(query=None, **headers):
    url = presign("PUT", "host", "/bucket/k", query, expires=60, when=SIGNED_AT, headers=headers)
    path, _, text = url.partition("?")
    settings = zs3.Settings({ADMIN[1]: zs3.Credential(*ADMIN)}, zs3.API)
    return zs3.Request(
        "PUT", path, text, {"host": "host"} | headers, settings, query=dict(parse_qsl(text))
    )


@pytest.mark.parametrize(("valid", "invalid"), [(-900, -901), (60, 61)])
def test_a_presigned_url_is_valid_from_15_minutes_early_until_it_expires(valid, invalid):
    zs3.check_signature_v4(presigned(), SIGNED_AT + valid)
    with raises("AccessDenied"):
        zs3.check_signature_v4(presigned(), SIGNED_AT + invalid)


def test_a_presigned_url_expires_when_a_test_skips_time():
    request = presigned()
    request.settings.skips["29991231T000000Z"] = 61
    with raises("AccessDenied"):
        zs3.check_signature_v4(request, SIGNED_AT)


def test_the_payload_hash_of_a_presigned_url_is_signed_and_well_formed():
    with raises("SignatureDoesNotMatch"):  # presign() has signed UNSIGNED-PAYLOAD
        zs3.check_signature_v4(presigned(**{"x-amz-content-sha256": sha256_hex(b"")}), SIGNED_AT)
    with raises("InvalidArgument"):
        zs3.check_signature_v4(presigned({"X-Amz-Content-Sha256": "malformed"}), SIGNED_AT)


@pytest.mark.parametrize("name", ["X-Amz-Algorithm", "X-Amz-Signature"])
def test_an_incomplete_presigned_url_is_AuthorizationQueryParametersError(name):
    request = presigned()
    del request.query[name]
    with raises("AuthorizationQueryParametersError"):
        zs3.authenticate_query(None, request)


@pytest.mark.parametrize(("now", "code"), [(60, "SignatureDoesNotMatch"), (61, "AccessDenied")])
def test_a_version_2_url_expires_after_its_last_second(monkeypatch, now, code):
    patch_zs3(monkeypatch, "unix_time", lambda: now)
    request = presigned()
    request.raw_query = ""
    request.query = {"AWSAccessKeyId": ADMIN[1], "Expires": "60", "Signature": "wrong"}
    with raises(code):
        zs3.authenticate_query(None, request)


# --- The statements of a policy ---


def context_of(store, action, key="k", settings=(), **fields):
    request = zs3.Request(
        "GET", "/", "", {}, zs3.Settings({}, zs3.API), bucket="bucket", key=key, **fields
    )
    return PolicyContext(store, request, action, dict(settings))


def applies(context, version="2012-10-17", **statement):
    usual = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:GetObject",
        "Resource": "arn:aws:s3:::bucket/*",
    }
    text = json.dumps({"Version": version, "Statement": usual | statement})
    return any(map(context.applies, zs3.parse_bucket_policy(text, "bucket")))


@pytest.mark.parametrize(
    ("effect", "action", "fields", "expected"),
    [
        ("Allow", "DeleteObject", {"key": ""}, True),
        ("Allow", "DeleteObject", {}, False),
        ("Deny", "DeleteObject", {}, True),
        ("Deny", "DeleteObject", {"settings": {zs3.VERSIONING: zs3.ENABLED}}, False),
        ("Deny", "GetObject", {}, False),
        ("Deny", "GetObject", {"query": {"versionId": "null"}}, True),
    ],
)
def test_a_statement_about_versions_applies_only_if_a_version_is_at_stake(
    effect, action, fields, expected
):
    context = context_of(None, action, **fields)
    assert applies(context, Effect=effect, Action=f"s3:{action}Version") == expected


@pytest.mark.parametrize(
    ("version", "key"), [("2012-10-17", "anonymous"), ("2008-10-17", "${aws:userid}")]
)
def test_a_variable_is_plain_text_in_the_old_policy_version(version, key):
    statement = {
        "Resource": "arn:aws:s3:::bucket/${aws:userid}",
        "Condition": {"StringEquals": {"aws:Referer": "${aws:userid}"}},
    }
    for asked in key, "other":
        context = context_of(None, "GetObject", asked)
        context.request.headers["referer"] = key
        assert applies(context, version, **statement) == (asked == key)


def test_a_missing_value_meets_no_plain_condition_and_fills_no_variable():
    context = context_of(None, "GetObject")
    assert not applies(context, Condition={"StringLike": {"aws:Referer": "*"}})
    assert not applies(context, Resource="arn:aws:s3:::bucket/${aws:username}*")
    statement = Statement("Allow", ["*"], ["*"], ["*"], [], has_variables=True)
    assert context.resolve(statement, ["${unknown}", "${aws:username}"]) == []


@pytest.mark.parametrize("effect", ["Allow", "Deny"])
def test_unreadable_tags_meet_only_the_condition_of_a_deny(effect):
    context = context_of(None, "GetObject")
    context.stored = {zs3.LOST_RECORD: "true"}
    condition = {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}
    assert applies(context, Effect=effect, Condition=condition) == (effect == "Deny")


def test_conditions_compare_numbers_and_can_ignore_case():
    assert zs3.compare("NumericEquals", "", "1000") and not zs3.compare("NumericLessThan", "1", "1")
    assert zs3.compare("StringEqualsIgnoreCase", "A", "a")


def test_every_decision_is_repeated_for_the_object_that_gets_opened():
    context = context_of(None, "GetObject")
    context.stored = {}
    context.check_again(lambda: False)
    context.check_again(lambda: True)
    with raises("AccessDenied"):
        context.request.check_found(zs3.ObjectInfo("k", 0, "etag", 0.0))


def test_block_public_policy_rejects_a_policy_with_any_public_statement(store):
    store.change("bucket", "", *block("BlockPublicPolicy").popitem())
    request = context_of(store, "PutBucketPolicy", "").request
    request.settings.credentials.update(zs3.parse_acl("reader:KEY:secret"))
    request.body = body_of(policy("Allow", USER)[zs3.POLICY].encode())
    assert requested_policy(store, request)
    request.body = body_of(policy("Allow", USER, "*")[zs3.POLICY].encode())
    with raises("AccessDenied"):
        requested_policy(store, request)


@pytest.mark.parametrize(
    ("condition", "is_met"),
    [
        (["eq", "$key", "k"], True),
        (["eq", "xkey", "k"], False),
        (["eq", "1", "2"], False),
        (["content-length-range", "1", ""], False),
    ],
)
def test_a_malformed_condition_of_a_form_is_never_met(condition, is_met):
    text = json.dumps(
        {"expiration": "2100-01-01T00:00:00Z", "conditions": [{"key": "k"}, condition]}
    )
    with contextlib.nullcontext() if is_met else raises("AccessDenied"):
        check_policy({"policy": base64.b64encode(text.encode()).decode(), "key": "k"}, now=100)
