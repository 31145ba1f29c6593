"""A server's queues: one for each entry of --events, and one for each ARN that has no entry."""

import contextlib
import os
import threading
from collections.abc import Iterator
from urllib.parse import quote, unquote

from zs3 import Settings

from ..._remote.event_rules import entry_for
from .._queues.durable_queue import DurableQueue, Entry
from .outcomes import EventQueue

MAX_ARN_QUEUES = 100  # clients choose the ARNs, so further ARNs without a URL share OVERFLOW_QUEUE
OVERFLOW_QUEUE = "others"  # this is neither an ARN nor an entry of --events


def find_pattern(arn: str, settings: Settings) -> str:
    """Return the entry of --events for an ARN, or "" if there is none.

    A server for tests that has no URLs accepts every ARN, and keeps the events for
    RunningServer.events()."""
    return entry_for(arn, settings.options["events"] or (["*"] if settings.is_for_tests else []))


class Queues:
    """Finds the queues of one server. Each process has its own instance."""

    def __init__(self) -> None:
        self._used: dict[str, EventQueue] = {}  # the queues that this process has used
        self._claimed: set[str] = set()  # the events that a thread of this process is sending
        self._claim_lock = threading.Lock()  # guards _claimed

    def queue_for(self, settings: Settings, name: str) -> EventQueue:
        """Return the queue for an entry of --events, or for an ARN."""
        if name not in self._used:
            self._used.setdefault(name, EventQueue(settings, f"events/{quote(name, '')}"))
        return self._used[name]

    def queue_name(self, settings: Settings, arn: str) -> str:
        """Return the name of the queue in which a new event for an ARN waits."""
        if pattern := find_pattern(arn, settings):
            return pattern
        others = set(self._used) - {*settings.options["events"], OVERFLOW_QUEUE}
        return arn if arn in others or len(others) < MAX_ARN_QUEUES else OVERFLOW_QUEUE

    def all_queues(self, settings: Settings) -> dict[str, DurableQueue]:
        """Return all queues by name, including those of entries that --events no longer has."""
        directory = f"{settings.options['data_dir']}/.events"
        with contextlib.suppress(OSError), os.scandir(directory) as found:  # there are none yet
            for each in found:
                name = unquote(each.name)
                if each.is_dir() and quote(name, "") == each.name:  # unlike a NAS's own @eaDir
                    self.queue_for(settings, name)
        return dict(sorted(self._used.copy().items()))

    def other_queues(self, settings: Settings) -> list[DurableQueue]:
        """Return the queues that belong to no entry of --events."""
        entries = settings.options["events"]
        return [queue for name, queue in self.all_queues(settings).items() if name not in entries]

    def unclaimed(self, queue: DurableQueue) -> Iterator[Entry]:
        """Yield the events that no other thread is sending. In tests, every request sends."""
        for name in queue.settled_names():
            with self._claim_lock:
                if name in self._claimed:
                    continue
                self._claimed.add(name)
            try:
                if entry := queue.read(name):
                    yield entry
            finally:
                self._claimed.discard(name)
