"""The mirror's queue on disk, and its way into the backlog."""

from __future__ import annotations

import contextlib
import copy
import json
import os
import time
from collections import deque
from typing import Any

from zs3 import Settings

from .._shared.durable_queue import DurableQueue, queued_at
from .backlog import Backlog
from .changes import Change, parse_entry

MAX_QUEUED = 100_000  # beyond this, uploads are left to a resync


class Queues:
    """The queue's files in a data directory. The names are those of earlier releases."""

    def __init__(self, settings: Settings) -> None:
        self.directory = f"{settings.options['data_dir']}/.mirror"
        self.waiting = DurableQueue(settings, "mirror/notes")
        self.rejected = DurableQueue(settings, "mirror/refused")
        self.state = self.waiting.state
        # The same queue, for new keys: the resync after a power failure finds them anyway.
        self.unflushed = copy.copy(self.waiting)
        self.unflushed.flush = lambda *paths: None
        self._set_aside: set[str] = set()  # the names in `rejected`, as the sender knows them

    def leave_to_resync(self, began: float) -> None:
        """Record that a write has not been queued. `unqueued` is the first and last such time."""

        def widen(state: dict[str, Any]) -> dict[str, Any]:
            first, _ = state.get("unqueued") or (began, began)
            return {"unqueued": [min(first, began), time.time()]}

        self.state.update(widen)

    def names(self, with_rejected: bool) -> list[str]:
        """Return the names of the entries, oldest first."""
        rejected = self.rejected.names() if with_rejected else []
        self._set_aside.update(rejected)
        return sorted(self.waiting.settled_names() + rejected)

    def holder(self, name: str) -> DurableQueue:
        """Return the queue that has an entry."""
        return self.rejected if name in self._set_aside else self.waiting

    def set_aside(self, change: Change) -> None:
        """Move a change's entry to the rejected entries."""
        name = change.name
        if name and name not in self._set_aside:
            with contextlib.suppress(OSError):  # on a full disk, it is retried from where it is
                self.rejected.make_directory()
                os.rename(f"{self.waiting.directory}/{name}", f"{self.rejected.directory}/{name}")
                self._set_aside.add(name)

    def remove(self, name: str) -> None:
        """Remove a finished entry."""
        self.holder(name).remove(name)
        self._set_aside.discard(name)


class QueueReader:
    """Reads the entries into a backlog, in order, in one pass over the queue after another."""

    def __init__(self, queues: Queues, backlog: Backlog) -> None:
        self._queues = queues
        self._backlog = backlog
        self._unread: deque[str] = deque()  # the rest of this pass
        self.errors: dict[str, OSError] = {}  # of the entries that cannot be read, by name

    def read(self, limit: int) -> None:
        """Read some entries. Raises OSError."""
        if not self._unread:
            names = self._queues.names(with_rejected=not self._backlog.passes)
            self._unread.extend(sorted({*names, *self.errors} - self._backlog.names))
        for _ in range(min(limit, len(self._unread))):
            name = self._unread.popleft()
            try:
                self._read_entry(name)
                self.errors.pop(name, None)
            except OSError as error:  # the other entries may be readable
                self.errors[name] = error
        if not self._unread:
            self._backlog.passes += 1

    def _read_entry(self, name: str) -> None:
        holder = self._queues.holder(name)
        path = f"{holder.directory}/{name}"
        entry = holder.read(name)
        if entry is None:
            # If this fails, the request has just ended, or has not changed anything yet.
            with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                message = json.loads(file.readline())
                self._backlog.note_unfinished((message["bucket"], message["key"]))
        elif change := parse_entry(entry):
            self._backlog.add(change)
        else:
            self._queues.waiting.count_loss(f"{path} is corrupted")
            self._queues.leave_to_resync(queued_at(name))
            self._queues.remove(name)
