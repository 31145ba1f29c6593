"""How far the history of a key has been sent, so that a retry repeats and skips no version.

The target's listing cannot always tell: it may hide the key, and its dates come from another clock.
So before a version is sent, a receipt names it, together with the target's current version. If the
target has moved on to a copy of that version, it has arrived, even if the server has crashed."""

from collections.abc import Callable
from typing import NamedTuple

from ...server.storage.versions import Version
from .changes import Place
from .evidence import Sides
from .records import Receipt, digest
from .target import state_name

SENDING = "?sending"  # no bucket has this in its name


def local_name(version: Version) -> bytes:
    """Return a digest of a local version. Its ID is not enough, because a null ID is used again."""
    return digest(f"{version.id} {version.info.etag} {version.info.modified}")


class Position(NamedTuple):
    """A place in a key's history."""

    done: int  # so many of the oldest versions need not be sent
    is_certain: bool  # what follows them may go on top of the target's current version


class Progress:
    """The receipt for the version of a key whose upload began last."""

    def __init__(self, sides: Sides, place: Place) -> None:
        self._sides = sides
        self._place = place[0] + SENDING, place[1]

    def begin(self, version: Version, top: Version | None, is_flushed: bool) -> None:
        """Record that the earlier versions are done with, and that this one goes above `top`."""
        receipt = Receipt(
            local_name(version), digest(state_name(top)), version.info.modified, version.is_marker
        )
        flush = self._sides.queues.waiting.flush if is_flushed else None
        self._sides.receipts.update(self._place, lambda _: receipt, flush)

    def forget(self) -> None:
        self._sides.receipts.set(self._place, None)

    def stands_at_any(self, versions: list[Version]) -> bool:
        """Return whether the last upload was of one of these versions."""
        receipt = self._sides.receipts.get(self._place) if versions else None
        return receipt is not None and receipt.local in map(local_name, versions)

    def position(
        self, local: list[Version], top: Version | None, is_copy: Callable[[Version], bool]
    ) -> Position | None:
        """Return how far some versions, oldest first, have been sent, or None if that is unknown.

        `top` is the target's current version, and is_copy(version) compares a version with it."""
        receipt = self._sides.receipts.get(self._place)
        if receipt is None:
            return None
        name, earlier_top, date, is_marker = receipt
        has_moved = earlier_top != digest(state_name(top))
        if has_moved and is_marker != (top is None or top.is_marker):
            return None
        at = next((at for at, version in enumerate(local) if local_name(version) == name), None)
        if at is None:  # a client has deleted that version
            return Position(sum(each.info.modified < date for each in local), is_certain=False)
        if not has_moved:
            return Position(at, is_certain=True)
        if is_marker or is_copy(local[at]):
            return Position(at + 1, is_certain=not self._sides.pairing.is_from_backup(date))
        return None
