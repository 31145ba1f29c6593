"""Holds each deletion back until the earlier writes of its bucket are on the target.

A rename is a copy and a deletion, and restic writes a new pack before it deletes the old packs. If
the deletion arrived first, the target would lack data that it had, and that the source still has.

    Queue:   1 write b   2 delete a   3 write c   4 delete b        (a was renamed to b, then to c)

Deletion 2 waits for write 1. But b is gone by now, so write 1 is held together with deletion 4,
which waits for write 3. In this way, deletion 2 waits until c has arrived.

A write that the target keeps rejecting must not hold deletions back forever. If the target can
never store its object, it holds back only the deletion of its original: the key from which it was
copied or, for a multipart upload, an object of the same size. An original waits even if it is in
another bucket. After MAX_HOLD_SECONDS, a rejected write holds back nothing.

A saved policy is held too (see configuration.py). It also waits for the earlier deletions.

This file is bookkeeping only. It uses no disk, network or lock, and it orders changes by their
position in the queue, not by the clock."""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from .reserved_keys import is_reserved
from .sync import DELETION, RESYNC, TAGGING, Change

MAX_HOLD_SECONDS = 7 * 86_400.0
CONVINCING_REJECTIONS = 5  # in a row; fewer could be an accident

Place = tuple[str, str]  # a bucket and a key


def may_be_copy(change: Change) -> bool:
    """Return whether a change is a copy, or a multipart upload, whose parts may be copies."""
    return change.kind != DELETION and bool(change.copied_from or change.size)


@dataclass(slots=True)
class Write:
    """A queued write that the target does not have yet."""

    change: Change
    rejections: int = 0
    is_unstorable: bool = False

    def is_overdue(self) -> bool:
        """Return whether deletions have waited long enough for this write."""
        is_old = time.time() - self.change.queued > MAX_HOLD_SECONDS
        return is_old and self.rejections >= CONVINCING_REJECTIONS


@dataclass(slots=True)
class Hold:
    """The changes of a key that no longer has an object, by the names of their queue entries."""

    changes: Mapping[str, Change]
    until: float  # it waits for the writes before this position; infinite until the next listing


class DeletionOrder:
    """Knows the entries of both queues, and decides which deletions may be sent."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._positions: dict[str, int] = {}  # by name, of all known entries
        self._unread: set[str] = set()  # any of them may be a write
        self._writes: dict[str, Write] = {}
        self._deletions: dict[str, Place] = {}
        self._deleted_keys: Counter[Place] = Counter()  # how often each is among _deletions
        self.holds: dict[Place, Hold] = {}
        self.held_names: set[str] = set()

    def names(self) -> set[str]:
        """Return the names of the known entries."""
        return set(self._positions)

    def open_holds(self) -> list[Hold]:
        """Return the holds that wait for a listing. Call this before the listing begins."""
        return [hold for hold in self.holds.values() if hold.until == math.inf]

    def note_listing(self, names: Iterable[str], open_holds: Iterable[Hold] = ()) -> None:
        """Learn the entries of a queue, oldest first."""
        for name in names:
            if name not in self._positions:
                self._positions[name] = next(self._numbers)
                self._unread.add(name)
        for hold in open_holds:
            hold.until = next(self._numbers)

    def note_found(self, name: str) -> None:
        """Learn of an entry for a write that a resync has found. It may precede any deletion."""
        self._positions[name] = 0
        self._unread.add(name)

    def note_change(self, name: str, change: Change) -> None:
        """Learn what an entry says. An entry that no listing showed comes before all others."""
        self._positions.setdefault(name, 0)
        self._unread.discard(name)
        # Until it is held, a deletion may be a write too: deleting a version uncovers another.
        if change.key and change.kind != TAGGING and not is_reserved(change.key):
            self._writes.setdefault(name, Write(change))
        if change.kind == DELETION and name not in self._deletions:
            self._deletions[name] = change.bucket, change.key
            self._deleted_keys[change.bucket, change.key] += 1

    def note_rejection(self, name: str, is_permanent: bool) -> None:
        """Learn that the target has rejected an entry, perhaps for a reason that cannot pass."""
        if write := self._writes.get(name):
            write.rejections += 1
            write.is_unstorable = is_permanent and write.rejections >= CONVINCING_REJECTIONS

    def skip(self, name: str) -> None:
        """Forget a listed entry whose change is unfinished. It is renamed when it is finished."""
        if name in self._unread:
            self.forget(name)

    def forget(self, name: str) -> None:
        """Forget an entry that has left the queues."""
        self._positions.pop(name, None)
        self._unread.discard(name)
        self._writes.pop(name, None)
        if place := self._deletions.pop(name, None):
            self._deleted_keys[place] -= 1
            if not self._deleted_keys[place]:
                del self._deleted_keys[place]

    def has_deletion(self, place: Place) -> bool:
        """Return whether a deletion of a key is queued."""
        return place in self._deleted_keys

    def has_deletions(self) -> bool:
        """Return whether any deletion is queued."""
        return bool(self._deletions)

    def originals(self, changes: Iterable[Change]) -> set[Place]:
        """Return the keys from which some writes were copied, also by way of other queued keys."""
        found: set[Place] = set()
        copies = [change for change in changes if may_be_copy(change)]
        queued = [write.change for write in self._writes.values()]
        while copies:
            copy = copies.pop()
            bucket, _, key = copy.copied_from.partition("/")
            places = {(bucket, key)}
            if not copy.copied_from:
                deletions = (each for each in queued if each.kind == DELETION)
                places = {(each.bucket, each.key) for each in deletions if each.size == copy.size}
            places -= found
            found |= places
            copies += [
                each for each in queued if (each.bucket, each.key) in places and may_be_copy(each)
            ]
        return found

    def is_renamed(self, place: Place) -> bool:
        """Return whether the target's object for a deleted key still stands in for an unsent copy.

        A new object under that key must then wait too, as after the rotation of a log. It waits
        only for copies before its key's first write, so two keys cannot wait for each other."""
        writes = dict(self._awaited_writes())
        own = {
            name: write.change
            for name, write in writes.items()
            if (write.change.bucket, write.change.key) == place and write.change.kind != RESYNC
        }
        sizes = {change.size for change in own.values() if change.kind == DELETION} - {0}
        copies: set[str] = set()
        old_names = {"/".join(place)}  # and those of copies that have been renamed in turn
        for name in sorted(self.held_names & self._writes.keys(), key=self._positions.__getitem__):
            change = self._writes[name].change
            if may_be_copy(change) and (change.copied_from in old_names or change.size in sizes):
                if self.holds[change.bucket, change.key].until == math.inf:
                    return True  # only the next listing shows where that copy has gone
                old_names.add(f"{change.bucket}/{change.key}")
        for name, write in writes.items():
            change = write.change
            is_from_key = change.copied_from in old_names or change.size in sizes
            if is_from_key and may_be_copy(change) and not write.is_unstorable:
                copies.add(name)
        uploads = [name for name, change in own.items() if change.kind != DELETION]
        if copies and not uploads:  # the entry of the new object is not listed yet
            return True
        copies |= self._unread  # any of them may be a copy
        first_own = min((self._positions[name] for name in uploads or own), default=0)
        return any(self._positions[name] < first_own for name in copies)

    def hold(self, place: Place, changes: Mapping[str, Change]) -> None:
        """Hold the changes of a key that has no object."""
        last = max(changes, key=lambda name: self._positions.get(name, 0))
        # If the last change is a write, the key's deletion is further back in the queue.
        is_write = changes[last].kind not in (DELETION, TAGGING)
        until = math.inf if is_write else self._positions.get(last, 0)
        self.holds[place] = Hold(changes, until)
        self.held_names.update(changes)

    def lift(self, place: Place) -> None:
        """End the hold on a key."""
        self.held_names.difference_update(self.holds.pop(place).changes)

    def _awaited_writes(self) -> Iterator[tuple[str, Write]]:
        """Yield the writes of existing objects for which deletions still wait."""
        changes = [write.change for write in self._writes.values()]
        queued = {(change.bucket, change.key) for change in changes if change.kind != RESYNC}
        for name, write in self._writes.items():
            change = write.change
            # If a resync finds a write that is also queued, the queue knows its real position.
            is_repeated = change.kind == RESYNC and (change.bucket, change.key) in queued
            if not (is_repeated or name in self.held_names or write.is_overdue()):
                yield name, write

    def _has_deletion_before(self, bucket: str, position: float) -> bool:
        return any(
            place[0] == bucket and not is_reserved(place[1]) and self._positions[name] < position
            for name, place in self._deletions.items()
        )

    def find_ready(self, is_compared: Callable[[Change], bool]) -> list[Place]:
        """Return the held keys that may be deleted now, oldest first.

        is_compared(change) says whether a resync has sent the earlier writes that no queue has."""
        first_unread = min((self._positions[name] for name in self._unread), default=math.inf)
        limits: dict[str, float] = {}  # by bucket: the position of the first unsent write
        originals: dict[str | int, float] = {}  # the same, by the original's name or size

        def wait_for(name: str, blocks_bucket: bool) -> None:
            change = self._writes[name].change
            position = self._positions[name]
            for original in (change.copied_from, change.size):
                if original and change.kind != DELETION:
                    originals[original] = min(originals.get(original, math.inf), position)
            if blocks_bucket:
                limits[change.bucket] = min(limits.get(change.bucket, math.inf), position)

        for name, write in self._awaited_writes():
            wait_for(name, blocks_bucket=not write.is_unstorable)
        ready = []
        # The latest come first, because the writes in a hold that stays can block earlier holds.
        for place, hold in sorted(self.holds.items(), key=lambda item: -item[1].until):
            is_early = hold.until >= min(first_unread, limits.get(place[0], math.inf))
            is_early = is_early or not all(map(is_compared, hold.changes.values()))
            if is_reserved(place[1]):
                is_early = is_early or self._has_deletion_before(place[0], hold.until)
            marks: list[str | int] = [change.size for change in hold.changes.values()]
            marks.append("/".join(place))
            is_original = any(hold.until > originals.get(mark, math.inf) for mark in marks)
            if is_early or is_original:
                for name in hold.changes.keys() & self._writes.keys():
                    wait_for(name, blocks_bucket=is_early)
            else:
                ready.append(place)
        return ready[::-1]

    def release(self, place: Place) -> None:
        """Stop waiting for the writes of a key that find_ready() has returned."""
        for name in self.holds[place].changes:
            self._writes.pop(name, None)
