"""Whoever holds a presigned URL or a signed form cannot add to what it does."""

import contextlib
import json

import pytest

import zs3
from support.forms import post_form, signed_form
from support.guards import request_by
from support.signatures import ADMIN, presign_v2
from support.users import allow, policy
from zs3_tools.server.features.presigned_post import check_policy


def is_accepted(check, *arguments):
    with contextlib.suppress(zs3.S3Error):
        check(*arguments)
        return True
    return False


def test_a_version_2_signature_admits_no_added_subresource_or_version():
    settings = zs3.Settings({ADMIN[1]: zs3.Credential(*ADMIN)}, zs3.API)
    path, _, query = presign_v2("GET", "/bucket/k").partition("?")

    def is_valid(name):
        request = request_by("", f"{query}&{name}=1", path=path, key="k", settings=settings)
        fields = [request.query[each] for each in ("AWSAccessKeyId", "Signature", "Expires")]
        return is_accepted(zs3.check_signature_v2, request, *fields)

    names = {name for route in zs3.API.routes.values() for name in route.subresources}
    names |= {"versionId", "response-content-type", "content-type", "content-md5", "x-amz-acl"}
    # Version 2 is older than these reads, so clients do not sign them.
    assert {*filter(is_valid, names)} == {"attributes", "list-type", "policyStatus", "zs3-usage"}


@pytest.mark.parametrize(
    "added", ["metadata=true", "events=s3:ObjectCreated:*", "policyStatus=", "zs3-usage="]
)
def test_a_version_2_url_for_a_listing_admits_only_the_parameters_of_a_listing(disk, added):
    url = presign_v2("GET", f"/{disk.bucket}/")
    disk.unsigned("GET", f"{url}&list-type=2&prefix=a&max-keys=1&encoding-type=url").ok()
    assert disk.unsigned("GET", f"{url}&{added}").error == "AccessDenied"


def test_a_signed_form_admits_only_the_fields_that_its_policy_names():
    names = {
        *zs3.STORED_HEADERS, "acl", "key", "redirect", "success_action_redirect",
        "success_action_status", "tagging", "x-amz-date", "x-amz-meta-name",
        "x-amz-object-lock-legal-hold", "x-amz-object-lock-mode", "x-amz-security-token",
        "x-amz-storage-class", "x-amz-tagging", "x-amz-website-redirect-location",
    }  # fmt: skip
    for name in names:
        for signed in {}, {name: "val"}, {name: "value"}:
            encoded = signed_form("bucket", signed)["policy"]
            fields = {"bucket": "bucket", "policy": encoded, name: "value"}
            assert is_accepted(check_policy, fields, 0) == (signed == {name: "value"}), name


def test_a_field_of_a_form_does_not_meet_a_condition_on_its_client(disk):
    referred = allow(
        "PutObject", f"{disk.bucket}/*", StringEquals={"aws:Referer": "https://a.test"}
    )
    disk.on_bucket("PUT", "policy", json.dumps(policy(referred | {"Principal": "*"})).encode()).ok()
    assert post_form(disk, {"key": "k", "referer": "https://a.test"}).error == "AccessDenied"
    post_form(disk, {"key": "k"}, referer="https://a.test").ok()
