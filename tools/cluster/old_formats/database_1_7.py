"""Converts the databases of releases 1.5 to 1.7, whose rows have no checksums."""

import contextlib
import itertools
import re
import sqlite3

import zs3_dist
from zs3 import LOG
from zs3_dist import (
    COLUMNS,
    FILL,
    MALFORMED,
    NO_MEMBERS,
    SCHEMA,
    SETTINGS,
    TERM,
    LogPoint,
    Summary,
    as_text,
    connect,
    differs_in_one_place,
    need,
    pack,
    parse_json,
    remove_database,
    row_hash,
    run_script,
    summarize,
)

from ..database.free_space import require_free_space
from ..database.replaceable_log import ReplaceableLog
from ..repair.intact_rows import readable_rows


def decodable(table: str, columns: str, rowid: str = "NULL") -> str:
    """Return a subquery for a table's rows that replaces invalid UTF-8, instead of failing."""
    template = "CASE TYPEOF({0}) WHEN 'text' THEN as_text(CAST({0} AS BLOB)) ELSE {0} END AS {0}"
    selected = ", ".join(map(template.format, columns.split(", ")))
    return f"(SELECT {rowid} AS rowid, {selected} FROM {table} NOT INDEXED)"


class ConvertedLog(ReplaceableLog):
    """A log that first converts a database of release 1.5 to 1.7."""

    def _prepare_tables(self) -> None:
        """Prepare the tables as usual, after converting the tables of an earlier release."""
        tables = {name for [name] in self.rows("SELECT tbl_name FROM sqlite_master")}
        # The table `imports` was named `imported` in releases 1.5 and 1.6, and `ballots` in 1.7.
        old_names = tables & {"imported", "ballots"}
        if "imports" not in tables and old_names:
            is_release_1_7 = "ballots" in old_names
            self._migrate(has_summary=is_release_1_7)
        super()._prepare_tables()

    def _migrate(self, has_summary: bool) -> None:
        """Add checksums to a database of release 1.5 to 1.7 in one transaction.

        `has_summary` means release 1.7, which stored a `Summary` with a fingerprint of the rows.
        That summary is kept, so a row that was corrupted before the conversion is still found."""
        # The new tables go to the write-ahead log, and from there into the database.
        require_free_space(
            self.path,
            2 * self.file_bytes(),
            "the conversion to this release needs {} MiB of free space. Nothing was changed, so the"
            " previous release still starts",
        )
        LOG.info("converting %s to the format of release 1.8", self.path)
        # Map each table's new name to its name in the old release. FILL lists the tables to copy.
        old_names = {table: table for table in ("meta", *FILL)}
        old_names["imports"] = "ballots" if has_summary else "imported"
        self.rows("PRAGMA secure_delete=OFF")  # do not overwrite the dropped tables with zeros
        with self.transaction():
            for table, old_name in old_names.items():
                self.rows(f"ALTER TABLE {old_name} RENAME TO old_{table}")
            self.rows("DROP INDEX IF EXISTS imported")  # SCHEMA reuses this name
            run_script(self._db, SCHEMA)
            meta_subquery = decodable("old_meta", "name, value")  # tolerates invalid UTF-8
            settings = dict(self.rows(f"SELECT name, value FROM {meta_subquery}"))
            # The exact bytes are needed to find and correct a flipped bit in the member list.
            members = self.one("SELECT CAST(value AS BLOB) FROM old_meta WHERE name = 'members'")
            self._correct_old_digests()
            self._move_old_rows(has_stamps=has_summary)
            self.rows("DROP TABLE old_meta")
            if members and settings.get("summary"):
                self._correct_old_settings(settings, members)
            self._migrate_settings(settings, has_summary)
        self.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        # Do not shrink a database of release 1.7, because that may change rowids. Its rowids are
        # *stamps*: they record the log position at which each row was created, which merges need.
        if not has_summary:
            self._shrink()

    def _move_old_rows(self, has_stamps: bool) -> None:
        """Copy the rows of each old table into its new table, and drop the old table.

        `has_stamps` says that the rowids of buckets and versions record which entry created each
        row, so they must be kept. Other rows get NULL, which lets SQLite choose a rowid."""
        # FILL has the rest of each INSERT statement, which also computes the checksums.
        for table, statement in FILL.items():
            rowid = "rowid" if has_stamps and table in ("buckets", "versions") else "NULL"
            # COLUMNS has only the columns that the checksum covers, which excludes a log entry.
            columns = COLUMNS[table] + (", entry" if table == "log" else "")
            subquery = decodable(f"old_{table}", columns, rowid)  # tolerates invalid UTF-8
            self.rows(f"INSERT INTO {statement.format(subquery, rowid=rowid)}")
            self.rows(f"DROP TABLE old_{table}")

    def _correct_old_digests(self) -> None:
        """Recompute the old log's digests, and correct those that differ in a single character.

        Such a digest is damaged itself, because a damaged entry would change most characters."""
        previous = None
        corrected = []
        source = decodable("old_log", "position, digest, entry", rowid="position")
        query = f"SELECT position, digest, entry FROM {source} ORDER BY rowid"
        for position, stored_digest, entry in self._db.execute(query):
            place = LogPoint(position, stored_digest)
            if previous and differs_in_one_place(stored_digest, previous.after(entry).digest):
                place = LogPoint(position, previous.after(entry).digest)
                corrected.append((place.digest, position))
            previous = place
        if corrected:
            self._db.executemany("UPDATE old_log SET digest = ? WHERE position = ?", corrected)
            self.restored.append("digests")  # to be reported to the operator

    def _correct_old_settings(self, settings: dict[str, str], members: bytes) -> None:
        """Correct a flipped bit in the setting "summary" or "members".

        The summary has the number of objects, and the XOR of the hashes of the metadata rows and
        the member list. So recomputing the summary shows which of the two settings is wrong."""
        try:
            # This leaves out the member list, which is not in the new table `meta` yet.
            rows = summarize(self._db, lambda refs: None)
        except MALFORMED:  # a row is corrupted, and the node repairs it later
            return

        def summary_with(text: bytes) -> str:
            return f"{rows.objects} {rows.fingerprint ^ row_hash(text):x}"

        if summary_with(members) == settings["summary"]:
            return
        if differs_in_one_place(summary_with(members), settings["summary"]):
            settings["summary"] = summary_with(members)
            self.restored.append("summary")
            return
        # Try flipping each bit of the member list.
        for offset, bit in itertools.product(range(len(members)), range(8)):
            text = members[:offset] + bytes([members[offset] ^ (1 << bit)]) + members[offset + 1 :]
            if summary_with(text) == settings["summary"]:
                settings["members"] = text.decode()
                self.restored.append("members")
                return

    def _migrate_settings(self, settings: dict[str, str], has_summary: bool) -> None:
        """Store the settings of an earlier release, without those that are malformed."""
        end = self._last_row()
        if not has_summary:
            # The database is from before release 1.7, so its rows do not record which entry created
            # them. "unstamped" is the position of the last entry that may have created such a row.
            settings |= {"unstamped": str(end.position), "summary": ""}
        record = parse_json(settings.get("members") or pack(NO_MEMBERS).decode())
        # "confirmed" means that a quorum has checked this node's log. Assume so if the node is a
        # voter, or if the cluster has no room for another voter.
        if settings.get("node") in record["voters"] or len(record["voters"]) == zs3_dist.MAX_VOTERS:
            settings["confirmed"] = "yes"
        # Both of these settings begin with a Raft term. If that is malformed, the node no longer
        # knows what it has promised, so set "lost", the stored form of `has_amnesia`.
        for name in "term", "pending":
            if settings.get(name) and not TERM.fullmatch(settings[name].partition(" ")[0]):
                settings |= {name: "", "lost": "yes"}
                self.restored.append(name)
        for name in SETTINGS:
            self.set_meta(name, settings.get(name, ""))
        # The old summary is the number of objects, and the fingerprint in hex.
        if totals := re.fullmatch("([0-9]+) ([0-9a-f]+)", settings.get("summary", "")):
            self.summary = Summary(int(totals[1]), int(totals[2], 16))
        elif settings.get("summary"):  # it is malformed
            self.summary = Summary.unknown()
        else:
            self.recount()
        self.save_summary(end)

    def _shrink(self) -> None:
        """Return the unused pages of the database to the file system, if there is room for that."""
        self.rows("PRAGMA temp_store=FILE")  # VACUUM makes a copy, which may not fit in memory
        try:
            self._db.execute("VACUUM")
        except sqlite3.OperationalError as error:
            LOG.warning("%s keeps its size, and will reuse the free space: %s", self.path, error)
        self.rows("PRAGMA temp_store=MEMORY")
        self.rows("PRAGMA wal_checkpoint(TRUNCATE)")


def copy_old_rows(path: str, copy: str) -> None:
    """Copy the readable rows of a database of release 1.7, and migrate the copy.

    The copy keeps the original's summary, whose fingerprint later reveals whether rows are missing.
    Raises ValueError or sqlite3.DatabaseError if no usable copy can be made."""
    remove_database(copy)
    with contextlib.closing(connect(path)) as old, contextlib.closing(connect(copy)) as new:
        old.text_factory = as_text
        tables = dict(old.execute("SELECT name, sql FROM sqlite_master WHERE type = 'table'"))
        settings = dict(old.execute("SELECT name, value FROM meta NOT INDEXED"))
        is_release_1_7 = "ballots" in tables and settings["summary"]
        need(is_release_1_7, "release")
        parse_json(settings["members"])  # raises ValueError if the member list is corrupted
        [[end]] = old.execute("SELECT MAX(position) FROM log")
        new.execute("BEGIN")
        for table, definition in tables.items():
            new.execute(definition)
            names = [name for _, name, *_ in new.execute(f"PRAGMA table_info({table})")]
            columns = ", ".join(names)
            insert = (
                f"INSERT OR IGNORE INTO {table} (rowid, {columns}) VALUES (?{', ?' * len(names)})"
            )
            if table != "refs":  # `Recovery` derives these references to blocks from the versions
                new.executemany(insert, readable_rows(old, table, columns))
        has_last_entry = new.execute("SELECT 1 FROM log WHERE position = ?", (end,)).fetchall()
        need(has_last_entry, "log")
        new.execute("COMMIT")
    ConvertedLog(copy).close()  # opening the copy migrates it
