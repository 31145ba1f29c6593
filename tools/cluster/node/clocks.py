"""Compares this node's clock with the voters' clocks, so that one wrong clock does no harm."""

import math
import statistics
import threading
import time
from collections.abc import Mapping

from zs3 import MAX_SKEW_SECONDS
from zs3_dist import Cluster, Contact, Hello, ids

from ...server.formatting import format_duration

STEP_SECONDS = 1.0  # dates have this resolution, so a smaller change of a clock does not matter
WATCH_SECONDS = 30.0  # if this node has not looked at its clock for longer, it may have jumped
WARNING_SECONDS = 30.0  # the status names a clock that differs by more


class Clocks:
    """What this node knows about the other nodes' clocks, from their responses to hellos.

    Retention periods and lifecycle rules depend on dates, so a node makes changes only while its
    clock is *confirmed*: a quorum has been within MAX_SKEW_SECONDS of it since it last jumped. It
    then uses the median of those clocks, on which all nodes agree."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()  # guards changes of all attributes
        self.leads: Mapping[int, float] = {}  # by node: seconds that its clock is at least ahead
        self._trusting = set[int]()  # the nodes whose own clocks are confirmed
        self.confirmed_in: str | None = None  # the ID of the cluster, while the clock is confirmed
        self.was_confirmed = False  # at any time since this process started
        self.jumps = 0
        # What to add to this clock for the median. An even number of clocks has two medians.
        self.low_correction = 0.0
        self.correction = 0.0
        self.seen = time.time()  # at the last `look`
        self._seen_monotonic = time.monotonic()

    def look(self) -> None:
        """Forget all comparisons if this clock has jumped, and draw conclusions from the rest."""
        with self._lock:
            now = time.time()
            monotonic = time.monotonic()
            passed = now - self.seen
            unexplained = abs(passed - (monotonic - self._seen_monotonic))
            # A virtual machine's monotonic clock may jump too, so a long pause also counts.
            if unexplained > STEP_SECONDS or abs(passed) > WATCH_SECONDS:
                self.confirmed_in = None
                self.leads = {}
                self.jumps += 1
            self._conclude()
            self.seen = now  # last, because writers read it without the lock
            self._seen_monotonic = monotonic

    def note(self, node: int, answer: Hello, asked: float) -> None:
        """Compare clocks by a response that has just arrived, to a hello from the time `asked`."""
        self.look()
        with self._lock:
            earliest, latest = sorted((asked, self.seen))
            if latest - earliest < MAX_SKEW_SECONDS:  # or any clock could seem right
                # The peer has read its clock at some time in between, so a delay is no difference.
                theirs = answer["time"]
                self.leads = {**self.leads, node: theirs - min(max(theirs, earliest), latest)}
                self._trusting.discard(node)
                if answer.get("trusts_clock"):
                    self._trusting.add(node)
                self._conclude()

    def _conclude(self) -> None:
        log = self._cluster.log
        agreeing = self.agreeing()
        differing = self.differing()
        if agreeing:
            self.low_correction = statistics.median_low(agreeing.values())
            self.correction = statistics.median_high(agreeing.values())
        if log.is_quorum(agreeing):
            self.confirmed_in = log.cluster
            self.was_confirmed = True
        # Without a majority on either side, the only clock that has run steadily stays confirmed.
        elif self._trusting & ids(differing) or 2 * len(differing) > len(log.voters):
            self.confirmed_in = None

    def agreeing(self) -> dict[int, float]:
        """Return the leads of the voters within MAX_SKEW_SECONDS, which may include this node."""
        leads = {**self.leads, self._cluster.own.node: 0.0}
        voters = self._cluster.log.voters
        return {n: leads[n] for n in voters if abs(leads.get(n, math.inf)) <= MAX_SKEW_SECONDS}

    def differing(self) -> list[Contact]:
        """Return the voters whose clocks are further than MAX_SKEW_SECONDS from this clock."""
        voters = self._cluster.other_voters()
        return [c for c in voters if abs(self.leads.get(c.node, 0.0)) > MAX_SKEW_SECONDS]

    def is_confirmed(self) -> bool:
        """Return whether this node may make changes, as of the last `look`."""
        return bool(self.confirmed_in == self._cluster.log.cluster)

    def is_settled(self) -> bool:
        """Return whether a quorum has the same time as this node, whatever the others have."""
        close = [node for node, lead in self.agreeing().items() if abs(lead) <= STEP_SECONDS]
        return self._cluster.log.is_quorum(close)

    def refusal(self) -> str:
        """Return why this node makes no changes, or "" if no clock is known to contradict it."""
        if self.is_confirmed() or not (differing := self.differing()):
            return ""
        distances = [f"{distance(-self.leads.get(c.node, 0.0))} {c.address}" for c in differing]
        own = self._cluster.own.address
        return (
            f"The clock of node {own} is {' and '.join(distances)}, so {own} rejects all changes."
            " Synchronize the clocks."
        )

    def warning(self, contact: Contact) -> str:
        """Describe a member whose clock is far from the median, or return ""."""
        lead = {**self.leads, self._cluster.own.node: 0.0}.get(contact.node)
        if lead is None or not self.is_confirmed():  # this clock is then no standard
            return ""
        error = max(lead - self.correction, lead - self.low_correction, key=abs)
        if abs(error) <= WARNING_SECONDS:
            return ""
        return (
            f"The clock of node {contact.address} is {distance(error)} other nodes."
            " Synchronize the clocks."
        )


def distance(lead: float) -> str:
    """Return a text such as "2 minutes ahead of"."""
    seconds = abs(lead) + STEP_SECONDS  # the lead is a lower limit, and this text rounds down
    return f"{format_duration(seconds)} {'ahead of' if lead > 0 else 'behind'}"
