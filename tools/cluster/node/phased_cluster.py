"""A running node that knows its phase, and which of the other members take part."""

import json
import math
from collections.abc import Callable, Sequence

import zs3
from zs3 import LOG
from zs3_dist import (
    SKIP_SECONDS,
    Blocks,
    Cluster,
    Connections,
    Contact,
    Hello,
    Message,
    PeerState,
    SharedFile,
    ids,
    node_hex,
)

from ...server.serving.status_report import block_locks
from ..database.replaceable_log import ReplaceableLog
from .clocks import Clocks
from .members import DISMISSED, DROPPED, has_note
from .phases import (
    AS_MEMBER,
    PHASES,
    TRUSTED,
    AuditState,
    JoinState,
    Phase,
    RecoveryState,
    Requests,
    ScrubState,
    UpgradeState,
)


def abstains(peer: PeerState) -> bool:
    """Return whether a node has withdrawn, has another log, or cannot accept entries."""
    says_so = peer.hello.get("withdrawn") or peer.hello.get("is_failing")
    return bool(says_so or peer.declines or peer.has_other_log)


class PhasedCluster(Cluster):
    """A node that has phases, and knows which of the other members take part."""

    log: ReplaceableLog
    remains: SharedFile  # set by `Recovery`
    deduplication: Message | None = None  # set by `Audit`

    def __init__(
        self, own: Contact, log: ReplaceableLog, blocks: Blocks, peers: Connections
    ) -> None:
        super().__init__(own, log, blocks, peers)
        self.requests = Requests()
        self.joining = JoinState(log.meta("rejoining").split())
        self.audit = AuditState()
        self.recovery = RecoveryState()
        self.scrub = ScrubState()
        self.upgrade = UpgradeState()
        self.clocks = Clocks(self)
        self.credentials: Callable[[], zs3.Credentials] = dict  # a reload changes the result
        self.extensions: set[str] = set()  # the names of its server's extensions

    def is_member(self) -> bool:
        """Return whether this node takes part in the log as a member."""
        return phase_of(self) in AS_MEMBER

    def is_withdrawn(self) -> bool:
        """Return whether this node neither serves nor votes, because it distrusts its log."""
        return phase_of(self) not in TRUSTED

    def may_serve(self) -> bool:
        """Return whether this node may serve clients."""
        return phase_of(self) is Phase.SERVING

    def allows(self, name: str) -> bool:
        """Return whether this node handles a message, or runs a job, in its current phase."""
        return phase_of(self) in PHASES[name]

    def has_verified_metadata(self) -> bool:
        """Return whether a check of the whole database has succeeded since this node started."""
        return self.verified_at > -math.inf

    def awaits_snapshot(self) -> bool:
        """Return whether this node has needed a snapshot, and its log has not grown since."""
        return self.lacks_snapshot_at == self.log.applied

    def begin_rejoining(self, addresses: Sequence[str]) -> None:
        """Stop serving and voting, in order to catch up with the nodes at these addresses.

        The addresses are stored, so the node stays in the phase REJOINING even if it restarts."""
        if list(addresses) != self.joining.rejoining:
            self.log.flush(rejoining=" ".join(addresses))
            self.joining.rejoining = list(addresses)

    def end_rejoining(self) -> None:
        """Leave the phase REJOINING, and continue with the log that this node has now."""
        if self.joining.rejoining:
            self.log.flush(rejoining="")
            self.joining.rejoining = []

    def is_leaving(self) -> bool:
        """Return whether this node is leaving the cluster, and so takes no more blocks."""
        return self.joining.leaves

    def has_left(self) -> bool:
        """Return whether this node has handed its data over, and ended its membership."""
        return self.joining.has_handed_over and self.own.node not in self.log.member_ids

    def keeps_all_blocks(self) -> bool:
        """Return whether garbage collection must wait for complete metadata, or for a backup."""
        is_backed_up = bool(block_locks(str(self.blocks.root.parent)))
        return self.is_withdrawn() or self.audit.keeps_blocks or is_backed_up

    def request_check(self, since: float) -> None:
        """Ask `Audit` for a check of the metadata that begins after the time `since`."""
        self.requests.audit = max(since, self.requests.audit)

    def meet(self, address: str) -> None:
        """Ask `Joining` to contact a node that may have another log."""
        self.requests.to_meet.add(address)

    def credentials_hash(self) -> str:
        """Return a hash of all credentials. Guessing a secret from it takes the cluster's key."""
        entries = sorted(self.credentials().values())
        return self.peers.seal.sign(json.dumps(["credentials", entries]).encode()).hex()

    def has_other_credentials(self, answer: Hello) -> bool:
        """Return whether a peer's response to a hello shows other credentials than this node's."""
        if "credentials" in answer:
            return answer["credentials"] != self.credentials_hash()
        return answer.get("declared_keys", "") != self.declared_keys()  # all that 2.0.0 tells

    def declared_keys(self) -> str:
        """Return a keyed hash of the entries of --acl that have a preset, or "" without any."""
        entries = sorted(filter(zs3.has_preset, self.credentials().values()))
        return self.peers.seal.sign(json.dumps(["keys", entries]).encode()).hex() if entries else ""

    # --- The other members ---

    def departed(self) -> list[Contact]:
        """Return the former members whose addresses no current member has taken over."""
        addresses = {contact.address for contact in self.log.members}
        former = (Contact(int(node, 16), address) for node, (address, _) in self.log.former.items())
        return [contact for contact in former if contact.address not in addresses]

    def remove(self, nodes: Sequence[str]) -> None:
        """Remove members. Raises SlowDown."""
        self.submit("leave", nodes=nodes)
        for node in nodes:
            LOG.warning("node %s was removed from the cluster", node)

    def update_dropped(self) -> None:
        """Update the list of *dropped* nodes, which were removed for being offline too long.

        A node leaves the list once a member has its address, or an operator has dismissed it."""
        if not self.is_withdrawn():
            self.joining.dropped = [
                contact
                for contact in self.departed()
                if has_note(self.log, node_hex(contact.node), DROPPED)
                and not has_note(self.log, node_hex(contact.node), DISMISSED)
            ]

    def is_empty(self) -> bool:
        """Return whether the cluster has no buckets."""
        return not self.log.one("SELECT 1 FROM buckets LIMIT 1")

    def absent(self) -> list[Contact]:
        """Return the other members that are unresponsive, or cannot take part in the log."""
        silent = self.silent()
        return [c for c in self.others() if c in silent or abstains(self.known[c.node])]

    def nodes_with_amnesia(self) -> set[int]:
        """Return the nodes that may have forgotten entries, and so do not count in a majority."""
        peers = {node for node, peer in self.known.copy().items() if peer.has_amnesia}
        if self.log.has_amnesia:
            return peers | {self.own.node}
        return peers

    def majority(self) -> int:
        """Return how many voters share this node's log, or 0 if they are not a majority."""
        agreeing = {self.own.node}
        for node in ids(self.other_voters()):
            if self.known[node].responded and self.known[node].has_same_log:
                agreeing.add(node)
        available = self.log.voters - ids(self.absent()) - self.nodes_with_amnesia()
        count = len(agreeing & available)
        return count if 2 * count > len(self.log.voters) else 0

    def silence_seconds(self, contact: Contact) -> float:
        """Return for how long this process has not heard from a node."""
        heard = self.known[contact.node].heard
        was_never_heard = heard == math.inf
        return self.clock() - (self.started if was_never_heard else heard)

    def is_running(self, contact: Contact) -> bool:
        """Return whether a node, which need not be a member, has just sent a message."""
        return 0 <= self.clock() - self.known[contact.node].heard < SKIP_SECONDS

    def is_replaced(self, contact: Contact) -> bool:
        """Return whether a new node now has a contact's address, as after a lost disk.

        Another member at that address says nothing about disks: DHCP may have swapped addresses."""
        for other in self.contacts():  # the most recently heard node comes first
            if other.address == contact.address:
                return other.node != contact.node and other.node not in self.log.member_ids
        return False

    def differing(self) -> list[Contact]:
        """Return the members whose metadata differs although they applied the same entries."""
        return [c for c in self.others() if self.known[c.node].has_same_metadata is False]

    def hello_at(self, address: str) -> Hello | None:
        """Send a hello to whichever node is at an address. Return its response, if there is any."""
        return self.hello([Contact(0, address)]).get(0)


def phase_of(cluster: PhasedCluster) -> Phase:
    """Derive a node's phase. It is not stored, so it cannot disagree with the facts."""
    joining = cluster.joining
    if joining.stop_reason:
        return Phase.STOPPED
    if joining.merged_versions is not None:
        return Phase.MERGING
    if cluster.log.damage:
        return Phase.CORRUPTED
    if not cluster.has_verified_metadata():
        return Phase.CHECKING
    if joining.rejoining:
        return Phase.REJOINING
    # `successors` are the nodes of a quorum that has continued with a different log.
    if cluster.successors or cluster.own.node not in cluster.log.member_ids:
        return Phase.JOINING
    return Phase.UPGRADING if cluster.upgrade.obstacle() else Phase.SERVING
