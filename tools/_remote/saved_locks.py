"""The document in which the mirror saves the locks of a key's versions.

Versions can have the same content, and they have other IDs on the target. So each row records two
facts: the version's ID on the source, and its copy's ID on the target. Content and order identify a
version only where an ID is missing, as in the documents of release 1.12.0 and earlier.

The target can have versions that the source lacks, for example after a rollback. Their rows stay in
the document.
"""

import contextlib
import itertools
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from zs3 import NO_RECORD

from ..server.storage.versions import Version
from .origins import identity_of, restored_from
from .reserved_keys import LEGAL_HOLD, RETENTION


class LockRow(NamedTuple):
    """A version's content and its locks."""

    etag: str
    size: int
    retention: str
    legal_hold: str

    @classmethod
    def of(cls, version: Version) -> LockRow:
        """Return the content and the locks of a version on the source."""
        info = version.info
        locks = info.headers.get(RETENTION, ""), info.headers.get(LEGAL_HOLD, "")
        return cls(info.etag, info.size, *locks)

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


class SavedRow(NamedTuple):
    """A row of the document. Lists of rows, and of versions, begin with the newest version."""

    locks: LockRow
    version_id: str = ""  # on the source
    copy_id: str = ""  # on the target; empty if the target has no copy, or no versioning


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


def locks_document(key: str, rows: Iterable[SavedRow]) -> bytes:
    """Return the document that holds some rows."""
    fields = [
        row.locks._asdict() | {"version_id": row.version_id, "copy_id": row.copy_id} for row in rows
    ]
    return json.dumps({"key": key, "versions": fields}).encode()


def parse_rows(document: bytes) -> list[SavedRow]:
    """Return the rows of a document. Raises ValueError."""
    with contextlib.suppress(ValueError, KeyError, TypeError):  # reported below
        rows = []
        for fields in json.loads(document)["versions"]:
            locks = LockRow(*(fields[name] for name in LockRow._fields))
            rows.append(SavedRow(locks, fields.get("version_id", ""), fields.get("copy_id", "")))
        values = ([*row.locks, row.version_id, row.copy_id] for row in rows)
        if all([*map(type, each)] == [str, int, str, str, str, str] for each in values):
            return rows
    raise ValueError("the locks that the mirror has saved are invalid")


def match_rows(rows: Sequence[SavedRow], copies: Sequence[Version]) -> dict[int, Version]:
    """Map the position of each row to its version on the target, if that still exists."""
    unmatched = {copy.id: copy for copy in copies}
    found = {
        at: unmatched.pop(row.copy_id)
        for at, row in enumerate(rows)
        if row.copy_id and row.copy_id in unmatched
    }
    # If no recorded ID exists, the bucket may have been copied to another provider.
    has_valid_ids = bool(found)
    etags = {copy.info.etag for copy in copies}
    known = {row.locks.etag for row in rows}
    for at, (locks, _, copy_id) in enumerate(rows):
        if copy_id and has_valid_ids:
            continue
        if locks.etag in etags:
            fitting = (each for each in unmatched.values() if each.info.etag == locks.etag)
        else:  # the copy has another ETag, for example because of SSE-KMS
            others = (each for each in unmatched.values() if each.info.etag not in known)
            fitting = (each for each in others if each.info.size == locks.size)
        if copy := next(fitting, None):
            found[at] = unmatched.pop(copy.id)
    return found


class Merge:
    """Combines the source's versions with the rows that were saved at the time `saved_at`."""

    def __init__(
        self, own: list[Version], saved: list[SavedRow], copies: list[Version], saved_at: float
    ) -> None:
        self._own = own
        saved_at += 1  # the document's date has whole seconds
        self._saved = saved
        self._copies = copies
        # A version has several rows if the target has received it more than once.
        self._rows_of: dict[str, list[SavedRow]] = {version.id: [] for version in own}
        self._left = dict(enumerate(saved))  # the rows that no version has taken, by position
        matched = match_rows(saved, [each for each in copies if each.info.modified < saved_at])
        self._pair_by_id(matched)
        described = {copy.id for copy in matched.values()}
        self._pair_by_content([copy for copy in copies if copy.id not in described], saved_at)

    def _pair(self, version: Version, at: int) -> None:
        row = self._left.pop(at)
        self._rows_of[version.id].append(row._replace(version_id=row.version_id or version.id))

    def _pair_by_id(self, matched: Mapping[int, Version]) -> None:
        """Give each row to the version that it names, or that was restored from its copy."""
        by_id = {(each.id, each.info.etag): each for each in self._own}
        by_origin = {restored_from(each): each for each in self._own}
        for at, row in list(self._left.items()):
            restored = by_origin.get(identity_of(matched[at])) if at in matched else None
            if version := by_id.get((row.version_id, row.locks.etag), restored):
                self._pair(version, at)
        # A restored version also stands for the other copies of its original.
        heirs = {
            (row.version_id, row.locks.etag): each
            for each in self._own
            for row in self._rows_of[each.id]
        }
        for at, row in list(self._left.items()):
            if version := heirs.get((row.version_id, row.locks.etag)):
                self._pair(version, at)

    def _pair_by_content(self, new_copies: list[Version], saved_at: float) -> None:
        """Give the other rows to versions with their content, except to new versions."""
        unpaired = [each for each in self._own if not self._rows_of[each.id]]
        sent = match_rows([SavedRow(LockRow.of(each)) for each in unpaired], new_copies)
        for position, version in enumerate(unpaired):
            own = LockRow.of(version)
            for at, row in self._left.items():
                # Earlier releases did not update the document when they sent a version again.
                may_be_sent_again = not row.version_id and version.info.modified < saved_at
                if own.may_be(row.locks) and (position not in sent or may_be_sent_again):
                    self._pair(version, at)
                    break

    def adds_locks(self) -> bool:
        """Return whether the source has a lock that is not saved."""
        unlocked = SavedRow(LockRow("", 0, "", ""))
        return any(
            not row.locks.protects_as_much_as(LockRow.of(version))
            for version in self._own
            for row in self._rows_of[version.id] or [unlocked]
        )

    def rows(self, named: Mapping[str, Collection[str]]) -> tuple[list[SavedRow], list[LockRow]]:
        """Return the rows to save, and the saved locks that the source's own versions have lost.

        `named` has, by version ID, the subresources with which clients have changed locks. Only
        those locks may become weaker."""
        rows = []
        lost = []
        for version in self._own:
            own = LockRow.of(version)
            for row in self._rows_of[version.id] or [SavedRow(own, version.id)]:
                remaining = row.locks.after_requests(own, named.get(version.id, ()))
                if own.protects_as_much_as(remaining):
                    locks = row.locks._replace(retention=own.retention, legal_hold=own.legal_hold)
                else:
                    locks = remaining.with_locks_of(own)
                    lost.append(remaining)
                rows.append(row._replace(locks=locks))
        return self._with_copy_ids(rows), lost

    def _with_copy_ids(self, own_rows: list[SavedRow]) -> list[SavedRow]:
        """Record each row's copy, and add the other rows for which the target still has a copy."""
        own_rows = [*self._rows_of_latest(own_rows[0]), *own_rows[1:]]
        rows = [*own_rows, *self._left.values()]
        matched = match_rows(rows, self._copies)
        for at, copy in matched.items():  # the next upload replaces a null version
            rows[at] = rows[at]._replace(copy_id="" if copy.id == "null" else copy.id)
        return [row for at, row in enumerate(rows) if at in matched or at < len(own_rows)]

    def _rows_of_latest(self, row: SavedRow) -> list[SavedRow]:
        """Add a row if the latest version was sent again, as after removing a delete marker."""
        again = row._replace(copy_id="")
        if row.copy_id not in (copy.id for copy in self._copies if copy.id):
            return [again]
        is_recorded = any(each.copy_id == self._copies[0].id for each in self._saved)
        return [again, row] if not is_recorded and match_rows([again], self._copies[:1]) else [row]
