"""Each role, ACL and built-in policy grants exactly its actions, and each request asks for one."""

import pytest

import zs3
from support.guards import request_by
from support.stores import stored
from zs3_tools._minio.policy.decisions import minio_names
from zs3_tools._minio.policy.policies import S3_ACTIONS
from zs3_tools.extensions._users.admin import ROUTES
from zs3_tools.extensions._users.identities import make_identity
from zs3_tools.server.accounts import Accounts, User
from zs3_tools.server.features.access_decisions import Access, decide, decide_by_policy
from zs3_tools.server.policy.context import requested_action
from zs3_tools.server.policy.evaluation import evaluate

# An action -> the action of the same request with a version ID.
ON_VERSIONS = {
    "BypassGovernanceRetention": "BypassGovernanceRetention",
    "DeleteObject": "DeleteObjectVersion",
    "DeleteObjectTagging": "DeleteObjectVersionTagging",
    "GetObject": "GetObjectVersion",
    "GetObjectAcl": "GetObjectVersionAcl",
    "GetObjectAttributes": "GetObjectVersionAttributes",
    "GetObjectLegalHold": "GetObjectLegalHold",
    "GetObjectRetention": "GetObjectRetention",
    "GetObjectTagging": "GetObjectVersionTagging",
    "PutObjectAcl": "PutObjectVersionAcl",
    "PutObjectLegalHold": "PutObjectLegalHold",
    "PutObjectRetention": "PutObjectRetention",
    "PutObjectTagging": "PutObjectVersionTagging",
    "RestoreObject": "RestoreObject",
}
ACTIONS = {*zs3.API.actions, *ON_VERSIONS.values(), "PutBucketObjectLockConfiguration"}
ADMIN_READS = {
    "datausageinfo": "admin:DataUsageInfo",
    "get-bucket-quota": "admin:GetBucketQuota",
    "group": "admin:GetGroup",
    "groups": "admin:ListGroups",
    "idp/builtin/policy-entities": "admin:ListUserPolicies",
    "info": "admin:ServerInfo",
    "info-canned-policy": "admin:GetPolicy",
    "list-canned-policies": "admin:ListUserPolicies",
    "list-users": "admin:ListUsers",
    "user-info": "admin:GetUser",
}
PUBLIC = {"GetBucketLocation", "GetObject", "ListBucket"}


def test_each_role_grants_exactly_its_actions():
    reads = {action for action in ACTIONS if action.startswith(("Get", "List"))}
    writes = {
        "AbortMultipartUpload", "DeleteObject", "DeleteObjectTagging", "DeleteObjectVersionTagging",
        "PutObject", "PutObjectAcl", "PutObjectLegalHold", "PutObjectRetention", "PutObjectTagging",
        "PutObjectVersionAcl", "PutObjectVersionTagging",
    }  # fmt: skip
    roles = {"admin": ACTIONS, "writer": reads | writes, "reader": reads}
    for role in *roles, "anyone", zs3.POLICY_ROLE:
        granted = {action for action in ACTIONS if zs3.role_allows(role, action)}
        assert granted == roles.get(role, set()), role


@pytest.mark.parametrize(
    ("acl", "public_buckets", "expected"),
    [
        ("private", {"other"}, set()),
        ("private", {"bucket"}, PUBLIC),
        ("public-read", (), PUBLIC | {"GetObjectVersion"}),
        ("public-read-write", (), PUBLIC | {"GetObjectVersion", "PutObject"}),
    ],
)
def test_a_public_bucket_grants_exactly_its_actions(store, acl, public_buckets, expected):
    request = request_by(
        "", settings=zs3.Settings({}, zs3.API, public_read=frozenset(public_buckets))
    )
    asked = [Access(store, request, action, {zs3.ACL: acl}) for action in ACTIONS]
    assert {each.action for each in asked if decide_by_policy(each, False)} == expected


def test_a_deleted_version_in_a_public_bucket_is_public_only_by_its_own_acl(store):
    store.versions.set_state("bucket", zs3.ENABLED)
    store.change("bucket", "", zs3.ACL, "public-read")
    for headers in {}, {zs3.ACL: "public-read"}:
        version = stored(store, b"data", **headers).headers[zs3.VERSION_ID]
        store.delete_object("bucket", "k", zs3.NO_CONDITION)
        request = request_by("", f"versionId={version}", key="k")
        assert decide(store, request, "GetObject") == bool(headers)


def test_each_built_in_policy_grants_exactly_its_actions():
    everything = {*S3_ACTIONS, *ADMIN_READS.values(), "admin:Prometheus", "admin:*"}
    request = request_by(zs3.POLICY_ROLE, key="k")
    for name, expected in {
        "consoleAdmin": everything,
        "diagnostics": {"admin:Prometheus", "admin:ServerInfo"},
        "readonly": {"s3:GetBucketLocation", "s3:GetObject"},
        "readwrite": {*S3_ACTIONS},
        "writeonly": {"s3:PutObject"},
    }.items():
        policies = make_identity(Accounts({"ann": User("secret", [name])}), "ann").policies
        names = {each: minio_names(None, request, each.removeprefix("s3:")) for each in everything}
        assert {each for each in names if not evaluate(policies, names[each])} == expected


def test_only_the_listed_reads_of_the_admin_api_need_less_than_everything():
    for name, route in ROUTES.items():
        assert route.action == ADMIN_READS.get(name, "admin:*"), name
        assert (route.method == "GET") == (name in ADMIN_READS or name.startswith(("info", "list")))


def test_a_request_for_a_version_needs_the_same_action_as_in_s3():
    request = request_by("writer", f"versionId={'0' * 24}")
    assert {each: requested_action(None, request, each) for each in ON_VERSIONS} == ON_VERSIONS


def test_the_routes_of_object_lock_need_the_same_actions_as_in_s3(extension):
    routes = extension("object_lock")["API"].routes
    for method in "GET", "PUT":
        for resource, name, action in [
            ("bucket", "object-lock", "BucketObjectLockConfiguration"),
            ("object", "legal-hold", "ObjectLegalHold"),
            ("object", "retention", "ObjectRetention"),
        ]:
            assert routes[method, resource, frozenset([name])].action == method.title() + action
