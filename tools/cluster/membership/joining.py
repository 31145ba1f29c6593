"""Creates a cluster, or makes this node a member of a cluster."""

import argparse
import math
from collections.abc import Callable, Mapping, Sequence

from zs3 import LOG, sync, warn_once
from zs3_dist import (
    JOIN_WAIT_SECONDS,
    OTHER_RELEASE,
    PROBE_SECONDS,
    Hello,
    applied_index,
    ids,
    new_command,
    node_hex,
)

from ..managed.job import Job
from ..managed.store import ManagedStore
from ..merging.rejoin import Rejoin
from ..node.contacts import members_of, metadata_state_of, sender_of
from ..node.identity import NO_ADDRESS, RESTORED, new_cluster_id, previous_address
from .discovery import DISCOVERY_SECONDS
from .own_address import OwnAddress
from .precedence import Precedence

FOUND_PROBES = 3  # probe intervals for which a new node waits to be found by its cluster


class Joining(Job):
    """A background job that creates a cluster, or makes this node a member of a cluster."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.state = store.cluster.joining
        self.rejoin = Rejoin(self.cluster)
        self.precedence = Precedence(self.cluster)
        self.address = OwnAddress(self.cluster, args)
        self.cluster.requests.to_meet.update(args.bootstrap)
        self.state.seeks_cluster = bool(args.bootstrap or args.discover)
        self.began = self.cluster.clock()
        # When this process first reached itself at its own address.
        self.reached_itself_at = math.inf
        self.probe_seconds = min(PROBE_SECONDS, self.gossip_seconds)
        store.jobs.append((self.join, 0.3))
        self.address.settle(lambda address: None)  # offline nodes must not delay the start
        self.look_for_duplicate()  # before this node takes part in anything

    def join(self) -> None:
        """Take the next step towards being a member with the right log and the right address."""
        cluster = self.cluster
        if cluster.has_left():
            return
        # A provisional address in the member list would hide this node from other machines. So it
        # is recorded only if a majority has responded before `settle` failed to reach them.
        may_record_address = not self.address.is_provisional() or cluster.majority()
        self.address.settle(self.ask)
        self.address.watch()
        is_non_voter = self.log.members and cluster.own.node not in self.log.voters
        is_empty_non_voter = is_non_voter and cluster.is_empty()
        if is_empty_non_voter and all(map(cluster.is_replaced, cluster.other_voters())):
            # Every voter's address now belongs to another node, as after a lost disk. The cluster
            # has no buckets to lose, so start over.
            self.log.forget_all()
        if not cluster.is_member() or cluster.requests.to_meet:
            self.meet_others()
        if previous_address(cluster) and not self.state.rejoining:
            self.look_for_duplicate()
            if may_record_address and not self.state.stop_reason:  # no duplicate runs
                cluster.submit("join", node=node_hex(cluster.own.node), address=cluster.own.address)

    def look_for_duplicate(self) -> None:
        """If this node's address has changed, check whether it is still running at the old one."""
        if (address := previous_address(self.cluster)) not in ("", NO_ADDRESS):
            self.ask(address)  # stops this node if another process answers with this ID

    def ask(self, address: str) -> Hello | None:
        """Like `hello_at`, but withdraw if another process there has this node's ID."""
        answer = self.cluster.hello_at(address)
        own = self.cluster.own.node
        if answer and sender_of(answer).node == own and answer["process"] != self.cluster.process:
            self.stop(
                f"The node at {address} has the same ID, so this data directory is an old copy."
                " Start this node with an empty directory."
            )
        return answer

    def stop(self, reason: str) -> None:
        """Begin the phase STOPPED, which only a restart ends."""
        self.state.stop_reason = reason
        LOG.error("%s", reason)

    def meet_others(self) -> None:
        """Contact nodes that may have another log. Join their cluster, or create a new cluster."""
        cluster = self.cluster
        addresses = set(cluster.requests.to_meet)
        if not cluster.is_member():
            addresses.update(self.args.bootstrap, self.state.rejoining)
            addresses.update(contact.address for contact in self.log.members)
        addresses.discard(cluster.own.address)
        answers = {address: self.ask(address) for address in sorted(addresses)}
        self.address.settle(answers.get)  # a node may have come up since the last attempt
        cluster_answers = [answer for answer in answers.values() if answer and answer["members"]]
        if self._give_way(cluster_answers):  # tries to join a node whose log takes precedence
            return
        # Keep asking the silent addresses of --bootstrap, because a node may start there later.
        ask_again = {each for each in self.args.bootstrap if not answers.get(each)}
        if not self.log.members:
            # Without a cluster, keep asking the nodes that have answered too. Otherwise, new nodes
            # would lose sight of each other between their multicast announcements.
            ask_again |= {address for address, answer in answers.items() if answer}
        cluster.requests.to_meet &= ask_again
        # `upgrade.epoch` is nonzero if this node is upgrading a cluster of release 1.4 or earlier.
        cluster_exists = cluster_answers or self.log.members or cluster.upgrade.epoch
        if not cluster_exists and self.may_create_cluster(answers):
            self.create_cluster()

    def _give_way(self, answers: Sequence[Hello]) -> bool:
        """Try to join a node whose log takes precedence. Return whether there is such a node."""
        if self.precedence.has_been_left_behind(answers):
            # The cluster that this node was about to join has moved into another cluster.
            self.rejoin.start_over()
        is_stopped = bool(self.state.stop_reason)
        winners = [] if is_stopped else list(filter(self.precedence.gives_way_to, answers))
        for answer in sorted(winners, key=self.log.contradicts):  # prefer nodes that need no merge
            if self.join_through(answer):
                break
        if not winners and any(map(self._is_rejoin_target, answers)):
            # The nodes that this node was rejoining no longer take precedence, for example because
            # they have adopted this node's log.
            self.rejoin.download.discard()
            self.cluster.end_rejoining()
        return bool(winners)

    def _is_rejoin_target(self, answer: Hello) -> bool:
        """Return whether this node is rejoining the sender, and the sender's metadata is intact."""
        has_verified_metadata = metadata_state_of(answer) not in ("corrupted", "unchecked")
        return has_verified_metadata and sender_of(answer).address in self.state.rejoining

    def may_create_cluster(self, answers: Mapping[str, Hello | None]) -> bool:
        """Return whether this new node may create a cluster.

        A node that has lost its disk may be started with the command that created its cluster, so
        every new node first waits until other nodes have had time to find it."""
        if obstacle := self._obstacle_to_creation(answers):
            self.state.hint = obstacle
            warn_once(obstacle)
            return False
        # Other nodes find it by its announcements, or by probing their members' addresses.
        if self.args.discover:
            wait_seconds = 1.5 * DISCOVERY_SECONDS
        else:
            wait_seconds = FOUND_PROBES * self.probe_seconds
        if self.reaches_itself():  # count from when its advertised address began to work
            return self.cluster.clock() - self.reached_itself_at >= wait_seconds
        # It is unknown whether other nodes can reach that address, so give them more time.
        return self.cluster.clock() - self.began >= 3 * wait_seconds

    def _obstacle_to_creation(self, answers: Mapping[str, Hello | None]) -> str:
        """Return why this new node must not create a cluster, or "".

        `answers` maps each address to its hello response, or to None if there was no response. If
        all nodes have the same --bootstrap list, the node with the lowest ID creates the cluster.
        """
        own = self.cluster.own
        if self.cluster.audit.has_unreadable:
            return (
                "This node has set its unreadable metadata aside, and waits for its cluster. Start"
                " the other nodes. If none has the metadata, restore the nodes from backups."
            )
        new_nodes = [sender_of(answer) for answer in answers.values() if answer]
        # The --bootstrap list may contain this node under another name for its address.
        is_listed = own.address in self.args.bootstrap or own.node in ids(new_nodes)
        # A list that includes this node is taken to name all nodes of a new cluster.
        has_heard_from_all = (is_listed or self.args.discover) and None not in answers.values()
        # `seeks_cluster` means that this node was started with --bootstrap or --discover.
        if self.state.seeks_cluster and not has_heard_from_all:
            if any(peer.is_incompatible for peer in [*self.cluster.known.values()]):
                return (
                    f"This node cannot join, because another node is running, but {OTHER_RELEASE}."
                )
            where = ", ".join(answers) or "the multicast group"
            return (
                f"Waiting for a node with the same cluster secret at {where}. If the cluster"
                " already exists, leave this node running: it joins once the cluster has a quorum."
                " Only the first node of a new cluster starts without --bootstrap, unless every"
                " node has the addresses of all nodes."
            )
        creator = min([own, *new_nodes])
        if self.state.seeks_cluster and creator.node != own.node:
            return f"Waiting for {creator.address} to create the cluster. See its log."
        if next(self.cluster.blocks.walk(), None):  # a new cluster would delete these blocks
            return (
                "This data directory has blocks, but no metadata. Start a node that has the"
                " metadata. Or stop this node, move its .index/records.db* away, and only then put"
                " the previous files back. If you don't need the objects, remove .cas."
            )
        return ""

    def reaches_itself(self) -> bool:
        """Return whether this process has ever reached itself at its advertised address."""
        own = self.cluster.own.address
        if self.reached_itself_at == math.inf:  # not yet, so try now
            answer = self.ask(own)
            if answer and answer["process"] == self.cluster.process:
                self.reached_itself_at = self.cluster.clock()
            elif self.cluster.clock() > self.began + JOIN_WAIT_SECONDS:
                warn_once(f"this node cannot reach itself at {own}: check --advertise")
        return self.reached_itself_at < math.inf

    def create_cluster(self) -> None:
        """Create a cluster that consists of this node."""
        name = new_cluster_id()
        node, address = self.cluster.own.as_json()
        record = {
            "cluster": name,
            "replicas": self.args.replicas,
            "members": {node: address},
            "voters": [node],
        }
        self.log.bootstrap(name, record)
        self.state.hint = ""
        LOG.info("created a new, empty cluster")

    def join_through(self, answer: Hello) -> bool:
        """Join the cluster of the node that sent a hello response. Raises SlowDown.

        Returns False if the caller should try another node, because that node cannot add this node
        now. True does not always mean that this node has joined."""
        if self.log.members and answer["cluster"] != self.log.cluster and self.log.meta(RESTORED):
            self.stop(  # in a merge, the other cluster's bucket configurations would win
                "This node was restored or converted, but another cluster with the same secret runs"
                f" at {sender_of(answer).address}. If you don't need that cluster, stop all its"
                " nodes, and give them empty directories. Otherwise, give this node another"
                " --cluster-secret and another address. Then restart this node."
            )
            return True
        if not self.reaches_itself():
            return True  # this node's own address does not work, so trying others is useless
        if answer["replicas"] != self.args.replicas:
            warn_once(
                f"--replicas={self.args.replicas} has no effect:"
                f" this cluster was created with --replicas={answer['replicas']}"
            )
        # Another thread can apply the first entry at any moment. A node that began a merge with its
        # own cluster would withdraw a vote that the merge may need.
        with self.log.lock:
            has_other_log = self.log.members and (
                answer["cluster"] != self.log.cluster or not self.precedence.has_same_log(answer)
            )
        if has_other_log:
            return self._merge_into(answer)
        return self._catch_up_with(answer)

    def _begin_rejoining(self, answer: Hello) -> None:
        """Stop serving and voting until this node has caught up with the sender's side."""
        addresses = {sender_of(answer).address, *members_of(answer).values()}
        self.cluster.begin_rejoining(sorted(addresses - {self.cluster.own.address}))

    def _merge_into(self, answer: Hello) -> bool:
        """Give up this node's log for a different log. Return False if that side has no quorum."""
        # Committing a no-op proves that the other side has a quorum.
        has_quorum = self.rejoin.propose_to(answer, [new_command("none")])
        if has_quorum:
            self._begin_rejoining(answer)
            self.rejoin.switch_to(answer)
            self.precedence.outnumbered_since = math.inf  # no longer outnumbered
            self.cluster.meet(sender_of(answer).address)  # the next run makes this node a member
        return has_quorum

    def _catch_up_with(self, answer: Hello) -> bool:
        """Join a node whose log continues this node's log. Return whether that has succeeded.

        `answer` is that node's response to a hello."""
        own = self.cluster.own.node
        if own in self.log.member_ids:
            # Set `state.rejoining`, so that this node does not serve while it applies the missing
            # entries: some of them may make it the only voter for a while.
            self._begin_rejoining(answer)
        if self.state.rejoining or answer["forgot"]:  # "forgot": the cluster removed this node
            self.follow(answer)  # fetch and apply the missing entries
            if self.log.applied.position < applied_index(answer):
                return False  # some entries are still missing
            self.cluster.end_rejoining()
            if own in self.log.member_ids:  # a member of the up-to-date log need not join again
                return True
        return self._become_member(answer)

    def _become_member(self, answer: Hello) -> bool:
        """Have a node's cluster add this node, and fetch its log. Return whether it was added."""
        node, address = self.cluster.own.as_json()
        if self.state.filled_as:  # a node that was removed has missed blocks, and has no seat
            self.filled_file.unlink(missing_ok=True)
            sync(self.filled_file.parent)
            self.state.filled_as = ""
        join = new_command("join", node=node, address=address)
        is_added = node in members_of(answer) or self.rejoin.propose_to(answer, [join])
        if not is_added:
            self.state.hint = (
                f"The cluster at {sender_of(answer).address} cannot add this node yet. Leave this"
                f" node running. {answer['waiting']}"
            ).strip()
            warn_once(self.state.hint)
            return False
        self.follow(answer, until=self.cluster.is_member)
        if self.cluster.own.node in self.log.member_ids:
            self.state.hint = ""
            LOG.info("node %s at %s has joined the cluster", node, address)
        return True

    def follow(self, answer: Hello, until: Callable[[], bool] = lambda: True) -> None:
        """Fetch and apply log entries from the sender of the hello response `answer`.

        Stop once this node has applied as much as `answer` reports and `until()` is true, or as
        soon as a request brings no progress."""
        while self.log.applied.position < applied_index(answer) or not until():
            before = self.log.applied
            # The response to "look" has the entries that follow the place "after".
            responses = self.cluster.call_all("look", {"after": before}, [sender_of(answer)])
            self.cluster.apply_missing(responses)
            if self.log.applied == before:
                return
