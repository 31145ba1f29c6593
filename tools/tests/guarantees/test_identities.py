"""Each condition that limits a user or a service account, without a server."""

import math
import os
from types import SimpleNamespace

import pytest

import zs3
from tools.extensions._users import accounts
from tools.extensions._users.accounts import Accounts, ServiceAccount, User
from tools.extensions._users.decisions import Policy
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
