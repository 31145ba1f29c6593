"""Users, groups, policies and service accounts, and the file that stores them."""

import contextlib
import functools
import json
import os
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from zs3 import LOG, Settings, flocked, sha256_hex, sync

type Document = dict[str, Any]  # a policy's JSON
FORMAT = 1
MAX_REVISIONS = 1000  # to a restore, a copy that is further behind seems to have its own changes


def new_id() -> str:
    """Return a secret value that tells an account from earlier accounts with its access key."""
    return secrets.token_hex(16)


@dataclass
class User:
    """A user, whose name is its access key."""

    secret: str = field(repr=False)
    policies: list[str] = field(default_factory=list)
    is_enabled: bool = True
    id: str = field(default_factory=new_id, repr=False, compare=False)


@dataclass
class Group:
    """Users who share policies."""

    members: list[str] = field(default_factory=list)
    policies: list[str] = field(default_factory=list)
    is_enabled: bool = True


@dataclass
class ServiceAccount:
    """An additional access key, which has at most its parent's permissions."""

    secret: str = field(repr=False)
    parent: str  # a user or, if there is no such user, an admin in --acl
    policy: Document | None = None  # None inherits all of the parent's permissions
    expires: float | None = None  # in seconds since the epoch
    is_enabled: bool = True
    name: str = ""
    description: str = ""
    id: str = field(default_factory=new_id, repr=False, compare=False)


@dataclass
class Accounts:
    """Everything that the file holds, by name or access key."""

    users: dict[str, User] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=dict)
    policies: dict[str, Document] = field(default_factory=dict)
    service_accounts: dict[str, ServiceAccount] = field(default_factory=dict)

    def access_keys(self) -> list[str]:
        """Return the access keys of all users and service accounts."""
        return [*self.users, *self.service_accounts]

    def groups_of(self, user: str) -> dict[str, Group]:
        """Return the groups that have a user as a member."""
        return {name: group for name, group in self.groups.items() if user in group.members}

    def service_accounts_of(self, parent: str) -> dict[str, ServiceAccount]:
        """Return the service accounts of a user or an admin."""
        return {key: each for key, each in self.service_accounts.items() if each.parent == parent}


class UnreadableAccounts(Exception):
    """The file exists, but cannot be used. The message tells the operator what to do."""


def accounts_path(data_dir: str) -> str:
    """Return the path of the file."""
    return f"{data_dir}/.users/accounts.json"


def keep_private(settings: Settings) -> None:
    """Close the file's directory to other users, after a copy has lost its mode. Or else warn."""
    directory = os.path.dirname(accounts_path(settings.options["data_dir"]))
    if os.name != "posix" or not os.path.isdir(directory):
        return
    if os.stat(directory).st_mode & 0o77 and not settings.read_only:
        with contextlib.suppress(OSError):  # the warning follows
            os.chmod(directory, 0o700)
    if os.stat(directory).st_mode & 0o77:
        LOG.warning("WARNING: %s has secret keys, but is not private. Use chmod 700.", directory)


def encode_accounts(accounts: Accounts, revisions: Sequence[str] = ()) -> str:
    """Return the file's text. It has a checksum, because one wrong letter can disable a Deny."""
    checksum = sha256_hex(json.dumps(accounts, default=vars).encode())
    stored = {"format": FORMAT, "sha256": checksum, "accounts": accounts, "revisions": revisions}
    return json.dumps(stored, default=vars)


def decode_accounts(stored: Any) -> Accounts:
    """Convert the file's JSON. Raises ValueError, KeyError or TypeError."""
    tables = stored["accounts"]
    if stored["format"] != FORMAT or stored["sha256"] != sha256_hex(json.dumps(tables).encode()):
        raise ValueError("wrong format or checksum")
    return Accounts(
        {name: User(**fields) for name, fields in tables["users"].items()},
        {name: Group(**fields) for name, fields in tables["groups"].items()},
        tables["policies"],
        {name: ServiceAccount(**fields) for name, fields in tables["service_accounts"].items()},
    )


def read_accounts(data_dir: str) -> Accounts:
    """Return the stored accounts, which are empty at first. Raises UnreadableAccounts."""
    path = accounts_path(data_dir)
    try:
        with open(path, "rb") as file:
            return decode_accounts(json.load(file))
    except FileNotFoundError:
        return Accounts()
    except OSError as error:
        raise UnreadableAccounts(
            f"{path} cannot be read ({error.strerror}), so its users cannot sign in. Check its"
            " owner, its permissions and its disk."
        ) from error
    except ValueError, KeyError, TypeError, RecursionError:
        raise UnreadableAccounts(
            f"{path} is corrupted or from a newer release, so its users cannot sign in. Restore it"
            " from a backup, or delete it and create the users again."
        ) from None


def read_revisions(data_dir: str) -> list[str]:
    """Return an ID for each of the file's last states, by which a restore finds the newest copy.

    1.14.0 and earlier store no revisions, so their file's checksum serves as its only ID.
    """
    unusable = OSError, ValueError, KeyError, TypeError  # read_accounts() reports that
    with contextlib.suppress(*unusable), open(accounts_path(data_dir), "rb") as file:
        stored = json.load(file)
        return [*map(str, stored.get("revisions") or [stored["sha256"][:16]])]
    return ["none"]


@contextlib.contextmanager
def changing_accounts(data_dir: str) -> Iterator[Accounts]:
    """Yield the accounts, and store them durably unless the block raises an exception.

    Other threads and processes wait for their turn. Raises UnreadableAccounts or OSError.
    """
    path = accounts_path(data_dir)
    directory = os.path.dirname(path)
    with contextlib.suppress(FileExistsError):
        os.mkdir(directory, 0o700)
    with flocked(f"{directory}/lock"):
        accounts = read_accounts(data_dir)
        revisions = read_revisions(data_dir)
        before = encode_accounts(accounts)
        yield accounts
        if encode_accounts(accounts) != before:
            revisions.append(secrets.token_hex(8))
        with open(f"{path}.new", "wb", opener=functools.partial(os.open, mode=0o600)) as file:
            file.write(encode_accounts(accounts, revisions[-MAX_REVISIONS:]).encode())
            file.flush()
            sync(file.fileno())
        os.replace(f"{path}.new", path)
        sync(directory, data_dir)
