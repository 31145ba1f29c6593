"""Records the day, in UTC, on which each stored access key was last used.

Only a key's first request of a day causes a write, and no request waits for that write.
"""

import functools
import threading
import time

from zs3 import LOG, Request, S3Error, Settings, iso_date

from ...server.accounts import Accounts, Uses
from ...server.storage.clock import DAY_SECONDS
from ...server.storage.guards import check_data_directory
from .identities import AccountCache, UserCredential, store_of, tag_of
from .shared_table import SharedTable

DAY_NS = DAY_SECONDS * 10**9
BATCH_SECONDS = 1.0  # between two writes, so that the keys of one midnight share a few writes
RETRY_SECONDS = 60.0  # after a full disk, or without a quorum


def date_of(day: int) -> str:
    """Format a number of days since the epoch, as in 2027-01-31."""
    return iso_date(day * DAY_SECONDS)[:10]


class LastUses:
    """A server's record. Create it before the workers are forked."""

    def __init__(self) -> None:
        self._recent = SharedTable()  # shows a use to all workers before it is saved
        self._seen: dict[str, int] = {}  # the last day of each tag, in this worker
        self._reported: dict[str, int] = {}  # the same, for the uses that have set `_is_due`
        self._is_due = threading.Event()

    def note(self, credential: UserCredential, request: Request, action: str) -> None:
        """Note that a request has a valid signature of this key, or of one of its sessions."""
        day = time.time_ns() // DAY_NS
        if self._reported.get(credential.tag) == day:
            return
        self._recent.set(credential.tag, day)
        self._seen[credential.tag] = day
        # Monitoring must not wake a sleeping disk, so its use is saved with the next other use.
        if not (action.startswith("admin:") and request.method == "GET"):
            self._reported[credential.tag] = day
            self._is_due.set()

    def days(self, accounts: Accounts, settings: Settings) -> dict[str, str]:
        """Return the last day of each key that has one. A user's includes its service accounts'."""
        saved = store_of(settings).read_uses()
        days = {}
        for access, account in accounts.by_access_key().items():
            tag = tag_of(account)
            recent = self._recent.get(tag)
            days[access] = max(saved.get(tag, ""), date_of(recent) if recent else "")
        for access, service_account in accounts.service_accounts.items():
            if service_account.parent in accounts.users:
                days[service_account.parent] = max(days[service_account.parent], days[access])
        return {access: day for access, day in days.items() if day}

    def keep_saving(self, settings: Settings, cache: AccountCache) -> None:
        """Save this worker's new uses. Returns only if the server is read-only."""
        while not settings.read_only:
            self._is_due.wait()
            self._is_due.clear()
            try:
                self._save(settings, cache)
            except (OSError, S3Error) as error:
                LOG.debug("users: cannot record the last uses: %s", error)
                self._is_due.set()
                time.sleep(RETRY_SECONDS)
            time.sleep(BATCH_SECONDS)

    def _save(self, settings: Settings, cache: AccountCache) -> None:
        store = store_of(settings)
        seen = {tag: date_of(day) for tag, day in self._seen.copy().items()}
        update = functools.partial(updated, seen, settings, cache)
        saved = store.read_uses()
        wanted = update(saved)
        if wanted != saved:  # another worker or node may have been first
            check_data_directory(settings)
            store.change_uses(update)
        for tag in seen.keys() - wanted.keys():  # its account has been removed
            del self._seen[tag]
            self._reported.pop(tag, None)


def updated(seen: Uses, settings: Settings, cache: AccountCache, saved: Uses) -> Uses:
    """Return the later of two days for each account that exists. Raises S3Error."""
    snapshot = cache.current(store_of(settings))
    if snapshot.problem:  # no account would seem to exist
        raise S3Error("UnreadableUsers", snapshot.problem)
    accounts = snapshot.accounts.by_access_key()
    tags = {*map(tag_of, accounts.values())} & {*seen, *saved}
    return {tag: max(seen.get(tag, ""), saved.get(tag, "")) for tag in sorted(tags)}
