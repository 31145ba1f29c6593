"""The form in which a cluster's metadata holds its stored access keys.

They are a setting of a bucket whose name no client can use, so the log, snapshots, backups and
repairs treat them like any other configuration.
"""

import base64
import json
import secrets
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from ...server.accounts import MAX_REVISIONS, Accounts, accounts_in, tables_of

KEYS_BUCKET = ".users"
ACCOUNTS = "accounts"  # the bucket's setting with the text of StoredKeys
USES = "used"  # its setting with the JSON of the last uses

type Place = tuple[str, str]  # a table of Accounts, such as "users", and a name in it


@dataclass
class StoredKeys:
    """A cluster's accounts, and what a merge has to know about their history."""

    accounts: Accounts = field(default_factory=Accounts)
    # The rows that each of the last changes has added, changed or removed, by a random ID.
    changes: dict[str, list[Place]] = field(default_factory=dict)

    @staticmethod
    def of(accounts: Accounts) -> StoredKeys:
        """Begin a history in which one change has added these accounts, so a merge takes them."""
        keys = StoredKeys(accounts)
        keys.note_change(rows_of(accounts))
        return keys

    @staticmethod
    def parse(text: str) -> StoredKeys:
        """Convert the setting, which is "" before the first change."""
        if not text:
            return StoredKeys()
        stored = json.loads(zlib.decompress(base64.b64decode(text.partition(" ")[2])))
        changes = {name: [*map(tuple, places)] for name, places in stored["changes"].items()}
        return StoredKeys(accounts_in(stored["accounts"]), changes)

    def text(self) -> str:
        """Return the setting. It is compressed, because each change puts all of it in the log."""
        changes = dict([*self.changes.items()][-MAX_REVISIONS:])
        stored = json.dumps({"accounts": tables_of(self.accounts), "changes": changes})
        return f"{secrets.token_hex(8)} {base64.b64encode(zlib.compress(stored.encode())).decode()}"

    def last_change(self) -> str:
        """Return the ID of the last change, or ""."""
        return next(reversed(self.changes), "")

    def note_change(self, places: Iterable[Place], name: str = "") -> None:
        """Add a change to the history."""
        self.changes[name or secrets.token_hex(8)] = sorted(places)


def stamp_of(text: str) -> str:
    """Return the random beginning of the setting, which is much quicker to compare."""
    return text[:16]


def rows_of(accounts: Accounts) -> dict[Place, Any]:
    """Return all rows, in a form whose comparison includes an account's ID."""
    return {
        (table, name): getattr(row, "__dict__", row)
        for table, rows in vars(accounts).items()
        for name, row in rows.items()
    }


def differences(first: Accounts, second: Accounts) -> set[Place]:
    """Return the rows that are not the same in both."""
    one = rows_of(first)
    other = rows_of(second)
    return {place for place in one.keys() | other.keys() if one.get(place) != other.get(place)}


def with_disabled_keys(text: str) -> str:
    """Return the setting with every key disabled.

    That is not noted as a change, so a merge doesn't take it to a cluster that has lost nothing."""
    keys = StoredKeys.parse(text)
    for account in keys.accounts.by_access_key().values():
        account.is_enabled = False
    return keys.text()
