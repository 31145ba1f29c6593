"""Builds a new database from intact rows, and fills its gaps from other nodes."""

import contextlib
import sqlite3
from collections.abc import Sequence
from typing import Any

import zs3
import zs3_dist
from zs3 import UPLOADS, S3Error
from zs3_dist import (
    COLUMNS,
    START,
    Corrupted,
    Log,
    LogPoint,
    checksum,
    pack,
    skipping_corruption,
)

from ...server.storage.store import NEEDS
from ..database.access_keys import ACCOUNTS, KEYS_BUCKET, with_disabled_keys
from ..database.protections import BLOCK_ALL, LOCK_SETTING
from ..database.replaceable_log import ReplaceableLog, apply_all, entry_after
from .intact_rows import created_at, is_malformed, readable_rows

# The buckets that have versions but no row, and whether those versions have IDs or Object Locks.
ORPHANS = """
SELECT bucket, MAX(name NOT GLOB '*null'), MAX(head GLOB '*"x-amz-object-lock-*') FROM versions
WHERE bucket NOT IN (SELECT name FROM buckets) AND bucket != ? GROUP BY bucket
"""
LOCK_ENABLED = (
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    "</ObjectLockConfiguration>"
)
PRIMARY_KEYS = {"buckets": "name", "versions": "bucket, key, name", "imports": "bucket, key"}


class Salvage(ReplaceableLog):
    """A new database with every row of another database that matches its checksum.

    It is consistent in itself, and ends at the same place. It is complete if it has the same
    fingerprint. The table `temp.rejected` has the checksums of the rows that were left out."""

    def __init__(self, path: str, source: Log) -> None:
        super().__init__(path)
        self._expected = source.summary.copy()  # the object count and fingerprint, if complete
        self.lacks_results = False  # whether the stored outcomes of some commands may be missing
        self.is_partial = False  # whether whole pages of buckets or versions were unreadable
        self._left_out: dict[tuple[str, int], object] = {}  # names of rows, by table and rowid
        try:
            self._fill(source)
        except BaseException:
            self._db.close()
            raise

    def _fill(self, source: Log) -> None:
        """Copy the intact rows and settings. Raises SlowDown if the source changes meanwhile."""
        end = source.applied
        self.rows("CREATE TEMP TABLE rejected (old_rowid, checksum)")
        with source.second_connection() as db, self.transaction():
            # Invalid UTF-8 must not stop the copy. Such a row fails its checksum instead.
            db.text_factory = lambda data: data.decode(errors="replace")
            self._delete_all()
            for table in COLUMNS:
                self._copy_intact_rows(db, table, end)
            self._close_gaps(end)
            self.set_meta("members", pack(source.record).decode() if source.members else "")
            # These settings are log positions that tell `Merge` how far to trust the metadata:
            #   unstamped: rows created up to this position may not record when they were created
            #   lossy: the first position after the operator accepted a loss of metadata
            for name in "unstamped", "lossy":
                value: object = end.position  # the cautious default: distrust all rows so far
                with contextlib.suppress(Corrupted):  # the setting is lost
                    value = source.meta(name)
                self.set_meta(name, value)
            self.recount()
            self.save_summary(end)
        if source.applied != end:
            raise S3Error("SlowDown", "The metadata has changed while it was copied.")
        self.read()

    def _copy_intact_rows(self, db: sqlite3.Connection, table: str, end: LogPoint) -> None:
        """Copy the rows of a table that match their checksums, and note what is left out."""
        entry_column = "entry" if table == "log" else "NULL"  # so that all rows unpack alike
        columns = f"{COLUMNS[table]}, checksum, {entry_column}"
        count = 0
        for rowid, *values, stored, entry in readable_rows(db, table, columns):
            count += 1
            computed = checksum(*values)
            # A flipped bit in the data changes many bits of a CRC. So if just one bit differs, the
            # stored checksum is damaged, and the row is intact.
            is_wrong = not isinstance(stored, int) or (stored ^ computed).bit_count() > 1
            if is_wrong or is_malformed(table, values):
                self._reject_row(table, rowid, values, stored)
            elif table == "log":
                row = *values, computed, entry if isinstance(entry, str) else None
                self.rows("INSERT OR IGNORE INTO log VALUES (?, ?, ?, ?, ?)", *row)
            else:
                # No checksum covers the rowid, so keep it only if it names a position in the log.
                is_plausible = 0 <= created_at(rowid) <= end.position
                self.add_verified_row(table, rowid if is_plausible else None, values)
        if not self._has_row_count(db, table, count):  # some rows may have been unreadable
            self.lacks_results |= table == "results"
            self.is_partial |= table in ("buckets", "versions")

    def _reject_row(self, table: str, rowid: int, values: list[Any], stored: object) -> None:
        """Remember a corrupted row, so that another node's copy can replace it."""
        # Either the values or the `stored` checksum are wrong. So the intact row has the stored
        # checksum, or the checksum of these values.
        for possible_checksum in stored, checksum(*values):
            self.rows("INSERT INTO rejected VALUES (?, ?)", rowid, possible_checksum)
        self.lacks_results |= table == "results"
        if table in ("buckets", "versions") and len(self._left_out) < zs3_dist.BATCH:
            # A version's row begins with its bucket and key, and a bucket's row with its name.
            name = values[:2] if table == "versions" else values[:1]
            self._left_out[table, rowid] = name

    def _has_row_count(self, db: sqlite3.Connection, table: str, count: int) -> bool:
        """Return whether a table and its index are both readable, and have `count` rows."""
        with skipping_corruption():
            [[scanned]] = db.execute(f"SELECT COUNT(checksum) FROM {table} NOT INDEXED")
            [[indexed]] = db.execute(f"SELECT COUNT(*) FROM {table}")
            return bool(scanned == indexed == count)
        return False

    def add_verified_row(self, table: str, rowid: int | None, values: Sequence[object]) -> None:
        """Add a row unless its primary key exists. The row keeps its rowid, if that is free."""
        columns = f"rowid, {COLUMNS[table]}, checksum"
        row = [*values, checksum(*values)]
        if table == "versions":
            columns += ", head_checksum"
            row.append(checksum(*values[:-1]))  # all columns except the last, `tail`
        statement = f"INSERT OR IGNORE INTO main.{table} ({columns}) VALUES (?{', ?' * len(row)})"
        was_inserted = self._db.execute(statement, [rowid, *row]).rowcount
        if not was_inserted:  # the rowid may be taken, so let SQLite choose another
            self._db.execute(statement, [None, *row])

    def _close_gaps(self, end: LogPoint) -> None:
        """Make the table `log` run from its first row to `end`, with a row for every position.

        A missing row gets a placeholder. An entry that does not match its digest becomes NULL."""
        self.rows("DELETE FROM log WHERE position > ?", end.position)
        first = self.one("SELECT IFNULL(MIN(position), ?) FROM log", end.position)
        if first == 1:  # the row before the first entry is the same in every log
            self.add_row(START, 0, "")
        previous = START if first == 1 else LogPoint(first - 1, "")  # "" is an unknown digest
        total = 0  # the characters of all entries so far; a placeholder repeats the last total
        for position in range(first, end.position + 1):
            rows = self.rows("SELECT digest, total, entry FROM log WHERE position = ?", position)
            if rows:
                [(digest, total, entry)] = rows
                if entry and previous.after(entry).digest != digest:
                    self.rows("UPDATE log SET entry = NULL WHERE position = ?", position)
            else:  # the digest was lost with the row, unless `end` supplies it
                digest = end.digest if position == end.position else ""
                self.add_row(LogPoint(position, digest), total, None)
            previous = LogPoint(position, digest)

    def take_log_from(self, donor: Log) -> None:
        """Fill the gaps in the log and its results, as far as the donor has the same log.

        In the queries, `main` is this database and `copy` is the donor's. A gap is a row of the
        log with an empty digest or a NULL entry."""
        with self.attached(donor.path), self.transaction():
            shared = self.one(  # the last position at which both logs have the same digest
                """SELECT IFNULL(MAX(position), -1)
                FROM main.log JOIN copy.log USING (position, digest) WHERE digest != '' """
            )
            # If the donor has exactly the metadata that this database should have, its log counts
            # as the same even where the digests are lost.
            if donor.summary == self._expected and self.is_consistent_with(donor.applied):
                shared = min(donor.applied.position, self.applied.position)
            # Take each row for which only the donor has the digest, or the entry.
            for missing_here, present_there in (
                ("digest = ''", "digest != ''"),
                ("entry IS NULL", "entry != ''"),
            ):
                self.rows(
                    f"""INSERT OR REPLACE INTO main.log SELECT * FROM copy.log
                    WHERE position <= ? AND {present_there}
                    AND position IN (SELECT position FROM main.log WHERE {missing_here})""",
                    shared,
                )
            if self.lacks_results:
                query = "INSERT OR IGNORE INTO main.results SELECT * FROM copy.results"
                self.rows(f"{query} WHERE position <= ?", shared)
                self.lacks_results = shared < self.applied.position
            self._close_gaps(self.applied)
        self.read()

    def take_rows_from(self, donor: Log, only_rejected: bool) -> None:
        """Add the donor's rows whose primary keys are missing here.

        With `only_rejected`, add only the intact copies of rows that were corrupted here. In the
        queries, `main` is this database, `copy` is the donor's, and `old` is the donor's row."""
        was_rejected = "(old.rowid, checksum) IN (SELECT * FROM rejected)"
        with self.attached(donor.path), self.transaction():
            for table, key_columns in PRIMARY_KEYS.items():
                donor_columns = "old." + key_columns.replace(", ", ", old.")
                is_same = f"({key_columns}) = ({donor_columns})"
                if table == "versions":  # an object has only one null version, whatever its name
                    is_same = """(bucket, key) = (old.bucket, old.key)
                        AND (name = old.name OR (name GLOB '*null*' AND old.name GLOB '*null*'))"""
                query = f"""SELECT old.rowid, {COLUMNS[table]} FROM copy.{table} AS old
                    WHERE NOT EXISTS (SELECT 1 FROM main.{table} WHERE {is_same})
                    AND {was_rejected if only_rejected else "TRUE"}"""
                for rowid, *values in self._db.execute(query):
                    self.add_verified_row(table, rowid, values)
            self.recount()
            self.save_summary(self.applied)
        self.read()

    def take_older_rows_from(self, donor: Log) -> None:
        """As a last resort, add missing rows from `donor`, a database that is behind this log.

        The donor first applies the entries that this log still has. It skips the lost entries, so
        some of its rows may be out of date."""
        for position in range(max(donor.applied.position, self.first_index), self.applied.position):
            if entry := entry_after(self, position):
                apply_all(donor, [entry])
        own_buckets = self.bucket_names()
        self.take_rows_from(donor, only_rejected=False)
        with self.transaction():
            for name, record in self.buckets().items():
                if name not in own_buckets:  # a lost entry may have made the bucket private
                    record["settings"]["publicAccessBlock"] = BLOCK_ALL
                    self.set_bucket(name, record)
            self.save_summary(self.applied)

    def missing_names(self, table: str) -> list[object]:
        """Return the names in the corrupted rows of "buckets" or "versions", for the operator."""
        query = f"SELECT 1 FROM {table} WHERE rowid = ?"
        names = [
            name
            for (its_table, rowid), name in self._left_out.items()
            if its_table == table and not self.one(query, rowid)  # the row is still missing
        ]
        if table == "buckets":
            # A name in a corrupted row may be wrong. So prefer the names of the missing buckets
            # that intact versions refer to, unless that finds fewer buckets.
            missing_buckets = self.rows(ORPHANS, UPLOADS)
            if len(missing_buckets) >= len(names):
                return [bucket for bucket, _, _ in missing_buckets]
        return names

    def accept_loss(self, is_stale: bool) -> None:
        """Prepare this incomplete database for use, with no public access and no expiration.

        Any row may be out of date, so a bucket's settings could expose or delete objects, and a
        revoked access key could work again.
        `is_stale` means that the log has also lost its latest entries."""
        with self.transaction():
            if is_stale:
                # Leave a gap in the log. Otherwise, a later repair could replay the whole log,
                # which would undo the changes below.
                self.rows("UPDATE log SET entry = NULL WHERE position = ?", self.applied.position)
            for name, record in self.buckets().items():
                record["settings"]["publicAccessBlock"] = BLOCK_ALL
                if rules := record["settings"].get("lifecycle"):
                    rules = rules.replace("<Status>Enabled<", "<Status>Disabled<")
                    record["settings"]["lifecycle"] = rules
                if name == KEYS_BUCKET:
                    record["settings"][ACCOUNTS] = with_disabled_keys(record["settings"][ACCOUNTS])
                self.set_bucket(name, record)
            self._recreate_lost_buckets()
            self.rows("DELETE FROM results WHERE position > ?", self.applied.position)
            self.set_meta("lossy", self.applied.position + 1)  # the first position after the loss
            self.save_summary(self.applied)
        self.read()

    def _recreate_lost_buckets(self) -> None:
        """Recreate, as a private bucket, each bucket that has versions but has lost its own row.

        The versions show whether the bucket needs versioning and Object Lock."""
        for bucket, is_versioned, has_locks in self.rows(ORPHANS, UPLOADS):
            settings = {"publicAccessBlock": BLOCK_ALL}
            if is_versioned:
                settings[zs3.VERSIONING] = zs3.ENABLED
            if is_versioned and has_locks:
                # The NEEDS setting marks the bucket as requiring the Object Lock extension.
                settings |= {NEEDS + LOCK_SETTING: "1", LOCK_SETTING: LOCK_ENABLED}
            self.set_bucket(bucket, {"created": 0.0, "settings": settings})
