"""What `zs3 users`, the web console and the status say about stored access keys."""

import shlex
from collections.abc import Iterator

from zs3 import VERSIONING, Settings, Store, iso_date, unix_time

from ..._minio.policy.presets import Scope, scope_of
from ...server.accounts import Accounts
from ...server.storage.clock import DAY_SECONDS
from ...server.storage.nodes import node_of
from ...server.storage.versions import SUSPENDED
from .identities import (
    append_only_presets,
    combined_policy,
    expiration_of,
    inactive_reason,
    policies_of,
    policy_names,
)
from .operations import Call, Json

WARNING_DAYS = 7  # before a key expires
IN_USE_DAYS = 35  # after its last use, a key counts as being in use, so a monthly job's key does
BUILT_IN_WORDS = {
    "consoleAdmin": "do everything",
    "diagnostics": "read metrics and `mc admin info`",
    "readonly": "read all buckets, without listing them",
    "readwrite": "read, write, configure and delete all buckets",
    "writeonly": "upload to all buckets",
}


def describe_policies(accounts: Accounts, user: str) -> str:
    """Say what the policies of a user, or of an admin in --acl, allow."""
    parts = []
    for name, document in policies_of(accounts, user).items():
        if scope := scope_of(document):
            parts.append(scope.describe())
        elif name not in accounts.policies:
            parts.append(BUILT_IN_WORDS[name])
        else:
            parts.append(f"do what the policy {name} allows")
    return "; ".join(parts) or "do nothing"


def only_scope(accounts: Accounts, user: str) -> Scope | None:
    """Return a user's preset, if the user has nothing else."""
    scopes = [*map(scope_of, policies_of(accounts, user).values())]
    return scopes[0] if len(scopes) == 1 else None


def editable_scope(accounts: Accounts, access: str) -> Scope | None:
    """Return the preset of a key that is as `zs3 users add` creates it, or else None."""
    is_plain = access in accounts.users and not accounts.groups_of(access)
    return only_scope(accounts, access) if is_plain else None


def home_folders(accounts: Accounts, user: str) -> list[str]:
    """Return BUCKET/PREFIX for each bucket, if a user has nothing but a preset with a prefix."""
    scope = only_scope(accounts, user)
    return scope.places() if scope and scope.prefix else []


def describe_permissions(accounts: Accounts, access: str) -> str:
    """Say what a stored access key may do while it is active, in words that follow "may"."""
    if not (account := accounts.service_accounts.get(access)):
        return describe_policies(accounts, access)
    limit = "" if account.policy is None else ", within its own policy"
    return f"act for {account.parent}{limit}"


def summarize_key(accounts: Accounts, settings: Settings, access: str) -> Json:
    """Return what the status report says about a user or a service account."""
    is_active = not (access in settings.credentials or inactive_reason(accounts, settings, access))
    row = {"access_key": access, "active": is_active, "expires": expiration_of(accounts, access)}
    if account := accounts.service_accounts.get(access):
        return row | {"parent": account.parent, "own_policy": account.policy is not None}
    groups = sorted(accounts.groups_of(access))
    return row | {"policies": policy_names(accounts, access), "groups": groups}


def describe_key(accounts: Accounts, settings: Settings, access: str) -> Json:
    """Return a stored access key's state and permissions, without its secret key."""
    account = accounts.service_accounts.get(access)
    policy = account.policy if account else None
    if policy is None:
        policy = combined_policy(accounts, account.parent if account else access)
    scope = editable_scope(accounts, access)
    return summarize_key(accounts, settings, access) | {
        "scope": scope and scope._asdict(),
        "enabled": (account or accounts.users[access]).is_enabled,
        "permissions": describe_permissions(accounts, access),
        "policy": policy,
    }


def list_keys(accounts: Accounts, call: Call) -> Json:
    """Describe all stored access keys."""
    settings = call.request.settings
    keys = sorted(accounts.access_keys())
    return {"keys": [describe_key(accounts, settings, access) for access in keys]}


def suspended_buckets(accounts: Accounts, store: Store) -> Iterator[str]:
    """Yield a problem for each bucket to which a stored append-only key cannot write."""
    can_list = accounts.users and not node_of(store).unready_reason()
    for info in store.list_buckets() if can_list else ():
        if info.settings.get(VERSIONING) != SUSPENDED:
            continue
        if names := [name for name in sorted(accounts.users) if appends(accounts, name, info.name)]:
            yield (
                f"Versioning is suspended in the bucket {info.name}, so these append-only keys"
                f" cannot write to it: {', '.join(names)}. Enable versioning, or disable them."
            )


def appends(accounts: Accounts, user: str, bucket: str) -> bool:
    """Return whether an enabled user has an append-only preset for a bucket."""
    scopes = append_only_presets(accounts, user)
    return accounts.users[user].is_enabled and any(bucket in scope.buckets for scope in scopes)


def expiring_keys(rows: list[Json], now: float) -> Iterator[str]:
    """Yield a problem for each key that is in use and expires soon. `rows` have `last_used`."""
    in_use_since = iso_date(unix_time() - IN_USE_DAYS * DAY_SECONDS)[:10]
    expirations = {row["access_key"]: row["expires"] for row in rows}
    for row in rows:
        is_in_use = row["active"] and (row["last_used"] or "") >= in_use_since
        is_own = row["expires"] and row["expires"] != expirations.get(row.get("parent"))
        if is_in_use and is_own and row["expires"] - now < WARNING_DAYS * DAY_SECONDS:
            name = shlex.quote(row["access_key"])
            yield (
                f"The access key {name} was used on {row['last_used']}, and expires at"
                f" {iso_date(row['expires'])[:16].replace('T', ' ')} UTC. To keep it, run"
                f" `zs3 users edit {name} --expires=90d`. Otherwise, disable or remove it."
            )
