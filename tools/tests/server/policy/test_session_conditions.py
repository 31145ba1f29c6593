"""A session policy's conditions are tested, also where the policy is read as MinIO reads it."""

import contextlib

import pytest

from support.client import Client, tagging
from support.minio_clients import running_zs3
from support.minio_policies import VERSIONING
from support.real_minio import SECRET
from support.sessions import assume_role
from support.users import Admin, allow, deny, policy
from zs3 import TAGS, VERSION_ID

SECRET_TAG = {"StringEquals": {"s3:ExistingObjectTag/secret": "yes"}}
TEAM_TAG = {"StringEquals": {"s3:RequestObjectTag/team": "cats"}}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    with (
        running_zs3(tmp_path_factory.mktemp("sessions") / "data") as server,
        contextlib.closing(Client([server.port], "photos", ("admin", "root", SECRET))) as s3,
    ):
        s3.on_bucket("PUT").ok()
        yield s3


@pytest.fixture(params=["root", "user"])
def session(request, root):
    """Return a function that gets temporary credentials with these statements."""
    for value in "yes", "no":
        root.put(value, b"text", x_amz_tagging=f"secret={value}").ok()
    parent = root if request.param == "root" else Admin(root).add_user("app", built_in="readwrite")
    with contextlib.ExitStack() as stack:
        yield lambda *statements: stack.enter_context(
            contextlib.closing(assume_role(parent, policy(*statements)))
        )


def test_a_deny_of_everything_with_a_tag_denies_only_objects_with_that_tag(session):
    s3 = session(allow("*"), deny("*", "photos/*", **SECRET_TAG))
    for query in "", "tagging", "versionId=null":
        assert s3.get("yes", query).error == "AccessDenied"
        s3.get("no", query).ok()
    assert s3.copy("yes", "copy").error == "AccessDenied"
    assert s3.on_key("DELETE", "yes", "tagging").error == "AccessDenied"
    s3.copy("no", "copy").ok()
    s3.multipart("new", [b"text"]).ok()
    assert {"copy", "new"} <= {*s3.keys()}
    s3.delete("new").ok()
    assert s3.delete_objects(["copy"]).texts("Deleted/Key") == ["copy"]


def test_a_deny_of_objects_without_a_tag_spares_the_versions_that_have_it(session):
    s3 = session(allow("*"), deny("*", "photos/*", StringNotEquals=SECRET_TAG["StringEquals"]))
    for query in "versionId=null", "tagging&versionId=null":
        s3.get("yes", query).ok()
        assert s3.get("no", query).error == "AccessDenied"


def test_as_in_minio_a_deny_for_an_existing_tag_also_denies_setting_that_tag(session):
    s3 = session(allow("*"), deny("*", "photos/*", **SECRET_TAG))
    assert s3.put("new", x_amz_tagging="secret=yes").error == "AccessDenied"
    assert s3.on_key("PUT", "no", "tagging", tagging([("secret", "yes")])).error == "AccessDenied"
    s3.on_key("PUT", "no", "tagging", tagging([("secret", "never")])).ok()


def test_an_allow_can_test_tags_for_the_operations_on_tags(session):
    s3 = session(allow("GetObjectTagging", **SECRET_TAG), allow("PutObjectTagging", **TEAM_TAG))
    s3.get("yes", "tagging").ok()
    assert s3.get("no", "tagging").error == "AccessDenied"
    s3.on_key("PUT", "no", "tagging", tagging([("team", "cats")])).ok()
    assert s3.on_key("PUT", "no", "tagging", tagging([("team", "dogs")])).error == "AccessDenied"


def test_the_parts_of_an_upload_meet_the_conditions_with_which_it_began(session):
    acl = "bucket-owner-full-control"
    s3 = session(allow("PutObject", StringEquals={"s3:x-amz-acl": acl}))
    s3.multipart("large", [b"text"], x_amz_acl=acl).ok()
    assert s3.on_key("POST", "large", "uploads").error == "AccessDenied"


def test_a_users_own_deny_with_a_tag_says_why_it_denies_other_actions(root):
    statements = allow("*"), deny("*", "photos/*", **SECRET_TAG)
    with contextlib.closing(Admin(root).add_user("careful", *statements)) as s3:
        assert "tags works only for s3:GetObject" in s3.put("new").text("Message")


def test_a_version_id_gets_no_request_past_a_deny_for_a_tag(root, session):
    s3 = session(allow("*"), deny("GetObject PutObjectTagging", "history/*", **SECRET_TAG))
    root.request("PUT", "/history")  # it may exist already
    root.request("PUT", "/history", "versioning", VERSIONING).ok()
    for value, status in ("yes", 403), ("no", 200):
        path = f"/history/{value}"
        version = root.request("PUT", path, headers={TAGS: f"secret={value}"}).headers[VERSION_ID]
        query = {"tagging": "", "versionId": version}
        statuses = (
            s3.request("GET", path, {"versionId": version}).status,
            s3.put("copy", b"", x_amz_copy_source=f"{path}?versionId={version}").status,
            s3.request("PUT", path, query, tagging([("secret", "never")])).status,
        )
        assert statuses == (status,) * 3
