"""With ?evicted=keep, the target is the archive of each bucket of --evict.

Each object is uploaded and marked, and its copy is never deleted. The mark is part of the object's
own metadata, so no record outlives the object, and no resync needs to list the growing archive."""

import contextlib
import time
from collections.abc import Iterator
from typing import NamedTuple

from zs3 import TAGS, ObjectInfo, Settings, existing

from ..._remote.origins import object_of
from ..._remote.uploader import has_same_metadata, tags_of
from .changes import Outcome
from .evidence import Sides, wait_for_flush
from .records import digest, target_name

MARK = "zs3-sent"  # a stored header. Clients neither see it nor copy it, and the target gets none


def archived_buckets(settings: Settings) -> list[str]:
    """Return the buckets whose evicted objects the target keeps."""
    options = settings.options
    return list(options.get("evict") or ()) if options["mirror"].endpoint.keeps_evicted else []


class Mark(NamedTuple):
    """The record that the target has an object."""

    date: float  # when it was sent. The object's own date may come from a clock that was not set
    content: str  # a digest that fits no other object or target, in case a file is copied or edited
    tags: str  # a digest

    def __str__(self) -> str:
        return f"{self.date} {self.content} {self.tags}"


DISTRUSTED = "distrusted"  # takes the place of a mark


def new_mark(settings: Settings, bucket: str, info: ObjectInfo) -> Mark:
    """Return the mark for an object that has just been sent."""
    identity = f"{target_name(settings)} {bucket}/{info.key} {info.etag} {info.modified}"
    return Mark(time.time(), digest(identity).hex(), digest(info.headers.get(TAGS, "")).hex())


def valid_mark(settings: Settings, bucket: str, info: ObjectInfo) -> Mark | None:
    """Return an object's mark, if it has one for this content and target."""
    try:
        date, content, tags = info.headers.get(MARK, "").split()
        mark = Mark(float(date), content, tags)
    except ValueError:
        return None
    return mark if mark.content == new_mark(settings, bucket, info).content else None


def is_archived(settings: Settings, bucket: str, info: ObjectInfo) -> bool:
    """Return whether the target has an object, and has been sent its current tags."""
    mark = valid_mark(settings, bucket, info)
    return mark is not None and mark.tags == new_mark(settings, bucket, info).tags


def marked_objects(sides: Sides, bucket: str) -> Iterator[tuple[float, str]]:
    """Yield the date of each valid mark in a bucket, with the key of its object."""
    for info in sides.store.scan(bucket, "", "", ""):
        if mark := valid_mark(sides.settings, bucket, info):
            yield mark.date, info.key


def check_marks(sides: Sides, bucket: str) -> None:
    """Distrust a bucket's marks if the target lacks the object with the oldest mark.

    A target that has been emptied or replaced lacks that object, whatever it has received since.
    Raises one of FAILURES."""
    _, oldest = min(marked_objects(sides, bucket), default=(0.0, ""))
    if not oldest or object_of(sides.target.current(bucket, oldest)):
        return
    for _, key in marked_objects(sides, bucket):
        if key != oldest:
            existing(sides.store.change, bucket, key, MARK, DISTRUSTED)
    existing(sides.store.change, bucket, oldest, MARK, DISTRUSTED)  # last, in case of a crash


def archive_object(sides: Sides, bucket: str, key: str) -> Outcome:
    """Send and mark a key's object, if the key still has an object. Raises one of FAILURES."""
    store, settings, target, _, receipts, _ = sides
    found = existing(store.open_object, bucket, key)
    if not found:
        return Outcome.UNCHANGED
    local, content = found
    with contextlib.closing(content):
        wait_for_flush(sides, (bucket, key))
        target.check_key(bucket, key)
        remote = object_of(target.current(bucket, key))
        if receipts.get((bucket, key)):  # it was sent before the URL had evicted=keep
            receipts.set((bucket, key), None)
        if remote is None:
            needs_upload = True
        elif local.etag == remote.etag or target.has_content(bucket, local, content, remote):
            needs_upload = not (local.is_foreign or has_same_metadata(local, remote))
        elif target.has_versioning(bucket):
            needs_upload = True
        else:
            return Outcome.DIFFERENT  # the key has been used before
        if needs_upload:
            target.upload(bucket, local, content)
        else:
            add_tags(sides, bucket, local)
    existing(store.change, bucket, key, MARK, str(new_mark(settings, bucket, local)))
    return Outcome.SENT if needs_upload else Outcome.UNCHANGED


def add_tags(sides: Sides, bucket: str, local: ObjectInfo) -> None:
    """Give an object's copy the object's tags, and remove none of the copy's other tags."""
    tags = tags_of(local)
    stored = sides.target.get_tags(bucket, local.key) if tags else None
    if stored is not None and not tags.items() <= stored.items():
        sides.target.put_tags(bucket, local.key, stored | tags)
