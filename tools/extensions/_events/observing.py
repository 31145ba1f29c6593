"""Let a CHANGING step look at an object at the last moment before the store changes it.

A standalone server holds the key's lock at that moment. A cluster tries again if another change
comes between the look and the commit. Either way, the last look shows what the change replaces, and
the last looks of a key's changes happen in the order of those changes."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from zs3 import VERSION_ID, Body, Condition, NewValue, ObjectInfo, Request, S3Error

from ...server.documents import ObservedText


class Observation(NamedTuple):
    """A change that the store is about to make."""

    sequencer: str
    before: ObjectInfo | None
    header: str = ""  # the stored header that will change, if the content stays
    new_value: str = ""  # that header's text, or the ETag of an upload


type Observer = Callable[[Observation], None]


def new_sequencer() -> str:
    """Return a value that orders the events of a key."""
    return f"{time.time_ns():016X}"


def with_observer(request: Request, arguments: Sequence[Any], observe: Observer) -> tuple[Any, ...]:
    """Return the arguments of an object's change, which now make the store call observe().

    The store may call it several times, or never, if another step replaces the arguments."""
    if not isinstance(arguments[-1], Condition):
        header, value = arguments
        return header, _observed_value(request, header, value, observe)

    *others, condition = arguments
    copies: list[ObjectInfo] = []

    def describe_copy() -> ObjectInfo:
        copies.append(arguments[1]())
        return copies[-1]

    def new_etag() -> str:
        if isinstance(others[0], Body):
            return others[0].md5
        if isinstance(others[1], ObjectInfo):
            return others[1].etag
        return copies[-1].etag if copies else ""

    def guard(current: ObjectInfo | None) -> None:
        etag = new_etag() if others else ""
        awaits_content = others and not etag  # the store checks again once it has the content
        if not awaits_content and _is_met(condition, current):
            observe(Observation(new_sequencer(), current, new_value=etag))

    if request.operation == "CopyObject":
        others[1] = describe_copy
    return *others, condition._replace(guards=(*condition.guards, guard))


def _is_met(condition: Condition, current: ObjectInfo | None) -> bool:
    """Return whether If-Match and If-None-Match allow a change. The store checks them last."""
    try:
        Condition(condition.if_match, condition.if_none_match).check(current)
    except S3Error:
        return False
    return True


def _observed_value(request: Request, header: str, value: NewValue, observe: Observer) -> NewValue:
    """Return a value for Store.change that calls observe()."""
    place = request.bucket, request.key
    # Reading a specific version can take the key's lock, so it has to come first.
    version = request.store.stat_object(*place) if "versionId" in request.query else None

    def compute(headers: Mapping[str, str]) -> str:
        text = value(headers) if callable(value) else value
        if version:
            before = replace(version, headers={**headers, VERSION_ID: request.query["versionId"]})
        else:
            before = request.store.stat_object(*place)
        observe(Observation(new_sequencer(), before, header, text))
        return text

    if not isinstance(value, str):
        return compute
    observed = ObservedText(value)
    observed.compute = compute
    return observed
