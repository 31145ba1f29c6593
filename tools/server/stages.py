"""The stages outside of requests, at which the server calls steps. zs3.py has the other stages."""

from collections.abc import Callable, Sequence
from typing import Any

from zs3 import Credential, Lock, ObjectInfo, Request, Service, Stage

# DeleteObjects is about to make these DeleteObject requests. Return a context to make them in.
BATCHED: Stage[Callable[[Sequence[Request]], Lock]] = Stage("batched")
# Return until when nobody can delete a version, as a Unix time, or 0. It is asked for a forecast.
RETAINED: Stage[Callable[[Request, ObjectInfo], float]] = Stage("retained")

# The server has started. Each step runs in its own thread, in every worker process.
STARTED: Stage[Callable[[Service], None]] = Stage("started")
# The credentials have been read or reloaded. Return the credential that an entry stands for.
USER_LISTED: Stage[Callable[[Credential], Credential]] = Stage("user listed")
# The server has read its credentials again, after SIGHUP or because a file has changed.
RELOADED: Stage[Callable[[Service], None]] = Stage("reloaded")
# Return facts about this server's state, by name, for status reports and metrics.
REPORTED: Stage[Callable[[Service], dict[str, Any]]] = Stage("reported")
# A test has moved the clock forward. Called for each midnight that passed, and for the new time.
DUE: Stage[Callable[[Service, float], None]] = Stage("due")
# A test has deleted all buckets.
RESET: Stage[Callable[[Service], object]] = Stage("reset")
