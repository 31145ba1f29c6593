"""Evaluates policies of every kind, and explains a refusal.

A policy knows a request by a "name": an action and a resource, such as s3:GetObject on
photos/cat.jpg. A PolicyContext is one name, and `applies` compares it with one statement.
`evaluate` does that for whole policies. Start reading there.
"""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from zs3 import Request, S3Error, Settings, Store, refuse

from ..api import api_of
from .addresses import UNKNOWN_VALUES
from .context import PolicyContext, requested_action
from .parser import parse_bucket_policy
from .statements import MAX_SHOWN_CHARS, Policy, Statement, unescaped


class RequestNames(NamedTuple):
    """The names under which policies are asked about a request.

    For Amazon, a request has a single name: see `only`. The lists exist for MinIO's policies. To
    list versions, they take [[ListBucketVersions, ListBucket]], which means either action. To read
    attributes, they take [[GetObjectAttributes], [GetObject]], which means both.
    """

    needed: list[list[PolicyContext]]  # each inner list must have a name that the policies allow
    others: list[PolicyContext]  # these need no Allow, but a Deny of them counts

    @classmethod
    def only(cls, name: PolicyContext) -> RequestNames:
        """Return the names of a request that has just this name."""
        return cls([[name]], [])

    def every(self) -> list[PolicyContext]:
        """Return all names."""
        return [*itertools.chain(*self.needed), *self.others]


class Refusal(NamedTuple):
    """A policy that does not allow a request, the name that it lacks or denies, and its Deny."""

    policy: Policy
    name: PolicyContext
    denial: Statement | None = None  # None if the policy only lacks an Allow
    preamble: str = ""  # what else could have allowed the request, and did not


def evaluate(policies: Sequence[Policy], names: RequestNames) -> Refusal | None:
    """Return None if all policies allow a request. (IAM "Policy evaluation logic")

    Every kind of policy passes this function. Any Deny that applies refuses the request, and so
    does a policy in which no Allow applies. That is why the order of statements never matters.

    A "name" is an action with its resource and condition keys. Under Amazon's rules, a request has
    exactly one. MinIO's policies know some requests under several names (see RequestNames). A Deny
    then wins under whichever name it applies.
    """
    lacking: dict[PolicyContext, Refusal] = {}  # the names for which some policy has no Allow
    for name, policy in itertools.product(names.every(), policies):
        found = list(filter(name.applies, name.candidates(policy)))
        for statement in found:
            if statement.effect == "Deny":
                return Refusal(policy, name, statement)  # an explicit deny, in IAM's words
        if not found:
            lacking.setdefault(name, Refusal(policy, name))  # an implicit deny
    # With a single name, this returns its Refusal if it is lacking, and otherwise None.
    for choices in names.needed:
        if all(map(lacking.get, choices)):
            return lacking[choices[0]]
    return None


def enforce(judge: Callable[[RequestNames], Refusal | None], names: RequestNames) -> Refusal | None:
    """Return what `judge` decides, and note the error for a refusal in `request.refusal`.

    `judge` is `evaluate` for some policies, or Access.refusal. If its decision depends on the
    object, it is asked again once the object has been opened.
    """
    refusal = judge(names)
    if refusal:
        explain_refusal(refusal, names)
    for name in names.every():
        name.check_again(lambda: not judge(names))
    return refusal


def session_policy(text: str, settings: Settings) -> Policy:
    """Parse a session policy."""
    return Policy(
        "A session policy", parse_bucket_policy(text, None, served=api_of(settings).actions)
    )


def session_allows(store: Store, request: Request, action: str, policies: Sequence[str]) -> bool:
    """Return whether each of the session policies allows an action, and none denies it."""
    settings = request.bucket_info.settings if request.bucket_info else {}
    name = PolicyContext(store, request, requested_action(store, request, action), settings)
    parsed = [session_policy(text, request.settings) for text in policies]
    return not enforce(functools.partial(evaluate, parsed), RequestNames.only(name))


# --- The reason for a refusal ---


def near_miss(policy: Policy, name: PolicyContext) -> str:
    """Return a sentence about an Allow that has the action, but does not apply, or else ""."""
    name.variable_chars = 0  # the same variables are replaced once more
    allows = [each for each in policy.statements if each.effect == "Allow" and name.concerns(each)]
    for statement in filter(name.covers, allows):
        for operator, key, values in statement.conditions:
            if not name.meets(statement, operator, key, values):
                has_address = key == "aws:sourceip" and key not in name.unknown_keys
                value = f" for {name.value(key, None)}" if has_address else ""
                return f"The condition {operator} {key} of {statement.label} is not met{value}."
    if not allows or allows[0].not_resource:
        return ""
    resources = ", ".join(map(unescaped, allows[0].resources))
    return f"The action is in {allows[0].label}, but only for the resources {resources}."


def _allowed_prefixes(statement: Statement, name: PolicyContext) -> list[str]:
    """Return the prefixes with which an Allow would apply to a listing."""
    others = [each for each in statement.conditions if each[1] != "s3:prefix"]
    prefixes = [
        prefix
        for operator, key, values in statement.conditions
        if key == "s3:prefix" and operator in ("StringEquals", "StringLike")
        for prefix in values
    ]
    is_limit = prefixes and statement.effect == "Allow" and name.has_key("s3:prefix")
    if not (is_limit and name.applies(statement._replace(conditions=others))):
        return []
    return name.resolve(statement, prefixes)


def _prefix_advice(statements: Sequence[Statement], names: RequestNames) -> str:
    """Return a sentence that names the prefixes that these statements let a client list, or ""."""
    prefixes: list[str] = []
    for name in names.needed[0]:
        name.variable_chars = 0  # as in near_miss
        prefixes += [prefix for each in statements for prefix in _allowed_prefixes(each, name)]
    shown = ", ".join(f'"{unescaped(each)}"' for each in dict.fromkeys(prefixes))[:MAX_SHOWN_CHARS]
    return shown and f" The listing needs a prefix that matches {shown}."


def explain_refusal(refusal: Refusal, names: RequestNames) -> None:
    """Note the error for a refusal. Apart from its own prefixes, a client gets no hints."""
    policy, name, denial, preamble = refusal
    request = name.request
    asked = names.needed[0][0]
    cause = name.cause(policy, denial)
    hint = ""
    if preamble and not policy.statements:
        cause = "No bucket policy or ACL allows it."
    elif not denial and not name.stands_for:
        hint = near_miss(policy, name)
        # Other policies may name the prefixes of other tenants, or prefixes that are secret.
        if policy.is_own and not getattr(request.credential, "policies", ()):
            cause += _prefix_advice(policy.statements, names)
        else:
            hint += _prefix_advice(policy.statements, names)
    for key in sorted(name.unknown_keys):
        if not denial or any(key == tested for _, tested, _ in denial.conditions):
            cause += f" {UNKNOWN_VALUES[key]}"
    refuse(request, asked.stands_for or asked.action, f"{preamble} {cause}".strip(), hint)
    # With check_found, an earlier decision has read the object, and let the request get this far.
    is_telling = request.check_found or any(each.depends_on_object for each in names.every())
    if request.refusal and is_telling:
        # The client must not be able to tell this object from a missing object: see hide_missing.
        request.refusal = S3Error("AccessDenied").because(request.refusal.reason)
