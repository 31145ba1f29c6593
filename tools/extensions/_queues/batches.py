"""Queue the messages of DeleteObjects with a few flushes, instead of two for each key.

A message must be on disk before its change is made. So the extension's CHANGING step is first
rehearsed for each key, and the messages are flushed as one file, the plan. The real messages are
then flushed together at the end. If the batch doesn't get that far, the sender queues the plan."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from zs3 import NO_CONDITION, Request, S3Error

from .durable_queue import REHEARSED, DurableQueue, Plan

MIN_KEYS = 4  # with fewer keys, a plan would save no flushes


def change_nothing(*arguments: object) -> None:
    """Take the place of the store's method in a rehearsal."""
    raise S3Error("PreconditionFailed")


def rehearse(
    queue_change: Callable[..., Any], requests: Sequence[Request]
) -> dict[DurableQueue, Plan]:
    """Return the messages that a CHANGING step would add to each queue."""
    plans: dict[DurableQueue, Plan] = {}
    rehearsed: list[tuple[DurableQueue, Any]] = []
    token = REHEARSED.set(rehearsed)
    try:
        for request in requests:
            with contextlib.suppress(S3Error, OSError):  # the real request reports its own error
                queue_change(request, change_nothing, NO_CONDITION)
            for queue, message in rehearsed:
                plans.setdefault(queue, {}).setdefault(request.key, []).append(message)
            rehearsed.clear()
    finally:
        REHEARSED.reset(token)
    return plans


@contextlib.contextmanager
def plan_batch(queue_change: Callable[..., Any], requests: Sequence[Request]) -> Iterator[None]:
    """The BATCHED step for a CHANGING step that has no effects other than queueing messages."""
    with contextlib.ExitStack() as stack:
        if len(requests) >= MIN_KEYS and requests[0].settings.options["fsync"]:
            for queue, plan in rehearse(queue_change, requests).items():
                with contextlib.suppress(OSError):  # go on, because the deletions may free space
                    stack.enter_context(queue.planning(plan))
        yield
