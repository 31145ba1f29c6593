"""Tell a file that a client has deleted from a file that has vanished from the disk.

Only a queued deletion shows the difference, and it can be far behind the entries in memory."""

from __future__ import annotations

import threading

from .._shared.durable_queue import DurableQueue, queued_at
from .deletions import Place
from .sync import DELETION


class Lookahead:
    """Finds deletions in the queues, and reads each entry only once. Thread-safe."""

    def __init__(self, *queues: DurableQueue) -> None:
        self._queues = queues
        self._lock = threading.Lock()  # guards the two dictionaries
        self._entries: dict[str, Place | None] = {}  # by name: the key, if it is a deletion
        self._deleted: dict[Place, float] = {}  # when each key's last deletion was queued

    def is_deleted(self, place: Place, since: float) -> bool:
        """Return whether a deletion of a key has been queued since a time. Raises OSError."""
        with self._lock:
            if self._deleted.get(place, 0.0) < since:
                self._read_queues()
            return self._deleted.get(place, 0.0) >= since

    def _read_queues(self) -> None:
        self._entries = {
            name: self._entries[name] if name in self._entries else deleted_key(queue, name)
            for queue in self._queues
            for name in queue.names()
        }
        self._deleted = {
            place: queued_at(name)
            for name in sorted(self._entries)
            if (place := self._entries[name])
        }


def deleted_key(queue: DurableQueue, name: str) -> Place | None:
    """Return the bucket and key of a queue's entry, if that is a deletion."""
    entry = queue.read(name)
    if entry and isinstance(entry.message, dict) and entry.message.get("kind") == DELETION:
        return entry.message.get("bucket", ""), entry.message.get("key", "")
    return None
