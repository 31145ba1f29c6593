"""Bucket policies about AWS services, roles, organizations and VPCs, for the aws extension.

The server evaluates only what concerns its own clients. A policy that names anything else is
translated into a policy that the server can enforce:

- No client is a service, a role or another account, so these principals match nobody. As on other
  servers, the ARN of a user names an access key, whatever its account.
- A Deny for an account in --aws-account applies to all signed requests.
- An Allow with a condition in FOREIGN_KEY allows nothing.
- A Deny with such a condition is decided now, once for signed and once for anonymous requests.

The translation carries the original in its Id, so that both are stored in one step.
"""

import json
import re
from typing import Any

from zs3 import Operation, Request, Response, S3Error, Store, make_change

from ...server.api import api_of
from ...server.documents import as_list, shallow, strict_text
from ...server.features.access_settings import check_public_policy
from ...server.features.public_access import POLICY
from ...server.policy.conditions import OPERATOR
from ...server.policy.context import passes
from ...server.policy.parser import parse_bucket_policy, validate_policy, without_repetition
from ...server.policy.statements import MAX_POLICY_BYTES, USER_ARN, as_patterns
from .common import peek_body

ORIGINAL = "zs3-original:"  # begins the Id of a translated policy
NOBODY = USER_ARN + "(nobody,)"  # an access key cannot contain a comma
FOREIGN_PRINCIPAL = re.compile(
    r"[0-9]{12}|arn:[\w-]+:(iam|sts)::[0-9*?]*:(root|(assumed-)?role/.+|federated-user/.+)"
    r"|arn:[\w-]+:iam::cloudfront:user/.+"
)
WHOLE_ACCOUNT = re.compile(r"(?:arn:[\w-]+:iam::)?([0-9]{12})(?::root|:\*|:user/\*)?")
SERVICE = re.compile(r"[a-z0-9.-]+\.(amazonaws\.com(\.cn)?|amazon\.com|aws\.internal)")
# The condition keys that describe AWS's accounts, services and networks, in lower case.
FOREIGN_KEY = re.compile(
    "aws:source(account|arn|identity|orgid|orgpaths|owner|vpc|vpcarn|vpce)|aws:vpc[a-z]+"
    "|aws:principal(account|isawsservice|orgid|orgpaths|servicename|servicenameslist|tag/.+|type)"
    "|aws:calledvia(first|last)?|aws:viaawsservice|aws:multifactorauth(age|present)"
    "|aws:resource(account|orgid|orgpaths)|s3:resourceaccount|s3:tlsversion"
    "|s3:dataaccesspoint(account|arn)|s3:accesspointnetworkorigin"
)
type Json = dict[str, Any]


# --- Principals ---


def own_principals(principal: Any) -> Any:
    """Return the part of a Principal that can name clients of this server, or None."""
    if not isinstance(principal, dict) or not principal:
        return principal
    for kind, names in principal.items():
        is_valid = kind in ("AWS", "CanonicalUser", "Federated", "Service") and all(
            isinstance(name, str) and (kind != "Service" or SERVICE.fullmatch(name))
            for name in as_list(names)
        )
        if not (is_valid and names):
            raise S3Error("MalformedPolicy", "Invalid principal in policy")
    names = as_list(principal.get("AWS", []))
    own = [name for name in names if not FOREIGN_PRINCIPAL.fullmatch(name)]
    if [*principal] == ["AWS"] and own == names:
        return principal
    return {"AWS": own} if own else None


def names_own_account(request: Request, principal: Any) -> bool:
    """Return whether a Principal includes the whole account that the clients belong to."""
    names = as_list(principal.get("AWS", [])) if isinstance(principal, dict) else []
    accounts = {found[1] for found in map(WHOLE_ACCOUNT.fullmatch, names) if found}
    return not accounts.isdisjoint(request.settings.options["aws_account"])


# --- Conditions ---


def foreign_values(request: Request, is_signed: bool) -> dict[str, str]:
    """Return the keys in FOREIGN_KEY that a request to this server has, with their values."""
    account = next(iter(request.settings.options["aws_account"]), "")
    values = {
        "aws:resourceaccount": account,
        "s3:resourceaccount": account,
        "aws:principalaccount": account if is_signed else "anonymous",
        "aws:principaltype": "User" if is_signed else "Anonymous",
    }
    if is_signed:
        values |= {"aws:principalisawsservice": "false", "aws:viaawsservice": "false"}
    return values


def holds(operator: str, found: str | None, wanted: Any) -> bool:
    """Return whether a value meets a condition. (IAM "Condition operators")"""
    quantifier, _, operator = operator.rpartition(":")
    patterns = as_patterns(wanted, r"\[" if "Like" in operator else r"[\[*?]")
    if operator.startswith(("Bool", "Null")):
        patterns = [pattern.lower() for pattern in patterns]
    if operator == "Null":
        return passes(operator, found, patterns)
    if found is None and quantifier:
        return quantifier == "ForAllValues" or "IfExists" in operator
    if found is not None and not operator.startswith(("String", "Bool")):
        raise S3Error("MalformedPolicy", f"{operator} cannot compare the text {found}.")
    return passes(operator, found, patterns)


def split_conditions(request: Request, conditions: Json) -> tuple[Json, list[tuple[str, str, Any]]]:
    """Return the conditions that the server can test, and the others as (operator, key, value)."""
    own: Json = {operator: {} for operator, tests in conditions.items() if not tests}
    foreign = []
    for operator, tests in conditions.items():
        for key, value in tests.items():
            plain_operator = re.sub("^(ForAllValues|ForAnyValue):", "", operator)
            if FOREIGN_KEY.fullmatch(key.lower()) and OPERATOR.fullmatch(plain_operator):
                as_patterns(value)  # raises MalformedPolicy
                foreign.append((operator, key.lower(), value))
            elif key.lower() == "aws:principalarn":
                own.setdefault(operator, {})[key] = without_others(request, value)
            else:
                own.setdefault(operator, {})[key] = value
    return own, foreign


def without_others(request: Request, value: Any) -> Any:
    """Replace the ARNs that no client can have in a value of aws:PrincipalArn."""
    if isinstance(value, list):
        return [without_others(request, name) for name in value]
    if not isinstance(value, str):
        return value
    account = WHOLE_ACCOUNT.fullmatch(value)
    is_other_account = account and account[1] not in request.settings.options["aws_account"]
    return NOBODY if is_other_account or FOREIGN_PRINCIPAL.fullmatch(value) else value


# --- Statements ---


def translate(request: Request, statement: Json) -> tuple[Json, list[Json]]:
    """Return a statement's remainder for the server to validate, and the statements to enforce."""
    if not statement.get("Principal"):
        return statement, [statement]  # the server rejects it
    principal = own_principals(statement["Principal"])
    conditions, foreign = split_conditions(request, statement.get("Condition") or {})
    own = statement | {"Principal": principal or "*"}
    if statement.get("Condition"):
        own["Condition"] = conditions
    is_deny = statement.get("Effect") == "Deny"
    denies_account = is_deny and names_own_account(request, statement["Principal"])
    if principal and not (foreign or denies_account):
        return own, [own]
    enforced = []
    for is_signed in (True, False) if is_deny else ():
        who = "*" if is_signed and denies_account else principal
        values = foreign_values(request, is_signed)
        if who and all(holds(operator, values.get(key), value) for operator, key, value in foreign):
            # The unusual case keeps this key apart from the statement's own aws:username.
            null = conditions.get("Null", {}) | {"AWS:userNAME": not is_signed}
            enforced.append(own | {"Principal": who, "Condition": conditions | {"Null": null}})
    return own, enforced or [own | {"Principal": {"AWS": NOBODY}}]  # a policy needs a statement


def translated_policy(request: Request, text: str) -> str | None:
    """Validate a policy, and return its translation, or None if it needs none or is malformed."""
    try:
        policy = json.loads(shallow(text), object_pairs_hook=without_repetition)
        statements = as_list(policy["Statement"])
        pairs = [translate(request, statement) for statement in statements]
    except AttributeError, KeyError, TypeError, ValueError:  # the server says what is wrong
        return None
    enforced = [statement for _, translation in pairs for statement in translation]
    if enforced == statements and not str(policy.get("Id")).startswith(ORIGINAL):
        return None
    remainder = policy | {"Statement": [own for own, _ in pairs]}
    validate_policy(json.dumps(remainder), request.bucket, request.settings)
    return json.dumps(policy | {"Id": ORIGINAL + text, "Statement": enforced})


# --- Operations ---


def put_policy(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap PutBucketPolicy to store the translation of a policy that needs it."""
    text = strict_text(peek_body(request, MAX_POLICY_BYTES), "MalformedPolicy").strip()
    if (translation := translated_policy(request, text)) is None:
        return operation(store, request)
    policy = parse_bucket_policy(
        translation, request.bucket, served=api_of(request.settings).actions
    )
    check_public_policy(store, request.bucket, policy)
    make_change(request, store.change, POLICY, translation)
    return Response(204)


def get_policy(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap GetBucketPolicy to return the original of a translated policy."""
    response = operation(store, request)
    assert isinstance(response.body, bytes)
    name = str(json.loads(response.body).get("Id"))
    if name.startswith(ORIGINAL):
        response.body = name.removeprefix(ORIGINAL).encode(errors="replace")
    return response
