"""The mirror's queue on disk, and its way into the backlog."""

import contextlib
import json
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from zs3 import Settings

from .._queues.durable_queue import DurableQueue, Entry, queued_at
from .backlog import Backlog
from .changes import UNMADE, Change, parse_entry
from .left_out import LeftOut
from .records import Receipts, target_name

MAX_QUEUED = 100_000  # beyond this, uploads are left to a resync
# For the buckets of --evict: see evicting.py. Large buckets evict many objects at once, so their
# queue may take 1% of their size. Each entry takes a block of 4 KiB.
SHORT_QUEUE = 100
BUCKET_BYTES_PER_ENTRY = 400 * 1024


class Queues:
    """The mirror's files in a data directory."""

    def __init__(self, settings: Settings) -> None:
        self.directory = f"{settings.options['data_dir']}/.mirror"
        self.waiting = DurableQueue(settings, "mirror/notes")
        self.rejected = DurableQueue(settings, "mirror/refused")
        self.left_out = LeftOut(settings)
        self.state = self.waiting.state
        sizes = settings.options.get("evict") or {}
        is_shared = bool(sizes)  # see evicting.py
        self.receipts = Receipts(settings.options["data_dir"], target_name(settings), is_shared)
        self._short_limit = min(sum(sizes.values()) // BUCKET_BYTES_PER_ENTRY, MAX_QUEUED)
        self._was_short = False
        self._calls_until_count = 0

    def is_short(self) -> bool:
        """Return whether there is room for a change in a bucket of --evict.

        A longer queue is counted less often, so each process can exceed the limit by 1%."""
        if self._is_shorter_than(SHORT_QUEUE):
            self._calls_until_count = 0
            return True
        if self._calls_until_count <= 0:
            self._was_short = self._is_shorter_than(self._short_limit)
            self._calls_until_count = self._short_limit // 100
        self._calls_until_count -= 1
        return self._was_short

    def _is_shorter_than(self, limit: int) -> bool:
        """Return whether fewer than `limit` entries are on disk right now."""
        return self.waiting.count_up_to(limit) + self.rejected.count_up_to(limit) < limit

    def leave_to_resync(self, began: float) -> None:
        """Record that a change has not been queued.

        `unqueued` is the first and last such time since a resync. The other two fields stay."""

        def widen(state: dict[str, Any]) -> dict[str, Any]:
            first, _ = state.get("unqueued") or (began, began)
            now = time.time()
            return {
                "unqueued": [min(first, began), now],
                "first_unqueued": min(state.get("first_unqueued", now), began, now),
                "last_unqueued": now,
            }

        self.state.update(widen)

    def set_aside(self, name: str) -> None:
        """Move an entry to the rejected entries."""
        with contextlib.suppress(OSError):  # it is there already, or the disk is full
            self.rejected.make_directory()
            os.rename(f"{self.waiting.directory}/{name}", f"{self.rejected.directory}/{name}")

    def remove(self, name: str) -> None:
        """Remove a finished entry, wherever it is."""
        self.waiting.remove(name)
        self.rejected.remove(name)


class QueueReader:
    """Reads the entries into a backlog, in order, in one pass over the queue after another."""

    def __init__(
        self, queues: Queues, backlog: Backlog, has_changed: Callable[[Change, list[str]], bool]
    ) -> None:
        self._queues = queues
        self._backlog = backlog
        self._has_changed = has_changed
        self._unread: deque[str] = deque()  # the rest of this pass
        self.errors: dict[str, OSError] = {}  # of the entries that cannot be read, by name

    def read(self, limit: int) -> None:
        """Read some entries. Raises OSError."""
        if not self._unread:
            names = self._queues.waiting.settled_names()
            if not self._backlog.passes:
                names += self._queues.rejected.names()
            self._unread.extend(sorted({*names, *self.errors} - self._backlog.names))
        while self._unread and limit > 0:
            limit -= 1
            name = self._unread.popleft()
            try:
                self._read_entry(name)
                self.errors.pop(name, None)
            except OSError as error:  # the other entries may be readable
                self.errors[name] = error
        if not self._unread:
            self._backlog.passes += 1

    def _read_entry(self, name: str) -> None:
        path = f"{self._queues.waiting.directory}/{name}"
        entry = self._queues.waiting.read(name) or self._queues.rejected.read(name)
        if entry is None:
            # If this fails, the request has just ended, or has not changed anything yet.
            with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                message = json.loads(file.readline())
                self._backlog.note_unfinished((message["bucket"], message["key"]))
        elif (change := parse_entry(entry)) and UNMADE in entry.message:
            # The request has failed or crashed. If it has made its change, that goes to the end of
            # the queue, because a policy must follow all earlier deletions. On a full disk, the
            # entry stays, and is read again.
            if self._has_changed(change, entry.message[UNMADE]):
                later = self._queues.waiting.new_name()
                self._queues.waiting.save(Entry(later, change.message(), is_confirmed=True))
                self._unread.append(later)
            self._queues.remove(name)
        elif change:
            self._backlog.add(change)
        else:
            self._queues.waiting.count_loss(f"the entry {name} is corrupted")
            self._queues.leave_to_resync(queued_at(name))
            self._queues.remove(name)
