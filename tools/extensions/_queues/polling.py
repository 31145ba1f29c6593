"""How long a sender waits before it looks at its queue again.

On a network file system, each look crosses the network, so an idle sender looks rarely. The workers
of its own server wake it through shared memory, so only the messages of other servers have to wait.
"""

import mmap
import secrets
import time

from zs3 import Settings, is_on_network

IDLE_SECONDS = 2.0
# Random bytes that are replaced for each new message. The processes of --workers share them.
LAST_MESSAGE = mmap.mmap(-1, 8)


def wake_senders() -> None:
    """Tell this server's senders that a message is ready."""
    LAST_MESSAGE[:] = secrets.token_bytes(8)


class Poller:
    """The pauses of one thread. Create it before the thread's first look."""

    def __init__(self, settings: Settings) -> None:
        self._idle_seconds = IDLE_SECONDS if is_on_network(settings.options["data_dir"]) else 0.0
        self._seen = LAST_MESSAGE[:]

    def wait(self, seconds: float, is_idle: bool = True) -> None:
        """Sleep for `seconds`, or longer if there is no reason to look."""
        deadline = time.monotonic() + self._idle_seconds
        time.sleep(seconds)
        while is_idle and time.monotonic() < deadline and LAST_MESSAGE[:] == self._seen:
            time.sleep(seconds)
        self._seen = LAST_MESSAGE[:]
