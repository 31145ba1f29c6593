"""What the server asks only of a cluster's store, and a standalone server's answers."""

import contextlib
from collections.abc import Callable
from typing import Any, cast

from zs3 import Lock, Request, Response, S3Error, Store


class Node:
    """The methods that a cluster's store has besides those of zs3.Store."""

    def start(self) -> None:
        """Start background threads. Called once, before the first request."""

    def reading(self, arrived: float, will_wait: Callable[[], None]) -> Lock:
        """Return a context in which this thread serves a read that was sent before `arrived`.

        That is a monotonic time, or infinite if it is unknown. Reads that arrived together can then
        share one question to the other nodes. The store calls will_wait() before any longer wait.
        """
        will_wait()
        return contextlib.nullcontext()

    def internal(self, request: Request) -> Response:
        """Answer a request for a path below /_zs3/, which is how nodes talk to each other."""
        if request.method in ("GET", "HEAD"):
            raise S3Error("AccessDenied").because("Only the nodes of a cluster serve this path.")
        raise S3Error("NoSuchKey", Key=request.path)

    def clock_is_wrong(self) -> bool:
        """Return whether this machine's clock disagrees with the other nodes' clocks."""
        return False

    def clock_corrections(self) -> tuple[float, float]:
        """Return the least and the most that this clock is behind the other nodes' clocks.

        Raises SlowDown if they disagree with it.
        """
        return 0.0, 0.0

    def time_record(self) -> str:
        """Return where a node notes the jumps of its clock, or "" if it has other nodes to ask."""
        return ""

    def unready_reason(self) -> str:
        """Return why the store cannot serve requests now, or "" if it can."""
        return ""

    def unreplicated_reason(self) -> str:
        """Return why a store with a new disk is still waiting for its copies, or ""."""
        return ""

    def maintenance_reason(self) -> str:
        """Return why stopping this server would interrupt the service, or "" if it would not."""
        return "This is a standalone server, so stopping it interrupts the service."

    def cluster_status(self) -> dict[str, Any] | None:
        """Return the state of all nodes for a JSON report, or None if this is not a cluster."""
        return None


STANDALONE = Node()


def node_of(store: Store) -> Node:
    """Return a store as a node of its cluster, or STANDALONE."""
    return STANDALONE if store.local_files else cast(Node, store)
