"""The document in which the mirror saves the locks of a key's versions.

Versions have other IDs on the target, so their order and content identify them. The target can have
versions that the source lacks, for example after a rollback, and their locks stay in the document.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from zs3 import NO_RECORD, Version, Versions

from .reserved_keys import LEGAL_HOLD, RETENTION


class LockRow(NamedTuple):
    """A version and its locks. Lists of rows begin with the newest version."""

    etag: str
    size: int
    retention: str
    legal_hold: str

    @property
    def is_locked(self) -> bool:
        return bool(self.retention) or self.legal_hold == "ON"

    def may_be(self, saved: LockRow) -> bool:
        """Return whether a saved row may describe the same version."""
        has_lost_metadata = self.etag.endswith(NO_RECORD)
        return self.etag == saved.etag or (has_lost_metadata and self.size == saved.size)

    def protects_as_much_as(self, other: LockRow) -> bool:
        """Return whether each of this row's locks is at least as strong as the other row's lock."""
        is_retained = self.retention == other.retention
        is_retained |= is_stronger(RETENTION, self.retention, other.retention)
        return is_retained and (self.legal_hold == "ON" or other.legal_hold != "ON")

    def after_requests(self, own: LockRow, named: Collection[str]) -> LockRow:
        """Return this saved row with those of the source's locks that requests have named."""
        return self._replace(
            retention=own.retention if "retention" in named else self.retention,
            legal_hold=own.legal_hold if "legal-hold" in named else self.legal_hold,
        )

    def with_locks_of(self, other: LockRow) -> LockRow:
        """Return this row with the other row's locks, where they protect more."""
        is_extended = is_stronger(RETENTION, other.retention, self.retention)
        return self._replace(
            retention=other.retention if is_extended else self.retention,
            legal_hold="ON" if other.legal_hold == "ON" else self.legal_hold,
        )


def is_stronger(name: str, new: str, old: str) -> bool:
    """Return whether a lock's header protects more with the new value, and in no way less."""
    if name == LEGAL_HOLD or not old:
        return new != old
    new_mode, _, new_date = new.partition(" ")
    old_mode, _, old_date = old.partition(" ")
    return new != old and new_date >= old_date and new_mode in (old_mode, "COMPLIANCE")


def objects_of(listing: Iterable[Version], key: str) -> list[Version]:
    """Return a key's versions without its delete markers, from a listing that begins with it."""
    versions = itertools.takewhile(lambda version: version.key == key, listing)
    return [version for version in versions if not version.is_marker]


def local_rows(versions: Versions, bucket: str, key: str) -> dict[str, LockRow]:
    """Return the rows of the source's versions, by version ID."""
    infos = {each.id: each.info for each in objects_of(versions.scan(bucket, key, "", "", ""), key)}
    return {
        version: LockRow(
            info.etag, info.size, info.headers.get(RETENTION, ""), info.headers.get(LEGAL_HOLD, "")
        )
        for version, info in infos.items()
    }


def locks_document(key: str, rows: Sequence[LockRow]) -> bytes:
    """Return the document that holds some rows."""
    return json.dumps({"key": key, "versions": [row._asdict() for row in rows]}).encode()


def parse_rows(document: bytes) -> list[LockRow]:
    """Return the rows of a document. Raises ValueError."""
    with contextlib.suppress(ValueError, KeyError, TypeError):  # reported below
        fields = json.loads(document)["versions"]
        rows = [LockRow(*(each[name] for name in LockRow._fields)) for each in fields]
        if all([*map(type, row)] == [str, int, str, str] for row in rows):
            return rows
    raise ValueError("the locks that the mirror has saved are invalid")


def match_rows(rows: Sequence[LockRow], copies: Sequence[Version]) -> dict[int, Version]:
    """Map the position of each row to its version on the target, if that still exists."""
    found = {}
    unmatched = list(copies)
    etags = {copy.info.etag for copy in copies}
    known = {row.etag for row in rows}
    for at, row in enumerate(rows):
        if row.etag in etags:
            fitting = [each for each in unmatched if each.info.etag == row.etag]
        else:  # the copy has another ETag, for example because of SSE-KMS
            others = (each for each in unmatched if each.info.etag not in known)
            fitting = [each for each in others if each.info.size == row.size]
        if fitting:
            unmatched.remove(fitting[0])
            found[at] = fitting[0]
    return found


def unpaired(rows: Sequence[LockRow], others: Sequence[LockRow]) -> dict[int, LockRow]:
    """Return the rows, by position, that are left once each of the others has taken its equal."""
    left = Counter(others)
    found = {}
    for at, row in enumerate(rows):
        left[row] -= 1
        if left[row] < 0:
            found[at] = row
    return found


def adds_locks(rows: Sequence[LockRow], saved: Sequence[LockRow]) -> bool:
    """Return whether some rows have a lock that is not saved. A restore may change ETags."""
    own, known = ([row._replace(etag="") for row in each] for each in (rows, saved))
    return any(row.is_locked for row in unpaired(own, known).values())


def merge_rows(
    own: Sequence[LockRow],
    saved: Sequence[LockRow],
    list_copies: Callable[[], list[Version]],
    named: Sequence[Collection[str]],
) -> tuple[list[LockRow], list[LockRow]]:
    """Return the rows to save, and the saved locks that the source's own versions have lost.

    `named` has, for each of the `own` rows, the subresources with which clients have changed its
    locks. Only those locks may become weaker."""
    changed = unpaired(own, saved)
    missing: list[tuple[LockRow, int | None]] = []  # with the position of a look-alike in `own`
    # Begin with the oldest: of several versions with one content, an old backup lacks the newest.
    for row in reversed(unpaired(saved, own).values()):
        at = next((at for at in reversed(changed) if changed[at].may_be(row)), None)
        if at is None:
            missing.insert(0, (row, None))
            continue
        remaining = row.after_requests(own[at], named[at])
        if not changed.pop(at).protects_as_much_as(remaining):
            missing.insert(0, (remaining, at))
    rows = list(own)
    lost: list[LockRow] = []
    if not missing:
        return rows, lost
    copies = list_copies()
    matched = match_rows([*own, *(row for row, _ in missing)], copies)
    has_locks = any(row.is_locked for row, _ in missing)
    for position, (row, at) in enumerate(missing, len(own)):
        if at is not None and not (at in matched and position in matched):  # it is one version
            rows[at] = row.with_locks_of(own[at])
            lost.append(row)
        # A restore needs a row for the target's latest version, or its lock could be unsaved.
        elif position in matched and (has_locks or matched[position] is copies[0]):
            rows.append(row)
    return rows, lost
