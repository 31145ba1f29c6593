"""Finds where two logs have diverged, and what each has changed since."""

import bisect
from typing import NamedTuple

from zs3 import UPLOADS
from zs3_dist import ONE_RESULT, Log, Message, parse_json

from ..database.replaceable_log import entry_after


def last_common_position(one: Log, other: Log) -> int:
    """Return the position up to which two logs of one cluster have the same entries."""

    def differ_at(position: int) -> bool:
        if one.digest(position) and other.digest(position):
            return one.digest(position) != other.digest(position)
        # A digest is gone. Compare the random marks that leaders write, which survive compaction.
        return one.mark(position) != other.mark(position)

    positions = range(1, min(one.applied.position, other.applied.position) + 1)
    # Logs never agree again once they differ, so a binary search counts the common positions.
    return bisect.bisect_left(positions, True, key=differ_at)


# A single node that moves into a cluster shares no entry with it. Everything that the node has is
# new, and it cannot have deleted or replaced anything that the cluster has.
UNRELATED = -1


class Change(NamedTuple):
    """A command that changed a bucket or a key."""

    id: str
    do: str
    name: str  # the header or setting that it set, or the name of the version that it created
    version: str  # the version ID that it named, or ""

    def replaces_bucket(self) -> bool:
        """Return whether this change to a bucket created or deleted the bucket."""
        return self.do != "set"  # the command "set" only changes a setting

    def is_deletion(self) -> bool:
        """Return whether this change to a key deleted a version."""
        # Without versioning, a deletion is a "write" that creates no version.
        return self.do == "erase" or not self.name


class History:
    """The changes in a log after a position, by bucket and key. A bucket itself has the key ""."""

    def __init__(self, log: Log, position: int) -> None:
        self.changes: dict[tuple[str, str], list[Change]] = {}
        # Whether the log still has every entry after `position`.
        self.is_whole = position >= log.first_index
        if position != UNRELATED:  # the logs of two different clusters share no position
            for previous in range(max(position, log.first_index), log.applied.position):
                if entry := entry_after(log, previous):
                    self._add_entry(log, entry, previous + 1)
                else:  # a repair has left a gap
                    self.is_whole = False

    def _add_entry(self, log: Log, entry: str, position: int) -> None:
        """Record the commands of an entry, except for repetitions of earlier commands."""
        for fields in parse_json(entry):
            for _, applied_at, result, _ in log.verified(ONE_RESULT, fields["id"]):
                if applied_at == position:
                    self._add(fields["id"], fields, parse_json(result))

    def _add(self, identity: str, fields: Message, result: Message) -> None:
        """Record what a command has changed, unless its result shows that it had no effect."""
        was_overtaken = "has_changed" in result  # another command had changed its subject first
        bucket_existed = result.get("is_new") is False
        if "error" in result or was_overtaken or bucket_existed:
            return
        if fields["do"] == "all":  # a batch of commands
            for part, part_result in zip(fields["commands"], result["results"], strict=True):
                self._add(identity, part, part_result)
        elif "bucket" in fields:
            name = result.get("name") or fields.get("name", "")
            change = Change(identity, fields["do"], name, fields.get("version", ""))
            self.changes.setdefault((fields["bucket"], fields.get("key", "")), []).append(change)
            if upload := fields.get("upload"):  # it has changed that multipart upload too
                self.changes.setdefault((UPLOADS, upload), []).append(change)

    def of(self, bucket: str, key: str = "", without: str = "") -> list[Change]:
        """Return the changes to a key or bucket, except commands with `without` in their IDs."""
        changes = self.changes.get((bucket, key), [])
        if not without:
            return list(changes)
        return [change for change in changes if without not in change.id]
