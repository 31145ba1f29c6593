"""Watches the other members, and removes members that stay offline."""

import argparse
import contextlib
from collections.abc import Collection
from pathlib import Path

from zs3 import LOG
from zs3_dist import PROBE_SECONDS, REPORT_SECONDS, SKIP_SECONDS, Contact, ids, node_hex

from ..database.replaceable_log import entry_after
from ..database.set_aside import CHECK_HARDWARE, unreadable_databases, write_reason
from ..managed.job import Job
from ..managed.store import ManagedStore
from ..node.contacts import FEW_NODES
from ..node.members import DROPPED, has_note, may_become_voter, note_id, tick_and_update_voters

GOSSIP_WIDTH = 3  # members that get a hello in each gossip interval


class Membership(Job):
    """Background jobs that watch the other members, and maintain the member list."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.state = store.cluster.joining
        self.state.zone = args.zone
        self.first_missed: dict[int, float] = {}  # when each member was first found unresponsive
        with contextlib.suppress(OSError):  # it is missing until `note_filled` writes it
            self.state.filled_as = self.filled_file.read_text(encoding="latin-1")
        store.jobs += [  # each job, and its interval in seconds
            (self.tick, 0.3),
            (self.note_filled, PROBE_SECONDS),
            (self.gossip_and_remove, self.gossip_seconds),
            (self.probe, min(PROBE_SECONDS, self.gossip_seconds)),
        ]

    def tick(self) -> None:
        """Announce this node's zone, fetch missing entries, and begin or stop voting.

        Also check whether garbage collection still has to wait for an unreadable database."""
        self.announce_zone()
        self.cluster.run(tick_and_update_voters(self.cluster))
        if self.cluster.audit.has_unreadable:
            self.resume_collection_if_safe()

    def announce_zone(self) -> None:
        """Put this node's --zone into the log."""
        cluster = self.cluster
        zones = self.log.zones
        if zones.get(cluster.own.node, "") == self.state.zone:
            return
        cluster.submit("zone", node=node_hex(cluster.own.node), zone=self.state.zone)

    def note_filled(self) -> None:
        """Record permanently that this disk has received its blocks, as soon as that is true.

        From then on, neither a restart nor another node's fault makes an orchestrator wait for this
        node. Otherwise, one new disk would take all nodes out of service."""
        cluster = self.cluster
        overview = cluster.overview
        membership = overview.membership()
        if self.state.filled_as == membership:
            return
        overview.watched_at = cluster.clock()  # for fresh reports of the other members
        if not (overview.seat_problem() if cluster.is_empty() else overview.fill_problem()):
            cluster.blocks.flush()
            self.state.filled_as = membership
            self.filled_file.write_text(membership)

    def resume_collection_if_safe(self) -> None:
        """Resume garbage collection once the cluster has all changes of an unreadable database.

        After setting that database aside, this node joined with a new ID. If a majority has removed
        the old ID, that majority has every committed change. A removal with --forget does not
        count, because it needs no majority."""
        log = self.log
        reason = f"Its metadata was unreadable, so it has joined as a new node. {CHECK_HARDWARE}"
        # Each marker file suspends garbage collection, and begins with the old ID in 40 hex digits.
        for marker in unreadable_databases(Path(log.path).parent):
            old_id = marker.read_bytes()[:40].decode("latin-1")
            if old_id not in log.former:
                continue
            _, position_before_removal = log.former[old_id]
            removal_json = entry_after(log, position_before_removal)
            # A majority has removed the old ID if this node's "join" replaced it, or if it was
            # DROPPED for not responding. Unlike --forget, a "join" does not name the old ID.
            new_id = node_hex(self.cluster.own.node)
            was_removed_by_join = new_id in removal_json and old_id not in removal_json
            if was_removed_by_join or has_note(log, old_id, DROPPED):
                write_reason(marker.parent, reason)
                marker.unlink()

    def gossip_and_remove(self) -> None:
        """Exchange states with random members, and remove members that stay unresponsive.

        A member is removed once a majority of the voters has not heard from it for
        --tombstone-grace. A new member that cannot vote yet is removed after SKIP_SECONDS."""
        cluster = self.cluster
        cluster.requests.to_meet.update(self.args.bootstrap)  # another cluster may be there now
        others = cluster.others()
        cluster.peers.close_idle_except({cluster.locate(contact).address for contact in others})
        newcomers = {node for node in ids(cluster.silent()) if may_become_voter(self.log, node)}
        overdue = self._silent_for_too_long(newcomers)
        # Before a removal, ask every member whether it misses the node too.
        count = len(others) if overdue else min(GOSSIP_WIDTH, len(others))
        answers = cluster.hello(cluster.pick.sample(others, count))
        for node in overdue:
            name = node_hex(node)
            witnesses = {other for other, answer in answers.items() if name in answer["silent"]}
            if self.log.is_quorum({cluster.own.node, *witnesses}):
                if node in newcomers:
                    cluster.remove([name])
                else:  # the same command, with a note that makes the status list the node
                    cluster.submit("leave", id=note_id(name, DROPPED), nodes=[name])
                    LOG.warning("node %s was dropped: it was offline for --tombstone-grace", name)

    def _silent_for_too_long(self, newcomers: Collection[int]) -> list[int]:
        """Return the members that have been unresponsive for long enough to remove them.

        `newcomers` are members that are waiting to become voters. They get only SKIP_SECONDS."""
        now = self.cluster.clock()
        overdue = []
        for contact in self.cluster.silent():
            patience = SKIP_SECONDS if contact.node in newcomers else self.args.tombstone_grace
            # For a member that was never heard, `silence_seconds` counts from our own start. That
            # member may have joined only a moment ago, so count at most from when we missed it.
            missed_at = self.first_missed.setdefault(contact.node, now)
            silent_seconds = min(self.cluster.silence_seconds(contact), now - missed_at)
            if silent_seconds > patience:
                overdue.append(contact.node)
        for former_member in self.first_missed.keys() - self.log.member_ids:
            del self.first_missed[former_member]
        return overdue

    def probe(self) -> None:
        """Contact members that are unresponsive or may have restarted, and former addresses.

        That way, a node that has lost its disk is found before it creates a cluster of its own."""
        cluster = self.cluster
        log = self.log
        cluster.exchange_news()
        silent = self.cluster.silent()
        # A member that has closed its connection may have restarted.
        possibly_restarted = [
            contact
            for contact in cluster.others()
            if contact in silent or cluster.peers.has_closed(contact.address)
        ]
        cluster.hello(possibly_restarted)
        cluster.hello(cluster.overview.voters_that_miss_this_node())  # its readiness needs them
        cluster.hello(self.members_to_refresh())
        cluster.update_dropped()  # updates the list of nodes that were removed for being offline
        # A node that has lost its disk has a new ID, so it can only be reached by its address.
        addresses = {contact.address for contact in silent}
        # A term ends with the ID of its leader.
        leads_term = log.term.endswith(node_hex(cluster.own.node))
        if leads_term:  # it is enough if one node looks for the former members
            addresses |= {address for address, _ in log.former.values()}
        for address in sorted(addresses - {cluster.own.address}):
            cluster.hello_at(address)

    def members_to_refresh(self) -> list[Contact]:
        """Return a few members to ask for a fresh status ahead of the next gossip round.

        Unhealthy members qualify. While an operator or a health check is watching this node's
        status, all members qualify. The members that were asked longest ago come first."""
        cluster = self.cluster
        is_watched = cluster.clock() - cluster.overview.watched_at < self.gossip_seconds
        outdated = []
        for contact in sorted(cluster.others(), key=lambda c: cluster.known[c.node].asked):
            peer = cluster.known[contact.node]
            # "silent" lists the members that do not respond to the peer.
            is_healthy = peer.is_in_step and peer.hello["complete"] and not peer.hello["silent"]
            # After a pause, `Overview.removal_problem` waits for a newer response.
            is_old = peer.asked < max(cluster.clock() - REPORT_SECONDS, cluster.disk.stalled)
            if (is_watched or not is_healthy) and is_old:
                outdated.append(contact)
        return outdated[:FEW_NODES]
