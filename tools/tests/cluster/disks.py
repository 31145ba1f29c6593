"""Simulated machines whose disks flip bits, lose writes, fill up and become read-only.

The nodes are the real code on real files. Only the free space and the errors are simulated.
"""

import argparse
import contextlib
import errno
import functools
import os
import random
import shutil
import sqlite3
import types
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

import zs3_dist
from support.patches import patch_cluster, patch_zs3
from tools.tests.cluster.machines import NO_TLS, Machines, Wire
from zs3 import S3Error
from zs3_tools.cluster.opening import open_store
from zs3_tools.program.arguments import parse_arguments

RESERVED_BYTES = 8000  # so that giving up two blocks is enough
PLENTY_BYTES = 1 << 30
WRITES = ("INSERT", "UPDATE", "DELETE", "CREATE", "ALTER", "DROP")
OPTIONS = parse_arguments(
    [
        "--distributed",
        NO_TLS,
        "--gossip-interval-ms=20000",
        "--gc-grace=4",
        "--scrub-interval=30s",
    ]
)
# The tables of release 1.7, which had no checksums.
DOWNGRADE = """
DELETE FROM meta WHERE name GLOB 'copy of *' OR name IN ('confirmed', 'lossy');
DROP INDEX imported;
DROP INDEX ballots;
ALTER TABLE imports RENAME TO ballots;
ALTER TABLE ballots DROP COLUMN checksum;
CREATE INDEX imported ON ballots (ballot);
ALTER TABLE log DROP COLUMN checksum;
ALTER TABLE results DROP COLUMN checksum;
ALTER TABLE buckets DROP COLUMN checksum;
ALTER TABLE versions DROP COLUMN checksum;
ALTER TABLE versions DROP COLUMN head_checksum;
"""


class InlineThreads:
    """A thread pool that runs each function at once, so that a seed decides everything."""

    def __init__(self, *_: object) -> None:
        pass

    def __enter__(self) -> InlineThreads:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def shutdown(self, **_: object) -> None:
        pass

    def submit(self, function: Any, *arguments: Any) -> Future[Any]:
        future = Future[Any]()
        try:
            future.set_result(function(*arguments))
        except S3Error as error:
            future.set_exception(error)
        return future


class PlainWire(Wire):
    """Delivers small messages without HTTP and signatures, which would take half of the time."""

    def deliver(self, question: zs3_dist.Question, to: zs3_dist.Contact) -> zs3_dist.Reply:
        sender = self.seal.own
        store = self.machines.reached(sender.address, to.address)
        if store is None:
            return zs3_dist.Reply(0)
        name, _, block = question.path.partition("/")
        if block or to.node not in (0, store.cluster.own.node):
            return super().deliver(question, to)
        greeting, fields = zs3_dist.parse_message(name, question.body)
        answer = store.cluster.reply(name, fields, sender, greeting)
        body = zs3_dist.pack([store.cluster.greeting(sender.node), answer])
        return zs3_dist.Reply(503 if answer is None else 200, body)


class Disk:
    """The condition of one machine's disk."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.records = data / ".index" / "records.db"
        self.boots = 0
        self.capacity: int | None = None  # for blocks, once the disk is full
        self.is_read_only = False
        self.writes_left = 0  # that succeed before the disk becomes full or read-only

    def blocks(self) -> list[Path]:
        return sorted(self.data.glob(".cas/??/*.blob"))

    def block_bytes(self) -> int:
        with contextlib.suppress(FileNotFoundError), os.scandir(f"{self.data}/.cas") as entries:
            directories = [entry.path for entry in entries if len(entry.name) == 2]
            files = (f"{path}/{name}" for path in directories for name in os.listdir(path))
            return sum(map(os.path.getsize, files))
        return 0

    def free_bytes(self) -> int:
        if self.capacity is None or self.writes_left:
            return PLENTY_BYTES
        return max(0, self.capacity - self.block_bytes())

    def write_error(self) -> int:
        """Return the errno of the next write, or 0."""
        if self.writes_left:
            self.writes_left -= 1
            return 0
        return errno.EROFS if self.is_read_only else 0 if self.free_bytes() else errno.ENOSPC

    @property
    def is_healthy(self) -> bool:
        return self.capacity is None and not self.is_read_only

    def heal(self) -> None:
        self.capacity = None
        self.is_read_only = False
        self.writes_left = 0

    @contextlib.contextmanager
    def database(self) -> Iterator[sqlite3.Connection]:
        """Open the database behind the node's back. Text is returned as it is stored."""
        db = sqlite3.Connection(self.records, isolation_level=None)
        db.text_factory = lambda data: data.decode("latin-1")
        db.execute("PRAGMA busy_timeout=0")
        with contextlib.closing(db):
            yield db

    def rows(self) -> set[tuple[Any, ...]]:
        """Return the buckets and versions that a plain query can read."""
        rows: set[tuple[Any, ...]] = set()
        queries = "name, record FROM buckets", "bucket, key, name, head, tail FROM versions"
        for query in queries if self.records.exists() else ():
            with contextlib.suppress(sqlite3.DatabaseError, ValueError), self.database() as db:
                rows.update(db.execute(f"SELECT {query} NOT INDEXED").fetchall())
        return rows

    def flip_in_column(self, pick: random.Random, table: str, column: str = "") -> str:
        """Flip a bit in one value of a table. Return the column, or "" if nothing has changed."""
        with contextlib.suppress(sqlite3.DatabaseError, ValueError), self.database() as db:
            columns = [row[1] for row in db.execute(f"PRAGMA table_info({table})")]
            key = "hash" if table == "refs" else "rowid"
            column = column or pick.choice(columns or [key])
            rows = db.execute(f"SELECT {key}, {column} FROM {table} WHERE LENGTH({column})")
            if found := rows.fetchall():
                place, value = pick.choice(found)
                change = "CAST(? AS TEXT)" if isinstance(value, str) else "?"
                query = f"UPDATE {table} SET {column} = {change} WHERE {key} = ?"
                db.execute(query, (flipped(pick, value), place))
                return column
        return ""

    def flip_in_setting(self, pick: random.Random, name: str) -> None:
        with contextlib.suppress(sqlite3.DatabaseError, ValueError), self.database() as db:
            query = "SELECT value FROM meta WHERE name = ? AND value != ''"
            for [value] in db.execute(query, (name,)).fetchall():
                update = "UPDATE meta SET value = CAST(? AS TEXT) WHERE name = ?"
                db.execute(update, (flipped(pick, value), name))

    def downgrade(self) -> None:
        """Rewrite an intact database in the format of release 1.7."""
        self.records.with_name("anchor").unlink(missing_ok=True)
        with self.database() as db:
            db.executescript(DOWNGRADE)
            [[summary]] = db.execute("SELECT value FROM meta WHERE name = 'summary'")
            totals = " ".join(summary.split()[:2])
            db.execute("UPDATE meta SET value = ? WHERE name = 'summary'", (totals,))


def flipped(pick: random.Random, value: int | str | bytes) -> int | bytes:
    """Return a value with one bit flipped. Text is returned as bytes."""
    if isinstance(value, int):
        return value ^ 1 << pick.randrange(12)
    data = bytearray(value.encode("latin-1") if isinstance(value, str) else value)
    data[pick.randrange(len(data))] ^= 1 << pick.randrange(8)
    return bytes(data)


def flip_in_file(pick: random.Random, path: Path) -> None:
    """Flip one bit of a file, in a byte that is in use or right after such a byte."""
    data = bytearray(path.read_bytes())
    for _ in range(200 if data else 0):
        at = pick.randrange(len(data))
        if pick.random() < 0.3:  # the header of a page of a database
            at = at // 4096 * 4096 + pick.randrange(min(16, len(data) - at // 4096 * 4096))
        if data[at] or data[at - 1]:
            data[at] ^= 1 << pick.randrange(8)
            with open(path, "r+b") as file:
                file.write(data)
            return


class FaultyMachines(Machines):
    """Machines with a `Disk` each. Time passes in rounds, in which each job runs at most once."""

    job_errors = (S3Error, *zs3_dist.DISK_ERRORS)
    shortest_wait = 0.35  # so that a node without a quorum gives up after a few attempts
    wire = PlainWire
    fsync = True

    def __init__(self, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        super().__init__(monkeypatch, seed)
        self.disks: dict[str, Disk] = {}
        self.refusals: dict[str, str] = {}  # why a node has not started
        self.zones: dict[str, str] = {}  # the --zone of each node that has one
        self.departed: set[str] = set()  # nodes that have left, and asked their server to stop
        self.counts = Counter[str]()
        names = random.Random(f"names {seed}")
        secrets = types.SimpleNamespace(
            token_hex=lambda size: names.randbytes(size).hex(), randbits=names.getrandbits
        )
        for name, value in {
            "secrets": secrets,
            "random": types.SimpleNamespace(Random=lambda: random.Random(names.random())),
            "ThreadPoolExecutor": InlineThreads,
            "RESERVED_BYTES": RESERVED_BYTES,
            "SPARE_BYTES": 16,
            "OPERATION_SECONDS": 5.0,
            "SILENCE_SECONDS": 0.6,
            "sync": lambda *paths, flush=None: None,
            "memory_of": lambda data: f"boot{self.disk_at(data).boots} {data.name}",
        }.items():
            patch_cluster(monkeypatch, name, value)
        patch_zs3(monkeypatch, "find_mount", lambda path: ("tmpfs", ""))
        # A checkpoint only matters for a power failure, which `Disk` does not derive from it.
        monkeypatch.setattr(zs3_dist.Records, "checkpoint", lambda *_: None)
        self._make_disks_fail(monkeypatch)

    def sleep(self, seconds: float) -> None:
        self.now += max(seconds, 3.0)

    def disk_at(self, path: Any) -> Disk:
        name = str(path).removeprefix(f"{self.folder}/").partition("/")[0]
        if name not in self.disks:
            self.disks[name] = Disk(self.folder / name)
        return self.disks[name]

    def _make_disks_fail(self, monkeypatch: pytest.MonkeyPatch) -> None:
        disk_at = self.disk_at
        put = zs3_dist.Blocks.put
        remove = zs3_dist.Blocks.remove

        class Connection(sqlite3.Connection):
            def __init__(self, path: Any, *arguments: Any, **options: Any) -> None:
                super().__init__(path, *arguments, **options)
                self.disk = Disk(Path()) if path == ":memory:" else disk_at(path)

            def execute(self, query: str, *values: Any) -> sqlite3.Cursor:
                disk = self.disk
                is_failing = disk.is_read_only or disk.capacity is not None
                if (
                    is_failing
                    and query.lstrip().startswith(WRITES)
                    and (code := disk.write_error())
                ):
                    is_full = code == errno.ENOSPC
                    text = "database or disk is full" if is_full else "disk I/O error"
                    raise sqlite3.OperationalError(text)
                return super().execute(query, *values)

        def failing_put(blocks: Any, block: str, data: bytes) -> None:
            if code := disk_at(blocks.root).write_error():
                raise OSError(code, os.strerror(code))
            put(blocks, block, data)

        def failing_remove(blocks: Any, block: str, touched: float) -> bool:
            if disk_at(blocks.root).is_read_only:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            return remove(blocks, block, touched)

        def statvfs(path: Any) -> Any:
            free = disk_at(path).free_bytes()
            sizes = {"f_bavail": free, "f_bfree": free, "f_blocks": PLENTY_BYTES, "f_frsize": 1}
            return types.SimpleNamespace(**sizes)

        def is_writable(path: Any, _mode: int) -> bool:
            return not disk_at(path).is_read_only

        connect = functools.partial(sqlite3.connect, factory=Connection)
        monkeypatch.setattr(sqlite3, "connect", connect)
        monkeypatch.setattr(zs3_dist.Blocks, "put", failing_put)
        monkeypatch.setattr(zs3_dist.Blocks, "remove", failing_remove)
        monkeypatch.setattr(os, "statvfs", statvfs)
        monkeypatch.setattr(os, "access", is_writable)

    def start(self, name: str, *bootstrap: str, forget: str = "") -> None:
        """Start a node, or note why it refuses to start."""
        changes = {
            "data_dir": str(self.disk_at(name).data),
            "advertise": f"{name}:9000",
            "bootstrap": [f"{other}:9000" for other in bootstrap],
            "forget": forget,
            "fsync": self.fsync,
            "zone": self.zones.get(name, ""),
            "stop_server": lambda: self.departed.add(name),
        }
        self.refusals.pop(name, None)
        try:
            self.add(name, open_store(argparse.Namespace(**vars(OPTIONS) | changes)))
        except SystemExit as refusal:
            self.refusals[name] = str(refusal)

    def files(self, name: str) -> dict[str, bytes]:
        """Return a node's database as it would be after a crash."""
        index = self.disks[name].records.parent
        paths = (index / "records.db", index / "records.db-wal")
        return {path.name: path.read_bytes() for path in paths if path.exists()}

    def restore(self, name: str, files: dict[str, bytes]) -> None:
        """Replace the database of a node that is not running."""
        records = self.disks[name].records
        zs3_dist.remove_database(str(records))
        for file, data in files.items():
            records.with_name(file).write_bytes(data)

    def kill(self, name: str) -> None:
        files = self.files(name)
        self.stop(name)
        self.restore(name, files)

    def destroy(self, name: str) -> None:
        """Give a machine an empty disk."""
        if name in self.stores:
            self.stop(name)
        shutil.rmtree(self.disks.pop(name).data, ignore_errors=True)

    def rounds(self, count: int, seconds: float = 1.0) -> None:
        for _ in range(count):
            self.counts["rounds"] += 1
            self.now += seconds
            self.work()
            for name in self.pick.sample(sorted(self.jobs), len(self.jobs)):
                self._run_jobs(name)
