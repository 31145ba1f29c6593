"""Each condition that limits a user or a service account, without a server."""

import math
import os
from types import SimpleNamespace

import pytest

import zs3
from support.stores import raises
from tools._minio import accounts
from tools._minio.accounts import Accounts, ServiceAccount, User
from tools._minio.policy.decisions import MINIO_ACTIONS, Policy, Rule
from tools._minio.policy.policies import S3_ACTIONS
from tools.extensions._users.identities import make_identity


def identity(is_user_enabled=True, parent="user", **fields):
    users = {"user": User("secret", ["readwrite"], is_user_enabled)}
    keys = {"key": ServiceAccount("secret", parent, id="id-", **fields)}
    return make_identity(Accounts(users, service_accounts=keys), "key")


def test_a_service_account_is_bound_to_its_parent_its_id_and_its_expiry():
    assert not make_identity(Accounts(), "unknown")
    assert not identity(is_enabled=False) and not identity(is_user_enabled=False)
    assert identity(parent="admin").needs_acl_admin
    assert identity().credential.until == math.inf
    limited = identity(expires=100).credential
    assert (limited.owner, limited.session_secret, limited.until) == ("user", "id-secret", 100)


@pytest.mark.parametrize(
    ("action", "key", "expected"),
    [
        ("GetObject", "open/k", "Allow"),
        ("GetObject", "open/secret", "Deny"),
        ("GetObject", "other", ""),
        ("GetObject", "tls/k", ""),
        ("ListBucket", "open/k", ""),
    ],
)
def test_a_statement_applies_only_to_its_resources_and_under_its_conditions(action, key, expected):
    def statement(effect, keys, **more):
        return {"Effect": effect, "Action": "s3:*", "Resource": f"arn:aws:s3:::b/{keys}"} | more

    statements = [
        statement("Allow", "open/*"),
        statement("Deny", "open/secret"),
        statement("Allow", "tls/*", Condition={"Bool": {"aws:SecureTransport": "true"}}),
    ]
    known = identity(policy={"Version": "2012-10-17", "Statement": statements})
    request = zs3.Request("GET", "/", "", {}, zs3.Settings({}), bucket="b", key=key)
    request.credential = known.credential
    assert known.permissions.effect(None, request, f"s3:{action}") == expected


@pytest.mark.parametrize("limit", ["", "conditions", "not_action", "not_resource"])
def test_only_an_unqualified_wildcard_allows_everything(limit):
    limits = {name: name == limit for name in ("conditions", "not_action", "not_resource")}
    statement = SimpleNamespace(effect="Allow", actions=["*"], resources=["*"], **limits)
    assert Policy([statement]).allows_everything() == (not limit)


def test_accounts_change_under_a_lock_and_are_whole_when_they_are_flushed(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(accounts, "sync", lambda file, *_: sizes.append(os.stat(file).st_size))
    path = accounts.accounts_path(str(tmp_path))
    with accounts.changing_accounts(str(tmp_path)), pytest.raises(BlockingIOError):
        zs3.flocked(f"{os.path.dirname(path)}/lock", zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB)
    assert sizes[0] == os.path.getsize(path)


def is_allowed(statements, action, tags="", new_tags=None, **fields):
    """Return whether an admin's service account with this policy may do something to b/k."""
    usual = {"Effect": "Allow", "Resource": "arn:aws:s3:::b/*"}
    policy = {"Version": "2012-10-17", "Statement": [usual | each for each in statements]}
    known = identity(parent="admin", policy=policy)
    request = zs3.Request("GET", "/", "", {}, zs3.Settings({}), bucket="b", key="k")
    for name, value in fields.items():
        setattr(request, name, value)
    request.credential = known.credential
    store = SimpleNamespace(stat_object=lambda *_: SimpleNamespace(headers={zs3.TAGS: tags}))
    result = known.permissions.allow(store, request, action)
    if new_tags is not None:
        request.check_found(SimpleNamespace(headers={zs3.TAGS: new_tags}))
    return result


ALL = {"Action": "s3:*"}
NO_VERSIONS = {"Effect": "Deny", "Action": "s3:DeleteObjectVersion"}
VERSION = {"query": {"versionId": "null"}}


@pytest.mark.parametrize(
    ("statements", "action", "fields", "expected"),
    [
        ([ALL, NO_VERSIONS], "DeleteObject", {}, True),
        ([ALL, NO_VERSIONS], "DeleteObject", VERSION, False),
        ([ALL], "DeleteObject", VERSION, True),
        ([ALL, {"Effect": "Deny", "NotAction": "s3:PutObject"}], "PutObject", VERSION, True),
        ([ALL | {"Effect": "Deny"}], "DeleteObject", {"key": ""}, False),
        ([ALL], "DeleteObject", {"key": "", "bucket": "other"}, False),
        ([{"Action": "s3:Get*Attributes"}], "GetObjectAttributes", VERSION, False),
        ([{"Action": "s3:GetObjectAttributes"}], "GetObjectAttributes", VERSION, False),
        ([{"Action": "s3:PutObject"}], "PutObjectTagging", {"operation": "PutObject"}, True),
        ([{"Action": "s3:PutObject"}], "PutObjectTagging", {}, False),
        ([{"Action": "s3:PutObject"}], "DeleteObject", {"key": ""}, False),
        ([{"Action": "s3:GetObjectVersion"}], "GetObject", {}, True),
        ([{"Action": "s3:GetObjectVersion"}], "PutObject", {}, False),
        ([{"NotAction": "s3:DeleteObject"}], "PutObject", {}, True),
        ([{"NotAction": "s3:DeleteObject"}], "admin:ServerInfo", {}, False),
        ([{"Action": "*"}, {"Effect": "Deny", "NotAction": "s3:*"}], "admin:ServerInfo", {}, False),
    ],
)
def test_a_request_needs_the_actions_that_minio_requires(statements, action, fields, expected):
    assert is_allowed(statements, action, **fields) == expected


@pytest.mark.parametrize(
    ("operator", "action", "operation", "tags", "expected"),
    [
        ("StringEquals", "GetObject", "GetObject", "a=b", True),
        ("StringEquals", "GetObject", "GetObject", "", False),
        ("StringEquals", "GetObject", "CopyObject", "a=b", False),
        ("StringNotEquals", "GetObject", "CopyObject", "", True),
        ("StringNotEquals", "GetObject", "CopyObject", "a=b", False),
        ("StringNotEquals", "DeleteObject", "DeleteObject", "", False),
    ],
)
def test_a_condition_on_tags_fails_closed(operator, action, operation, tags, expected):
    statement = ALL | {"Condition": {operator: {"s3:ExistingObjectTag/a": "b"}}}
    assert is_allowed([statement], action, tags, operation=operation) == expected


def test_a_condition_on_tags_is_tested_again_for_the_object_that_gets_opened():
    statement = ALL | {"Condition": {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}}
    with raises("AccessDenied"):
        is_allowed([statement], "GetObject", "a=b", new_tags="a=c")


@pytest.mark.parametrize("not_resource", [False, True])
@pytest.mark.parametrize(
    ("pattern", "resource", "is_named"),
    [("b/*", "b/k", True), ("b", "b/", True), ("b/?", "b/k", True), ("b", "b/k", False)],
)
def test_NotResource_covers_what_Resource_does_not(pattern, resource, is_named, not_resource):
    rule = Rule.of(SimpleNamespace(resources=[pattern], not_resource=not_resource))
    assert rule.covers(resource) == (is_named != not_resource)


def test_a_permission_to_read_allows_no_change():
    reader = [{"Action": ["s3:Get*", "s3:List*"]}]
    actions = {*MINIO_ACTIONS, "PutBucketAcl", *(name.removeprefix("s3:") for name in S3_ACTIONS)}
    for action in actions:
        assert is_allowed(reader, action) == action.startswith(("Get", "List")), action
