"""Rewrite the statements of a bucket policy whose words would allow more in zs3 than in MinIO.

Other statements keep their text, so that `mc anonymous` still recognizes its own."""

import itertools
import json
import re
from typing import Any

import zs3

from ...program import current
from ...server.policy.actions import PLAIN_ACTIONS, is_on_object
from ...server.policy.conditions import condition_key
from ...server.policy.context import passes
from ...server.policy.parser import parse_policy_condition
from ...server.policy.statements import Statement, as_patterns
from .differences import MINIO_ACTIONS, MINIO_TAGS, UNSENT_VALUES, is_unknown_to_minio, minio_action
from .policies import RETENTION_KEYS, passes_in_minio, with_implied_actions
from .statements import as_list, resources_of

OBJECT_ACLS = ("GetObjectAcl", "PutObjectAcl")  # no statement about objects allowed them in MinIO
# The actions that the extension object-lock adds to the server's own.
LOCK_ACTIONS = {
    "BypassGovernanceRetention", "PutBucketObjectLockConfiguration", "PutObjectLegalHold",
    "PutObjectRetention",
}  # fmt: skip
type Test = tuple[str, str, Any]  # an operator, a condition key and its values


def names_action(statement: dict[str, Any], action: str, in_minio: bool) -> bool:
    """Return whether a statement is about an action such as GetObject."""
    patterns = as_list(statement.get("Action") or statement.get("NotAction"))
    actions = [pattern.lower() for pattern in patterns]
    rule = Statement("Deny", [], actions, [], [], not_action="Action" not in statement)
    return (with_implied_actions(rule) if in_minio else rule).is_about(action)


def required_in_minio(action: str) -> list[str]:
    """Return the actions that a statement had to name in MinIO, to cover an action of zs3."""
    if is_on_object(action) and is_unknown_to_minio(action):
        return [action]  # a statement about objects cannot name the bucket policy's actions
    is_listed = action in MINIO_ACTIONS
    row = minio_action(action if is_listed else PLAIN_ACTIONS.get(action, action))
    return [row.choices[0], *row.also, *row.on_delete]


def should_name(statement: dict[str, Any], action: str) -> bool:
    """Return whether the rewritten statement is about one of zs3's actions."""
    required = required_in_minio(action)
    answers = [names_action(statement, name, in_minio=True) for name in required]
    answers.append(names_action(statement, action, in_minio=False))
    if statement.get("Effect") == "Allow":
        return all(answers) and PLAIN_ACTIONS.get(action, action) not in OBJECT_ACLS
    return any(answers)


def with_minio_actions(statement: dict[str, Any]) -> dict[str, Any]:
    """List a statement's actions, if its own list would allow more or deny less in zs3."""
    on_objects = {"/" in name for name in resources_of(statement)} or {True, False}
    known = sorted({*current.API.actions, *LOCK_ACTIONS, *PLAIN_ACTIONS})
    possible = [name for name in known if is_on_object(name) in on_objects]
    wanted = [name for name in possible if should_name(statement, name)]
    if wanted == [name for name in possible if names_action(statement, name, in_minio=False)]:
        return statement
    rest = {name: value for name, value in statement.items() if name != "NotAction"}
    return rest | {"Action": [f"s3:{name}" for name in wanted]}


def with_folder_keys(statement: dict[str, Any]) -> dict[str, Any]:
    """Exclude the key `a/` wherever the key `a` is excluded, as MinIO does."""
    element = "NotResource" if statement.get("Effect") == "Allow" else "Resource"
    resources = as_list(statement.get(element))
    added = [f"{name}/" for name in resources if re.fullmatch("[^*?]+/[^*?/]+", name)]
    return statement | {element: [*dict.fromkeys(resources + added)]} if added else statement


def equivalent_tests(test: Test) -> list[list[Test]]:
    """Return the lists of tests of which a request passes one in zs3 if it passed in MinIO."""
    operator, key, _ = test
    if key.lower() not in UNSENT_VALUES:
        return [[test]]
    in_minio, in_zs3 = UNSENT_VALUES[key.lower()]
    _, _, patterns = parse_policy_condition(*test)
    passed = passes_in_minio(operator, in_minio, patterns)
    if passed == passes(operator, None if operator == "Null" else in_zs3, patterns):
        return [[test]]
    if passed:
        return [[test], [("Null", key, "true")]]
    return [[test, ("Null", key, "false")]]


def as_condition(tests: list[Test]) -> dict[str, Any] | None:
    """Return the Condition element for tests, or None if two Null tests contradict each other."""
    condition: dict[str, Any] = {}
    for operator, key, values in tests:
        earlier = condition.setdefault(operator, {}).setdefault(key, values)
        if as_patterns(earlier) != as_patterns(values):
            return None
    return condition


def check_translatable(statement: dict[str, Any], tests: list[Test]) -> None:
    """Raise NotImplemented if no statement of zs3 has the meaning that this had in MinIO."""
    if re.search(r"\$\{(?!aws:(SourceIp|Referer|UserAgent)\})", json.dumps(statement)):
        raise zs3.S3Error("NotImplemented", "MinIO gives this policy variable another value.")
    for _, key, _ in tests:
        row = condition_key(key)
        has_other_tags = row in MINIO_TAGS.values() and any(
            names_action(statement, action, in_minio=True)
            for action, tag_key in MINIO_TAGS.items()
            if tag_key != row
        )
        is_retention = row in RETENTION_KEYS  # MinIO ignores the days of an upload
        if has_other_tags or is_retention or row in ("aws:userid", "aws:username"):
            raise zs3.S3Error("NotImplemented", f"MinIO gives {key} another value.")


def without_wider_access(statement: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the statements that replace one of MinIO's. Raises S3Error."""
    tests = [
        (operator, key, values)
        for operator, keys in statement.get("Condition", {}).items()
        for key, values in keys.items()
    ]
    check_translatable(statement, tests)
    statement = with_folder_keys(with_minio_actions(statement))
    if statement.get("Action") == []:
        return []
    if not tests:
        return [statement]
    choices = itertools.product(*map(equivalent_tests, tests))
    conditions = (as_condition([*itertools.chain(*choice)]) for choice in choices)
    return [statement | {"Condition": condition} for condition in conditions if condition]
