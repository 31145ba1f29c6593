"""--forget: removes nodes that are lost, even without a majority."""

import argparse
import math
from collections.abc import Collection, Iterable

from zs3 import LOG, warn_once
from zs3_dist import NODE, SKIP_SECONDS, Contact, Message, ids, message, node_hex

from ..managed.job import Job
from ..managed.store import ManagedStore
from ..node.identity import ID_WAS_REMOVED
from ..node.members import DISMISSED, note_id
from ..node.phased_cluster import PhasedCluster
from .gossip import GOSSIP_WIDTH
from .options import option

HANDED_OVER = " handed over"  # ends the setting "forget" while a node takes its last step to leave


@message("forget", {"nodes": [NODE]})
def on_forget(cluster: PhasedCluster, _: Contact, fields: Message) -> Message:
    """Take over the --forget of a new node, which cannot join until those nodes are removed."""
    known = ids(cluster.others()) | ids(cluster.joining.dropped)
    cluster.requests.to_forget |= {int(node, 16) for node in fields["nodes"]} & known
    return {}


class Forgetting(Job):
    """A background job that carries out --forget."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.state = store.cluster.joining
        self._read_option(args.forget)
        self.began = self.cluster.clock()
        store.jobs.append((self.apply_forget, 1.0))  # runs every second

    def _read_option(self, text: str) -> None:
        """Note which nodes --forget names, unless an earlier start has carried it out."""
        form = "node IDs of 40 hex digits (see `zs3 nodes --json`), separated by commas"
        named = {int(option("forget", name, NODE, form), 16) for name in text.split(",") if name}
        leaves = self.cluster.own.node in named
        # The setting "forget" stores the last --forget that was carried out. The suffix HANDED_OVER
        # means that this node has handed its data over, but has not finished leaving.
        applied_text = self.log.meta("forget")
        self.state.has_handed_over = leaves and applied_text in (text, text + HANDED_OVER)
        if named and text == applied_text:
            LOG.info("--forget was already applied; to repeat it, first start once without it")
            return
        self.cluster.requests.to_forget = named - {self.cluster.own.node}
        self.state.forgets_itself = leaves  # the job `Departure` acts on this
        if not self.state.has_handed_over:
            self.log.set_meta("forget", "")  # so that the previous --forget can be used again
        if self.cluster.requests.to_forget:
            # By removing other nodes, the operator chooses this node's log over theirs.
            self.cluster.end_rejoining()

    def apply_forget(self) -> None:
        """Remove the nodes in --forget, unless one of them responds within SKIP_SECONDS.

        If the operator has removed .node_id in order to continue with this data directory, also
        remove the members whose disks have been replaced."""
        cluster = self.cluster
        log = self.log
        if log.meta(ID_WAS_REMOVED) and not log.has_amnesia:
            # This node has caught up with a quorum, so it can continue without further removals.
            log.set_meta(ID_WAS_REMOVED, "")
        if not (cluster.requests.to_forget or log.meta(ID_WAS_REMOVED)):
            return
        if cluster.own.node in log.member_ids:
            self._forget_as_member()
        else:  # only a member can remove nodes, so pass the request on
            names = list(map(node_hex, cluster.requests.to_forget))
            cluster.call_all("forget", {"nodes": names}, cluster.contacts()[:GOSSIP_WIDTH])

    def _forget_as_member(self) -> None:
        """Work out which nodes to remove, and end the request once it is carried out or refused."""
        cluster = self.cluster
        log = self.log
        responding = cluster.hello(cluster.others()).keys()
        gone = cluster.requests.to_forget.copy()
        # Quorums leave out the voters in `given_up`. A voter that responds must count again.
        log.given_up = log.given_up - responding
        if log.meta(ID_WAS_REMOVED):
            # The operator has deleted .node_id in order to continue with this data directory. Also
            # remove the silent members whose addresses now belong to other nodes.
            gone |= ids(filter(cluster.is_replaced, cluster.others())) - responding
        cluster.update_dropped()
        # Dropped nodes were already removed for being unresponsive, but the status still lists
        # them. To take a node off that list, commit a no-op whose command ID marks it as DISMISSED.
        for node in gone & ids(self.state.dropped):
            cluster.submit("none", id=note_id(node_hex(node), DISMISSED))
        is_decided = self._remove(gone, responding)
        if is_decided:
            # Record --forget as carried out, so that the next start does not repeat it. If the
            # option names this node too, `Departure` records it once this node has left.
            if cluster.requests.to_forget and not self.state.forgets_itself:
                log.set_meta("forget", self.args.forget)
            cluster.requests.to_forget = set()

    def _remove(self, gone: set[int], responding: Collection[int]) -> bool:
        """Remove the nodes in `gone` from the cluster, or log why not.

        Return True if the request is carried out or refused, and False to try again later."""
        cluster = self.cluster
        log = self.log
        names = sorted(map(node_hex, gone))
        unknown = set(names).difference(log.record["members"], log.former)
        for name in sorted(unknown):
            warn_once(f"--forget: {name} is not a member of this cluster")
        # A node that rejects this node's messages is running too.
        if any(node in responding or cluster.known[node].refuses for node in gone):
            LOG.error(
                "--forget: node %s is responding; stop it before you remove it", ", ".join(names)
            )
            return True
        if cluster.requests.to_forget and not (gone & log.member_ids):
            if not unknown:  # another member was faster
                LOG.warning(
                    "--forget: %s has already been removed from the cluster", ", ".join(names)
                )
            return True
        # `given_up` has the voters that an operator has already declared lost.
        remaining_voters = log.voters - log.given_up - gone
        if not gone or not remaining_voters:
            return False  # there is no node to remove yet, or no voter to commit the removal
        if self._silence_seconds(gone) <= SKIP_SECONDS:
            return False  # give the nodes more time to respond
        log.given_up |= gone  # from now on, the remaining voters together are a quorum
        if cluster.own.node not in log.voters:
            # Only a voter can decide without a majority, so pass the request on.
            voters = [contact for contact in cluster.other_voters() if contact.node not in gone]
            cluster.call_all("forget", {"nodes": names}, voters)
        cluster.remove(names)
        return True

    def _silence_seconds(self, nodes: Iterable[int]) -> float:
        """Return for how long none of these nodes has been heard, at most since this job began."""
        heard = {self.cluster.known[node].heard for node in nodes} - {math.inf}  # which means never
        return self.cluster.clock() - max([self.began, *heard])
