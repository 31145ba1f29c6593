"""Reads and changes the access keys that a cluster stores."""

import json
from collections.abc import Callable, Iterator

from zs3 import Lock, S3Error
from zs3_dist import Value, revision

from ...server.accounts import Accounts, Uses
from ..database.access_keys import ACCOUNTS, KEYS_BUCKET, USES, StoredKeys, differences, stamp_of
from ..database.protections import bucket_settings
from .abilities import EARLIER_RELEASE, ask_for_abilities
from .cluster import ManagedCluster


class ClusterAccounts:
    """The SharedAccountStore of a node. Every request with a stored key makes a quorum read."""

    def __init__(self, cluster: ManagedCluster) -> None:
        self._cluster = cluster

    def _setting(self, name: str) -> str:
        return bucket_settings(self._cluster.log, KEYS_BUCKET).get(name, "")

    def confirmed(self) -> Lock:
        return self._cluster.current()

    def stamp(self) -> object:
        return stamp_of(self._setting(ACCOUNTS))

    def read(self) -> Accounts:
        return StoredKeys.parse(self._setting(ACCOUNTS)).accounts

    def change[Result](self, apply: Callable[[Accounts], Result]) -> Result:
        while True:
            seen = self._current_bucket()
            text = seen["settings"].get(ACCOUNTS, "") if seen else ""
            if not text:
                check_members(self._cluster)
            keys = StoredKeys.parse(text)
            before = StoredKeys.parse(text)  # much quicker than a deep copy
            result = apply(keys.accounts)
            if changed := differences(before.accounts, keys.accounts):
                keys.note_change(changed)
            if self._store(seen, ACCOUNTS, keys.text()):
                return result

    def read_uses(self) -> Uses:
        return dict(json.loads(self._setting(USES) or "{}"))

    def change_uses(self, update: Callable[[Uses], Uses]) -> None:
        # Only the first change of the accounts may create the bucket.
        while self.stamp() and (seen := self._current_bucket()):
            uses = update(json.loads(seen["settings"].get(USES) or "{}"))
            if self._store(seen, USES, json.dumps(uses)):
                return

    def _current_bucket(self) -> Value | None:
        with self._cluster.current() as log:
            return log.bucket(KEYS_BUCKET)

    def _store(self, seen: Value | None, name: str, text: str) -> bool:
        """Store a setting. Return False if the bucket is no longer as it was `seen`."""
        cluster = self._cluster
        if seen:
            fields = {"key": "", "name": name, "value": text, "seen": revision(seen)}
            return "has_changed" not in cluster.change("set", bucket=KEYS_BUCKET, **fields)
        record = {"created": cluster.now(), "settings": {name: text}}
        return bool(cluster.change("create", bucket=KEYS_BUCKET, record=record)["is_new"])


# --- The first change ---


def check_members(cluster: ManagedCluster) -> None:
    """Raise InvalidRequest unless every member would accept stored keys, and keep them secret."""
    if obstacles := [*find_obstacles(cluster)]:
        text = f"The cluster cannot store its first access key yet. {' '.join(obstacles)}"
        raise S3Error("InvalidRequest", text)


def find_obstacles(cluster: ManagedCluster) -> Iterator[str]:
    """Yield a sentence for each member that is not ready for stored keys."""
    for address, abilities in ask_for_abilities(cluster, cluster.log.members):
        if abilities is None:
            yield f"{address} does not respond: start it, or use `zs3 nodes remove`."
        elif not abilities:
            yield f"{address} {EARLIER_RELEASE}"
        elif not abilities["encrypts"]:
            yield f"{address} would send it in clear text: remove its --cluster-encryption=off."
        elif "users" not in abilities["extensions"]:
            yield f"{address} lacks the extension users: run it from a bundle that has it."
