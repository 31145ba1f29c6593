"""Record the keys that the target stores, but leaves out of its listings.

MinIO does not list `a/b` while it has an object `a`, or a version of `a`, whatever the request's
prefix or delimiter. So that `zs3 restore` can ask for such a key by name, the mirror writes the key
into an object under UNLISTED_PREFIX. That object stays, because an outdated record does no harm."""

import itertools
import time
from collections.abc import Iterator

from zs3 import Store, existing

from ..._remote.listings import COMPLETE_LISTERS
from ..._remote.origins import scan_local
from ..._remote.remote_errors import tolerating
from ..._remote.reserved_keys import unlisted_key
from ...server.storage.versions import Versions
from .target import Target

MAX_CACHED_PARENTS = 100_000
CACHE_SECONDS = 600.0  # another node of a cluster may have written a parent


def parents_of(key: str) -> Iterator[str]:
    """Yield `a` and `a/b` for the key `a/b/c`. A folder marker `a/` is listed next to `a`."""
    return (key[:end] for end, char in enumerate(key[:-1]) if char == "/" and end)


class UnlistedKeys:
    """Finds and records such keys. Thread-safe. Methods raise one of FAILURES."""

    def __init__(self, store: Store, target: Target) -> None:
        self._store = store
        self._target = target
        self._hides_keys: bool | None = None  # None until the target has both an `a` and an `a/b`
        self._parents: dict[tuple[str, str], list[bool]] = {}  # see _has_parent
        self._cache_expiry = 0.0
        self._recorded_parents: set[tuple[str, str]] = set()  # all keys below them are recorded

    def check(self, bucket: str, key: str, versions: Versions | None, is_new: bool) -> None:
        """Record a key that has just been replicated if it is hidden, and the keys that it hides.

        `versions` is given if both sides keep versions. `is_new` says that the target lacked it."""
        server_name = self._target.client.server_name
        if self._hides_keys is False or server_name.startswith(COMPLETE_LISTERS):
            return
        self._parents.pop((bucket, key), None)
        self._record_if_hidden(bucket, key, versions is not None)
        if is_new:
            self._recorded_parents.discard((bucket, key))
        if (bucket, key) not in self._recorded_parents:
            existing(self._record_below, bucket, key, versions)

    def _record_below(self, bucket: str, parent: str, versions: Versions | None) -> None:
        keys = (each.key for each in scan_local(self._store, versions, bucket, f"{parent}/"))
        has_keys = False
        for key, _ in itertools.groupby(keys):
            if self._hides_keys is False or not self._has_parent(bucket, parent):
                return
            self._record_if_hidden(bucket, key, versions is not None)
            has_keys = True
        if has_keys:
            self._recorded_parents.add((bucket, parent))

    def _has_parent(self, bucket: str, parent: str) -> bool:
        """Return whether the target has an object or delete marker, which the source may lack."""
        if len(self._parents) > MAX_CACHED_PARENTS or time.monotonic() > self._cache_expiry:
            self._cache_expiry = time.monotonic() + CACHE_SECONDS
            self._parents.clear()
        # If check() drops this list meanwhile, the outdated answer is dropped with it.
        answers = self._parents.setdefault((bucket, parent), [])
        if not answers:
            with tolerating(400):  # the target does not accept such a key
                answers.append(self._target.current(bucket, parent) is not None)
        return any(answers)

    def _record_if_hidden(self, bucket: str, key: str, has_versions: bool) -> None:
        parent = next((each for each in parents_of(key) if self._has_parent(bucket, each)), None)
        if parent is None:
            return
        found = self._target.current(bucket, key)
        if found is None or (found.is_marker and not has_versions):
            return
        client = self._target.client
        if self._hides_keys is None:
            listing = client.scan(bucket, "", has_versions, page_items=2, after=f"{parent}/")
            first = next((each.key for each in listing if each.key != f"{parent}/"), "")
            if first.startswith(f"{parent}/"):
                # That proves nothing if the parent has just been deleted.
                if self._target.current(bucket, parent):
                    self._hides_keys = False
                return
            self._hides_keys = True
            self._target.note_limitation(
                "listings",
                f"the target does not list the keys below an object, such as"
                f" {f'{bucket}/{key}'!r}, so `zs3 restore` finds only their current objects",
            )
        elif not self._hides_keys:  # another thread has found that out since check() began
            return
        if client.head(bucket, unlisted_key(key)) is None:
            client.request("PUT", bucket, unlisted_key(key), body=key.encode())
