"""Parse the policies of users, which are written in MinIO's dialect of the policy language.

Unlike in IAM, names are case-sensitive, variables need no Version, and statements about the admin
API need no Resource. decisions.py has the differences in what a statement means.
"""

import functools
import re
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from zs3 import S3Error

from ...server.documents import as_list
from ...server.policy.conditions import CONDITION_KEYS
from ...server.policy.context import passes
from ...server.policy.parser import parse_policy_condition, require
from ...server.policy.statements import (
    ARN,
    ELEMENTS,
    PolicyCondition,
    Statement,
    as_patterns,
    matches,
    statement_label,
)

type Document = dict[str, Any]  # a policy's JSON
VERSION = "2012-10-17"

S3_ACTIONS = {f"s3:{name}" for name in (
    "AbortMultipartUpload", "BypassGovernanceRetention", "CreateBucket", "DeleteBucket",
    "DeleteBucketCors", "DeleteBucketPolicy", "DeleteObject", "DeleteObjectTagging",
    "DeleteObjectVersion", "DeleteObjectVersionTagging", "ForceDeleteBucket", "GetBucketCors",
    "GetBucketLocation", "GetBucketNotification", "GetBucketObjectLockConfiguration",
    "GetBucketPolicy", "GetBucketPolicyStatus", "GetBucketTagging", "GetBucketVersioning",
    "GetEncryptionConfiguration", "GetLifecycleConfiguration", "GetObject", "GetObjectAttributes",
    "GetObjectLegalHold", "GetObjectRetention", "GetObjectTagging", "GetObjectVersion",
    "GetObjectVersionAttributes", "GetObjectVersionForReplication", "GetObjectVersionTagging",
    "GetReplicationConfiguration", "HeadBucket", "ListAllMyBuckets", "ListBucket",
    "ListBucketMultipartUploads", "ListBucketVersions", "ListMultipartUploadParts",
    "ListenBucketNotification", "ListenNotification", "PutBucketCors", "PutBucketNotification",
    "PutBucketObjectLockConfiguration", "PutBucketPolicy", "PutBucketTagging",
    "PutBucketVersioning", "PutEncryptionConfiguration", "PutLifecycleConfiguration", "PutObject",
    "PutObjectFanOut", "PutObjectLegalHold", "PutObjectRetention", "PutObjectTagging",
    "PutObjectVersionTagging", "PutReplicationConfiguration", "ReplicateDelete", "ReplicateObject",
    "ReplicateTags", "ResetBucketReplicationState", "RestoreObject",
)}  # fmt: skip
OTHER_SERVICES = ("admin:", "kms:", "sts:")  # their actions have no resource
# The condition keys of zs3 that MinIO lacks, or that have other values in MinIO.
AMAZON_KEYS = {
    "aws:principalarn", "s3:if-match", "s3:if-none-match", "s3:objectcreationoperation",
    "s3:x-amz-acl", "s3:x-amz-copy-source",
}  # fmt: skip
# The others, in their exact spelling. A tag's name follows a slash.
MINIO_KEYS = {row.key.rstrip("/") for key, row in CONDITION_KEYS.items() if key not in AMAZON_KEYS}
RETENTION_KEYS = {key for key, row in CONDITION_KEYS.items() if row.source == "retention"}
USER_NAME = re.compile(r"\$\{aws:(?:username|userid)\}")
SINGLE_SIGN_ON = re.compile(r"\$\{(?:jwt|ldap):\w+\}")  # these variables never have a value here


def allowing(*action_lists: list[str]) -> Document:
    """Return a policy with a statement for each list, which allows those actions everywhere."""
    statements: list[dict[str, Any]] = []
    for actions in action_lists:
        statements.append({"Effect": "Allow", "Action": actions})
        if not actions[0].startswith(OTHER_SERVICES):
            statements[-1]["Resource"] = [f"{ARN}*"]
    return {"Version": VERSION, "Statement": statements}


BUILT_IN_POLICIES = {
    "consoleAdmin": allowing(["admin:*"], ["kms:*"], ["s3:*"]),
    "diagnostics": allowing(["admin:Prometheus", "admin:ServerInfo"]),
    "readonly": allowing(["s3:GetBucketLocation", "s3:GetObject"]),
    "readwrite": allowing(["s3:*"]),
    "writeonly": allowing(["s3:PutObject"]),
}


def with_built_in(stored: dict[str, Document]) -> Mapping[str, Document]:
    """Return the stored policies, and the built-in policies that they don't replace."""
    return ChainMap(stored, BUILT_IN_POLICIES)


def with_user_name(statement: Any, patterns: list[str], user: str) -> list[str]:
    """Replace the variables in patterns with a user's name. Raises MalformedPolicy for others."""
    for pattern in patterns:
        rest = SINGLE_SIGN_ON.sub("", USER_NAME.sub("", pattern))
        require(statement, "${" not in rest, "The variables are ${aws:username} and ${aws:userid}")
    [literal] = as_patterns(user, r"[\[*?]")
    return [literal.join(USER_NAME.split(pattern)) for pattern in patterns]


def element_patterns(statement: Any, name: str) -> list[str]:
    """Return the values of an element such as Action, or of NotAction. Raises MalformedPolicy."""
    given = [statement[each] for each in (name, f"Not{name}") if statement.get(each)]
    require(statement, len(given) == 1, f"A statement needs either {name} or Not{name}")
    return as_patterns(given[0])


def parse_resources(statement: Any, user: str) -> list[str]:
    """Return patterns for BUCKET or BUCKET/KEY. Raises MalformedPolicy."""
    patterns = element_patterns(statement, "Resource")
    for pattern in patterns:
        is_valid = re.match(rf"\*+\Z|{ARN}[^/]", pattern)
        require(statement, is_valid, f"A resource must be * or begin with {ARN}BUCKET")
    return with_user_name(statement, [each.removeprefix(ARN) for each in patterns], user)


def parse_conditions(statement: Any, user: str) -> Iterator[PolicyCondition]:
    """Yield a statement's conditions. Raises MalformedPolicy or NotImplemented."""
    conditions = statement.get("Condition") or {}
    require(statement, isinstance(conditions, dict), "A Condition must be an object")
    for operator, tests in conditions.items():
        require(statement, tests and isinstance(tests, dict), "An operator needs a condition key")
        for name, value in tests.items():
            is_known = name.partition("/")[0] in MINIO_KEYS
            require(statement, is_known, f"Unsupported condition key {name}")
            _, key, values = parse_policy_condition(operator, name, value)
            yield operator, key, with_user_name(statement, values, user)


def with_implied_actions(statement: Statement) -> Statement:
    """Add s3:GetObject to a statement that names s3:GetObjectVersion, as MinIO does."""
    spell = str if statement.is_case_sensitive else str.lower
    is_implied = spell("s3:GetObjectVersion") in statement.actions
    implied = [spell("s3:GetObject")] if is_implied else []
    return statement._replace(actions=[*statement.actions, *implied])


@functools.lru_cache(maxsize=256)
def is_minio_action(pattern: str, is_case_sensitive: bool = True) -> bool:
    """Return whether a pattern matches one of MinIO's S3 actions, or is for another service."""
    known = S3_ACTIONS if is_case_sensitive else map(str.lower, S3_ACTIONS)
    return pattern.startswith(OTHER_SERVICES) or any(matches(name, [pattern]) for name in known)


def passes_in_minio(operator: str, found: str | None, values: Sequence[str]) -> bool:
    """Like `passes`, but even NumericNotEquals needs a number."""
    if operator.startswith("Numeric") and not found:
        return operator.endswith("IfExists")
    return passes(operator, found, values)


def parse_statement(statement: Any, user: str) -> tuple[Statement, str]:
    """Return a statement as it applies to a user, and why zs3 cannot evaluate it (or "").

    Such a statement fails closed. An Allow has no actions, and a Deny keeps only the limits that
    were parsed before the problem.
    """
    parsed = Statement("Deny", ["*"], ["*"], ["*"], [], is_case_sensitive=True)
    try:
        require(statement, isinstance(statement, dict), "A statement must be an object")
        require(statement, statement.get("Effect") in ("Allow", "Deny"), "Invalid Effect")
        parsed = parsed._replace(effect=statement["Effect"])
        for name in sorted(statement.keys() - ELEMENTS):  # MinIO ignores a Principal
            require(statement, False, f"Unsupported policy element {name}")
        actions = element_patterns(statement, "Action")
        is_negated = not statement.get("Action")
        parsed = with_implied_actions(parsed._replace(actions=actions, not_action=is_negated))
        if parsed.not_action or not all(each.startswith(OTHER_SERVICES) for each in actions):
            is_mixed = any(each.startswith(OTHER_SERVICES) for each in actions)
            require(statement, parsed.not_action or not is_mixed, "Use a statement per service")
            resources = parse_resources(statement, user)
            is_negated = not statement.get("Resource")
            parsed = parsed._replace(resources=resources, not_resource=is_negated)
        return parsed._replace(conditions=[*parse_conditions(statement, user)]), ""
    except S3Error as error:
        if parsed.effect == "Allow":
            parsed = parsed._replace(actions=[], not_action=False)
        return parsed, error.message


def statements_of(document: Document) -> list[Any]:
    """Return the JSON of a policy's statements."""
    return as_list(document.get("Statement") or [])


def parse_policy(document: Document, user: str, name: str = "") -> list[Statement]:
    """Return the statements of a stored policy, as they apply to a user."""
    place = f" of the policy {name}" if name else ""
    return [
        parse_statement(each, user)[0]._replace(label=statement_label(number, each) + place)
        for number, each in enumerate(statements_of(document), 1)
    ]


def policy_problems(document: Document) -> list[str]:
    """Return a message for each statement that zs3 cannot evaluate, and that fails closed."""
    problems = (parse_statement(each, "")[1] for each in statements_of(document))
    return [*filter(None, problems)]


def check_policy(document: Any) -> None:
    """Raise MalformedPolicy if any part of a new policy would not take effect."""
    require(document, isinstance(document, dict), "A policy must be an object")
    for name in sorted(document.keys() - {"Version", "Id", "ID", "Statement"}):
        require(document, False, f"Unknown field {name}")
    require(document, document.get("Version") == VERSION, f"The Version must be {VERSION}")
    for statement in statements_of(document):
        parsed, problem = parse_statement(statement, "")
        if problem:
            raise S3Error("MalformedPolicy", problem)
        for pattern in parsed.actions:
            require(statement, is_minio_action(pattern), f"Unsupported action {pattern}")
