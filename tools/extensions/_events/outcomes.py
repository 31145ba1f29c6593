"""Keep an event on disk from just before its change, and then store the change's outcome.

The mirror can look at an object to find out what to send. An event describes one change, of which
nothing remains once the key has changed again. So its outcome is flushed before the response.

A standalone server flushes each event under its key's lock, so that events have the order of the
changes, and writes to one key wait for each other's flushes. After an error, it keeps the event if
the change took effect anyway. If a lifecycle rule deletes a noncurrent version or a delete marker,
the event is queued first. If that deletion fails, both are repeated later.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

# On Windows, zs3 replaces `os` with a version that behaves as it does on POSIX systems.
from zs3 import discard, json_text, os, warn_once, write_all

from .._queues.durable_queue import PLANNED, DurableQueue, Plan
from .._queues.polling import wake_senders


class EventQueue(DurableQueue):
    """A queue whose messages are confirmed or withdrawn durably."""

    def propose(self, message: Any, stack: contextlib.ExitStack) -> Proposal:
        """Store an unconfirmed message, which the sender leaves alone until `stack` is closed."""
        queue = self.unflushed() if self.directory in PLANNED.get() else self
        name = self.new_name()
        file = None
        stack.callback(wake_senders)
        with contextlib.suppress(OSError):  # go on, because the change may free space
            if self.directory not in self.waiting:  # or this message would overtake others
                file = queue._create(name, f"{json_text(message)}\n", stack)
        return Proposal(queue, name, file, message)

    @contextlib.contextmanager
    def planning(self, plan: Plan) -> Iterator[None]:
        """Also flush the plan's removal, because the plan has the deletions that failed too."""
        with super().planning(plan):
            yield
        self.flush(self._plans().directory)


class Proposal:
    """A message whose change is being made. No method raises OSError: the change is over."""

    def __init__(self, queue: DurableQueue, name: str, file: int | None, message: Any) -> None:
        self._queue = queue
        self._name = name
        self._path = f"{queue.directory}/{name}"
        self._file = file  # None if the disk is full
        self._message = message

    def confirm(self) -> None:
        """Store the message as it is now, behind the messages of changes that finished earlier."""
        queue = self._queue
        if self._file is not None:
            new_name = queue.new_name(self._name.partition("-")[2])
            with contextlib.suppress(OSError):  # add a copy, which can wait in memory
                write_all(self._file, memoryview(f"{json_text(self._message)}\n".encode()))
                os.rename(self._path, f"{queue.directory}/{new_name}")
                queue.flush(self._file)  # either name will do after a power failure
                return
        queue.add(self._message)

    def withdraw(self) -> None:
        """Remove the message, because its change did not happen."""
        if self._file is None:
            return
        try:
            discard(self._path)
            self._queue.flush(self._queue.directory)
        except OSError as error:  # the sender will look at the object instead
            warn_once("events: cannot write to %s: %s", self._queue.directory, error.strerror)

    def leave_open(self) -> None:
        """Let the sender find out whether the change has happened."""
        if self._file is None:
            self._queue.add(self._message, is_confirmed=False)
