"""Imports the registers of releases 1.0 to 1.4 into a log.

Up to release 1.4.0, each key was a separate register, changed by a majority of its owners (up to
`replicas` nodes). After an upgrade, the nodes create their log together as soon as a majority of
each register's owners is present. One of those owners has the latest value, and nodes that still
run the old release can no longer change it. Each node sends its registers, the highest ballot
wins, and then clients are served. A node that lost power may have forgotten values, so one more
node is needed in its place. The file with the registers is left on disk."""

import argparse
import contextlib
import itertools
import re
import sqlite3
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

import zs3_dist
from zs3 import LOG, VersionName
from zs3_dist import (
    NODE,
    START,
    TAIL,
    Contact,
    Log,
    Message,
    Value,
    change_members,
    command,
    connect,
    node_hex,
    pages,
    parse_contact,
    parse_json,
    split_hashes,
)

from ..managed.job import Job
from ..managed.store import ManagedStore


def awaited_imports(log: Log) -> list[str]:
    """Return the members whose registers the log must still import before clients are served.

    A register is the metadata of one key in release 1.4.0 or earlier. A majority of the nodes that
    owned the key have its latest value, so the log need not wait for the last few members."""
    not_imported = log.record.get("unread", ())  # `Upgrade._first_record` sets both fields
    dispensable_count = log.record.get("spare", 0)
    if len(not_imported) <= dispensable_count:
        return []
    return [node for node in not_imported if node in log.record["members"]]


def imported_ballot(log: Log, bucket: str, key: str) -> str:
    """Return the highest ballot that the log has imported for a key, or "".

    Up to release 1.4, each key was a separate register, in which the highest ballot won."""
    rows = log.verified("SELECT * FROM imports WHERE (bucket, key) = (?, ?)", bucket, key)
    return next((ballot for _, _, ballot, _ in rows), "")


@command("import")
def do_import(log: Log, node: str, rows: list[list[Any]]) -> Message:
    """Import a node's registers: the metadata of each key, as releases up to 1.4.0 stored it.

    A row is [bucket, key, ballot, value or None if deleted], and a key has a row for each of its
    versions. A *ballot* is like a term: if several nodes send a key, the highest ballot wins."""
    if node not in awaited_imports(log):
        return {}
    for bucket, key, ballot, value in rows:
        highest = imported_ballot(log, bucket, key)  # "" if no node has sent this register yet
        if ballot < highest:
            continue
        if ballot > highest:  # a row with an equal ballot just adds another version of the key
            log.insert("imports", bucket, key, ballot)
            if highest:  # remove the versions that were imported with the lower ballot
                for _, name, _ in list(log.versions(bucket, key)):
                    log.remove(bucket, key, VersionName(name).id)
        if not key:  # the row describes the bucket itself, and None deletes the bucket
            log.set_bucket(bucket, value and {"settings": {}, **value["bucket"]})
        elif value is not None:
            # An object without a version name becomes the null version.
            null_name = VersionName.of(int(value["info"]["modified"] * 1e9), "null")
            info_and_content = {part: value[part] for part in ("info", *TAIL) if part in value}
            log.add(bucket, key, value.get("version", null_name), info_and_content)
    return {}


@command("imported")
def do_imported(log: Log, node: str, is_lost: bool) -> Message:
    """Note that a node has sent all of its registers (its metadata from release 1.4 or earlier).

    `is_lost` means that the node may have forgotten values, so the cluster waits for one more node
    in its place."""
    if node in awaited_imports(log):
        # "unread" lists the nodes yet to send, and "spare" is how many of them may be skipped.
        unread = [each for each in log.record["unread"] if each != node]
        change_members(log, unread=unread, spare=log.record["spare"] - (1 if is_lost else 0))
    if not awaited_imports(log):
        log.rows("DELETE FROM imports")
    return {}


def read_view(data: Path) -> Value | None:
    """Return the member list that release 1.4 or earlier stored in a data directory.

    Those releases called the list a *view*, and kept their metadata in *registers*. Returns None
    if there is no view, or if the registers are marked as out of date."""
    registers = data / ".index" / "registers.db"
    if not registers.exists():
        return None
    try:
        with contextlib.closing(connect(registers)) as db:
            # `Upgrade.retire_registers` marks them by dropping these two indexes.
            is_in_use = "SELECT 1 FROM sqlite_master WHERE name IN ('buckets', 'graves')"
            views = f"SELECT view FROM views WHERE EXISTS ({is_in_use}) ORDER BY epoch DESC"
            row = db.execute(views).fetchone()
    except sqlite3.DatabaseError as error:
        raise SystemExit(
            f"zs3: {registers}: {error}. If other nodes have the same objects, remove this file,"
            " and this node joins again."
        ) from None
    return cast(Value, parse_json(row[0])) if row else None


class Upgrade(Job):
    """Background jobs that create the log after an upgrade, and import this node's registers."""

    def __init__(self, store: ManagedStore, args: argparse.Namespace) -> None:
        super().__init__(store, args)
        self.data = Path(args.data_dir)
        self.path = self.data / ".index" / "registers.db"  # the metadata of release 1.4 or earlier
        self.view = read_view(self.data) or {}  # the old member list, until the import is over
        self.has_amnesia = bool(self.view) and self._registers_may_be_stale()
        self.reason_to_wait = ""  # which nodes are missing, while there is no log yet
        self.imported_cluster = ""  # the ID of the cluster whose import is known to be complete
        self._last_end = START  # where the log ended when `send` last ran
        self.cluster.upgrade.obstacle = self.obstacle  # a callback that says why clients must wait
        if self.view:
            interval_seconds = 0.5
            store.jobs += [(self.begin, interval_seconds), (self.send, interval_seconds)]
            has_no_log = self.log.applied == START
            # Peers are told the version of the old member list while this node waits for a log.
            self.cluster.upgrade.epoch = self.view["epoch"] if has_no_log else 0
            self.cluster.upgrade.unimported_cluster = self.view["cluster"]
            if self.has_amnesia and has_no_log:
                # This directory may be an old copy, so the node may have had a log and lost it.
                self.log.set_amnesia(True)

    def obstacle(self) -> str:
        """Return why clients must wait for the upgrade from release 1.4 or earlier, or ""."""
        if self.log.applied == START:  # there is no log yet
            return self.reason_to_wait
        # Clients wait until enough members have imported their old metadata into the log. From then
        # on, `imported_cluster` has the cluster's ID, so that later calls skip this check.
        if self.imported_cluster != self.log.cluster:
            if awaited_nodes := awaited_imports(self.log):
                offline = [c for c in self.cluster.silent() if node_hex(c.node) in awaited_nodes]
                if offline:
                    return self.advice(offline)
                return "Reading the records of the earlier release."
            self.imported_cluster = self.log.cluster
        return ""

    def advice(self, away: Collection[Contact]) -> str:
        """Tell the operator what to do about these missing nodes."""
        # Release 1.4 and earlier refuse this release's messages.
        old = ", ".join(sorted(c.address for c in away if self.cluster.known[c.node].refuses))
        if old:
            return f"Nodes with an earlier release: {old}. Stop them, and start them with this one."
        return f"{self.cluster.overview.advice(away)} All nodes need this release."

    def _registers_may_be_stale(self) -> bool:
        """Return whether the registers (the metadata of release 1.4) may lack changes.

        That release set "memory" to "BOOT_ID INODE" while it ran, and to "INODE" after a clean
        stop. So another boot ID shows a power failure, and another inode a copied directory."""
        with contextlib.closing(connect(self.path)) as db:
            settings = dict(db.execute("SELECT name, value FROM meta"))
        if "lost" in settings:  # the earlier release had already noticed a possible loss
            return True
        boot_id, inode, _generation = re.split("[ .]", self.log.incarnation)
        return settings.get("memory", "") not in ("", f"{boot_id} {inode}", inode)

    def retire_registers(self) -> None:
        """Mark the old release's database as outdated, so it is ignored even if the log is lost.

        The mark is the absence of two indexes. If an earlier release uses the database again, it
        recreates one of the indexes, which removes the mark."""
        with contextlib.closing(connect(self.path)) as db:
            db.executescript("DROP INDEX IF EXISTS buckets; DROP INDEX IF EXISTS graves")
        self.view = {}  # the old release's member list
        self.cluster.upgrade.unimported_cluster = ""

    def begin(self) -> None:
        """Create the log after an upgrade. Later, mark the old metadata as fully imported.

        The old metadata (the *registers*) is from release 1.4 or earlier. `view` is its member
        list, and is empty if there is nothing to import. If other nodes create the log first,
        `Joining` fetches it."""
        has_log = self.log.applied != START
        if has_log:
            self.cluster.upgrade.epoch = 0  # this node no longer waits for a log
            has_finished_import = self.view and self.log.members and not awaited_imports(self.log)
            if has_finished_import:
                self.retire_registers()
        elif self.view:
            record = self._first_record()
            if self._may_create_log(record):
                self.log.bootstrap("0", record)  # a fixed command ID keeps all logs identical

    def _first_record(self) -> Message:
        """Convert the old member list into the `Log.record` with which every node's log begins."""
        # An *owner* stored a key's metadata (its *register*). If a change of members was under way,
        # the new members may lack some registers, so the "previous" members count as the owners.
        owners = dict(self.view["previous"] or self.view["members"])
        owners_per_register = min(self.view["replicas"], len(owners))
        return {
            "cluster": self.view["cluster"],
            "epoch": self.view["epoch"],
            "replicas": self.view["replicas"],
            "members": owners | dict(self.view["members"]),
            "voters": sorted(owners)[: zs3_dist.MAX_VOTERS],
            "unread": sorted(owners),  # the members whose registers are not imported yet
            # How many of them the import can do without: a minority of a register's owners.
            "spare": (owners_per_register - 1) // 2,
        }

    def _may_create_log(self, record: Message) -> bool:
        """Return whether enough members are upgrading, and none has a newer member list.

        `record` is the member list with which the log would begin. Also sets `reason_to_wait`."""
        cluster = self.cluster
        members = [parse_contact([node, address]) for node, address in record["members"].items()]
        others = [contact for contact in members if contact.node != cluster.own.node]
        cluster.requests.to_meet |= {contact.address for contact in others}
        # A node that is upgrading too sends the epoch of its old member list, and other nodes 0.
        epochs = {node: answer["upgrades"] for node, answer in cluster.hello(others).items()}
        # A node that still runs release 1.4 or earlier refuses the hello.
        if any(cluster.known[node].refuses for node in cluster.requests.to_forget):
            LOG.error("--forget: a node of an earlier release is responding; stop it first")
            # Mark the option as carried out, so that it cannot remove that node after its upgrade.
            self.log.set_meta("forget", self.args.forget)
            cluster.requests.to_forget = set()
        # The owners are the members whose old metadata is still "unread", and is to be imported.
        owners = [contact for contact in others if node_hex(contact.node) in record["unread"]]
        absent = [owner for owner in owners if not epochs.get(owner.node)]
        awaited = [owner for owner in absent if owner.node not in cluster.requests.to_forget]
        # The import can "spare" a few owners, unless this node's own copy may lack changes.
        max_absent = 0 if self.has_amnesia else record["spare"]
        must_wait = awaited and len(absent) > max_absent
        self.reason_to_wait = self.advice(awaited) if must_wait else ""
        if self.reason_to_wait:
            return False
        return all(epoch <= record["epoch"] for epoch in epochs.values())

    def send(self) -> None:
        """Submit this node's registers (metadata of release 1.4 or earlier) if the log awaits them.

        The nodes take turns: the first awaited node sends, and the others only if the log is idle.
        """
        own = node_hex(self.cluster.own.node)
        awaited_nodes = awaited_imports(self.log)
        is_log_growing = self._last_end != self.log.applied  # then another node is sending
        self._last_end = self.log.applied
        if own not in awaited_nodes or (own != awaited_nodes[0] and is_log_growing):
            return
        with contextlib.closing(connect(self.path)) as db:
            for rows in pages(self.registers(db)):
                if own not in awaited_imports(self.log):
                    return
                self.cluster.submit("import", node=own, rows=rows)
        self.cluster.submit("imported", node=own, is_lost=self.has_amnesia)

    def registers(self, db: sqlite3.Connection) -> Iterator[list[Any]]:
        """Yield [bucket, key, ballot, value] for each version that the log lacks.

        `db` is a database of release 1.4 or earlier. It has a row (a *register*) for each key and
        each bucket, whose value is split into two JSON objects, `head` and `tail`. Noncurrent
        versions are in that value, or in extra rows (*pages*) that the value names.

        A higher *ballot* means a newer value. A deletion is yielded with the value None."""
        query = "SELECT bucket, key, accepted, head, tail FROM registers WHERE accepted != ''"
        for bucket, raw_key, ballot, head, tail in db.execute(f"{query} AND bucket != '.views'"):
            if raw_key.startswith(b"../"):  # a page, which is read with its register
                continue
            key = raw_key.decode()
            value = parse_json(head) | parse_json(tail or "{}")
            older = value.pop("older", [])
            page_names = split_hashes(value.pop("pages", ""))
            # Skip a key that the log has imported already. A key with several versions is never
            # skipped, because another node may have sent only some of its versions.
            has_one_version = not (older or page_names)
            if has_one_version and imported_ballot(self.log, bucket, key) >= ballot:
                continue
            is_live = "info" in value or "bucket" in value  # an object or a bucket
            yield [bucket, key, ballot, value if is_live else None]
            for version in itertools.chain(older, self._paged_versions(db, bucket, page_names)):
                yield [bucket, key, ballot, version]

    def _paged_versions(
        self, db: sqlite3.Connection, bucket: str, page_names: Iterable[str]
    ) -> Iterator[Value]:
        """Yield the noncurrent versions that the earlier release stored in these overflow pages.

        Each page is a row with the key ../NAME, whose JSON lists the versions under "older"."""
        query = "SELECT tail FROM registers WHERE bucket = ? AND key = ?"
        for name in page_names:
            [[text]] = db.execute(query, (bucket, f"../{name}".encode()))
            yield from parse_json(text)["older"]


def id_in_registers(data: Path, address: str, in_file: str) -> str:
    """Return the node ID that release 1.4 or earlier stored in a data directory, or "".

    `in_file` is the text of .node_id, which wins over the ID in registers.db if it is valid."""
    if not (view := read_view(data)):
        return ""
    with (
        contextlib.closing(connect(data / ".index" / "registers.db")) as db,
        contextlib.suppress(sqlite3.DatabaseError),  # before release 1.4.0, it had no ID
    ):
        if row := db.execute("SELECT value FROM meta WHERE name = 'node'").fetchone():
            return in_file if NODE.fullmatch(in_file) else str(row[0])
    members = dict(view["members"])
    if in_file in members:
        return in_file
    # Without a usable file, this node is the member at its address, or the only member.
    return next((node for node, at in members.items() if at == address or len(members) == 1), "")
