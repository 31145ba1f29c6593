"""The checks of tags and locks that a comparison leaves until it has listed all buckets.

Listings show neither, so each check costs requests, and all checks together can take longer than
the machine ever runs. Objects that the target lacks must not wait for them."""

import itertools
from collections.abc import Iterable, Iterator

from zs3 import TAGS

from ...server.storage.versions import Version

MAX_EXCLUDED_KEYS = 10_000  # beyond this, no more of a bucket's checks are postponed


class PostponedChecks:
    """One bucket's postponed checks. Give it the keys in the order of a listing.

    There can be millions, so it remembers only the last key, and the exceptions before that key.
    A second scan of the source finds the keys again, without a request to the target."""

    def __init__(self, checks_tags: bool, checks_locks: bool) -> None:
        self._checks_tags = checks_tags
        self._checks_locks = checks_locks
        self._excluded: set[str] = set()
        self.last_key = ""

    def applies_to(self, version: Version) -> bool:
        """Return whether a key's newest version needs a check even if the listings agree."""
        has_tags = self._checks_tags and TAGS in version.info.headers
        return version.is_latest and (self._checks_locks or has_tags)

    def add(self, key: str) -> bool:
        """Postpone a key's check. Return False if the key must be checked now."""
        if len(self._excluded) >= MAX_EXCLUDED_KEYS:
            return False
        self.last_key = key
        return True

    def exclude(self, version: Version) -> None:
        """Learn that the comparison has already dealt with a key."""
        if self.applies_to(version) and len(self._excluded) < MAX_EXCLUDED_KEYS:
            self._excluded.add(version.key)

    def keys_in(self, listing: Iterable[Version]) -> Iterator[str]:
        """Yield the postponed keys, given a new listing of the source."""
        for version in itertools.takewhile(lambda each: each.key <= self.last_key, listing):
            if self.applies_to(version) and version.key not in self._excluded:
                yield version.key
