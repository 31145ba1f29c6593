"""A parsed policy: its statements, their conditions, and their patterns."""

import fnmatch
import json
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from zs3 import ERRORS, KiB, S3Error, bounded_cache

from ..documents import as_list, document_cache

MAX_POLICY_BYTES = 20 * KiB  # S3 "Bucket policies"
# The values of all variables in one decision. A client chooses some, and they become patterns.
MAX_VARIABLE_CHARS = 64 * KiB
SHORT_PATTERN_CHARS = 128  # see _matcher
MAX_SID_CHARS = 64  # how much of a Sid the reason for a refusal quotes
MAX_SHOWN_CHARS = 500  # how much of a statement an error message quotes
ERRORS["MalformedPolicy"] = (400, "Policies must be valid JSON and the first byte must be '{'")

ARN = "arn:aws:s3:::"  # followed by BUCKET or BUCKET/KEY
USER_ARN = "arn:aws:iam::000000000000:user/"  # followed by an access key
USER = re.compile("arn:aws:iam::[0-9]*:user/")  # a policy may name any account instead
ELEMENTS = {
    "Sid", "Effect", "Principal", "Action", "NotAction", "Resource", "NotResource", "Condition",
}  # fmt: skip
type PolicyCondition = tuple[str, str, list[str]]  # an operator, a condition key and its values


class Statement(NamedTuple):
    """A statement of a policy. Actions, resources and text values are patterns for fnmatch."""

    effect: str  # Allow or Deny
    principals: list[str]  # access keys, or * for every client
    actions: list[str]  # in lower case, such as s3:get*
    resources: list[str]  # BUCKET or BUCKET/KEY
    conditions: list[PolicyCondition]
    not_action: bool = False  # the statement is about all actions except `actions`
    not_resource: bool = False  # the statement is about all resources except `resources`
    has_variables: bool = False  # the policy's Version allows variables such as ${aws:username}
    is_case_sensitive: bool = False  # `actions` are not in lower case, as in MinIO's policies
    label: str = ""  # tells the operator where to find the statement

    def is_about(self, action: str) -> bool:
        """Return whether the statement covers an action such as GetObject or sts:AssumeRole."""
        if ":" not in action:
            action = f"s3:{action}"
        elif self.not_action and self.effect == "Allow":
            return False  # "all but s3:DeleteObject" is not meant to include other services
        is_listed = _is_listed(action if self.is_case_sensitive else action.lower(), *self.actions)
        return is_listed != self.not_action


def statement_label(number: int, statement: Any) -> str:
    """Return a name such as "statement 2 (KeepVersions)" for a statement's JSON."""
    sid = statement.get("Sid") if isinstance(statement, dict) else None
    return f"statement {number} ({str(sid)[:MAX_SID_CHARS]})" if sid else f"statement {number}"


@bounded_cache
def _matcher(pattern: str) -> Callable[[str], object]:
    """Return a function that tells whether a text matches an fnmatch pattern.

    Clients choose patterns, and fnmatchcase would keep up to 32,768 of them, compiled.
    """
    start = pattern.removesuffix("*")
    if not re.search(r"[\[*?]", start):
        return lambda text: text == start or (pattern != start and text.startswith(start))
    if len(pattern) > SHORT_PATTERN_CHARS:
        re.purge()  # or `re` would keep 512 long patterns
    return re.compile(fnmatch.translate(pattern)).match


def matches(text: str, patterns: Iterable[str]) -> bool:
    """Return whether a text matches any of the fnmatch patterns."""
    return any(_matcher(pattern)(text) for pattern in patterns)


@document_cache
def _is_listed(action: str, *patterns: str) -> bool:
    """Like matches. There are few actions, and every request asks about them again."""
    return matches(action, patterns)


def as_patterns(value: Any, special: str = r"\[") -> list[str]:
    """Convert a policy's string or list of strings to fnmatch patterns. Raises MalformedPolicy.

    The characters that `special` matches are escaped. Condition values may also be booleans or
    numbers, which count as text.
    """
    values = as_list(value)
    if not values or not all(isinstance(each, (str, int, float)) for each in values):
        raise S3Error(
            "MalformedPolicy",
            "Action, Resource and condition values must be strings or non-empty lists of strings.",
        )
    texts = [each if isinstance(each, str) else json.dumps(each) for each in values]
    return [re.sub(special, r"[\g<0>]", text) for text in texts]


def unescaped(pattern: str) -> str:
    """Undo the escaping of as_patterns."""
    return re.sub(r"\[([\[*?])\]", r"\1", pattern)


class KeptStatements(tuple[Statement, ...]):
    """The statements of a policy that decides many requests."""

    def __init__(self, _: Iterable[Statement]) -> None:
        self._by_action: dict[str, list[Statement]] = {}

    def about(self, action: str) -> list[Statement]:
        """Return the statements that cover an action."""
        if action not in self._by_action:
            self._by_action[action] = [each for each in self if each.is_about(action)]
        return self._by_action[action]


class Policy(NamedTuple):
    """The statements of a policy of any kind."""

    title: str  # begins a sentence, such as "The bucket policy"
    statements: Sequence[Statement]
    is_own: bool = False  # it is the user's or the service account's own, and not a parent's
