"""Whether the cluster would survive the loss of a zone."""

from collections.abc import Iterator, Sequence

from zs3_dist import LEAST_COPIES, Contact, Message, Room, count_zones, ids

from ..node.members import SAFE_ZONES
from ..node.phased_cluster import PhasedCluster


class ZoneStatus:
    """Says whether the cluster would survive the loss of a zone."""

    def __init__(self, cluster: PhasedCluster) -> None:
        self.cluster = cluster
        self.log = cluster.log

    def _configured_zone(self, node: int) -> str:
        """Return a member's --zone, or its zone in the log if it has not reported."""
        if node == self.cluster.own.node:
            return self.cluster.joining.zone
        return self.cluster.known[node].report.get("zone", self.log.zones.get(node, ""))

    def are_used(self) -> bool:
        """Return whether any member has a zone."""
        return bool(self.log.zones) or any(map(self._configured_zone, self.log.member_ids))

    def are_known_to(self, contact: Contact) -> bool:
        """Return whether a member's report is based on the zones that this node knows."""
        their_epoch = self.cluster.known[contact.node].hello.get("epoch")
        # The epoch is the version of the member list, and every change of a zone increments it.
        has_no_zones = "zones" not in self.log.record
        return has_no_zones or their_epoch in (None, self.log.epoch)

    def describe(self, problems: Sequence[str], is_replicated: bool) -> Message:
        """Say whether the cluster would survive the loss of any one zone."""
        reasons = list(problems)
        if not is_replicated and not reasons:
            reasons.append(
                "A node is unreachable, or has not yet made or checked all of its copies."
            )
        names = sorted(set(self.log.zones.values()))
        return {"names": names, "survives_loss": not reasons, "reasons": reasons}

    def problems(self) -> Iterator[str]:
        """Yield the reasons why the loss of a zone would stop the cluster, or lose objects."""
        configured = {contact: self._configured_zone(contact.node) for contact in self.log.members}
        if missing := [contact.address for contact, zone in configured.items() if not zone]:
            yield f"These nodes have no zone: {', '.join(missing)}. Restart them with --zone."
        elif any(zone != self.log.zones.get(contact.node) for contact, zone in configured.items()):
            yield "A new --zone is not in effect yet. That needs a quorum."
        elif len(set(self.log.zones.values())) < SAFE_ZONES:
            yield (
                "The cluster has fewer than three zones, so the loss of a zone can end its quorum."
                " Add a node in another zone."
            )
        else:
            yield from self._quorum_problems()
            yield from self._space_problems()
        if self.log.replicas == 1:
            yield "This cluster was created with --replicas=1, so each block is in only one zone."

    def _quorum_problems(self) -> Iterator[str]:
        """Say whether the quorum would end without the zone that has the most available voters."""
        log = self.log
        available = log.voters - ids(self.cluster.absent()) - self.cluster.nodes_with_amnesia()
        for zone, count in count_zones(available, log.zones).most_common(1):
            left = len(available) - count
            if 2 * left <= len(log.voters):
                yield (
                    f"Without zone {zone}, only {left} of {len(log.voters)} voting nodes would"
                    " be available, which is no quorum. Keep all nodes online."
                )

    def _space_problems(self) -> Iterator[str]:
        """Yield a warning if too few nodes have space for uploads, now or after losing a zone."""
        log = self.log
        rooms = self.cluster.storage.rooms()
        with_room = {node for node, room in rooms.items() if room != Room.NONE}
        if not with_room:
            yield "No node has free space for uploads."
        # The worst zone to lose is the zone with the most nodes that have space.
        for zone, nodes_in_zone in count_zones(with_room, log.zones).most_common(1):
            required_copies = min(LEAST_COPIES, log.replicas)
            if len(with_room) - nodes_in_zone < required_copies:
                yield (
                    f"Without zone {zone}, too few nodes would have free space for uploads."
                    " In another zone, free space or add a node."
                )
