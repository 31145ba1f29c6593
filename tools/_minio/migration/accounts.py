"""Convert MinIO's users, groups, policies and service accounts for the extension `users`."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any

import zs3

from ...server.accounts import Accounts, Group, ServiceAccount, User
from ...server.policy.conditions import to_number
from ..policy.policies import Document, policy_problems, with_built_in
from ..policy.statements import as_list
from ..volume.errors import NotCopied
from ..volume.volume import Volume
from .users import Accounts as MinioAccounts
from .users import expiration_of, is_enabled, own_policy, unknown_formats


def secret_of(identity: dict[str, Any]) -> str:
    """Return an account's secret key. Raises NotCopied."""
    secret = identity.get("secretkey")
    if not (secret and isinstance(secret, str)):
        raise NotCopied("it has no secret key")
    return secret


class AccountImport:
    """The accounts of a volume. An account is left out if anything that limits it is unreadable."""

    def __init__(self, volume: Volume, credentials: zs3.Credentials) -> None:
        self.source = MinioAccounts(volume)
        self.credentials = credentials
        self.accounts = Accounts()
        self.problems: dict[str, str] = {}  # what is left out or loses permissions -> the reason
        self.used: dict[str, Document] = {}  # the policies that apply to somebody, by description

    @contextlib.contextmanager
    def attempt(self, kind: str, name: str) -> Iterator[None]:
        """Note why something is left out, unless --acl replaces it."""
        try:
            with unknown_formats():
                yield
        except NotCopied as reason:
            if kind != "access key" or name not in self.credentials:
                self.problems[f"{kind} {name}"] = str(reason)

    def read(self) -> None:
        """Read all accounts."""
        for kind, directory, file, add in (
            ("policy", "policies", "policy.json", self.add_policy),
            ("group", "groups", "members.json", self.add_group),
            ("access key", "users", "identity.json", self.add_user),
            ("access key", "service-accounts", "identity.json", self.add_service_account),
        ):
            for name in self.source.names(directory, file):
                entry = self.credentials.get(name)
                if kind == "access key" and entry and zs3.has_preset(entry):
                    continue  # no stored key may have the name of a declared key
                with self.attempt(kind, name):
                    add(name)
        for group in self.accounts.groups.values():
            group.members = [name for name in group.members if name in self.accounts.users]
        for name, document in self.used.items():
            if problems := policy_problems(document):
                self.problems[name] = f"it would allow less than in MinIO: {problems[0]}"

    def add_policy(self, name: str) -> None:
        """Add a policy. Raises NotCopied."""
        statements = self.source.policy(name)
        self.accounts.policies[name] = {"Version": "2012-10-17", "Statement": statements}

    def attached_policies(self, path: str) -> list[str]:
        """Return the names of a user's or a group's policies. Raises NotCopied."""
        names = self.source.mapped_policies(f"policydb/{path}.json")
        for name in names:
            if f"policy {name}" in self.problems:
                raise NotCopied(f"its policy {name} cannot be read")
            if name in self.accounts.policies:
                self.used[f"policy {name}"] = self.accounts.policies[name]
        known = with_built_in(self.accounts.policies)
        return [name for name in names if name in known]  # MinIO ignores a deleted policy too

    def add_group(self, name: str) -> None:
        """Add a group. Raises NotCopied."""
        stored = self.source.read(f"groups/{name}/members.json")
        members = list(map(str, as_list(stored.get("members"))))
        policies = self.attached_policies(f"groups/{name}")
        self.accounts.groups[name] = Group(members, policies, is_enabled(stored))

    def add_user(self, name: str) -> None:
        """Add a user. Raises NotCopied."""
        lacks_group = any(each.startswith("group ") for each in self.problems)
        if lacks_group or self.source.volume.may_hide_objects():
            raise NotCopied("a group or a directory that cannot be read may restrict it")
        identity = self.source.stored_identity("users", name)
        policies = self.attached_policies(f"users/{name}")
        self.accounts.users[name] = User(secret_of(identity), policies, is_enabled(identity))

    def add_service_account(self, name: str) -> None:
        """Add a service account of an imported user or of the root user. Raises NotCopied."""
        identity = self.source.stored_identity("service-accounts", name)
        parent = identity["parentuser"]
        is_admin = parent in self.credentials and self.credentials[parent].is_root()
        was_user = f"users/{parent}/identity.json" in self.source.paths
        if parent not in self.accounts.users and (was_user or not is_admin):
            raise NotCopied(f"its parent {parent} is neither an imported user nor the root user")
        expiration = re.sub(r"\.[0-9]+", "", expiration_of(identity))
        account = ServiceAccount(
            secret_of(identity),
            parent,
            policy=own_policy(identity),
            expires=to_number(expiration) if expiration else None,
            is_enabled=is_enabled(identity),
            name=str(identity.get("name") or ""),
            description=str(identity.get("description") or identity.get("comment") or ""),
        )
        self.accounts.service_accounts[name] = account
        if account.policy:
            self.used[f"policy of the access key {name}"] = account.policy
