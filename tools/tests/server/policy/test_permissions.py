"""A request that does several things needs the permission for each of them."""

import contextlib
import json
import os

import pytest

import zs3
from support.checksums import md5_base64
from support.client import Client, tagging
from support.forms import file_part, post_form
from support.servers import ACL, BUCKET_NUMBERS
from support.versions import id_of
from support.writes import LOCKABLE, configure

RETAINED = {
    "content_md5": md5_base64(b""),
    "x_amz_object_lock_mode": "GOVERNANCE",
    "x_amz_object_lock_retain_until_date": "2099-01-01T00:00:00Z",
}


def delete_if_match(s3):
    etag = s3.put("k").etag
    body = f"<Delete><Object><Key>k</Key><ETag>{etag}</ETag></Object></Delete>".encode()
    return s3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)})


def bypass(s3):
    query = {"versionId": id_of(s3.put("k", **RETAINED))}
    return s3.on_key("DELETE", "k", query, headers={"x-amz-bypass-governance-retention": "true"})


# An action, its object key or "" for the bucket, and a request that needs it.
NEEDS = [
    ("PutObjectTagging", "k", lambda s3: s3.put("k", x_amz_tagging="a=b")),
    ("PutObjectAcl", "k", lambda s3: s3.put("k", x_amz_acl="public-read")),
    ("PutObjectRetention", "k", lambda s3: s3.put("k", **RETAINED)),
    ("PutObjectLegalHold", "k", lambda s3: s3.put("k", x_amz_object_lock_legal_hold="ON")),
    ("BypassGovernanceRetention", "k", bypass),
    ("GetObject", "k", lambda s3: s3.put("k", if_match=s3.put("k").etag)),
    ("GetObject", "k", delete_if_match),
    ("GetObject", "old", lambda s3: s3.get("old", "attributes", x_amz_object_attributes="ETag")),
    ("GetObject", "old", lambda s3: s3.copy("old", "k")),
    ("GetObjectTagging", "old", lambda s3: s3.copy("old", "k")),
    ("PutObjectTagging", "k", lambda s3: s3.copy("old", "k")),
    ("DeleteObject", "k", lambda s3: s3.delete_objects(["k"])),
    ("PutBucketOwnershipControls", "",
     lambda s3: s3.on_bucket("PUT", headers={"x-amz-object-ownership": "ObjectWriter"})),
]  # fmt: skip


@pytest.fixture(scope="module")
def server():
    acl = ACL.removeprefix("--acl=") + ",reader@other:OTHER:secret"  # so bucket names are secret
    with zs3.start(acl=acl, extension="object-lock") as server:
        yield server


@pytest.fixture
def s3(server):
    port = int(server.url.rpartition(":")[2])
    with contextlib.closing(Client([port], f"bucket-{next(BUCKET_NUMBERS)}")) as client:
        client.on_bucket("PUT").ok()
        client.put("old", x_amz_tagging="a=b").ok()
        yield client


def deny(s3, action, key, **more):
    """Allow an action to everybody in one statement, and deny it in another."""
    resource = f"arn:aws:s3:::{s3.bucket}/{key}".rstrip("/")
    statement = {"Principal": "*", "Action": f"s3:{action}", "Resource": resource}
    statements = [statement | {"Effect": "Allow"}, statement | {"Effect": "Deny"} | more]
    configure(s3, "policy", json.dumps({"Statement": statements}).encode()).ok()


@pytest.mark.parametrize(("action", "key", "send"), NEEDS)
def test_a_request_is_denied_if_one_of_its_actions_is_denied(s3, action, key, send):
    s3.on_bucket("PUT", headers=LOCKABLE).ok()
    assert b"<Error>" not in send(s3).ok().body
    deny(s3, action, key)
    assert b"<Code>AccessDenied<" in send(s3).body


def test_create_bucket_needs_the_permission_to_enable_object_lock(s3):
    deny(s3, "PutBucketObjectLockConfiguration", "")
    assert s3.on_bucket("PUT", headers=LOCKABLE).error == "AccessDenied"


def test_a_policy_sees_the_tags_in_a_document(s3):
    deny(s3, "PutObjectTagging", "old", Condition={"StringEquals": {"s3:RequestObjectTag/a": "no"}})
    s3.on_key("PUT", "old", "tagging", tagging([("a", "yes")])).ok()
    assert s3.on_key("PUT", "old", "tagging", tagging([("a", "no")])).error == "AccessDenied"


def test_a_policy_sees_a_private_acl_in_a_document(s3):
    document = s3.get("old", "acl").ok().body
    deny(s3, "PutObjectAcl", "old", Condition={"StringEquals": {"s3:x-amz-acl": "private"}})
    assert s3.on_key("PUT", "old", "acl", document).error == "AccessDenied"


def test_an_anonymous_form_is_denied_before_its_tags_are_parsed(s3):
    assert post_form(s3, {"key": "k", "tagging": "<malformed"}).error == "AccessDenied"


@pytest.mark.parametrize(("acl", "is_shown"), [("public-read", True), ("private", False)])
def test_a_website_reveals_only_public_index_and_error_documents(s3, acl, is_shown):
    for key in "docs/index", "error":
        s3.put(key, b"content", x_amz_acl=acl).ok()
    website = (
        b"<WebsiteConfiguration><IndexDocument><Suffix>index</Suffix></IndexDocument>"
        b"<ErrorDocument><Key>error</Key></ErrorDocument></WebsiteConfiguration>"
    )
    configure(s3, "website", website).ok()
    assert (s3.unsigned("GET", f"/{s3.bucket}/docs").status == 302) == is_shown
    assert (s3.unsigned("GET", f"/{s3.bucket}/missing").body == b"content") == is_shown


def test_to_a_stranger_a_bucket_with_a_policy_looks_like_a_missing_bucket(s3):
    deny(s3, "GetObject", "old")
    denied, missing = (s3.unsigned("GET", f"/{name}/old") for name in (s3.bucket, "missing"))
    assert (denied.error, denied.text("Message")) == (missing.error, missing.text("Message"))


def test_an_anonymous_write_to_an_unknown_subresource_is_not_the_plain_write(s3):
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read-write"}).ok()
    s3.unsigned("PUT", f"/{s3.bucket}/k", body=b"kept").ok()
    s3.on_key("PUT", "k", "acl", headers={"x-amz-acl": "public-read"}).ok()
    assert s3.unsigned("PUT", f"/{s3.bucket}/k?unknown", body=b"other").error == "AccessDenied"
    assert s3.unsigned("GET", f"/{s3.bucket}/k?unknown").body == b"kept"


def test_the_error_for_an_unsupported_header_does_not_repeat_a_secret(s3):
    response = s3.put("k", x_amz_server_side_encryption_customer_key="hunter2")
    assert response.error == "NotImplemented" and b"hunter2" not in response.body


@pytest.mark.skipif(not hasattr(os, "setxattr"), reason="needs extended attributes")
@pytest.mark.parametrize(("headers", "status"), [(LOCKABLE, 403), ({}, 204)])
def test_a_version_with_corrupted_metadata_may_be_locked(server, s3, headers, status):
    s3.on_bucket("PUT", headers=headers).ok()
    os.setxattr(f"{server.data_dir}/{s3.bucket}/old", zs3.XATTR, b"?")
    assert s3.on_key("DELETE", "old", {"versionId": "null"}).status == status


def test_a_form_stores_only_its_file(s3):
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read-write"}).ok()
    post_form(s3, {"key": "k"}).ok()
    content = s3.get("k").ok().body
    assert content and file_part().endswith(b"\r\n\r\n" + content + b"\r\n")
