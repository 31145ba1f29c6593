"""Users, groups, policies and service accounts, as in MinIO, and the file that stores them."""

import contextlib
import functools
import json
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from zs3 import LOG, Lock, Settings, file_state, flocked, open, os, replace_text, sha256_hex, sync

type Document = dict[str, Any]  # a policy's JSON
type Uses = dict[str, str]  # the last day, as in 2027-01-31, on which each account was used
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
    expires: float | None = None  # in seconds since the epoch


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
    """Everything that is stored, by name or access key."""

    users: dict[str, User] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=dict)
    policies: dict[str, Document] = field(default_factory=dict)
    service_accounts: dict[str, ServiceAccount] = field(default_factory=dict)

    def access_keys(self) -> list[str]:
        """Return the access keys of all users and service accounts."""
        return [*self.users, *self.service_accounts]

    def by_access_key(self) -> dict[str, User | ServiceAccount]:
        """Return all users and service accounts."""
        return {**self.users, **self.service_accounts}

    def account(self, access: str) -> User | ServiceAccount | None:
        """Return the user or the service account that has an access key."""
        return self.service_accounts.get(access) or self.users.get(access)

    def groups_of(self, user: str) -> dict[str, Group]:
        """Return the groups that have a user as a member."""
        return {name: group for name, group in self.groups.items() if user in group.members}

    def service_accounts_of(self, parent: str) -> dict[str, ServiceAccount]:
        """Return the service accounts of a user or an admin."""
        return {key: each for key, each in self.service_accounts.items() if each.parent == parent}


class UnreadableAccounts(Exception):
    """The accounts exist, but cannot be used. The message tells the operator what to do."""


class AccountStore(Protocol):
    """Where a server keeps its accounts: in a file, or in its cluster's metadata."""

    def stamp(self) -> object:
        """Return a value that differs after a change, quickly."""

    def read(self) -> Accounts:
        """Return the accounts, which are empty at first. Raises UnreadableAccounts."""

    def change[Result](self, apply: Callable[[Accounts], Result]) -> Result:
        """Let a function change the accounts, and store them durably unless it raises.

        If another change comes in between, the function is called again."""

    def read_uses(self) -> Uses:
        """Return the recorded uses."""

    def change_uses(self, update: Callable[[Uses], Uses]) -> None:
        """Replace the recorded uses with a function's result. Raises OSError or S3Error."""


class SharedAccountStore(AccountStore, Protocol):
    """A cluster's accounts, of which this node may have an outdated copy."""

    def confirmed(self) -> Lock:
        """Return a context in which reads see every acknowledged change. Raises SlowDown."""


# --- The format ---


def tables_of(accounts: Accounts) -> dict[str, Any]:
    """Return the accounts as JSON.

    A release that knows no expiration of users must not let them sign in forever. So the table
    `users` calls them disabled, and the table `expiring_users` has their real state."""
    tables = {
        "users": {name: vars(user).copy() for name, user in accounts.users.items()},
        "groups": {name: vars(group) for name, group in accounts.groups.items()},
        "policies": accounts.policies,
        "service_accounts": {name: vars(each) for name, each in accounts.service_accounts.items()},
    }
    for name, fields in tables["users"].items():
        if (expires := fields.pop("expires")) is not None:
            state = {"expires": expires, "is_enabled": fields["is_enabled"]}
            tables.setdefault("expiring_users", {})[name] = state
            fields["is_enabled"] = False
    return tables


def accounts_in(tables: Mapping[str, Any]) -> Accounts:
    """Convert the result of tables_of. Raises KeyError or TypeError."""
    users = {name: User(**fields) for name, fields in tables["users"].items()}
    for name, state in tables.get("expiring_users", {}).items():
        users[name] = replace(users[name], **state)
    return Accounts(
        users,
        {name: Group(**fields) for name, fields in tables["groups"].items()},
        tables["policies"],
        {name: ServiceAccount(**fields) for name, fields in tables["service_accounts"].items()},
    )


# --- The file ---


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
    tables = tables_of(accounts)
    checksum = sha256_hex(json.dumps(tables).encode())
    stored = {"format": FORMAT, "sha256": checksum, "accounts": tables, "revisions": revisions}
    return json.dumps(stored)


def decode_accounts(stored: Any) -> Accounts:
    """Convert the file's JSON. Raises ValueError, KeyError or TypeError."""
    tables = stored["accounts"]
    if stored["format"] != FORMAT or stored["sha256"] != sha256_hex(json.dumps(tables).encode()):
        raise ValueError("wrong format or checksum")
    return accounts_in(tables)


def read_json(path: str) -> Any:
    """Return a file's content. Raises OSError or ValueError."""
    with open(path, "rb") as file:
        return json.load(file)


def read_accounts(data_dir: str) -> Accounts:
    """Return the stored accounts, which are empty at first. Raises UnreadableAccounts."""
    path = accounts_path(data_dir)
    try:
        return decode_accounts(read_json(path))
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
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # read_accounts reports it
        stored = read_json(accounts_path(data_dir))
        return [*map(str, stored.get("revisions") or [stored["sha256"][:16]])]
    return ["none"]


@contextlib.contextmanager
def changing_accounts(data_dir: str) -> Iterator[Accounts]:
    """Yield the accounts, and store them durably unless the block raises an exception.

    Other threads and processes wait for their turn. Raises UnreadableAccounts or OSError.
    """
    path = accounts_path(data_dir)
    directory = os.path.dirname(path)
    with contextlib.suppress(FileExistsError):  # this is not the first change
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


class AccountFile:
    """The AccountStore of a standalone server."""

    def __init__(self, data_dir: str) -> None:
        self._data_dir = data_dir
        self._path = accounts_path(data_dir)
        self._directory = os.path.dirname(self._path)
        self._uses_path = f"{self._directory}/used.json"

    def stamp(self) -> object:
        try:
            status = os.stat(self._path)
        except OSError as error:
            return error.errno
        return status.st_size, file_state(status)

    def read(self) -> Accounts:
        return read_accounts(self._data_dir)

    def change[Result](self, apply: Callable[[Accounts], Result]) -> Result:
        with changing_accounts(self._data_dir) as accounts:
            return apply(accounts)

    def read_uses(self) -> Uses:
        with contextlib.suppress(OSError, ValueError, AttributeError):  # the next use replaces it
            return {tag: str(day) for tag, day in read_json(self._uses_path).items()}
        return {}

    def change_uses(self, update: Callable[[Uses], Uses]) -> None:
        with flocked(f"{self._directory}/lock"):
            text = json.dumps(update(self.read_uses()))
            replace_text(self._uses_path, text, sync, None)
