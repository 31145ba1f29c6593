"""Replaces a running node's corrupted metadata, or tells the operator what is lost."""

import argparse
import collections
import contextlib
import math
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from zs3 import LOG, S3Error
from zs3_dist import (
    DISK_ERRORS,
    OPERATION_SECONDS,
    PROBE_SECONDS,
    REPORT_SECONDS,
    RESERVED_BYTES,
    Contact,
    Corrupted,
    Hello,
    Log,
    Message,
    SharedFile,
    applied_index,
    ids,
    message,
    needs_space,
    node_hex,
    remove_database,
)

from ..database.download import Download, require
from ..database.replaceable_log import ReplaceableLog, apply_all
from ..database.set_aside import CHECK_HARDWARE
from ..managed.job import Job
from ..managed.store import ManagedStore
from ..node.adopting import OUTVOTED, PARTLY_REPAIRED, REPAIRED, Occasion, adopt, save_aside
from ..node.contacts import FEW_NODES, addresses_of, metadata_state_of, sender_of
from ..node.phased_cluster import PhasedCluster
from .intact_rows import end_of_results, lacks_rows, rows_after
from .salvage import Salvage


@message("remains", {})
def on_remains(cluster: PhasedCluster, _: Contact, _fields: Message) -> Message:
    """Offer a peer the intact rows of this node's database, which may be corrupted.

    Returns the block hashes of a file with those rows, or no hashes until the file is current."""
    return cluster.remains.offer(lambda place: place == cluster.log.applied)


@dataclass
class Attempt:
    """What one attempt of `Recovery` has found so far."""

    newer_rows: list[tuple[str, int, int]]  # see `rows_after`
    highest_index: int  # how far this node's log is known to have gone
    donors: list[ReplaceableLog] = field(default_factory=list)
    # The donors that lack rows, so that replaying an entry on them may have the wrong effect.
    doubtful: list[ReplaceableLog] = field(default_factory=list)
    # A healthy donor with another fingerprint than this node expects, and its description.
    fallback: tuple[ReplaceableLog, str] | None = None
    is_waiting: bool = False  # whether a node that responds has not sent its database yet

    def is_recent(self, other: Log) -> bool:
        """Return whether a database is at least as new as this node's log is known to have been."""
        has_all_entries = other.applied.position >= self.highest_index
        # `newer_rows` were created after the entry at which this node's log now ends.
        return has_all_entries and not lacks_rows(other, self.newer_rows)


class Recovery(Job):
    """A background job that repairs corrupted metadata without going back in the log.

    The node knows where its log ends, and the fingerprint of its metadata at that place. It accepts
    only a verified database that reaches that place, so it forgets nothing, and keeps its vote:

    1. Another node's database, extended with this node's entries if that node is behind.
    2. A replay of the whole log.
    3. This node's intact rows, completed from other nodes, if the result has the right fingerprint.
       Other corrupted nodes contribute their intact rows too.

    If none of these exists, the node stays withdrawn until the operator accepts the loss.
    A *donor* is a private copy of another node's database, or of its intact rows."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.state = store.cluster.recovery
        # Other nodes can fetch this node's intact rows for their own repairs.
        self.cluster.remains = SharedFile(
            self.cluster, "remains", lambda path: Salvage(path, self.log).close()
        )
        self.consent = self.index / "accept-loss"  # the operator creates this file
        self._outvoted_by: set[int] = set()  # a majority whose metadata differs from this node's
        self._downloads: dict[str, Download] = {}  # by name
        # What `_attempt` saw when it last found no way to repair. It waits for that to change.
        self._failed_circumstances: object = None
        self._rest_until = -math.inf  # before this time, no attempt begins
        self._has_saved_detached = False  # see `_save_detached_database`
        self._repairs = collections.deque[float](maxlen=3)  # when the last repairs ended
        for path in self.index.iterdir():  # remove what an interrupted repair or snapshot has left
            if re.fullmatch(r"repair-.*|records\.db\.(copy|remains|reading)(-.*)?", path.name):
                path.unlink()
        store.jobs.append((self.recover, PROBE_SECONDS / 2))

    def recover(self) -> None:
        """Watch for corrupted metadata, and try to repair it."""
        now = self.cluster.clock()
        # `_repairs` has the end times of only the last `maxlen` repairs.
        repairs_in_last_minute = sum(now - ended < 60 for ended in self._repairs)
        keeps_recurring = repairs_in_last_minute == self._repairs.maxlen
        if not self.log.damage:
            self._compare_with_majority()  # sets `log.damage` if a majority has other metadata
            # `consent` is the file with which the operator accepts a loss of metadata. A leftover
            # file would accept the next loss without asking.
            if self.consent.exists():
                self.consent.unlink()
        elif self.log.is_detached():  # the open database files were deleted or replaced
            self._save_detached_database()
        elif keeps_recurring:
            self.state.advice = f"That keeps happening. {CHECK_HARDWARE}"
        elif now >= self._rest_until:
            self._attempt(now)

    def _attempt(self, began: float) -> None:
        """Try a repair, unless nothing has changed since the last attempt.

        Afterward, the job rests for as long as the attempt took, up to OPERATION_SECONDS."""
        cluster = self.cluster
        answers = self._ask_others()
        # A retry can help if a peer has restarted, applied entries, withdrawn or recovered, or if
        # the operator has accepted the loss.
        states = [(each["process"], each["done"], each.get("withdrawn")) for each in answers]
        circumstances = states, self.consent.exists()
        if circumstances == self._failed_circumstances:
            return
        try:
            if self._has_room() and not self._repair(answers):
                self._failed_circumstances = circumstances
            self._discard_downloads()
        except DISK_ERRORS as error:
            self.state.advice = (
                f"The repair has failed: {error} Check the disk, and restart the node."
            )
            self._discard_downloads()
            raise
        finally:
            self._rest_until = cluster.clock() + min(cluster.clock() - began, OPERATION_SECONDS)

    def _save_detached_database(self) -> None:
        """Save a copy of the open database, whose files have been removed or replaced.

        Without the copy, the content would disappear when this process ends."""
        if self._has_saved_detached or self.cluster.clock() < self._rest_until:
            return
        self._rest_until = self.cluster.clock() + REPORT_SECONDS
        self.state.advice = (
            "Keep the node running until it has saved a copy. For that, it"
            f" {needs_space(2 * self.log.file_bytes())}."
        )
        reason = "Its database was removed while it ran. Keep this copy until you miss nothing."
        save_aside(self.cluster, reason)
        self._has_saved_detached = True
        self.state.advice = "Stop the node, put the files back if you need them, and start it."

    def _compare_with_majority(self) -> None:
        """Mark this node's metadata as corrupted if most members agree on different metadata."""
        # A peer's `difference` is the XOR of its fingerprint and this node's, so peers with the
        # same difference agree with each other.
        nodes_by_difference = collections.defaultdict[int, set[int]](set)
        for contact in self.cluster.differing():
            peer = self.cluster.known[contact.node]
            # In both of these states, the peer has checked its database and found it intact.
            if peer.difference and peer.report.get("metadata") in ("ok", "diverged"):
                nodes_by_difference[peer.difference].add(contact.node)
        for nodes in nodes_by_difference.values():
            if 2 * len(nodes) > len(self.log.members):
                self._outvoted_by = nodes
                self.log.corrupted("it differs from the metadata of the other members")

    def _ask_others(self) -> list[Hello]:
        """Return the hello responses of a few other nodes of this cluster, longest log first."""
        cluster = self.cluster
        answers = list(cluster.hello(cluster.others()).values())
        reached = {cluster.own.address, *(sender_of(answer).address for answer in answers)}
        extra_addresses = {*cluster.requests.to_meet, *cluster.joining.rejoining} - reached
        for address in sorted(extra_addresses):
            answers += cluster.hello([Contact(0, address)]).values()  # 0 stands for an unknown ID
        by_node = {  # a node may have answered at several addresses
            sender_of(answer).node: answer
            for answer in sorted(answers, key=sender_of)
            if answer["cluster"] and answer["cluster"] == self.log.cluster
        }
        by_node.pop(cluster.own.node, None)
        return sorted(by_node.values(), key=applied_index, reverse=True)[:FEW_NODES]

    def _has_room(self) -> bool:
        """Return whether the disk has room for a repair. If not, tell the operator."""
        size = 3 * self.log.file_bytes()  # for a donor, the new database, and the saved old one
        if has_room := self.cluster.blocks.ask_for_room(size):
            self.state.advice = ""
        else:
            needed = math.ceil((size + RESERVED_BYTES) / (1 << 20))
            self.state.advice = f"To repair it, the node needs {needed} MiB of free space."
        return has_room

    def _repair(self, answers: Sequence[Hello]) -> bool:
        """Repair the metadata from another node's database, or else from the parts that are intact.

        `answers` are the other nodes' hello responses. Returns whether the metadata was repaired.
        Raises SlowDown if it is too early to tell."""
        # The log may have lost its last entries. The rows, the anchor file and the results of
        # commands show how far the log once went, and so how recent a replacement must be.
        attempt = Attempt(
            newer_rows=rows_after(self.log),
            highest_index=max(self.log.anchored_index, end_of_results(self.log)),
        )
        healthy_first = sorted(answers, key=lambda answer: bool(answer.get("withdrawn")))
        for answer in healthy_first:
            # If a majority has other metadata than this node, copy only from that majority.
            is_trusted = not self._outvoted_by or sender_of(answer).node in self._outvoted_by
            if is_trusted and self._repair_from_node(answer, attempt):
                return True
        if self._outvoted_by:  # this node's own rows are wrong, so they must not be reused
            require(not attempt.is_waiting)  # try again if a node has yet to send its database
            self.state.advice = "Start the other nodes, or restart this node."
            return False
        return self._repair_from_parts(answers, attempt)

    def _repair_from_node(self, answer: Hello, attempt: Attempt) -> bool:
        """Try to replace this node's database with a peer's. Return whether it was replaced.

        `answer` is the peer's response to a hello. A copy that is not good enough stays in
        `attempt`, for `_repair_from_parts`. A "withdrawn" peer may be corrupted itself."""
        address = sender_of(answer).address
        try:
            donor = self._fetch(answer)
        except S3Error:
            self.state.advice = f"Waiting for metadata from {address}."
            attempt.is_waiting = True
            return False
        attempt.donors.append(donor)
        if answer.get("withdrawn"):  # it has sent only its intact rows
            if donor.applied != self.log.applied:
                attempt.doubtful.append(donor)  # replaying entries on incomplete rows may go wrong
            return False
        is_up_to_date = self._extend(donor) and attempt.is_recent(donor)
        if not is_up_to_date:
            return False
        # At the end of this node's log, the donor's fingerprint must match or be unknown (None).
        # But if a majority agrees on other metadata, this node's fingerprint is ignored.
        fingerprint = donor.fingerprints.get(self.log.applied)
        if self._outvoted_by or fingerprint in (None, self.log.summary.fingerprint):
            return self._replace(donor, f"a copy from {address}")
        attempt.fallback = attempt.fallback or (donor, f"a copy from {address}")
        return False

    def _repair_from_parts(self, answers: Sequence[Hello], attempt: Attempt) -> bool:
        """Repair the metadata although no donor can replace it. Return whether it was replaced.

        Four ways are tried, from best to worst."""
        end = self.log.applied
        with self._salvage() as rebuilt:
            # Way 1: complete this node's intact rows from the donors and the log. This also replays
            # the log on the donors that are behind.
            complete = self._complete_from_donors(rebuilt, attempt.donors, attempt.doubtful)
            if complete and attempt.is_recent(complete):
                occasion = REPAIRED if complete.summary == self.log.summary else PARTLY_REPAIRED
                return self._replace(complete, "its intact parts", occasion)
            # If a node may still send its database, raise and retry later: ways 2 to 4 are worse.
            require(not attempt.is_waiting)
            # Way 2: take the missing rows from a donor that may be out of date.
            has_lost_last_entries = attempt.highest_index > end.position
            if not has_lost_last_entries and self._repair_from_older(attempt.donors):
                return True
            # Way 3: adopt a healthy donor despite its unexpected fingerprint. Either this node's
            # fingerprint is wrong, or the donor has accepted a loss.
            if attempt.fallback:
                return self._replace(*attempt.fallback, PARTLY_REPAIRED)
            # Way 4: continue with the rows that are left, if the operator accepts the loss.
            behind = [donor for donor in attempt.donors if donor.applied.position < end.position]
            # A doubtful donor lacks rows, so it counts as behind even after the replay in way 1.
            behind += [donor for donor in attempt.doubtful if donor.applied == end]
            # A row that is newer than the log's last entry also shows that entries were lost.
            is_stale = has_lost_last_entries or bool(attempt.newer_rows)
            return self._accept_or_explain_loss(rebuilt, behind, answers, is_stale=is_stale)

    def _download(self, name: str) -> Download:
        """Return the download with this name, which an earlier attempt may have begun."""
        if name not in self._downloads:
            self._downloads[name] = Download(self.cluster, f"repair-{name}.db")
        return self._downloads[name]

    def _discard_downloads(self) -> None:
        """Delete the temporary databases that were downloaded or replayed for a repair."""
        while self._downloads:
            _, download = self._downloads.popitem()
            download.discard()

    def _fetch(self, answer: Hello) -> ReplaceableLog:
        """Return a verified copy of a node's database, or of its intact rows. Raises SlowDown."""
        contact = sender_of(answer)
        if answer.get("withdrawn"):  # it may be corrupted too: ask for its intact rows ("remains")
            download = self._download(f"remains-{node_hex(contact.node)}")
            download.discard()
            remains = self.cluster.remains
            require(remains.fetch(contact, lambda path: os.replace(path, download.path)))
            donor = download.open()
        else:
            donor = self._download(node_hex(contact.node)).update(contact)
        donor.verify()
        return donor

    def _extend(self, donor: ReplaceableLog) -> bool:
        """Give a donor the entries that it lacks. Return whether its log then includes this log.

        `log.continues(place)` means that the log has that place's digest at its position."""
        log = self.log
        with contextlib.suppress(Corrupted):  # the donor gets the entries before the damage
            if log.continues(donor.applied):
                apply_all(donor, log.entries(donor.applied))
        position = log.applied.position
        donor_has_compacted = donor.applied.position >= position and not donor.digest(position)
        if not donor_has_compacted:
            return donor.continues(log.applied)
        # Compaction has deleted the donor's digest, so compare marks instead. A *mark* is a random
        # ID that each new leader writes, so logs that have diverged have different marks.
        try:
            return donor.mark(position) == log.mark(position)
        except Corrupted:
            # Assume that the logs agree, unless this node was removed and may have continued alone.
            return self.cluster.own.node in donor.member_ids

    @contextlib.contextmanager
    def _salvage(self, name: str = "own") -> Iterator[Salvage]:
        """Provide a temporary database with this node's intact rows."""
        path = str(self.index / f"repair-{name}.db")
        try:
            with contextlib.closing(Salvage(path, self.log)) as rebuilt:
                yield rebuilt
        finally:
            remove_database(path)

    def _complete_from_donors(
        self,
        rebuilt: Salvage,
        from_peers: Sequence[ReplaceableLog],
        doubtful: Sequence[ReplaceableLog],
    ) -> ReplaceableLog | None:
        """Fill the gaps in `rebuilt`. Return a complete database, which may be a donor, or None.

        `rebuilt` has this node's intact rows. `from_peers` are the donors from other nodes. The
        `doubtful` donors among them lack rows, so replaying entries on them may go wrong."""
        end = self.log.applied
        # One more donor starts empty, and is built by replaying the log from its first entry.
        replay = self._download("replay").open()
        donors = [*from_peers, replay]
        for donor in from_peers:
            rebuilt.take_log_from(donor)  # fills gaps in the log and in its results
        for donor in donors:  # let each donor catch up with the rebuilt log
            if rebuilt.continues(donor.applied):
                apply_all(donor, rebuilt.entries(donor.applied))
                rebuilt.take_log_from(donor)  # the donor now has the results of those entries too
        if replay.applied == end:  # a full replay is right even if this node's rows are wrong
            return replay
        current = [donor for donor in donors if donor.applied == end and donor not in doubtful]
        self._take_missing_rows(rebuilt, donors, current)
        # Nodes compare their logs by *marks*, which are rows of the table `results`. If `rebuilt`
        # has lost results, and there was no peer to restore them from, its log could seem to differ
        # from the other voters' logs. It must then not be used.
        may_lack_marks = rebuilt.lacks_results and self.cluster.other_voters() and not from_peers
        candidates = donors if may_lack_marks else [rebuilt, *donors]
        return next(filter(self._is_complete, candidates), None)

    def _is_complete(self, other: Log) -> bool:
        """Return whether a database ends where this node's log ends, with the right fingerprint."""
        return other.applied == self.log.applied and other.summary == self.log.summary

    def _take_missing_rows(
        self, rebuilt: Salvage, donors: Sequence[Log], current_donors: Sequence[Log]
    ) -> None:
        """Add rows from the donors until the rebuilt database is complete.

        Any donor may replace a corrupted row. Only the up-to-date `current_donors` may add rows
        that have vanished, because an outdated donor would bring deleted rows back."""
        for donor in donors:
            if not self._is_complete(rebuilt):
                rebuilt.take_rows_from(donor, only_rejected=True)
        for donor in current_donors:
            if not self._is_complete(rebuilt):
                rebuilt.take_rows_from(donor, only_rejected=False)

    def _repair_from_older(self, donors: Sequence[ReplaceableLog]) -> bool:
        """Try to repair the metadata with rows from one older donor. Return whether that worked.

        The donor's rows may be outdated, so each result is only a guess. A guess is adopted if its
        `summary`, which includes the fingerprint, is what this node expects."""
        for donor in donors:
            if donor.applied.position <= self.log.applied.position:
                with self._salvage("guess") as guess:
                    guess.take_log_from(donor)
                    guess.take_rows_from(donor, only_rejected=False)
                    if guess.summary == self.log.summary:
                        return self._replace(guess, "its intact parts")
        return False

    def _accept_or_explain_loss(
        self,
        rebuilt: Salvage,
        behind: Sequence[ReplaceableLog],
        answers: Sequence[Hello],
        is_stale: bool,
    ) -> bool:
        """Adopt `rebuilt` if the operator has accepted the loss, and return whether it was adopted.

        Otherwise, tell the operator what to do. `behind` has the donors with older metadata.
        `is_stale` means that this node's log has lost its latest entries."""
        for answer in answers:
            is_corrupted = metadata_state_of(answer) == "corrupted"
            if is_corrupted and applied_index(answer) > self.log.applied.position:
                self.state.advice = (
                    f"Waiting for {sender_of(answer).address}, which has newer metadata."
                )
                return False
        lost = self._fill_gaps_and_describe_loss(rebuilt, behind, is_stale)
        if self.consent.exists():  # the file .index/accept-loss
            rebuilt.accept_loss(is_stale)
            return self._replace(rebuilt, f"what was left (affected {lost})", PARTLY_REPAIRED)
        responding = ids(map(sender_of, answers))
        silent = [voter for voter in self.cluster.other_voters() if voter.node not in responding]
        remedy = f"Start {addresses_of(silent)}" if silent else "Restore the cluster from a backup"
        self.state.advice = (
            f"No node that responds has the missing parts. {remedy}. To continue without those"
            f" parts instead ({lost}), create the file .index/accept-loss in the"
            f" data directory of {self.cluster.own.address}. All buckets then block public access,"
            " and their lifecycle rules and all stored access keys are disabled."
        )
        LOG.error("%s", self.state.advice)
        return False

    def _fill_gaps_and_describe_loss(
        self, rebuilt: Salvage, behind: Sequence[Log], is_stale: bool
    ) -> str:
        """Log what `rebuilt` lacks, fill in older rows if needed, and return a summary of the loss.

        `behind` has the donors with older metadata. `is_stale` means that this node's log has lost
        its latest entries."""
        for name in rebuilt.missing_names("versions"):
            LOG.error("lost metadata: bucket and key, which may be corrupted too: %r", name)
        buckets = rebuilt.missing_names("buckets")
        for name in buckets:
            LOG.error("lost metadata: the configuration of the bucket %r", name)
        missing_count = max(0, self.log.summary.objects - rebuilt.summary.objects)
        # Lost versions whose names could still be read, including delete markers and parts.
        named_count = len(rebuilt.missing_names("versions"))
        affected = max(missing_count, named_count)
        lost = f"objects: {affected}; bucket configurations, with policy and locks: {len(buckets)}"
        has_no_names = not (named_count or buckets)
        if is_stale or has_no_names:
            lost = "objects and bucket configurations: unknown, so any may be missing or wrong"
        # Older rows can bring deleted objects back. So use them only if rows have vanished without
        # a trace: whole pages were unreadable (`is_partial`), or more rows are missing than named.
        if behind and (rebuilt.is_partial or missing_count > named_count):
            lost += "; older metadata replaces them where possible"
            for donor in sorted(behind, key=lambda donor: donor.applied, reverse=True):
                rebuilt.take_older_rows_from(donor)
        return lost

    def _replace(self, other: ReplaceableLog, source: str, occasion: Occasion = REPAIRED) -> bool:
        """Finish the repair by adopting `other`, which must reach the end of this node's log.

        `source` tells the operator where `other` came from. Returns True, or raises on failure."""
        end = self.log.applied
        require(other.applied.position >= end.position)
        reason = f"It has replaced corrupted metadata with {source}. {CHECK_HARDWARE}"
        if self._outvoted_by:  # the old database differs from a majority's
            occasion = OUTVOTED  # makes `adopt` fail unless it can save the old database
        adopt(self.cluster, other, occasion, end, reason)
        self.consent.unlink(missing_ok=True)  # the accept-loss file must not apply to a later loss
        self._outvoted_by = set()
        self._failed_circumstances = None
        self._repairs.append(self.cluster.clock())
        self.state.advice = ""
        LOG.warning("replaced the corrupted metadata with %s", source)
        return True
