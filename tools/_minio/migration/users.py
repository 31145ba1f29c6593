"""Read MinIO's users, groups and service accounts, and suggest an --acl option for them.

These objects are below .minio.sys/config/iam:

    users/NAME/identity.json              a user's status
    service-accounts/NAME/identity.json   the same, with its parent user and perhaps its own policy
    groups/NAME/members.json              a group's status and members
    policydb/users/NAME.json              the names of a user's policies
    policydb/groups/NAME.json             the names of a group's policies
    policies/NAME/policy.json             a policy, unless it is one of MinIO's built-in policies

The identities also contain the secret keys, which are never printed."""

import base64
import contextlib
import json
import re
import shlex
from collections.abc import Iterator
from typing import Any

import zs3

from ..policy.policies import BUILT_IN_POLICIES
from ..policy.roles import NO_ROLE, Permissions
from ..policy.statements import StatementJson, as_list, resources_of
from ..volume.errors import NotCopied
from ..volume.volume import SYSTEMS, Volume

IAM = "config/iam"
ACCOUNT_KINDS = ("users", "service-accounts")
ENABLED_STATES = ("on", "enabled", "")
ACL_NAME = re.compile(r"[^\s,:]+")  # an access key that fits into an entry of --acl


def folded(fields: dict[str, Any]) -> dict[str, Any]:
    """Spell the names of a JSON object in one way. MinIO has parentUser, and RustFS parent_user."""
    return {name.lower().replace("_", ""): value for name, value in fields.items()}


def decode_json(text: str) -> Any:
    """Parse JSON in either form of Base64, with or without padding. Raises ValueError."""
    return json.loads(base64.b64decode(text.replace("-", "+").replace("_", "/"), padded=False))


def stored_statements(policy: dict[str, Any]) -> list[StatementJson]:
    """Return the statements of a policy."""
    return as_list(folded(policy).get("statement"))


def is_enabled(fields: dict[str, Any]) -> bool:
    """Return whether a user, a group or a service account is enabled."""
    return fields.get("status", "") in ENABLED_STATES


def expiration_of(identity: dict[str, Any]) -> str:
    """Return the date on which an account expires, or ""."""
    expiration = str(identity.get("expiration") or "")
    return "" if expiration.startswith(("0001", "1970")) else expiration  # both mean never


def own_policy(identity: dict[str, Any]) -> dict[str, Any] | None:
    """Return a service account's policy, or None if it has all of its parent's permissions."""
    claims = decode_json(identity["sessiontoken"].split(".")[1])  # a JSON Web Token
    if not claims.get("sessionPolicy") and claims["sa-policy"] == "inherited-policy":
        return None
    policy: dict[str, Any] = decode_json(claims["sessionPolicy"])
    is_blank = policy == {"Version": "", "Statement": None}  # from MinIO's console
    return None if is_blank else {"Version": "2012-10-17", "Statement": stored_statements(policy)}


class Accounts:
    """The users of a volume. Methods raise NotCopied if they cannot establish what a user had."""

    def __init__(self, volume: Volume) -> None:
        self.volume = volume
        self.buckets = [*filter(zs3.is_bucket_name, volume.buckets())]
        tops = [f"{system}/{IAM}" for system in SYSTEMS]
        paths = {path.removeprefix(f"{top}/") for top in tops for path in volume.objects(top)}
        self.paths = sorted(paths)

    def names(self, directory: str, file: str) -> list[str]:
        """Return each NAME for which there is an object directory/NAME/file."""
        found = (re.fullmatch(f"{directory}/(.+)/{file}", path, re.DOTALL) for path in self.paths)
        return [each[1] for each in found if each]

    def access_keys(self) -> list[str]:
        """Return the access keys of all users and service accounts."""
        return [name for kind in ACCOUNT_KINDS for name in self.names(kind, "identity.json")]

    def read(self, path: str) -> dict[str, Any]:
        """Return a JSON object with folded names, which is empty if the object does not exist."""
        if path not in self.paths:
            return {}
        try:
            return folded(json.loads(self.volume.read(f"{IAM}/{path}")))
        except NotCopied, OSError, ValueError:
            raise NotCopied(f"{IAM}/{path} is encrypted or corrupted") from None

    def stored_identity(self, directory: str, name: str) -> dict[str, Any]:
        """Return the fields of a user or a service account."""
        stored = self.read(f"{directory}/{name}/identity.json")
        return folded(stored.get("credentials", stored))  # until 2019, it was not nested

    def identity(self, directory: str, name: str) -> dict[str, Any]:
        """Return the fields of a user or a service account that is enabled and does not expire."""
        identity = self.stored_identity(directory, name)
        if not is_enabled(identity):
            raise NotCopied(f"{name} is disabled")
        if expiration := expiration_of(identity):
            raise NotCopied(f"it expires on {expiration[:10]}, and the entries of --acl never do")
        return identity

    def policy_names(self, user: str) -> Iterator[str]:
        """Yield the names of the policies of a user and of the user's groups."""
        paths = [f"policydb/users/{user}.json"]
        for name in self.names("groups", "members.json"):
            group = self.read(f"groups/{name}/members.json")
            if user not in as_list(group.get("members")):
                continue
            if not is_enabled(group):  # MinIO can then deny everything
                raise NotCopied(f"{user} is a member of the disabled group {name}")
            paths.append(f"policydb/groups/{name}.json")
        for path in paths:
            yield from self.mapped_policies(path)

    def mapped_policies(self, path: str) -> list[str]:
        """Return the names of the policies in an object below policydb."""
        mapping = self.read(path)
        names = mapping.get("policy") or mapping.get("policies") or ""
        return [*filter(None, map(str.strip, names.split(",")))]

    def policy(self, name: str) -> list[StatementJson]:
        """Return the statements of the policy with this name."""
        if stored := self.read(f"policies/{name}/policy.json"):
            return stored_statements(stored.get("policy", stored))  # until 2021, it was not nested
        if name not in BUILT_IN_POLICIES:
            raise NotCopied(f"its policy {name} is not in the volume")
        return stored_statements(BUILT_IN_POLICIES[name])

    def user_policies(self, user: str) -> list[list[StatementJson]]:
        """Return a user's policies, which MinIO combines into one policy."""
        self.identity("users", user)
        return [[each for name in self.policy_names(user) for each in self.policy(name)]]

    def service_account_policies(self, name: str) -> list[list[StatementJson]]:
        """Return the policy of a service account's parent, and the account's own policy, if any."""
        identity = self.identity("service-accounts", name)
        parent = identity.get("parentuser", "")
        policy = own_policy(identity)
        own = [stored_statements(policy)] if policy else []
        if parent in self.names("users", "identity.json"):
            return [*self.user_policies(parent), *own]
        role = self.permissions([self.policy("consoleAdmin"), *own]).role()
        raise NotCopied(
            f"it belongs to {parent}, who is not a user in the volume. If {parent} is the root"
            f" user, add {role}:{name}:"
        )

    def permissions(self, policies: list[list[StatementJson]]) -> Permissions:
        """Return what policies allow. They can name buckets that the user has yet to create."""
        patterns = [each for policy in policies for rule in policy for each in resources_of(rule)]
        named = filter(zs3.is_bucket_name, (pattern.partition("/")[0] for pattern in patterns))
        return Permissions(policies, sorted({*self.buckets, *named}))

    def translate(self, directory: str, name: str) -> tuple[str, list[str]]:
        """Return the entry of --acl for an account, and notes on what the entry lacks."""
        if not (ACL_NAME.fullmatch(name) and name.isprintable()):
            raise NotCopied("an access key in --acl cannot contain a colon, a comma or whitespace")
        if self.volume.may_hide_objects():
            raise NotCopied("a policy that restricts it may be on a drive that cannot be read")
        read = self.user_policies if directory == "users" else self.service_account_policies
        permissions = self.permissions(read(name))
        role = permissions.role()
        notes = []
        if lost := permissions.untranslated(role):
            fate = "no role fits" if role == NO_ROLE else f"the role {role} does not cover"
            notes.append(f"{fate} {', '.join(lost)}")
        if lost and (found := permissions.alternative(role)):
            other, added = found
            shown = ", ".join(added[:3]) + (f" and {len(added) - 3} more" if added[3:] else "")
            notes.append(f"{other}:{name}: comes closer, but also allows {shown}")
        return f"{role}:{name}:", notes


@contextlib.contextmanager
def unknown_formats() -> Iterator[None]:
    """Raise NotCopied if JSON lacks a field or has an unexpected type. Its text stays secret."""
    try:
        yield
    except AttributeError, LookupError, TypeError, ValueError:
        raise NotCopied("its identity or one of its policies has an unknown format") from None


def suggest_acl(volume: Volume) -> list[str]:
    """Return the lines that tell an operator how to add the volume's users to zs3."""
    accounts = Accounts(volume)
    entries = []
    lines = []
    for directory in ACCOUNT_KINDS:
        for name in accounts.names(directory, "identity.json"):
            try:
                with unknown_formats():
                    entry, notes = accounts.translate(directory, name)
                entries.append(entry)
            except NotCopied as reason:
                notes = [f"left out, because {reason}"]
            lines += [f"access key {name}: {note}" for note in notes]
    if entries:
        option = shlex.quote(",".join(["--acl=admin:ROOT:", *entries]))
        lines.append(f"Access keys are not copied. To add them: {option}")
        lines.append("Replace ROOT with your root user, and end each entry with its secret key.")
    return lines
