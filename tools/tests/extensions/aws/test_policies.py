"""Policies about services, roles and VPCs. Invariant: they never let in anyone else."""

import json
import random

import pytest

from support.boto import error_of
from support.visits import visit

PHOTOS = {"Bucket": "photos"}
CAT = {**PHOTOS, "Key": "cat"}
ROLE = "arn:aws:iam::123456789012:role/app"
SERVICE = {"Service": "cloudfront.amazonaws.com"}


def statement(effect="Allow", principal="*", **conditions):
    fields = {"Effect": effect, "Principal": principal, "Action": "s3:GetObject"}
    fields["Resource"] = "arn:aws:s3:::photos/*"
    return fields | ({"Condition": conditions} if conditions else {})


def policy(*statements, **more):
    return json.dumps({"Version": "2012-10-17", "Statement": statements, **more}, indent=1)


def put(s3, text):
    s3.put_object(**CAT)
    s3.put_bucket_policy(**PHOTOS, Policy=text)
    assert s3.get_bucket_policy(**PHOTOS)["Policy"] == text


@pytest.mark.parametrize(
    "allow",
    [
        statement(principal=SERVICE),
        statement(principal={**SERVICE, "AWS": [ROLE, "111122223333"]}),
        statement(principal={"CanonicalUser": "ab" * 32}),
        statement(principal=SERVICE, ArnLike={"aws:SourceArn": "arn:aws:s3:::*"}),
        statement(StringEquals={"aws:PrincipalOrgID": "o-a1b2c3d4e5"}),
        statement(StringNotEquals={"aws:SourceVpce": "vpce-1"}),
        statement(StringEqualsIfExists={"AWS:SourceAccount": "111122223333"}),
        statement(ArnEquals={"aws:PrincipalArn": ROLE}),
        statement(**{"ForAllValues:StringLike": {"aws:PrincipalOrgPaths": "o-1/*"}}),
    ],
)
def test_an_allow_for_others_is_returned_and_opens_nothing(server, s3, allow):
    put(s3, policy(allow))
    assert visit(server, "/photos/cat").status == 403
    assert not s3.get_bucket_policy_status(**PHOTOS)["PolicyStatus"]["IsPublic"]


@pytest.mark.parametrize(
    ("deny", "denies_signed", "denies_anonymous"),
    [
        (statement("Deny", SERVICE), False, False),
        (statement("Deny", {"AWS": "111122223333"}), False, False),
        (statement("Deny", {"AWS": "arn:aws:iam::123456789012:root"}), True, False),
        (
            statement("Deny", ArnLike={"aws:PrincipalArn": "arn:aws:iam::111122223333:*"}),
            False,
            False,
        ),
        (statement("Deny", StringEquals={"aws:SourceVpce": "vpce-1"}), False, False),
        (statement("Deny", NumericLessThan={"s3:TlsVersion": 1.2}), False, False),
        (statement("Deny", StringNotEquals={"aws:SourceVpce": "vpce-1"}), True, True),
        (statement("Deny", Null={"aws:SourceArn": True}), True, True),
        (statement("Deny", Null={"aws:PrincipalIsAWSService": False}), True, False),
        (statement("Deny", **{"ForAnyValue:Null": {"aws:SourceArn": True}}), True, True),
        (statement("Deny", ArnNotEquals={"aws:PrincipalArn": [ROLE]}), True, True),
        (statement("Deny", StringNotEquals={"aws:PrincipalAccount": "123456789012"}), False, True),
        (statement("Deny", StringEquals={"aws:PrincipalType": "User"}), True, False),
        (statement("Deny", Null={"aws:SourceArn": True, "aws:username": True}), False, True),
    ],
)
def test_a_deny_applies_as_on_aws(server, s3, deny, denies_signed, denies_anonymous):
    put(s3, policy(statement(), deny))
    assert visit(server, "/photos/cat").status == (403 if denies_anonymous else 200)
    assert error_of(s3.get_object, **CAT) == ("AccessDenied" if denies_signed else "")


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        (statement(principal={"Service": "*"}), "MalformedPolicy"),
        (statement(principal={"Services": "s3.amazonaws.com"}), "MalformedPolicy"),
        (statement(principal=SERVICE) | {"Resource": "arn:aws:s3:::other/*"}, "MalformedPolicy"),
        (statement("Maybe", SERVICE), "MalformedPolicy"),
        (statement(principal=SERVICE, StringEquals={"aws:SourceArn": []}), "MalformedPolicy"),
        (statement(principal=SERVICE, StringEquals={"aws:SourceArm": "a"}), "NotImplemented"),
        (statement(principal=SERVICE) | {"Condition": [1]}, "NotImplemented"),
    ],
)
def test_a_mistake_in_such_a_statement_is_rejected(s3, wrong, error):
    assert error_of(s3.put_bucket_policy, **PHOTOS, Policy=policy(wrong)) == error
    assert error_of(s3.get_bucket_policy, **PHOTOS) == "NoSuchBucketPolicy"


def test_block_public_access_sees_the_other_statements(s3):
    s3.put_public_access_block(**PHOTOS, PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    put(s3, policy(statement(principal=SERVICE)))
    text = policy(statement(principal=SERVICE), statement())
    assert error_of(s3.put_bucket_policy, **PHOTOS, Policy=text) == "AccessDenied"


def test_a_policy_cannot_pose_as_another(s3):
    put(s3, policy(statement(), Id="zs3-original:{}"))


def test_no_generated_policy_that_allows_only_others_lets_in_anonymous_clients(server, s3):
    choose = random.Random(1).choice
    operators = ["StringEquals", "StringNotLike", "StringLikeIfExists", "ForAllValues:StringEquals"]
    keys = ["aws:SourceArn", "aws:PrincipalAccount", "aws:PrincipalType", "aws:SourceVpce"]

    def generated():
        effect = choose(["Allow", "Allow", "Deny"])
        if choose([True, False]):
            return statement(effect, choose([SERVICE, {"AWS": ROLE}, {**SERVICE, "AWS": ROLE}]))
        test = {choose(keys): choose(["*", "anonymous", "Anonymous", "vpce-1"])}
        return statement(
            effect, choose(["*", {**SERVICE, "AWS": "*"}]), **{choose(operators): test}
        )

    for _ in range(40):
        text = policy(*[generated() for _ in range(choose([1, 2, 3]))])
        put(s3, text)
        assert visit(server, "/photos/cat").status == 403, text
