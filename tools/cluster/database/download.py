"""Downloads another node's log into a second database."""

import math
from pathlib import Path

from zs3 import S3Error
from zs3_dist import Cluster, Contact, applied_index, remove_database

from .replaceable_log import ReplaceableLog, apply_all


def require(has_succeeded: object) -> None:
    """Raise SlowDown unless a step has succeeded. The background job then starts over."""
    if not has_succeeded:
        raise S3Error("SlowDown", "The other nodes do not respond.")


class Download:
    """A second database, which follows another node's log. It is kept between attempts."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.path = str(Path(cluster.log.path).with_name(name))
        self._log: ReplaceableLog | None = None
        self.discard()  # an earlier process may have left its files

    def discard(self) -> None:
        """Delete the database."""
        if self._log is not None:
            self._log.close()
            self._log = None
        remove_database(self.path)

    def open(self) -> ReplaceableLog:
        """Return the database. Start with an empty database if there is none, or it is damaged."""
        if self._log is not None and self._log.damage:
            self.discard()
        self._log = self._log or ReplaceableLog(self.path)
        return self._log

    def update(self, contact: Contact) -> ReplaceableLog:
        """Bring the database up to date with a node's log, and return it. Raises SlowDown."""
        log = self.open()
        # The first response sets the goal, because a busy node's log never stops growing.
        goal = math.inf
        while log.applied.position < goal:
            before = log.applied
            # Ask where the node's log ends, and for the entries that follow `before`.
            state = self.cluster.call("look", {"after": before}, contact)
            require(state)
            if log.contradicts(state):
                self.discard()
                raise S3Error("SlowDown", "An earlier attempt has downloaded another log.")
            goal = min(goal, applied_index(state))
            # An empty list, unlike a missing field, means that the next entry has been compacted.
            if state.get("entries") == []:
                self.cluster.snapshot.fetch(contact, log.install_offline)
            apply_all(log, self.cluster.verified_entries(contact.node, state))
            has_advanced = log.applied != before
            require(has_advanced or before.position >= goal)  # give up rather than loop forever
        require(log.members)  # without members, the download is not the log of a cluster
        return log
