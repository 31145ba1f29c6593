"""Changes in the buckets of --evict, which keep accepting uploads however far the target is behind.

So that they cannot fill the disk, their changes are left to a resync unless the queue is short.
An object can then be evicted before it is sent, and each such loss is counted."""

import contextlib
import time
from collections.abc import Callable
from typing import Any

from zs3 import Condition, ObjectInfo, Request, S3Error, existing

from ..._remote.origins import stored_origin
from ...server.storage.versions import Version
from .._queues.durable_queue import LOSS_WARNING_SECONDS, State
from .archive import MARK, archived_buckets, valid_mark
from .queues import Queues
from .records import ACCEPTED, DELETED, REPLACED, Receipt, digest, unconfirmed_place


def has_room(queues: Queues) -> bool:
    """Return whether a change in a bucket of --evict gets a queue entry."""
    is_offline = queues.state.read().get("online") is False
    return not is_offline and queues.is_short()


def with_guard(condition: Condition, guard: Callable[[ObjectInfo | None], None]) -> Condition:
    """Return a condition that makes the store call guard(object) once it has locked the key."""
    return condition._replace(guards=(*condition.guards, guard))


def is_restored(info: ObjectInfo) -> bool:
    """Return whether `zs3 restore` has copied an object from a target."""
    return bool(stored_origin(Version(info.key, info)))


# --- Changes without a queue entry ---


def change_unqueued(
    request: Request, queues: Queues, change: Callable[..., Any], *arguments: Any
) -> Any:
    """Make a change, and leave it to a resync."""
    began = time.time()

    def before_change(current: ObjectInfo | None) -> None:
        queues.leave_to_resync(began)
        if current and request.bucket not in archived_buckets(request.settings):
            give_up(request, queues, current)

    if arguments and isinstance(arguments[-1], Condition):
        result = change(*arguments[:-1], with_guard(arguments[-1], before_change))
    else:  # it changes only the tags
        result = change(*arguments)
        before_change(existing(request.store.stat_object, request.bucket, request.key))
    queues.leave_to_resync(began)  # a resync may just have passed
    return result


def give_up(request: Request, queues: Queues, current: ObjectInfo) -> None:
    """Note in an object's receipts that its copy may go, as a queue entry would have said."""
    fate = DELETED if request.operation == "DeleteObject" else REPLACED
    own = digest(current.etag)

    def amend(receipt: Receipt | None) -> Receipt | None:
        if not receipt:
            return Receipt(own, own, fate, is_edit=False) if is_restored(current) else None
        was_edited = current.is_foreign and receipt.local != own  # which gives up no copy
        if was_edited or receipt.local == ACCEPTED:
            return receipt
        return receipt._replace(changed=fate)

    place = request.bucket, request.key
    flush = queues.waiting.flush
    queues.receipts.update(place, amend, flush)
    queues.receipts.update(unconfirmed_place(place), lambda found: found and amend(found), flush)


# --- Objects that are evicted unsent ---


def is_sent(request: Request, queues: Queues, info: ObjectInfo) -> bool:
    """Return whether an object is known to have a copy."""
    if MARK in info.headers and request.bucket in archived_buckets(request.settings):
        return valid_mark(request.settings, request.bucket, info) is not None
    receipt = queues.receipts.get((request.bucket, request.key))
    return is_restored(info) or (receipt is not None and receipt.local == digest(info.etag))


def evict(
    request: Request, queues: Queues, delete: Callable[[Condition], Any], condition: Condition
) -> Any:
    """Delete an object for eviction or a lifecycle rule, and count it unless it has been sent."""
    is_counted = False

    def count(current: ObjectInfo | None) -> None:  # first, so that no crash can hide a loss
        nonlocal is_counted
        if current and not is_sent(request, queues, current):
            count_unsent(queues, 1)
            is_counted = True

    try:
        return delete(with_guard(condition, count))
    except S3Error, OSError:
        remaining = existing(request.store.stat_object, request.bucket, request.key)
        if is_counted and remaining:
            count_unsent(queues, -1)
        raise


def count_unsent(queues: Queues, count: int) -> None:
    """Add to the number of objects that were evicted unsent."""
    queues.state.add("evicted_unsent", count)
    with contextlib.suppress(OSError):  # the state waits in memory, and the eviction may make room
        queues.waiting.flush(queues.state.path)


def date_unsent(state: State) -> State:
    """Return the fields that begin the last day of the warning. Call it while the target is online.

    Until then, nobody may be able to see the warning, and the clock may be wrong."""
    count = state.get("evicted_unsent", 0)
    dated_count, _ = state.get("dated_unsent", (0, 0.0))
    return {} if count == dated_count else {"dated_unsent": [count, time.time()]}


def has_recent_unsent(state: State) -> bool:
    """Return whether the status should warn of objects that were evicted unsent."""
    dated_count, date = state.get("dated_unsent", (0, 0.0))
    is_over = time.time() >= date + LOSS_WARNING_SECONDS
    return bool(state.get("evicted_unsent", 0) > (dated_count if is_over else 0))
