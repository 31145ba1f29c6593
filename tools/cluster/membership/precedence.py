"""Decides which of two nodes with different logs joins the other."""

import math
from collections.abc import Collection, Iterable

from zs3 import LOG
from zs3_dist import Contact, Hello, applied_index, node_hex

from ..merging.sides import Side, side_of
from ..node.contacts import members_of, sender_of
from ..node.identity import RESTORED
from ..node.phased_cluster import PhasedCluster

MAJORITY_WAIT_SECONDS = 3.0  # how long a forgotten node waits for a majority before it rejoins


class Precedence:
    """Decides whether this node gives way to a node that has another log.

    Several clusters may share a secret. A cluster of one node moves into another cluster, with its
    objects, if it is empty, has --bootstrap or --discover, or has lost its disk. If both clusters
    qualify, the younger one moves. A restored node stops instead. Other clusters stay separate."""

    def __init__(self, cluster: PhasedCluster) -> None:
        self.cluster = cluster
        self.log = cluster.log
        self.state = cluster.joining
        # When `loses_to` began to wait for more voters on this node's side. Infinity until then.
        self.outnumbered_since = math.inf

    def has_been_left_behind(self, answers: Iterable[Hello]) -> bool:
        """Return whether the cluster that this node was joining has moved into another cluster.

        A node adopts a cluster's log before it becomes a member. In between, the cluster may still
        consist of one node, which is free to move and takes all objects with it."""
        members = self.log.member_ids
        if not members or self.cluster.own.node in members:
            return False
        moved = set[str]()  # the IDs of the nodes that are, or were, in another cluster
        for answer in answers:
            sender = node_hex(sender_of(answer).node)
            its_members = members_of(answer)
            if answer["cluster"] != self.log.cluster:
                moved.update([sender], its_members, answer.get("former_ids", ()))
            elif sender in its_members:
                return False  # the cluster still exists
        return moved.issuperset(map(node_hex, members))

    def gives_way_to(self, answer: Hello) -> bool:
        """Return whether this node should join the node that sent this hello response."""
        # Until its metadata from an earlier release is imported, a node joins only its old cluster.
        if self.cluster.upgrade.unimported_cluster not in ("", answer["cluster"]):
            return False
        if answer.get("withdrawn"):
            return False  # the sender distrusts its own log
        if not self.log.members:
            return True  # a new node joins any cluster
        if self.cluster.own.node not in self.log.member_ids:
            # A non-member returns to the cluster whose log it has, unless it chose to leave.
            return bool(answer["cluster"] == self.log.cluster) and not self.state.has_handed_over
        if answer["cluster"] == self.log.cluster:
            return self.gives_way_in_cluster(answer)
        return self.joins_other_cluster(answer)

    def gives_way_in_cluster(self, answer: Hello) -> bool:
        """Return whether this node must follow the log of another node of the same cluster.

        `answer` is the other node's response to a hello."""
        other = sender_of(answer)
        their_members = frozenset(members_of(answer))
        is_same_log = self.has_same_log(answer)  # one log may be longer than the other
        if is_same_log and applied_index(answer) <= self.log.applied.position:
            return False  # the other node has no entry that this node lacks
        if is_same_log and other.address in self.state.rejoining:
            return True  # this node was interrupted while it caught up
        # A successor belongs to a quorum that has continued with a different log.
        is_successor = other.node in self.cluster.successors
        # Look for a split, in which either side has removed a member of the other side.
        if not is_same_log and not is_successor:
            theirs = Side(their_members, frozenset(answer["former_ids"]), answer["majority"])
            ours = side_of(self.log, majority=0)  # `is_split_from` ignores the majority
            if ours.is_split_from(theirs):
                return self.loses_to(theirs)
        has_removed_this_node = answer["forgot"]
        if has_removed_this_node or is_successor:
            are_both_alone = len(self.log.members) == len(their_members) == 1
            if are_both_alone:
                return self.cluster.own < other  # the lower ID gives way
            return True
        return self._gives_way_after_restore(other, their_members, is_same_log)

    def _gives_way_after_restore(
        self, other: Contact, their_members: Collection[str], is_same_log: bool
    ) -> bool:
        """Return whether this node gives way, although neither node has removed the other.

        One node may have been restored from a backup that was made before the other node joined.
        `is_same_log` means that the logs do not contradict each other, though one may be longer."""
        log = self.log
        other_was_restored = node_hex(self.cluster.own.node) not in their_members
        if other_was_restored:
            # Follow the restored node only if this node cannot form a quorum without it.
            is_only_partner = len(log.members) == 2 and other.node in log.member_ids
            other_is_alone = len(their_members) == 1
            return is_only_partner and (other_is_alone or not is_same_log)
        this_was_restored = len(log.members) == 1 and node_hex(other.node) not in log.former
        # Both nodes run this function. If the logs differ in a cluster of two, the other node gives
        # way by the rule above, so this node must keep its log.
        return this_was_restored and (is_same_log or len(their_members) > 2)

    def loses_to(self, theirs: Side) -> bool:
        """Return whether this node's side of a split gives up its log: see `Side.keeps_log`."""
        cluster = self.cluster
        cluster.hello(cluster.other_voters())  # so that `majority` counts fresh responses
        if side_of(self.log, cluster.majority()).keeps_log(theirs):
            self.outnumbered_since = math.inf  # not outnumbered
            return False
        # Nodes that are started together do not all come up at the same moment. So wait a little
        # if this side would win with all the voters that have not gone over to the other side.
        remaining_voters = len(set(map(node_hex, self.log.voters)) - theirs.members)
        could_have_majority = 2 * remaining_voters > len(self.log.voters)
        if could_have_majority and side_of(self.log, remaining_voters).keeps_log(theirs):
            self.outnumbered_since = min(self.outnumbered_since, cluster.clock())
            waited = cluster.clock() - self.outnumbered_since
            has_already_given_up = bool(self.state.rejoining)
            return has_already_given_up or waited >= MAJORITY_WAIT_SECONDS
        return True

    def joins_other_cluster(self, answer: Hello) -> bool:
        """Return whether this node moves into an unrelated cluster that has the same secret."""
        other = sender_of(answer)
        members = members_of(answer)
        # A node at an address that the other cluster knows is a member that has lost its disk.
        has_lost_disk = self.cluster.own.address in {*members.values(), *answer["former"]}
        other_has_lost_disk = other.address in {address for address, _ in self.log.former.values()}
        would_move = len(self.log.members) == 1 and (
            self.state.seeks_cluster or self.cluster.is_empty() or has_lost_disk
        )
        # "seeks" means that the other node has --bootstrap or --discover, or is empty.
        other_would_move = len(members) == 1 and (answer["seeks"] or other_has_lost_disk)
        stay_separate = not (would_move or other_would_move)
        if stay_separate and len(self.log.members) == 1 and self.log.meta(RESTORED):
            return True  # so that it stops, instead of serving beside that cluster
        if stay_separate and answer["cluster"] not in self.state.refused:
            self.state.refused.add(answer["cluster"])
            LOG.warning(
                "another cluster has the same secret, with a node at %s;"
                " give each cluster its own --cluster-secret",
                other.address,
            )
        if would_move and other_would_move:
            is_older = self.log.cluster < answer["cluster"]  # cluster IDs sort by creation time
            return not is_older
        return would_move

    def has_same_log(self, answer: Hello) -> bool:
        """Return whether another node's log is consistent with this node's log."""
        if self.cluster.own.node not in self.log.member_ids:
            # This node was removed. A peer with a compacted log then says "differs" merely because
            # our log continues past the removal. Ignore that guess, and compare the logs here.
            answer = {**answer, "differs": False}
        # `successors` are the nodes of a quorum that has continued with a different log.
        is_successor = sender_of(answer).node in self.cluster.successors
        return not is_successor and not self.log.contradicts(answer)
