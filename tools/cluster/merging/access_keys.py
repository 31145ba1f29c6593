"""Merges the stored access keys of two sides, so that every revocation of either side holds.

A row that only one side has changed gets that side's value. Where both sides have changed a row,
nobody knows which change an admin would have made last, so the keys that depend on it are disabled.
"""

import copy
import itertools
import secrets
from collections.abc import Iterator
from typing import Any

from ...server.accounts import MAX_REVISIONS, Accounts, Group, User
from ..database.access_keys import Place, StoredKeys, differences, rows_of

ADVICE = (
    "both sides have changed that key or its permissions, so it is disabled. Check it with"
    " `zs3 users list`, and then rotate and enable it"
)
# A table of Accounts -> what its rows are called. No two rows of one kind may have the same name.
KINDS = {
    "users": "access key",
    "service_accounts": "access key",
    "groups": "group",
    "policies": "policy",
}


def title(place: Place) -> str:
    """Return what an admin calls a row, such as "the access key app"."""
    table, name = place
    return f"the {KINDS[table]} {name}"


def changed_rows(side: StoredKeys, other: StoredKeys) -> set[Place]:
    """Return the rows that may have changed on one side since the sides parted."""
    oldest = {name for each in (side, other) for name in itertools.islice(each.changes, 1)}
    reaches_back = oldest & side.changes.keys() & other.changes.keys()
    if len(side.changes) >= MAX_REVISIONS and not reaches_back:  # its history is too short to tell
        return differences(side.accounts, other.accounts)
    unshared = side.changes.keys() - other.changes.keys()
    return {place for name in unshared for place in side.changes[name]}


def basis(accounts: Accounts, access: str) -> set[Place]:
    """Return the rows that decide what an access key may do."""
    service_account = accounts.service_accounts.get(access)
    user = service_account.parent if service_account else access
    groups = accounts.groups_of(user)
    holders: list[User | Group] = [*groups.values(), *filter(None, [accounts.users.get(user)])]
    return {
        ("service_accounts", access),
        ("users", user),
        *(("groups", name) for name in groups),
        *(("policies", name) for holder in holders for name in holder.policies),
    }


def states(accounts: Accounts) -> dict[str, dict[Place, Any]]:
    """Return each access key's basis, with the content of its rows."""
    rows = rows_of(accounts)
    return {
        access: {place: rows.get(place) for place in basis(accounts, access)}
        for access in accounts.access_keys()
    }


def copy_row(source: Accounts, target: Accounts, place: Place) -> None:
    """Give `target` a row as `source` has it, or lacks it."""
    table, name = place
    if name in vars(source)[table]:
        vars(target)[table][name] = copy.deepcopy(vars(source)[table][name])
    else:
        del vars(target)[table][name]


def merge_name(ours: StoredKeys) -> str:
    """Return the ID of the change in which a merge of these keys disables some of them."""
    return f"after {ours.last_change()}"


def merge_keys(ours: StoredKeys, theirs: StoredKeys, is_move: bool) -> StoredKeys | None:
    """Return the cluster's keys with our changes, or None if it has all of them."""
    if not ours.changes or ours.last_change() in theirs.changes:
        return None
    differing = differences(ours.accounts, theirs.accounts)
    if is_move:  # a node from another cluster adds rows, and never changes the cluster's rows
        their_titles = set(map(title, rows_of(theirs.accounts)))
        taken = {place for place in differing if title(place) not in their_titles}
        conflicts = set[Place]()
    else:
        our_rows = differing & changed_rows(ours, theirs)
        conflicts = our_rows & changed_rows(theirs, ours)
        taken = our_rows - conflicts
    merged = StoredKeys(copy.deepcopy(theirs.accounts), theirs.changes | ours.changes)
    for place in taken:
        copy_row(ours.accounts, merged.accounts, place)
    before = copy.deepcopy(merged.accounts)
    disable_doubtful(merged.accounts, ours.accounts, theirs.accounts, conflicts)
    merged.note_change(differences(before, merged.accounts), merge_name(ours))
    return merged


def disable_doubtful(
    merged: Accounts, ours: Accounts, theirs: Accounts, conflicts: set[Place]
) -> None:
    """Disable each key that depends on a conflict, or is in a state that neither side has seen."""
    our_states = states(ours)
    their_states = states(theirs)
    merged_states = copy.deepcopy(states(merged))
    for access, account in merged.by_access_key().items():
        state = merged_states[access]
        is_known = state in (our_states.get(access), their_states.get(access))
        if not is_known or conflicts & {*state, *our_states.get(access, ())}:
            account.is_enabled = False
        if conflicts & {("users", access), ("service_accounts", access)}:
            account.secret = secrets.token_hex(20)  # or enabling it could revive a revoked secret


def unmerged(ours: StoredKeys, merged: StoredKeys, is_move: bool) -> Iterator[tuple[str, str]]:
    """Yield each of our changes that the cluster has not taken as it was, with the reason."""
    disabled = merged.changes.get(merge_name(ours), [])
    for place in disabled:
        yield f"a change to {title(place)}", ADVICE
    if is_move:
        rejected = differences(ours.accounts, merged.accounts) & rows_of(ours.accounts).keys()
        for place in sorted(rejected.difference(disabled)):
            yield title(place), "the cluster already uses that name"
