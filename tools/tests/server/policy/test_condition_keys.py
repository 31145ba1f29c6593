"""A policy's conditions see the right part of each request, and compare it as IAM does."""

import itertools

import zs3
from support.guards import request_by
from support.stores import stored
from zs3_tools.server.policy.context import PolicyContext
from zs3_tools.server.policy.parser import parse_policy_condition
from zs3_tools.server.policy.statements import Statement

LISTINGS = {"ListBucket", "ListBucketVersions"}
PUT_ACL = {"PutObjectAcl", "PutObjectVersionAcl"}
PUT_TAGS = {"PutObjectTagging", "PutObjectVersionTagging"}
DELETIONS = {"DeleteObject", "DeleteObjectVersion"}
TAGGED = {
    *PUT_ACL, *PUT_TAGS, "DeleteObjectTagging", "GetObject", "GetObjectAcl", "GetObjectAttributes",
    "GetObjectTagging", "GetObjectVersion",
}  # fmt: skip
ACTIONS = {*LISTINGS, *TAGGED, *DELETIONS, "PutObject", "PutBucketAcl", "DeleteBucket"}
UPLOAD_HEADERS = [
    "if-none-match",
    "x-amz-copy-source",
    "x-amz-metadata-directive",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
]
# A condition key -> its value in the test's request, and the actions that have the condition key.
KEYS = {
    "aws:principalarn": ("arn:aws:iam::000000000000:user/KEY", ACTIONS),
    "aws:referer": ("header/referer", ACTIONS),
    "aws:useragent": ("header/user-agent", ACTIONS),
    "aws:userid": ("KEY", ACTIONS),
    "aws:username": ("KEY", ACTIONS),
    "s3:delimiter": ("/", LISTINGS),
    "s3:existingobjecttag/Tag": ("stored", TAGGED),
    "s3:if-match": ("header/if-match", {"PutObject", *DELETIONS}),
    "s3:max-keys": ("7", LISTINGS),
    "s3:prefix": ("home", LISTINGS),
    "s3:requestobjecttag/Tag": ("sent", {"PutObject", *PUT_TAGS}),
    "s3:x-amz-acl": ("header/x-amz-acl", {"PutObject", "PutBucketAcl", *PUT_ACL}),
    **{f"s3:{name}": (f"header/{name}", {"PutObject"}) for name in UPLOAD_HEADERS},
}


def test_each_condition_key_has_its_own_value_for_exactly_its_actions(store):
    stored(store, b"", **{zs3.TAGS: "Tag=stored"})
    names = [*UPLOAD_HEADERS, "referer", "user-agent", "if-match", "x-amz-acl"]
    headers = {name: f"header/{name}" for name in names}
    headers |= {zs3.TAGS: "Tag=sent", "x-amz-tagging-directive": "REPLACE"}
    query = "delimiter=/&max-keys=7&prefix=home"
    request = request_by("writer", query, method="PUT", key="k", headers=headers)
    for action in ACTIONS:
        context = PolicyContext(store, request, action, {})
        for key, (value, actions) in KEYS.items():
            assert context.value(key, None) == (value if action in actions else None), (key, action)


def test_a_condition_that_an_anonymous_client_meets_leaves_a_statement_public():
    stranger = PolicyContext(None, request_by("", headers={"referer": "ann"}), "GetObject", {})
    parts = ["String"], ["", "Not"], ["Equals", "Like", "EqualsIgnoreCase"], ["", "IfExists"]
    operators = map("".join, itertools.product(*parts))
    keys = "aws:principalarn", "aws:referer", "aws:userid", "aws:username"
    values = "ann", "*", "anonymou?", "ANONYMOUS", ["ann", "anonymous"], "${aws:userid}"
    statements = [
        Statement("Allow", ["*"], ["*"], ["*"], [condition], has_variables=True)
        for condition in itertools.starmap(
            parse_policy_condition, itertools.product(operators, keys, values)
        )
    ]
    met = list(filter(stranger.applies, statements))
    assert met and [each.conditions for each in met if not zs3.is_public(each)] == []
