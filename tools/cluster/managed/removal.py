"""Removes a node for `zs3 nodes remove`, which may ask any member.

    PUT /_zs3/removal?node=NAME       take the next step of the removal
    GET /_zs3/removal?node=NAME       report its progress
    DELETE /_zs3/removal?node=NAME    cancel a handover

A running node is told to hand over its blocks, and then removes itself: see `Departure`. A silent
node is removed with an ordinary quorum, once the others have shown a copy of every block. Only
--forget overrides the quorum. The member that is asked stores nothing, so it may restart."""

import itertools
import re
from typing import Literal, NotRequired, TypedDict

import zs3
import zs3_dist
from zs3 import S3Error
from zs3_dist import HASH, SKIP_SECONDS, Contact, Room, ids, node_hex, on_disk

from ...server.formatting import object_name
from ..database.set_aside import may_be_only_copy
from ..node.contacts import addresses_of, members_of
from ..node.members import DISMISSED, LEFT, has_note, note_id
from ..status.overview import RECOVERY_GUIDE
from .cluster import ManagedCluster

HANDOVER_PROTOCOL = 3  # the first in which nodes know the message "hand_over"
SAFE_MEMBERS = 3  # fewer nodes do not survive a failure
SEARCH_SECONDS = 2.0  # how long one request looks for the copies of blocks
SHORT_ID = re.compile("[0-9a-f]{8,40}")  # the status prints eight digits

type State = Literal[
    "member",  # it is not leaving
    "checking",  # it is silent, and the client must repeat its PUT, with `after`
    "leaving",  # it is handing over its blocks, or is offline and may be doing so
    "left",  # it has handed over its blocks, and is no longer a member
    "removed",  # it is no longer a member, but has handed nothing over
]


class Progress(TypedDict):
    """The response to each request."""

    id: str
    address: str
    state: State
    members: int
    after: NotRequired[str]  # the last block of which a copy has been found
    blocks: NotRequired[int]  # how many it still has
    bytes: NotRequired[int]
    waiting: NotRequired[str]  # what holds up its handover


def refusal(reason: str) -> S3Error:
    """Return the error for a removal that has not begun."""
    return S3Error("InvalidRequest", reason)


def find_node(cluster: ManagedCluster, name: str) -> Contact:
    """Return the member, or else the former member, with an address or a beginning of an ID."""
    name = name.lower()

    def has_name(contact: Contact) -> bool:
        is_id = SHORT_ID.fullmatch(name) and node_hex(contact.node).startswith(name)
        return bool(is_id) or contact.address.lower() == name

    members = [cluster.locate(contact) for contact in cluster.log.members]
    found = list(filter(has_name, members))
    if len(found) > 1:
        full_ids = ", ".join(map(node_hex, sorted(ids(found))))
        raise S3Error("InvalidArgument", f"Several nodes match. Name one by its ID: {full_ids}.")
    # The latest removal comes first.
    former = [Contact(int(node, 16), address) for node, (address, _) in cluster.log.former.items()]
    for contact in [*found, *filter(has_name, former)]:
        return contact
    raise S3Error(
        "InvalidArgument", "No node has that address or ID. Use a value that `zs3 nodes` prints."
    )


def answer_removal(cluster: ManagedCluster, request: zs3.Request) -> Progress:
    """Handle an admin's request for /_zs3/removal. Raises an S3Error that explains itself."""
    after = request.query.get("after", "")
    if after and not HASH.fullmatch(after):
        raise S3Error("InvalidArgument", "The parameter after must be the hash of a block.")
    if request.method not in ("GET", "HEAD", "PUT", "DELETE"):
        raise S3Error("MethodNotAllowed")
    is_change = request.method in ("PUT", "DELETE")
    if not cluster.may_serve() and (is_change or not cluster.has_left()):
        reason = cluster.overview.unready_reason()
        raise S3Error("SlowDown", f"{reason} Wait, or run the command on another node.")
    cluster.hello(cluster.others())
    removal = Removal(cluster, find_node(cluster, request.query.get("node", "")))
    if request.method == "PUT":
        return removal.advance(after, request.query.get("confirmed") == "true")
    return removal.cancel() if request.method == "DELETE" else removal.progress()


class Removal:
    """The removal of one node, as this node sees it just after a hello to all members."""

    def __init__(self, cluster: ManagedCluster, target: Contact) -> None:
        self.cluster = cluster
        self.log = cluster.log
        self.target = target
        self.name = node_hex(target.node)
        self.is_self = target.node == cluster.own.node
        self.peer = cluster.known[target.node]

    def advance(self, after: str, is_confirmed: bool) -> Progress:
        """Begin or continue the removal, unless that could cost data or the quorum."""
        if problem := self.cluster.overview.quorum_problem(suggests_forget=True):
            raise refusal(
                f"The cluster has no quorum, so no node can be removed. {problem} Before you use"
                f" --forget, read {RECOVERY_GUIDE}."
            )
        self.cluster.refresh()
        if self.target.node not in self.log.member_ids:
            self._dismiss()
        elif not self._responds():
            return self._remove_silent(after)
        else:
            if not self._is_leaving():
                self._check_handover(is_confirmed)
            self._order_handover(is_wanted=True)
        return self.progress()

    def cancel(self) -> Progress:
        """Have a leaving node stay."""
        if self.target.node not in self.log.member_ids:
            raise refusal(f"Node {self.target.address} is no longer a member.")
        if self._is_leaving() or not self._responds():
            self._order_handover(is_wanted=False)
        if self._is_leaving():
            raise refusal(
                f"Node {self.target.address} has its own ID in --forget. Restart it without that"
                " option."
            )
        return self.progress()

    def progress(self) -> Progress:
        """Say how far the removal has come."""
        self.cluster.requests.is_followed |= self.is_self
        if self.target.node not in self.log.member_ids:
            if self.is_self and self.cluster.is_leaving():  # the others may still need this node
                return self._describe("leaving")
            return self._describe("left" if has_note(self.log, self.name, LEFT) else "removed")
        if not self._responds():
            waiting = (
                f"Node {self.target.address} is offline. Start it. If you have lost it, interrupt"
                " this command, and run it again."
            )
            return {**self._describe("leaving"), "waiting": waiting}
        if not self._is_leaving():
            return self._describe("member")
        report = self._report()
        queues = "It is sending its queued events and changes for the mirror. See its log."
        return {
            **self._describe("leaving"),
            "blocks": report.get("blocks") or 0,
            "bytes": report.get("bytes") or 0,
            "waiting": self._obstacle() or (queues if report.get("unsent_queues") else ""),
        }

    def _describe(self, state: State) -> Progress:
        address = self.target.address
        return {
            "id": self.name,
            "address": address,
            "state": state,
            "members": len(self.log.members),
        }

    def _responds(self) -> bool:
        return self.is_self or self.peer.responded

    def _is_leaving(self) -> bool:
        if self.is_self:
            return self.cluster.is_leaving()
        # It applies its own removal before this node does.
        has_left = self.peer.responded and self.name not in members_of(self.peer.hello)
        return self.peer.leaves or (has_left and not self.peer.hello.get("withdrawn"))

    def _report(self) -> zs3_dist.Report:
        return self.cluster.overview.report() if self.is_self else self.peer.report

    def _dismiss(self) -> None:
        """Take a node off the status, if the cluster has already dropped it for its silence."""
        self.cluster.update_dropped()
        if self.target.node in ids(self.cluster.joining.dropped):
            self.cluster.submit("none", id=note_id(self.name, DISMISSED))
            self.cluster.update_dropped()

    # --- A running node ---

    def _check_handover(self, is_confirmed: bool) -> None:
        """Raise unless the other nodes are able to take over from the node."""
        cluster = self.cluster
        address = self.target.address
        if not cluster.others():
            raise refusal("The only node of a cluster cannot be removed. Add another node first.")
        if self.target in cluster.absent():
            raise refusal(
                f"Node {address} is running, but cannot hand over its blocks now."
                f" {self.peer.hello['waiting']} Wait, or stop that node, and try again."
            )
        if leaving := [c for c in self.log.members if cluster.storage.leaves(c.node)]:
            raise refusal(f"Node {addresses_of(leaving)} is leaving. Wait until it has left.")
        if obstacle := self._obstacle():
            raise refusal(f"Node {address} cannot hand over its blocks now. {obstacle}")
        if len(self.log.members) <= SAFE_MEMBERS and not is_confirmed:
            raise refusal(
                f"Node {address} is running. Without it, the cluster has fewer than {SAFE_MEMBERS}"
                " nodes, and cannot survive a failure. Add a node first, or confirm with --yes."
            )

    def _obstacle(self) -> str:
        """Return what would keep `Departure` waiting for an operator, or ""."""
        cluster = self.cluster
        if absent := [contact for contact in cluster.absent() if contact.node != self.target.node]:
            return f"That needs all nodes, so start, repair or remove {addresses_of(absent)}."
        for one, other in cluster.broken_links():
            return f"Node {one.address} cannot reach {other.address}. Check their network."
        reports = {contact.node: cluster.known[contact.node].report for contact in cluster.others()}
        reports[cluster.own.node] = cluster.overview.report()
        if any(report.get("lost_blocks") for report in reports.values()):
            return "The cluster has lost objects. List them with `zs3 verify`, and delete them."
        if any(map(may_be_only_copy, self._report().get("saved") or ())):
            return "It has saved files that no other node has. See `zs3 status`."
        staying = cluster.storage.staying() - {self.target.node}
        with_room = {node for node in staying if cluster.storage.room(node) != Room.NONE}
        needs_copies = len(staying) >= self.log.replicas  # otherwise, each node has every block
        if needs_copies and not cluster.storage.is_safe(with_room, staying):
            return "Too few other nodes have free space. Free space, or add a node."
        return ""

    def _order_handover(self, is_wanted: bool) -> None:
        """Have the node store whether it is to leave."""
        address = self.target.address
        if self._responds() and not self.is_self and (self.peer.protocol or 0) < HANDOVER_PROTOCOL:
            raise refusal(
                f"Node {address} runs zs3 {self.peer.report.get('version')}, which hands over its"
                f" blocks only while it has the option --forget={self.name}. Restart it"
                f" {'with' if is_wanted else 'without'} that option, or upgrade it first."
            )
        if not self.cluster.call("hand_over", {"is_wanted": is_wanted}, self.target):
            raise S3Error("SlowDown", f"Node {address} has not confirmed the request. Try again.")
        if not self.is_self:
            self.cluster.hello([self.target])

    # --- A silent node ---

    def _remove_silent(self, after: str) -> Progress:
        """Remove the node if it stays silent, and if no block after `after` is only there."""
        cluster = self.cluster
        address = self.target.address
        if self.peer.refuses or cluster.overview.obstacle(self.target):
            raise refusal(
                f"Node {address} is running, but this node cannot talk to it: see `zs3 status`."
                " Fix that, or stop that node, and run this command again."
            )
        if cluster.silence_seconds(self.target) <= SKIP_SECONDS:  # it may be restarting
            return {**self._describe("checking"), "after": ""}
        if witnesses := cluster.overview.members_that_reach(self.target):
            raise refusal(
                f"Node {address} responds to {addresses_of(witnesses)}, but not to this node."
                " Repair the network, or stop that node, and run this command again."
            )
        if searched := self._find_copies(after):
            return {**self._describe("checking"), "after": searched}
        cluster.remove([self.name])
        return self.progress()

    def _find_copies(self, after: str) -> str:
        """Raise unless a responding node has each block in use, beginning after a hash.

        Returns the last hash if the time is up, and "" at the end. The counts in the status are no
        evidence, because the nodes may not have finished counting."""
        cluster = self.cluster
        deadline = cluster.clock() + SEARCH_SECONDS
        online = [cluster.own, *cluster.responsive()]
        for batch in itertools.batched(self.log.used_blocks(after), zs3_dist.BATCH):
            answers = cluster.call_all("have", {"hashes": batch, "touch": False}, online)
            if len(answers) < len(online):
                raise S3Error("SlowDown", "A node has stopped responding. Try again.")
            missing = set(batch).difference(*(on_disk(batch, each) for each in answers.values()))
            for block in sorted(missing):
                for bucket, key, _ in self.log.users(block, 1):  # unless it has just been deleted
                    raise refusal(
                        f"Node {self.target.address} may have the only copy of some objects, such"
                        f" as {object_name(bucket, key)}. Start the nodes that are offline. To give"
                        f" those objects up, restart a remaining node with --forget={self.name},"
                        " and list them with `zs3 verify`."
                    )
            if cluster.clock() > deadline:
                return batch[-1]
        return ""
