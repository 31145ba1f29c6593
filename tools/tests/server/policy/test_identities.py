"""What a user's policy allows, where MinIO reads a policy differently from Amazon S3."""

import contextlib
import os

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_base64
from support.client import tagging
from support.minio_policies import VERSIONING
from support.sessions import assume_role
from support.users import Admin, allow, deny, policy
from zs3_tools.server import accounts

ALL = allow("*")
TAGGED = {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}
UNTAGGED = {"StringNotEquals": {"s3:ExistingObjectTag/a": "b"}}
CORS = (
    b"<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin>"
    b"<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>"
)
ATTRIBUTES = {"x-amz-object-attributes": "ETag"}
REQUESTS = {
    "read": lambda s3: s3.get("plain"),
    "read tagged": lambda s3: s3.get("tagged"),
    "read a version": lambda s3: s3.get("plain", "versionId=null"),
    "read attributes": lambda s3: s3.on_key(
        "GET", "plain", "attributes&versionId=null", headers=ATTRIBUTES
    ),
    "list": lambda s3: s3.on_bucket("GET"),
    "list versions": lambda s3: s3.on_bucket("GET", "versions"),
    "upload": lambda s3: s3.put("new"),
    "upload with tags": lambda s3: s3.put("new", x_amz_tagging="a=b"),
    "tag": lambda s3: s3.on_key("PUT", "tagged", "tagging", tagging([("a", "b")])),
    "copy": lambda s3: s3.copy("plain", "new"),
    "copy tagged": lambda s3: s3.copy("tagged", "new"),
    "delete": lambda s3: s3.delete("gone"),
    "delete a version": lambda s3: s3.on_key("DELETE", "gone", "versionId=null"),
    "delete a batch": lambda s3: s3.delete_objects(["gone"]),
    "set a private ACL": lambda s3: s3.on_key("PUT", "plain", "acl", b"", {zs3.ACL: "private"}),
    "set CORS rules": lambda s3: s3.on_bucket(
        "PUT", "cors", CORS, {"content-md5": md5_base64(CORS)}
    ),
    "delete CORS rules": lambda s3: s3.on_bucket("DELETE", "cors"),
    "admin info": lambda s3: Admin(s3).call("info"),
}


@pytest.fixture(scope="module")
def root():
    with (
        zs3.start(bucket="photos", extension="users,temporary-keys") as server,
        contextlib.closing(raw_client(server)) as root,
    ):
        root.put("plain").ok()
        root.put("tagged", x_amz_tagging="a=b").ok()
        root.on_bucket("PUT", "versioning", VERSIONING).ok()
        yield root


def decisions(s3, names):
    """Return which requests a client may send, and close it."""
    with contextlib.closing(s3):
        answers = {name: REQUESTS[name](s3) for name in names}
    assert all(answer.status < 300 or answer.status == 403 for answer in answers.values()), answers
    return {name for name, answer in answers.items() if answer.status < 300}


@pytest.mark.parametrize(
    ("statements", "allowed", "denied"),
    [
        ([ALL, deny("DeleteObjectVersion")], ["delete"], ["delete a version"]),
        ([allow("DeleteObject")], ["delete a version", "delete a batch"], ["read"]),
        ([allow("*", "other/*"), allow("GetObject")], ["read"], ["delete a batch"]),
        ([allow("GetObjectVersion")], ["read", "read a version"], ["upload"]),
        ([allow("GetObject GetObjectAttributes")], ["read a version"], ["read attributes"]),
        ([allow("GetObject*")], ["read attributes"], ["list"]),
        ([allow("PutObject")], ["upload with tags"], ["tag"]),
        ([allow("ListBucket")], ["list versions"], []),
        ([ALL, deny("ListBucket")], [], ["list", "list versions"]),
        ([allow("!DeleteObject")], ["upload"], ["delete", "admin info"]),
        ([allow("*", "photos/*")], ["list", "read"], []),
        ([allow("*", "photos")], ["list"], ["read"]),
        ([allow("*", "!photos/plain")], ["read tagged"], ["read"]),
        ([ALL, deny("*", "!photos/*")], ["list", "read"], []),
        ([allow("Get* List*")], ["read"], ["set CORS rules", "set a private ACL", "upload"]),
        ([allow("PutBucketPolicy")], ["set a private ACL"], ["set CORS rules"]),
        ([ALL, deny("DeleteBucketCors")], ["set CORS rules"], ["delete CORS rules"]),
        ([allow("PutObject"), allow("*", **TAGGED)], ["read tagged"], ["read", "copy tagged"]),
        ([allow("PutObject"), allow("*", **UNTAGGED)], ["copy"], ["copy tagged", "delete"]),
    ],
)
def test_a_request_needs_the_actions_that_minio_requires(root, statements, allowed, denied):
    user = Admin(root).add_user("app", *statements)
    assert decisions(user, allowed + denied) == set(allowed)


@pytest.mark.parametrize(
    ("statements", "allowed", "denied"),
    [
        ([ALL, deny("GetObject DeleteObject")], ["list"], ["read a version", "delete a version"]),
        ([ALL, deny("*", "photos/*")], [], ["list", "list versions"]),
        ([allow("!DeleteObject")], ["read a version"], ["delete a version"]),
        ([allow("GetObject DeleteObject")], ["read"], ["read a version", "delete a version"]),
        ([allow("DeleteObject DeleteObjectVersion")], ["delete a version"], ["read"]),
        ([allow("PutObjectAcl", "photos/*")], ["set a private ACL"], ["set CORS rules"]),
    ],
)
def test_a_users_session_policy_has_to_allow_amazons_names_and_minios(
    root, statements, allowed, denied
):
    with contextlib.closing(Admin(root).add_user("app", ALL)) as user:
        session = assume_role(user, policy(*statements))
    assert decisions(session, allowed + denied) == set(allowed)


@pytest.mark.parametrize(
    "limited",
    [
        {"Action": "*", "Condition": {"Null": {"aws:Referer": "false"}}},
        {"NotAction": "s3:DeleteObject"},
    ],
)
def test_only_an_unqualified_wildcard_can_change_users(root, limited):
    statement = {"Effect": "Allow", "Resource": "*"} | limited
    admin_api = {"Effect": "Allow", "Action": "admin:*"}
    with contextlib.closing(Admin(root).add_user("app", statement, admin_api)) as user:
        assert Admin(user).call("remove-user", accessKey="app").status == 403


def test_accounts_change_under_a_lock_and_are_whole_when_they_are_flushed(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(accounts, "sync", lambda file, *_: sizes.append(os.stat(file).st_size))
    path = accounts.accounts_path(str(tmp_path))
    with accounts.changing_accounts(str(tmp_path)), pytest.raises(BlockingIOError):
        zs3.flocked(f"{os.path.dirname(path)}/lock", zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB)
    assert sizes[0] == os.path.getsize(path)
