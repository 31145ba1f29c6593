"""Say whether and how each stored access key can be declared. A cluster stores no access keys."""

import argparse
import contextlib
from collections.abc import Iterator

import zs3

from ..._minio.policy.presets import PRESETS, Scope, scope_of
from ...server.accounts import Accounts, UnreadableAccounts, accounts_path, read_accounts
from ...server.storage.versioned_files import versioning
from ...server.storage.versions import SUSPENDED


class NoDeclaredForm(Exception):
    """No line in a credentials file has an access key's exact permissions. The message says why."""


def role_of(scope: Scope) -> str:
    return f"{scope.preset}@{'+'.join(scope.buckets)}{scope.prefix and f'/{scope.prefix}'}"


def declared_scope(accounts: Accounts, access: str) -> Scope:
    """Return the scope with which a key keeps exactly its permissions. Raises NoDeclaredForm."""
    if account := accounts.service_accounts.get(access):  # policies know it by its parent's name
        raise NoDeclaredForm(f"it is a service account of {account.parent}")
    user = accounts.users[access]
    if not user.is_enabled:
        raise NoDeclaredForm("it is disabled")
    if groups := accounts.groups_of(access):
        raise NoDeclaredForm(f"it gets permissions from the group {', '.join(groups)}")
    if not user.policies:
        raise NoDeclaredForm("it has no policy")
    if len(user.policies) > 1:
        raise NoDeclaredForm(f"it has several policies: {', '.join(user.policies)}")
    scope = scope_of(accounts.policies.get(user.policies[0], {}))
    if not scope or scope.prefix[-1:] not in ("", "/"):
        raise NoDeclaredForm(f"its policy {user.policies[0]} is not from `zs3 users add`")
    if not zs3.is_role(role_of(scope)):
        raise NoDeclaredForm(f"a declared key cannot have the folder {scope.prefix}")
    return scope


def is_read_as(line: str, entry: zs3.Credential) -> bool:
    """Return whether a line in a credentials file declares exactly this entry."""
    with contextlib.suppress(ValueError, argparse.ArgumentTypeError):  # the server would reject it
        text = zs3.credentials_text({1: zs3.unquoted(zs3.INVISIBLE.sub("", line).strip())})
        return [*zs3.parse_acl(text).values()] == [entry]
    return False


def declaration(role: str, access: str, secret: str) -> str:
    """Say which line declares an access key, without showing its secret. Raises NoDeclaredForm."""
    start = f"{role}:{access}:"
    if not is_read_as(f"{start}SECRET_KEY", zs3.Credential(role, access, "SECRET_KEY")):
        raise NoDeclaredForm("a credentials file cannot have this name")
    for quote in ("", '"'):
        if is_read_as(f"{start}{quote}{secret}{quote}", zs3.Credential(role, access, secret)):
            return f"declare it as {start}{quote}SECRET_KEY{quote}"
    return f"declare it as {start}SECRET_KEY with a new secret key, because the file cannot hold it"


def is_suspended(root: str, bucket: str) -> bool:
    """Return whether a bucket's versioning is suspended."""
    with contextlib.suppress(zs3.BucketUnavailable):  # the copy names the damage
        return versioning(root, bucket) == SUSPENDED
    return False


def key_advice(accounts: Accounts, access: str, root: str) -> str:
    """Say what to do with an access key of the data directory `root`."""
    try:
        scope = declared_scope(accounts, access)
        advice = declaration(role_of(scope), access, accounts.users[access].secret)
    except NoDeclaredForm as reason:
        return f"cannot be declared as it is, because {reason}"
    suspended = [bucket for bucket in scope.buckets if is_suspended(root, bucket)]
    if suspended and PRESETS[scope.preset].needs_versioning:
        advice += f" (it can't write to {', '.join(suspended)} until you enable versioning there)"
    return advice


def key_lines(root: str) -> Iterator[str]:
    """Name each stored access key, with what to do about it."""
    try:
        accounts = read_accounts(root)
    except UnreadableAccounts as error:
        yield f"Not copied: the stored access keys. {error}"
        return
    if accounts.access_keys():
        yield "Not copied: the stored access keys. A cluster has only its credentials file."
        for access in accounts.access_keys():
            yield f"  {access}: {key_advice(accounts, access, root)}"
        yield f"  Their secret keys are in {accounts_path(root)}."
