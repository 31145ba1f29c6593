"""The changes that the target lacks, by key, and when each key gets its turn.

A rename is a copy and a deletion, and restic writes a new pack before it deletes the old packs. If
the deletion arrived first, the target would lack data that it had, and that the source still has.

    Queue:   1 write b   2 delete a   3 write c   4 delete b        (a was renamed to b, then to c)

Deletion 2 waits for write 1. But b is gone by now, so write 1 is held together with deletion 4,
which waits for write 3. In this way, deletion 2 waits until c has arrived.

This file uses no disk or network, and it orders changes by their position, not by the clock."""

import itertools
import math
import queue
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from .changes import DELETION, FINAL, SETTING, TAGGING, Change, Outcome, Place, Turn

FIRST_RETRY_SECONDS = 1.0  # of a rejected change or a failed resync; it doubles each time
MAX_RETRY_SECONDS = 60.0
MAX_RETRIES_AT_ONCE = 500  # new changes must not wait behind many rejected keys
READ_AHEAD_PASSES = 2  # one pass over the queue can miss an entry that is being renamed


def next_pause(seconds: float) -> float:
    """Return how long to wait after another failure, given the last pause."""
    return min(max(2 * seconds, FIRST_RETRY_SECONDS), MAX_RETRY_SECONDS)


def reachable(start: Iterable[Place], step: Callable[[Place], Iterable[Place]]) -> set[Place]:
    """Return some keys, and all keys to which any number of steps lead from them."""
    found = set(start)
    unvisited = list(found)
    while unvisited:
        new = set(step(unvisited.pop())) - found
        found |= new
        unvisited += new
    return found


@dataclass(slots=True)
class Lane:
    """The unsent changes of one key, oldest first."""

    changes: list[Change] = field(default_factory=list)
    state: Outcome | None = None  # of its last turn, or None while it is in line or being sent
    may_delete: bool = False
    awaited_pass: float = math.inf  # once this pass over the queue is over, it has read ahead
    pause: float = 0.0  # since its last rejection; 0 if it has not been rejected
    retry_at: float = 0.0
    is_unstorable: bool = False  # the target's error is about this one key
    is_impossible: bool = False  # that error also shows that the target has no copy to delete

    @property
    def is_gone(self) -> bool:
        return self.state is Outcome.HELD or self.may_delete

    @property
    def is_found(self) -> bool:
        """Whether a resync has found that the key may differ."""
        return not all(change.name for change in self.changes)

    def first_write(self) -> float:
        """Return its position. A write that a resync has found may precede any deletion."""
        for change in self.changes:
            if change.kind != TAGGING:
                return change.position if change.name or change.kind == DELETION else 0
        return math.inf

    def first_deletion(self) -> float:
        return next((each.position for each in self.changes if each.kind == DELETION), math.inf)

    def last_change(self) -> Change:
        return next((each for each in reversed(self.changes) if each.name), self.changes[-1])


class Backlog:
    """Gives each key to one thread at a time, through `ready`. Thread-safe."""

    def __init__(self) -> None:
        self.ready: queue.SimpleQueue[Place] = queue.SimpleQueue()
        self.lanes: dict[Place, Lane] = {}
        self.names: set[str] = set()  # of the queue entries in the lanes
        self.rejected: Counter[str] = Counter()  # keys, by bucket
        self.passes = 0  # how often the queue has been read to its end
        self._copies: dict[Place, dict[int, Place]] = {}  # by original, then by position
        self._positions = itertools.count(1)
        self._lock = threading.Lock()  # guards all of the above

    def add(self, change: Change) -> bool:
        """Add a change, in the queue's order. Return whether its key gets a turn for it."""
        place = change.bucket, change.key
        with self._lock:
            lane = self.lanes.get(place)
            if lane and lane.state and not change.name:
                is_new_deletion = change.kind == DELETION and lane.first_deletion() == math.inf
                if is_new_deletion or not lane.is_found:
                    lane.changes.append(change._replace(position=next(self._positions)))
                return False
            if lane is None or lane.state:
                lane = self.lanes.setdefault(place, Lane())
                self._wake(place)
            change = change._replace(position=next(self._positions))
            lane.changes.append(change)
            lane.may_delete = False
            self.names.add(change.name)
            if change.copied_from:
                self._copies.setdefault(change.original, {})[change.position] = place
            return True

    def note_unfinished(self, place: Place) -> None:
        """Learn that a request is changing a key, so that reading ahead must wait for its entry."""
        with self._lock:
            if lane := self.lanes.get(place):
                lane.awaited_pass = max(lane.awaited_pass, self.passes + READ_AHEAD_PASSES)

    def count(self, test: Callable[[Lane], object]) -> int:
        """Return the number of keys that pass a test."""
        with self._lock:
            return sum(1 for lane in self.lanes.values() if test(lane))

    # --- Turns ---

    def _wake(self, place: Place) -> None:
        self.lanes[place].state = None
        self.ready.put(place)

    def begin(self, place: Place) -> Turn:
        """Return the turn of a key that was taken from `ready`. This changes nothing."""
        with self._lock:
            lane = self.lanes[place]
            return Turn(
                place,
                list(lane.changes),
                lane.may_delete,
                has_read_ahead=self.passes >= lane.awaited_pass,
                is_renamed=self._is_renamed(place),
                originals=reachable(self._originals_of(place), self._originals_of),
                was_rejected=bool(lane.pause),
            )

    def reject(
        self, place: Place, is_unstorable: bool, min_seconds: float, is_impossible: bool = False
    ) -> bool:
        """Note a rejection during a key's turn. Return whether it is the first."""
        with self._lock:
            lane = self.lanes[place]
            is_first = not lane.pause
            self.rejected[place[0]] += is_first
            lane.pause = next_pause(lane.pause)
            lane.retry_at = time.monotonic() + max(lane.pause, min_seconds)
            lane.is_unstorable = is_unstorable
            lane.is_impossible = is_impossible
            return is_first

    def end(self, turn: Turn, outcome: Outcome) -> None:
        """End a turn. If the key has changed meanwhile, it gets another turn at once."""
        with self._lock:
            lane = self.lanes[turn.place]
            later = lane.changes[len(turn.changes) :]
            lane.state = outcome
            if outcome is Outcome.READ_AHEAD:  # the pass that is under way does not count
                lane.awaited_pass = min(lane.awaited_pass, self.passes + 1 + READ_AHEAD_PASSES)
            else:
                lane.awaited_pass = math.inf
            if outcome in FINAL:
                self._forget(turn)
            if later:
                self.lanes.setdefault(turn.place, Lane(later))
                self._wake(turn.place)

    def _forget(self, turn: Turn) -> None:
        self.rejected[turn.place[0]] -= bool(self.lanes.pop(turn.place).pause)
        for change in turn.changes:
            self.names.discard(change.name)
            if change.copied_from:
                del self._copies[change.original][change.position]
                if not self._copies[change.original]:
                    del self._copies[change.original]

    # --- Copies ---

    def _originals_of(self, place: Place) -> list[Place]:
        changes = self.lanes[place].changes if place in self.lanes else []
        return [change.original for change in changes if change.copied_from]

    def _copies_of(self, place: Place, before: float = math.inf) -> list[Place]:
        return [copy for position, copy in self._copies.get(place, {}).items() if position < before]

    def _unsent_copies(self, place: Place, before: float) -> set[Place]:
        """Return the keys that now have what was copied from a key before some position."""
        copies = reachable(self._copies_of(place, before), self._copies_of)
        return {copy for copy in copies if not self.lanes[copy].is_gone}

    def _is_renamed(self, place: Place) -> bool:
        """Return whether a new object under a key must wait, as after the rotation of a log."""
        deletion = self.lanes[place].first_deletion()
        if deletion == math.inf:
            return False
        # Keys that have swapped their objects must not wait for each other.
        copies = self._unsent_copies(place, deletion) - reachable([place], self._originals_of)
        return not all(self.lanes[copy].is_unstorable for copy in copies)

    # --- Waiting ---

    def wake_due(self, is_compared: Callable[[Change], bool]) -> None:
        """Give a turn to each key whose wait is over.

        is_compared(change) says whether the backlog has learned of all writes before a change."""
        with self._lock:
            for place in self._find_deletable(is_compared):
                self.lanes[place].may_delete = True
                self._wake(place)
            retries = []
            for place, lane in self.lanes.items():
                match lane.state:
                    case Outcome.READ_AHEAD if self.passes >= lane.awaited_pass:
                        self._wake(place)
                    case Outcome.RENAMED if not self._is_renamed(place):
                        self._wake(place)
                    case Outcome.FAILED if time.monotonic() >= lane.retry_at:
                        retries.append((lane.retry_at, place))
            for _, place in sorted(retries)[: max(MAX_RETRIES_AT_ONCE - self.ready.qsize(), 1)]:
                self._wake(place)

    def _find_deletable(self, is_compared: Callable[[Change], bool]) -> list[Place]:
        """Return the held keys whose earlier writes have arrived, oldest first."""
        held = [lane.last_change() for lane in self.lanes.values() if lane.state is Outcome.HELD]
        if not held:
            return []
        # By bucket: the position of the first unsent write, and of the first unsent deletion.
        writes: dict[str, float] = defaultdict(lambda: math.inf)
        deletions: dict[str, float] = defaultdict(lambda: math.inf)
        for (bucket, key), lane in self.lanes.items():
            if not lane.is_impossible:
                deletions[bucket] = min(deletions[bucket], lane.first_deletion())
            if key and not (key.startswith(SETTING) or lane.is_gone or lane.is_unstorable):
                writes[bucket] = min(writes[bucket], lane.first_write())
        found = []
        # The latest come first, because the writes of a key that stays held block earlier keys.
        for last in sorted(held, key=lambda change: -change.position):
            place = bucket, key = last.bucket, last.key
            is_in_order = last.position < writes[bucket] and is_compared(last)
            if key.startswith(SETTING):  # a policy must not publish what a client has deleted
                if is_in_order and last.position < deletions[bucket]:
                    found.append(place)
            elif not is_in_order:
                writes[bucket] = min(writes[bucket], self.lanes[place].first_write())
            elif not self._unsent_copies(place, last.position):
                found.append(place)
        return found[::-1]
