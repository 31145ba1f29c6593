"""Parses and validates bucket policies and session policies."""

import itertools
import json
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from zs3 import (
    COPY,
    ENCRYPTION,
    ERRORS,
    ROLES,
    STORAGE_CLASS,
    USER_WANTED,
    S3Error,
    Settings,
    bounded_cache,
)

from ..api import api_of
from ..documents import as_list, document_cache, shallow
from .actions import ACTIONS, FOREIGN_ACTION, is_on_object, version_action
from .conditions import (
    CONDITION_KEYS,
    LITERAL_VARIABLES,
    OPERATOR,
    SECURE,
    TYPED_KEYS,
    VARIABLE,
    compare,
    complete_date,
    condition_key,
    operator_family,
    parse_network,
    to_number,
)
from .statements import (
    ARN,
    ELEMENTS,
    MAX_SHOWN_CHARS,
    USER,
    USER_ARN,
    PolicyCondition,
    Statement,
    as_patterns,
    matches,
    statement_label,
    unescaped,
)


def parse_policy_condition(operator: str, name: str, value: Any) -> PolicyCondition:
    """Parse one key of a Condition. Raises MalformedPolicy, or NotImplemented."""
    key = condition_key(name)
    family = operator_family(operator)
    if not key or not OPERATOR.fullmatch(operator) or key not in TYPED_KEYS.get(family, [key]):
        raise S3Error("NotImplemented", f"Policies do not support {operator} on {name}.")
    has_wildcards = "Like" in operator or family == "Arn"
    values = as_patterns(value, r"\[" if has_wildcards else r"[\[*?]")
    if operator[:4] in ("Bool", "Null"):
        values = [text.lower() for text in values]
        if values not in (["true"], ["false"]):
            raise S3Error("MalformedPolicy", f"The value of {operator} must be true or false.")
    try:
        if family == "Date":
            values = [str(to_number(complete_date(text))) for text in values]
        elif family == "Numeric":
            values = [str(to_number(text)) for text in values]
        elif family == "IpAddress":
            values = [str(parse_network(text)) for text in values]
    except ValueError as error:
        raise S3Error("MalformedPolicy", f"Invalid value for {operator}: {error}") from None
    if key == "aws:sourceip" and not family and any("/" in text for text in values):
        raise S3Error("MalformedPolicy", f"{operator} never matches a CIDR range. Use IpAddress.")
    if key == f"s3:{COPY}":
        values = [text.removeprefix("/") for text in values]
    if key == "aws:principalarn":
        if any(re.search(":(role/|assumed-role/|root$)", text) for text in values):
            raise S3Error("NotImplemented", f"{name} must name users: there are no IAM roles.")
        values = [re.sub("^arn:aws:iam::[0-9*?]+:", USER_ARN[:-5], text) for text in values]
    return operator, key + name[len(key) :], values


def require(statement: Any, is_valid: object, text: str, code: str = "MalformedPolicy") -> None:
    """Unless `is_valid`, raise an error that quotes the statement."""
    if not is_valid:
        raise S3Error(code, f"{text}: {json.dumps(statement)[:MAX_SHOWN_CHARS]}")


def parse_principals(statement: Any, bucket: str | None) -> list[str]:
    """Return the access keys that a statement is about. Raises MalformedPolicy, NotImplemented."""
    if bucket is None:
        require(statement, "Principal" not in statement, "A session policy has no Principal")
        return ["*"]
    require(statement, "Principal" in statement, "Missing required field Principal")
    principal = statement["Principal"]
    if isinstance(principal, dict):
        text = "A Principal must be * or an access key of this server"
        require(statement, [*principal] == ["AWS"], text, "NotImplemented")
        principal = principal["AWS"]
    names = [unescaped(name) for name in as_patterns(principal)]
    if statement["Effect"] == "Allow":  # user/* would otherwise include anonymous clients
        has_wildcard = any(name.endswith("/*") for name in names)
        require(statement, not has_wildcard, "A Principal's ARN cannot have a wildcard")
    return [USER.sub("", name) for name in names]


def session_resource(statement: Any, pattern: str) -> str:
    """Reduce a session policy's resource to BUCKET or BUCKET/KEY. Raises MalformedPolicy.

    Unlike in a bucket policy, each field of the ARN may have wildcards. Other services' ARNs are
    returned as they are, and match nothing.
    """
    if ":" not in pattern.partition("/")[0]:
        return pattern  # *, or a bucket without the ARN before it, which earlier releases accepted
    fields = pattern.split(":", 5)  # arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE
    if pattern.endswith("*") and "/" not in pattern:
        fields += ["*"] * (6 - len(fields))
    require(statement, len(fields) == 6 and fields[0] == "arn", "Policy has invalid resource")
    _, _, service, region, account, resource = fields
    if not matches("s3", [service]):
        return pattern
    if matches("", [region]) and matches("", [account]):
        return resource
    is_other_kind = re.match(r"[\w-]+/|\*", resource) and statement["Effect"] == "Allow"
    require(statement, is_other_kind, "The ARN of a bucket has no region and no account")
    return pattern  # an access point, for example


def parse_statement(statement: Any, bucket: str | None, served: Iterable[str] = ()) -> Statement:
    """Parse a statement of this bucket's policy or, if `bucket` is None, of a session policy.

    `served` is Api.actions. Raises MalformedPolicy where S3 does, and NotImplemented for anything
    that this server cannot evaluate.
    """
    for name in sorted(statement.keys() - ELEMENTS):
        require(statement, False, f"Unsupported policy element {name}", "NotImplemented")
    require(statement, statement.get("Effect") in ("Allow", "Deny"), "Invalid Effect")
    for name in ("Action", "Resource"):
        has_one = (name in statement) != (f"Not{name}" in statement)
        require(statement, has_one, f"A statement needs either {name} or Not{name}")
    principals = parse_principals(statement, bucket)
    actions = as_patterns(statement.get("Action", statement.get("NotAction")))
    resources = as_patterns(statement.get("Resource", statement.get("NotResource")))
    if bucket is not None:
        is_own = all(f"{name}/".startswith(f"{ARN}{bucket}/") for name in resources)
        require(statement, is_own, "Policy has invalid resource")
    else:
        resources = [session_resource(statement, name) for name in resources]
    parsed = Statement(
        statement["Effect"],
        principals,
        [name.lower() for name in actions],
        [name.removeprefix(ARN) for name in resources],
        [
            parse_policy_condition(operator, name, value)
            for operator, values in (statement.get("Condition") or {}).items()
            for name, value in values.items()
        ],
        not_action="NotAction" in statement,
        not_resource="NotResource" in statement,
    )
    check_actions(statement, parsed, bucket, frozenset(served))
    return parsed


@bounded_cache
def actions_matching(pattern: str, served: frozenset[str]) -> frozenset[str]:
    """Return the S3 actions that a lower-case pattern matches."""
    known = {*ACTIONS, *served, *map(version_action, served)}
    return frozenset(name for name in known if matches(f"s3:{name}".lower(), [pattern]))


def check_actions(
    statement: Any, parsed: Statement, bucket: str | None, served: frozenset[str]
) -> None:
    """Reject a statement with an action, resource or condition that could never take effect."""
    # As in IAM, an Allow in a session policy may list actions and resources that do not pair up.
    must_pair = bucket is not None or parsed.effect == "Deny"
    on_objects = {"/" in name for name in parsed.resources}
    if parsed.not_resource or (bucket is None and any("*" in name for name in parsed.resources)):
        on_objects = {True, False}
    named: set[str] = set()
    for pattern in parsed.actions:
        found = actions_matching(pattern, served)
        if not found and bucket is None and FOREIGN_ACTION.fullmatch(pattern):
            continue
        require(statement, found, f"Unsupported action {pattern}", "NotImplemented")
        if must_pair and not parsed.not_action:
            pairs_up = any(is_on_object(name) in on_objects for name in found)
            require(statement, pairs_up, "Action does not apply to any resource(s) in statement")
        named |= found
    if must_pair and named and not parsed.not_action:
        for _, key, _ in parsed.conditions:
            require(
                statement,
                any(map(CONDITION_KEYS[condition_key(key)].is_for, named)),
                "Conditions do not apply to combination of actions and resources in statement",
            )


def parse_stored_statement(
    statement: Any, bucket: str | None, served: Iterable[str] = ()
) -> Statement:
    """Parse a statement that another release may have accepted.

    If this release cannot evaluate it, fail closed: an Allow allows nothing, and a Deny denies its
    actions to every client, on every resource.
    """
    try:
        return parse_statement(statement, bucket, served)
    except S3Error:
        effect = "Allow" if statement.get("Effect") == "Allow" else "Deny"
        actions = as_patterns(statement.get("Action", "*")) if effect == "Deny" else []
        return Statement(effect, ["*"], [name.lower() for name in actions], ["*"], [])


@document_cache
def parse_bucket_policy(
    text: str,
    bucket: str | None,
    parse: Callable[[Any, str | None, frozenset[str]], Statement] = parse_stored_statement,
    served: frozenset[str] = frozenset(),
) -> list[Statement]:
    """Parse this bucket's policy or, if `bucket` is None, a session policy.

    `served` is Api.actions. Raises MalformedPolicy, and the errors of `parse`.
    """
    try:
        policy = json.loads(shallow(text))
        version = policy.get("Version", "2008-10-17")
        if version not in ("2008-10-17", "2012-10-17"):
            raise S3Error("MalformedPolicy", "The policy must contain a valid version string")
        if extra := policy.keys() - {"Version", "Id", "Statement"}:
            raise S3Error("MalformedPolicy", f"Unknown field {min(extra)}")
        if not (statements := policy.get("Statement")):
            raise S3Error("MalformedPolicy", "Missing required field Statement")
        return [
            parse(each, bucket, served)._replace(
                has_variables=version == "2012-10-17", label=statement_label(number, each)
            )
            for number, each in enumerate(as_list(statements), 1)
        ]
    except json.JSONDecodeError as error:
        place = f"{error.msg}: line {error.lineno}, column {error.colno}"
        raise S3Error("MalformedPolicy", f"{ERRORS['MalformedPolicy'][1]} ({place})") from None
    except AttributeError, ValueError:  # something else is where a JSON object must be
        raise S3Error("MalformedPolicy") from None


def without_repetition(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object. Raises MalformedPolicy for a repeated name, which json would ignore."""
    if len(dict(pairs)) < len(pairs):
        raise S3Error("MalformedPolicy", "A JSON object in the policy has the same name twice.")
    return dict(pairs)


def validate_policy(text: str, bucket: str | None, settings: Settings) -> list[Statement]:
    """Parse a policy that a client has just sent, and reject anything that would be ignored.

    `bucket` is None for a session policy. Raises MalformedPolicy or NotImplemented.
    """
    policy = parse_bucket_policy(text, bucket, parse_statement, api_of(settings).actions)
    sent = json.loads(text, object_pairs_hook=without_repetition)["Statement"]
    for each in as_list(sent):
        has_keys = all((each.get("Condition") or {}).values())
        require(each, has_keys, "A condition operator needs at least one condition key")
    for statement in policy:
        unknown = set(statement.principals) - {"*", *settings.credentials}
        if statement.effect == "Allow":  # nothing but its preset grants access to a declared key
            listed = filter(None, map(settings.credentials.get, statement.principals))
            unknown |= {each.access for each in listed if each.role.partition("@")[0] not in ROLES}
        for find in api_of(settings).steps_of(USER_WANTED) if statement.effect == "Deny" else ():
            unknown = {name for name in unknown if not find(settings, name)}
        if unknown and not settings.any_credentials:
            name = min(unknown)[:MAX_SHOWN_CHARS]
            raise S3Error(
                "NotImplemented",
                f"A Principal must be * or an access key of this server, not {name}. Users"
                " with policies of their own can be named only in a Deny.",
            )
        for pattern in statement.resources:
            check_variables(pattern, statement)
        for operator, key, values in statement.conditions:
            check_boolean(operator, key, values)
            if key[3:] in (STORAGE_CLASS, ENCRYPTION) and not settings.cloud_headers:
                raise S3Error("NotImplemented", f"The condition key {key} needs --cloud-headers.")
            for pattern in values:
                check_variables(pattern, statement)
    return policy


def check_boolean(operator: str, key: str, values: Sequence[str]) -> None:
    """Reject a condition that compares a boolean with text, because it could never match."""
    is_boolean = key in (SECURE, "s3:objectcreationoperation")
    if operator.startswith("Bool") and not is_boolean:
        raise S3Error("MalformedPolicy", f"{operator} cannot test {key}, which is not a boolean.")
    pairs = itertools.product(("true", "false"), values)
    if is_boolean and not any(compare(operator, *pair) for pair in pairs):
        raise S3Error("MalformedPolicy", f"The value of {key} is true or false, in lower case.")


def check_variables(pattern: str, statement: Statement) -> None:
    """Reject a policy variable that could not be replaced with its value."""
    if "\ufffd" in pattern:  # a client that cannot decode a file sends this instead of a letter
        raise S3Error("MalformedPolicy", "The policy contains U+FFFD. Save the file as UTF-8.")
    if "${" in pattern and not statement.has_variables:
        raise S3Error("MalformedPolicy", 'A policy variable needs "Version": "2012-10-17".')
    if "${" in VARIABLE.sub("", pattern):
        raise S3Error("MalformedPolicy", "A policy variable has no closing brace.")
    for variable in VARIABLE.finditer(unescaped(pattern)):
        name = variable[1].strip()
        if name not in LITERAL_VARIABLES and not condition_key(name):
            raise S3Error("NotImplemented", f"Unsupported policy variable ${{{name}}}")


def is_public(statement: Statement) -> bool:
    """Return whether a statement grants access to everyone. (S3 "The meaning of 'public'")"""
    is_open = statement.effect == "Allow" and "*" in statement.principals
    return is_open and not any(itertools.starmap(limits_clients, statement.conditions))


def limits_clients(operator: str, key: str, values: Sequence[str]) -> bool:
    """Return whether a condition limits a statement to known users or to small networks."""
    if operator == "IpAddress":
        networks = map(parse_network, values)
        return all(each.prefixlen >= (8 if each.version == 4 else 32) for each in networks)
    is_fixed = not any(re.search(r"[*?]|\$\{", text) for text in values)
    is_positive = operator in ("StringEquals", "StringLike", "ArnEquals", "ArnLike")
    if key == "aws:userid" and "anonymous" in values:  # the user ID of every unsigned request
        return False
    return key in ("aws:principalarn", "aws:userid", "aws:username") and is_positive and is_fixed
