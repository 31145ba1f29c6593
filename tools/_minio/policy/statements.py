"""Find out what the statements of MinIO's policies apply to.

Roles are about whole buckets, so the question is whether a policy certainly allows an action in all
of a bucket. In doubt, the answer is no."""

import re
from collections.abc import Mapping
from typing import Any

from ...server.policy.actions import is_on_object
from ...server.policy.context import PolicyContext
from ...server.policy.statements import ARN, Statement, as_patterns, matches, unescaped
from .policies import parse_statement

type StatementJson = Mapping[str, Any]
EVERY_BUCKET = "*"  # stands for all buckets, including future buckets


def as_list(value: Any) -> list[Any]:
    """Return the values of a policy's element, which can be missing, one value or a list."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def is_match(text: str, pattern: str) -> bool:
    """Return whether a text matches a pattern with the wildcards * and ?."""
    return matches(text, as_patterns(pattern))


def resources_of(statement: StatementJson) -> list[str]:
    """Return a statement's resources, as patterns for BUCKET or BUCKET/KEY."""
    return [name.removeprefix(ARN) for name in as_list(statement.get("Resource"))]


def parsed(statement: StatementJson) -> Statement:
    """Parse a statement for no user in particular, so that its variables stay."""
    return parse_statement(statement, "${aws:username}")[0]


def covers_objects(pattern: str, bucket: str) -> bool:
    """Return whether a resource matches every object in a bucket."""
    if bucket == EVERY_BUCKET:
        return pattern in ("*", "*/*")
    return pattern.endswith("*") and is_match(f"{bucket}/", pattern)


def touches(pattern: str, bucket: str) -> bool:
    """Return whether a resource could match a bucket or any object in the bucket."""
    start, *wildcards = re.split(r"[*?]|\$\{", pattern)
    if bucket == EVERY_BUCKET or f"{start}/".startswith(f"{bucket}/"):
        return True
    return bool(wildcards) and bucket.startswith(start)


class WholeBucket(PolicyContext):
    """The name of all requests for an action in a bucket, or in EVERY_BUCKET."""

    def __init__(self, action: str, bucket: str) -> None:
        self.action = action
        self.bucket = bucket

    def applies(self, statement: Statement) -> bool:
        """Return whether an Allow applies to all of these requests, or a Deny to any."""
        if not statement.is_about(self.action):
            return False
        patterns = [*map(unescaped, statement.resources)]
        if statement.effect == "Deny":
            return statement.not_resource or any(touches(each, self.bucket) for each in patterns)
        # MinIO matches a request for a bucket as both BUCKET and BUCKET/.
        is_named = self.bucket in patterns and not is_on_object(self.action)
        is_covered = is_named or any(covers_objects(each, self.bucket) for each in patterns)
        return is_covered and not (statement.conditions or statement.not_resource)


def describe(statement: StatementJson) -> str:
    """Return a statement in a few words, such as `Allow s3:GetObject on photos/*`."""
    actions = ", ".join(sorted(as_list(statement.get("Action"))))
    if excluded := as_list(statement.get("NotAction")):
        actions = f"all but {', '.join(sorted(excluded))}"
    text = f"{statement.get('Effect')} {actions}"
    if resources := resources_of(statement):
        text += f" on {', '.join(sorted(resources))}"
    if statement.get("Condition") or statement.get("NotResource"):
        text += " under a condition"
    return f"`{text}`"
