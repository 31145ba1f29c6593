"""Find out what the statements of MinIO's policies apply to.

Roles are about whole buckets, so the question is whether a policy certainly allows an action in all
of a bucket. In doubt, the answer is no."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import zs3

Statement = Mapping[str, Any]
EVERY_BUCKET = "*"  # stands for all buckets, including future buckets


def as_list(value: Any) -> list[Any]:
    """Return the values of a policy's element, which can be missing, one value or a list."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def is_match(text: str, pattern: str) -> bool:
    """Return whether a text matches a pattern with the wildcards * and ?."""
    return fnmatchcase(text, pattern.replace("[", "[[]"))


def resources_of(statement: Statement) -> list[str]:
    """Return a statement's resources, as patterns for BUCKET or BUCKET/KEY."""
    return [name.removeprefix(zs3.ARN) for name in as_list(statement.get("Resource"))]


def has_action(statement: Statement, action: str) -> bool:
    """Return whether a statement is about an action such as s3:GetObject."""
    if excluded := as_list(statement.get("NotAction")):
        if any(is_match(action, pattern) for pattern in excluded):
            return False
        if not statement.get("Action"):
            return True
    return any(is_match(action, pattern) for pattern in as_list(statement.get("Action")))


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


def allows_everywhere(statement: Statement, action: str, bucket: str) -> bool:
    """Return whether a statement allows an action in all of a bucket, without any condition."""
    if statement.get("Effect") != "Allow" or not has_action(statement, action):
        return False
    if statement.get("Condition") or statement.get("NotResource"):
        return False
    if not action.startswith("s3:"):
        return True  # MinIO ignores the resources of admin actions
    # MinIO matches a request for a bucket as both BUCKET and BUCKET/.
    is_on_bucket = not zs3.ON_OBJECTS.match(action.removeprefix("s3:"))
    return any(
        covers_objects(pattern, bucket) or (is_on_bucket and pattern == bucket)
        for pattern in resources_of(statement)
    )


def may_deny(statement: Statement, action: str, bucket: str) -> bool:
    """Return whether a statement could deny an action anywhere in a bucket."""
    if statement.get("Effect") == "Allow" or not has_action(statement, action):
        return False
    resources = resources_of(statement)
    return not resources or any(touches(pattern, bucket) for pattern in resources)


def is_granted(policy: Sequence[Statement], action: str, bucket: str) -> bool:
    """Return whether a policy certainly allows an action in all of a bucket."""
    if any(may_deny(statement, action, bucket) for statement in policy):
        return False
    return any(allows_everywhere(statement, action, bucket) for statement in policy)


def describe(statement: Statement) -> str:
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
