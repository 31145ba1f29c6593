"""Makes DeleteObjects fast: one round in a cluster, and shared flushes on a disk."""

import contextlib
import functools
from collections.abc import Callable, Iterable, Sequence

from zs3 import (
    CHANGING,
    NULL,
    Deletion,
    Outcome,
    Request,
    Response,
    S3Error,
    Store,
    delete_each,
    delete_objects,
    request_for,
)

from ..api import api_of
from ..stages import BATCHED
from ..storage.store import ServerStore

# A row of Api.batch_forms has a CHANGING step, and a function that does the same for a whole batch.
# form(request, delete, wanted) returns delete(wanted), or None if it needs single deletions.
type DeleteBatch = Callable[[Sequence[Deletion]], Iterable[Outcome] | None]


def delete_batch(store: Store, request: Request) -> Response:
    """POST /bucket?delete."""
    return delete_objects(store, request, delete_many)


def delete_many(store: Store, request: Request, wanted: Sequence[Deletion]) -> list[Outcome]:
    """Like delete_each, but as one batch if the store and the steps allow that."""
    with contextlib.ExitStack() as batch:
        for enclose in request.steps.get(BATCHED, ()):
            requests = [request_for(request, key, version) for key, version, _ in wanted]
            batch.enter_context(enclose(requests))
        skips_forms = store.local_files and CHANGING in request.steps  # they are for clusters
        outcomes = None if skips_forms else delete_at_once(store, request, wanted)
        if outcomes is not None:
            return list(outcomes)
        if isinstance(store, ServerStore) and store.waits:
            store = batch.enter_context(store.deleting(request.bucket, wanted))
        order = _deletion_order(store, request.bucket, wanted)
        ordered = delete_each(store, request, [wanted[at] for at in order])
        by_position = dict(zip(order, ordered, strict=True))
        return [by_position[at] for at in range(len(wanted))]


def delete_at_once(
    store: Store, request: Request, wanted: Sequence[Deletion]
) -> Iterable[Outcome] | None:
    """Call Store.delete_objects through the batch forms of the steps, nested as in make_change.

    Return None, without deleting anything, if a step or the store needs single deletions.
    """
    delete: DeleteBatch = functools.partial(store.delete_objects, request.bucket)
    for take_part in reversed(request.steps.get(CHANGING, ())):
        forms = [form for run, form in api_of(request.settings).batch_forms if run is take_part]
        if not forms:
            return None
        delete = functools.partial(forms[0], request, delete)
    return delete(wanted)


def _deletion_order(store: Store, bucket: str, wanted: Sequence[Deletion]) -> list[int]:
    """Return the positions of a batch's entries, in the order in which to delete them.

    Deleting the latest version makes the next version current, which costs a listing and a flush.
    So the oldest versions, whose IDs sort last, go first. Before them come the entries without an
    ID, and "null" unless it is the latest.
    """
    named = {key for key, version, _ in wanted if version not in ("", NULL)}
    marked = {key for key, version, _ in wanted if not version}  # a marker becomes their latest
    ranks = [(key, version or NULL) if key in named else () for key, version, _ in wanted]
    for at, (key, version, _) in enumerate(wanted):
        if version == NULL and key in named and key not in marked and store.versions:
            with contextlib.suppress(S3Error, OSError):  # the deletion reports that
                if (latest := store.versions.find(bucket, key, "")) and latest.id == NULL:
                    ranks[at] = key, ""
    return sorted(range(len(wanted)), key=ranks.__getitem__, reverse=True)  # ties stay in order
