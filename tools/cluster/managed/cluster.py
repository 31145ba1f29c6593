"""The node that a server runs, and its responses to hellos."""

import contextlib
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import cast

from zs3 import S3Error, warn_once
from zs3_dist import (
    HEDGE_SECONDS,
    SILENCE_SECONDS,
    SKIP_SECONDS,
    Blocks,
    Connections,
    Contact,
    Corrupted,
    Due,
    Hello,
    LogPoint,
    Message,
    PeerState,
    Round,
    Rounds,
    applied_index,
    ids,
    node_hex,
    remove_database,
)

from ..database.download import Download
from ..database.replaceable_log import ReplaceableLog
from ..node.adopting import CAUGHT_UP, adopt
from ..node.clocks import WATCH_SECONDS
from ..node.contacts import FEW_NODES
from ..node.phased_cluster import PhasedCluster
from ..status.overview import Overview


class ManagedCluster(PhasedCluster):
    """A node that explains its state, and compares its log and its metadata with its peers'."""

    def __init__(
        self, own: Contact, log: ReplaceableLog, blocks: Blocks, peers: Connections
    ) -> None:
        super().__init__(own, log, blocks, peers)
        self.overview = Overview(self)
        self._installing = Download(self, "repair-snapshot.db")
        self._clock_checks = Rounds(self._check_clock, self.no_majority)
        self._told = dict[int, str]()  # the `news` in the last hello to each node
        self._with_news = set[int]()  # the nodes whose last responses to a hello are outdated

    def install_snapshot(self, path: str) -> None:
        """Replace this node's database with a downloaded snapshot, if the snapshot is ahead."""
        # Loading it into the node's own database would hold `Log.lock` long enough to look like a
        # hanging disk. So it goes into a second database first.
        try:
            other = self._installing.open()
            other.install_offline(path)
            remove_database(path)  # `adopt` needs the space
            end = self.log.applied
            if other.applied.position > end.position:
                adopt(self, other, CAUGHT_UP, end)
        finally:
            self._installing.discard()

    def explain(self, missing: Collection[Contact] = ()) -> str:
        """Return the most specific reason why a request has failed, for the client's error."""
        if reason := self.overview.advice(missing) or self.overview.waiting():
            has_quorum = not self.overview.quorum_problem()
            return reason if has_quorum else f"The cluster has no quorum. {reason}"
        if not self.is_member():
            return "This node has not joined yet."
        return " ".join(self.overview.slowness()) or "Too few nodes are responding."

    # --- Comparing clocks ---

    def now(self) -> float:
        """Return the time on which the nodes agree. Raises SlowDown if this clock may be wrong."""
        clocks = self.clocks
        now = time.time()
        if 0 <= now - clocks.seen < WATCH_SECONDS and clocks.confirmed_in == self.log.cluster:
            return now + clocks.correction
        self.wait_until_serving()
        self._clock_checks.join()
        return time.time() + clocks.correction

    def _check_clock(self, _: Round) -> list[Message]:
        """Run a round of `_clock_checks`. Raises SlowDown unless a quorum confirms this clock."""
        clocks = self.clocks
        began = self.clock()
        clocks.look()
        while not clocks.is_confirmed():
            self.ask_for_states(self.other_voters(), self.introduction(), clocks.is_settled)
            if refusal := clocks.refusal():
                warn_once("this node's clock differs from the other nodes', so it changes nothing")
                raise S3Error("SlowDown", refusal)
            if not clocks.is_confirmed() and self.clock() - began > SILENCE_SECONDS:
                raise self.no_majority()
            with self.log.changed:
                self.log.changed.wait_for(clocks.is_confirmed, HEDGE_SECONDS)
        return []

    def ask_for_states(
        self, contacts: Sequence[Contact], fields: Message, until: Callable[[], bool] = bool
    ) -> dict[int, Hello]:
        """Also compare clocks as each response arrives, and stop waiting once `until` is true."""
        asked = time.time()
        noted = {0, self.own.node}  # 0 stands for whichever node is at an address

        def note_clocks(answers: Mapping[int, Message]) -> bool:
            for node in answers.keys() - noted:
                noted.add(node)
                self.clocks.note(node, cast(Hello, answers[node]), asked)
            return until()

        return cast("dict[int, Hello]", self.call_all("hello", fields, contacts, note_clocks))

    # --- Spreading news ---

    def news(self) -> str:
        """Return a text that changes whenever the others should not wait for the next gossip."""
        return f"{self.process} {self.clocks.jumps} {self.credentials_hash()}"

    def introduction(self) -> Message:
        """Return the fields of a hello."""
        return {**super().introduction(), "news": self.news()}

    def exchange_news(self) -> None:
        """Send a hello to a few members that have news, or have not heard this node's news."""
        self.clocks.look()
        news = self.news()
        due = [
            contact
            for contact in self.responsive()
            if contact.node in self._with_news or self._told.get(contact.node) != news
        ]
        due.sort(key=lambda c: (c.node not in self.log.voters, self.known[c.node].asked))
        del due[FEW_NODES:]
        self._with_news -= ids(due)
        self._told |= dict.fromkeys(self.hello(due), news)

    # --- Comparing states ---

    def describe(self, sender: Contact, fields: Message) -> Hello:
        """Return the response to a hello, and note how the sender compares with this node."""
        log = self.log
        their_end = LogPoint(*fields["done"])  # "done" is a node's last applied entry
        is_joinable = fields["cluster"] not in ("", *self.joining.refused)
        if is_joinable and sender.node not in log.member_ids:
            self.meet(sender.address)  # one of the two nodes may have to join the other
        self.clocks.look()
        if fields.get("news") != self.known[sender.node].hello.get("news"):
            self._with_news.add(sender.node)
        applied = log.applied
        from_tables = self._describe_tables(sender, their_end, applied)
        has_same_metadata = self.compare(their_end, fields.get("fingerprint", ""))
        self.note_comparison(self.known[sender.node], has_same_metadata)
        return {
            **super().describe(sender, fields),
            "cluster": log.cluster,
            "members": [contact.as_json() for contact in log.members],
            "former": [address for address, _ in log.former.values()],
            "done": applied,
            "forgot": fields["cluster"] == log.cluster and node_hex(sender.node) in log.former,
            **from_tables,
            "complete": self.overview.is_complete(),
            "waiting": self.overview.waiting(),
            "replicas": log.replicas,
            "upgrades": self.upgrade.epoch,
            "is_failing": bool(log.failure or self.blocks.failure or self.awaits_snapshot()),
            "fingerprint": self.fingerprint(applied),
            "has_same_metadata": has_same_metadata,
            "former_ids": list(log.former),
            "majority": self.majority(),
            "withdrawn": self.is_withdrawn(),
            "epoch": log.epoch,
            "report": self.overview.report(),
            "slow_links": self.overview.slow_links(),
            "block_problem": self.overview.block_problem(),
            "is_copying": self.overview.is_copying(),
            "credentials": self.credentials_hash(),
            "declared_keys": self.declared_keys(),
            "trusts_clock": self.clocks.is_confirmed(),
            "news": self.news(),
        }

    def _describe_tables(self, sender: Contact, their_end: LogPoint, own_end: LogPoint) -> Hello:
        """Return the fields of a hello response that need an intact database.

        If the database is corrupted, the response has no mark, and both flags are False."""
        if not self.log.damage:
            with contextlib.suppress(Corrupted):  # a corrupted node must still respond
                return {
                    "differs": self._has_other_log(sender, their_end),
                    "mark": self.log.mark(min(their_end.position, own_end.position)),
                    "seeks": self.joining.seeks_cluster or self.is_empty(),
                }
        return {"differs": False, "seeks": False}

    def _has_other_log(self, sender: Contact, end: LogPoint) -> bool:
        """Return whether a node whose log ends at `end` has entries that contradict this log."""
        if not self.log.is_compacted_past(end):
            return not self.log.is_consistent_with(end)
        # Compaction has deleted our digest at `end`, so we cannot compare the entries. One clue
        # remains: if the sender was removed, its entries after the removal count as another log.
        # Logs of release 1.5.0 need this clue, because `Log.mark` cannot compare them either.
        never_removed = ["", math.inf]
        _address, removed_at = self.log.former.get(node_hex(sender.node), never_removed)
        return bool(end.position > removed_at)

    def _note_hello(self, contact: Contact, answer: Hello) -> None:
        """Record a peer's hello response, and compare its log and metadata with this node's."""
        super()._note_hello(contact, answer)
        peer = self.known[contact.node]
        # "forgot": the peer lists this node as a former member. "differs": the logs have diverged.
        if answer["forgot"] or (answer["differs"] and answer["cluster"] == self.log.cluster):
            self.meet(contact.address)  # other nodes have continued without this node
        if self.is_withdrawn():  # this node's metadata is no basis for a comparison
            peer.has_same_log = False
            peer.has_other_log = False
            peer.has_same_metadata = None
            return
        peer.has_other_log = self.log.contradicts(answer)
        peer.has_same_log = not peer.has_other_log
        self._note_fingerprint(peer, answer)
        self._note_progress(peer, applied_index(answer))

    def _note_fingerprint(self, peer: PeerState, answer: Hello) -> None:
        """Note whether a peer has derived the same metadata from the same entries."""
        their_end = LogPoint(*answer["done"])  # how far the peer has applied its log
        theirs = answer.get("fingerprint", "")
        if answer.get("withdrawn"):  # the peer distrusts its log, so forget the last comparison
            peer.has_same_metadata = None
        # Only the node that is ahead can compare the fingerprints at the same position. That may be
        # either node, so take the peer's result and then our own. None (unknown) is ignored.
        self.note_comparison(peer, answer.get("has_same_metadata"))
        self.note_comparison(peer, self.compare(their_end, theirs))
        if ours := self.fingerprint(their_end):
            # The bits in which the fingerprints differ, or 0 if the peer sent none. `Recovery`
            # concludes that peers who differ from this node in the same bits agree with each other.
            peer.difference = int(ours, 16) ^ int(theirs, 16) if theirs else 0

    def _note_progress(self, peer: PeerState, their_index: int) -> None:
        """Mark a peer as behind if its applied position lags by more than SKIP_SECONDS."""
        # In a busy cluster, peers always lag a little. So the peer gets a fixed goal: the position
        # that this node had applied at the time `set_at`. Once it is there, it gets the next goal.
        goal, set_at = peer.due
        peer.is_behind = their_index < goal and self.clock() - set_at > SKIP_SECONDS
        own_index = self.log.applied.position
        was_log_replaced = own_index < goal  # nothing else makes a log shorter
        if their_index >= goal or was_log_replaced:
            peer.due = Due(own_index, self.clock())

    def compare(self, place: LogPoint, fingerprint: str) -> bool | None:
        """Return whether this node had the same fingerprint at `place`, or None if unknown."""
        own = self.fingerprint(place)
        return own == fingerprint if own and fingerprint else None

    def note_comparison(self, peer: PeerState, is_same: bool | None) -> None:
        """Remember whether a peer has the same metadata. A new difference triggers a check."""
        if is_same is None:  # the fingerprints could not be compared
            return
        differed_before = peer.has_same_metadata is False
        if not is_same and not differed_before:
            self.log.is_suspect = True  # makes `Audit` check this node's metadata
        peer.has_same_metadata = is_same
