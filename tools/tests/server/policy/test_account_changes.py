"""Each request of `mc admin` changes exactly what it names, even if a script repeats it."""

import pytest

from support.guards import request_by
from support.stores import raises
from support.users import allow, policy
from zs3_tools.extensions._users.admin import ROUTES
from zs3_tools.extensions._users.operations import Call
from zs3_tools.server.accounts import Accounts, Group, ServiceAccount, User

READ = policy(allow("GetObject"))
WRITE = policy(allow("PutObject"))
DATE = "2200-01-01T02:00:00+02:00"
SECONDS = 7_258_118_400  # the same date
STATES = [("enabled", True), ("on", True), ("disabled", False), ("off", False)]

# The request's route, query and body; the account that it changes; and that account's new fields.
CHANGES = [
    ("add-user", "accessKey=ann", {"secretKey": "new-secret"},
     "ann", {"secret": "new-secret", "is_enabled": True}),
    ("add-user", "accessKey=ann", {"secretKey": "ann-secret", "status": "disabled"},
     "ann", {"is_enabled": False}),
    *(("set-user-status", f"accessKey=ann&status={status}", {}, "ann", {"is_enabled": value})
      for status, value in STATES),
    *(("set-group-status", f"group=team&status={status}", {}, "team", {"is_enabled": value})
      for status, value in STATES),
    ("update-group-members", "", {"group": "team", "members": ["eve"]},
     "team", {"members": ["ann", "bob", "eve"]}),
    ("update-group-members", "", {"group": "team", "members": ["ann"], "isRemove": True},
     "team", {"members": ["bob"]}),
    *(row for kind, name, is_group in [("user", "ann", "false"), ("group", "team", "true")]
      for row in [
        ("idp/builtin/policy/attach", "", {kind: name, "policies": ["writeonly"]},
         name, {"policies": ["read", "readonly", "writeonly"]}),
        ("idp/builtin/policy/detach", "", {kind: name, "policies": ["read"]},
         name, {"policies": ["readonly"]}),
        ("set-user-or-group-policy", f"policyName=read&userOrGroup={name}&isGroup={is_group}", {},
         name, {"policies": ["read"]}),
    ]),
    *(("update-service-account", "accessKey=ann-key", body, "ann-key", fields) for body, fields in [
        ({"newSecretKey": "new-secret"}, {"secret": "new-secret"}),
        ({"newPolicy": WRITE}, {"policy": WRITE}),
        ({"newPolicy": policy()}, {"policy": policy()}),
        ({"newPolicy": {}}, {"policy": None}),
        ({"newExpiration": DATE}, {"expires": SECONDS}),
        ({"newExpiration": "1970-01-01T00:00:00Z"}, {"expires": None}),
        ({"newName": "new"}, {"name": "new"}),
        ({"newDescription": "new"}, {"description": "new"}),
        *(({"newStatus": status}, {"is_enabled": value}) for status, value in STATES),
    ]),
]  # fmt: skip


def sample(is_enabled=True):
    accounts = Accounts(policies={"read": READ})
    accounts.groups["team"] = Group(["ann", "bob"], ["read", "readonly"], is_enabled)
    for name in "ann", "bob", "eve":
        accounts.users[name] = User(f"{name}-secret", ["read", "readonly"], is_enabled)
        account = ServiceAccount("key-secret", name, READ, 1000, is_enabled, "name", "description")
        accounts.service_accounts[f"{name}-key"] = account
    return accounts


def send(accounts, route, query="", **body):
    ROUTES[route].operation(accounts, Call(None, request_by("admin", query), body))
    return accounts


@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_change_sets_its_fields_and_keeps_all_others(is_enabled):
    for route, query, body, name, fields in CHANGES:
        accounts, expected = sample(is_enabled), sample(is_enabled)
        vars((expected.users | expected.groups | expected.service_accounts)[name]).update(fields)
        for _ in range(2):
            assert send(accounts, route, query, **body) == expected, (route, query, body)


def test_a_new_user_inherits_nothing_from_a_removed_user_of_the_same_name():
    expected = sample()
    del expected.users["ann"], expected.service_accounts["ann-key"]
    expected.groups["team"].members = ["bob"]
    assert send(sample(), "remove-user", "accessKey=ann") == expected
    leftovers = sample()
    del leftovers.users["ann"]
    expected.users["ann"] = User("new-secret")
    assert send(leftovers, "add-user", "accessKey=ann", secretKey="new-secret") == expected


def test_a_service_account_is_created_with_its_limits_and_is_removed_alone():
    keys = {"accessKey": "new", "secretKey": "new-secret", "targetUser": "bob"}
    accounts = send(sample(), "add-service-account", **keys, policy=WRITE, expiration=DATE)
    assert accounts.service_accounts["new"] == ServiceAccount("new-secret", "bob", WRITE, SECONDS)
    assert send(accounts, "delete-service-account", "accessKey=new") == sample()


def test_a_policy_in_use_can_be_replaced_but_not_removed():
    for table in "users", "groups":
        accounts = send(sample(), "add-canned-policy", "name=read", **WRITE)
        getattr(accounts, table).clear()
        with raises("XMinioIAMPolicyInUse"):
            send(accounts, "remove-canned-policy", "name=read")
        assert accounts.policies == {"read": WRITE}


def test_revoking_tokens_renews_only_the_id_of_the_named_user():
    accounts = sample()
    ids = {user.id for user in accounts.users.values()}
    send(accounts, "revoke-tokens/builtin", "fullRevoke=true&user=bob")
    assert [name for name, user in accounts.users.items() if user.id not in ids] == ["bob"]
