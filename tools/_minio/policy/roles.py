"""Choose a user's role: the role that keeps the most of the user's policies, and adds nothing."""

import functools
from collections.abc import Sequence
from typing import NamedTuple

import zs3

from ...program import current
from ...server.policy.context import PolicyContext
from ...server.policy.evaluation import RequestNames, evaluate
from ...server.policy.parser import actions_matching
from ...server.policy.statements import Policy
from .statements import EVERY_BUCKET, StatementJson, WholeBucket, describe, parsed, resources_of

ROLE_NAMES = ("admin", "writer", "reader")  # the most powerful role first
# An admin of all buckets also sees the server's status and users. This stands for `admin:*`.
ADMINISTRATION = ("admin:ServerInfo", "admin:ListUsers", "admin:CreateUser")
# A role -> the actions for which people choose it. If a user has these actions, but lacks others
# of the role, the role is offered as an alternative.
MAIN_ACTIONS = {
    "writer": ("GetObject", "ListBucket", "PutObject", "DeleteObject"),
    "reader": ("GetObject",),
}
# The order in which a message names the actions that a role would add.
NOTABLE_ACTIONS = ("ListBucket", "PutObjectAcl", "PutObjectTagging", "GetBucketPolicy")


class Role(NamedTuple):
    """A role of --acl."""

    name: str
    buckets: tuple[str, ...] = (EVERY_BUCKET,)

    def __str__(self) -> str:
        if self.buckets == (EVERY_BUCKET,):
            return self.name
        return f"{self.name}@{'+'.join(self.buckets)}"


NO_ROLE = Role("anyone")


@functools.cache
def actions_of(name: str) -> list[str]:
    """Return the actions that a role allows, with or without extensions."""
    known = {*actions_matching("*", current.API.actions), "ListenBucketNotification"}
    return sorted(action for action in known if zs3.role_allows(name, action))


class Permissions:
    """What MinIO allowed a user."""

    def __init__(self, policies: Sequence[Sequence[StatementJson]], buckets: Sequence[str]) -> None:
        # Each policy must allow a request. A service account can have a second policy of its own.
        self.policies = policies
        self.parsed = [Policy("", [*map(parsed, policy)]) for policy in policies]
        self.buckets = buckets  # that a role could name

    def has(self, action: str, bucket: str) -> bool:
        """Return whether the user had an action of zs3, such as GetObject, in all of a bucket."""
        needed: list[list[PolicyContext]] = [[WholeBucket(action, bucket)]]
        if action.startswith("Put") and action.endswith("Acl"):
            # This is the only way to make objects public in MinIO.
            needed.append([WholeBucket("PutBucketPolicy", bucket)])
        refusal = evaluate(self.parsed, RequestNames(needed, []))
        # Both servers show users their own buckets, without an Allow.
        needs_allow = action != "ListAllMyBuckets" or bucket == EVERY_BUCKET
        return not (refusal and (needs_allow or refusal.denial))

    def buckets_with(self, actions: Sequence[str]) -> tuple[str, ...]:
        """Return the buckets in which the user had all of these actions."""
        if all(self.has(action, EVERY_BUCKET) for action in actions):
            return (EVERY_BUCKET,)
        return tuple(
            bucket for bucket in self.buckets if all(self.has(action, bucket) for action in actions)
        )

    def role(self) -> Role:
        """Return the most powerful role that allows nothing that the user did not have.

        A role for all buckets comes before a role for some, because a user has only one role."""
        roles = [Role(name, self.buckets_with(actions_of(name))) for name in ROLE_NAMES]
        if roles[0] == Role("admin") and not self.buckets_with(ADMINISTRATION):
            del roles[0]
        roles.sort(key=lambda role: role.buckets != (EVERY_BUCKET,))
        return next((role for role in roles if role.buckets), NO_ROLE)

    def alternative(self, chosen: Role) -> tuple[Role, list[str]] | None:
        """Return a role that would keep more than `chosen`, and the actions that it would add."""
        for name, actions in MAIN_ACTIONS.items():
            role = Role(name, self.buckets_with(actions))
            if role == chosen or chosen.name == "admin":
                return None
            added = [
                action
                for action in dict.fromkeys([*NOTABLE_ACTIONS, *sorted(current.API.actions)])
                if zs3.role_allows(name, action)
                and not all(self.has(action, bucket) for bucket in role.buckets)
            ]
            if added:
                return role, added
        return None

    def untranslated(self, role: Role) -> list[str]:
        """Describe the Allow statements that a role does not cover, and then any Deny."""
        allows = [each for each in self.policies[-1] if each.get("Effect") == "Allow"]
        lost = [each for each in allows if not is_covered(each, role)]
        denials = [each for policy in self.policies for each in policy if each["Effect"] != "Allow"]
        return [*dict.fromkeys(map(describe, [*lost, *denials] if lost else []))]


def is_covered(statement: StatementJson, role: Role) -> bool:
    """Return whether a role allows everything that a statement allows and that zs3 can do."""
    if role == Role("admin"):
        return True
    rule = parsed(statement)
    is_unsupported = not rule.actions
    if is_unsupported or any(map(rule.is_about, ADMINISTRATION)):
        return False
    actions = set(filter(rule.is_about, current.API.actions))
    if role != NO_ROLE:
        actions.discard("ListAllMyBuckets")
    if not all(zs3.role_allows(role.name, action) for action in actions):
        return False
    buckets = {pattern.partition("/")[0] for pattern in resources_of(statement)}
    return not actions or role.buckets == (EVERY_BUCKET,) or buckets <= {*role.buckets}
