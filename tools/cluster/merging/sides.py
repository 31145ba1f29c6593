"""Decides which side of a split cluster keeps its log."""

from typing import NamedTuple

from zs3_dist import Log


class Side(NamedTuple):
    """One side of a cluster whose logs differ. Nodes are named by their IDs in hex."""

    members: frozenset[str]
    former: frozenset[str]  # the nodes that this side has removed
    majority: int  # see `PhasedCluster.majority`

    def is_split_from(self, other: Side) -> bool:
        """Return whether either side has removed a member of the other side."""
        return bool(self.members & other.former or other.members & self.former)

    def keeps_log(self, other: Side) -> bool:
        """Return whether this side of a split keeps its log. Exactly one side does.

        If each side has removed the other, the larger side keeps its log, not counting nodes that
        joined it after the split. If only one side was removed, that side keeps its log only if it
        still has a majority of its voters, and that majority outnumbers the other side."""
        removed_by_them = self.members & other.former
        removed_by_us = other.members & self.former
        if removed_by_them and removed_by_us:
            if len(removed_by_them) == len(removed_by_us):
                return min(removed_by_them) < min(removed_by_us)  # the lowest ID breaks the tie
            return len(removed_by_them) > len(removed_by_us)
        # `majority` counts the voters that share a side's log, and is 0 if they are no majority.
        if removed_by_them:
            return self.majority > len(other.members)
        return other.majority <= len(self.members)  # the same rule, seen from the other side


def side_of(log: Log, majority: int) -> Side:
    """Describe one side of a split cluster by the current and former members in its log.

    `majority` is the number of voters that share the log, or 0 if they are not a majority."""
    return Side(frozenset(log.record["members"]), frozenset(log.former), majority)
