"""After a power failure, a node tells a flush that was torn from a corrupted write-ahead log."""

import contextlib
import itertools
import random
import struct
from pathlib import Path

import pytest

import zs3_dist
from support.cluster_logs import NODES, connection_of, content
from zs3_dist import PAGE_SIZE, pack
from zs3_tools.cluster.repair.write_ahead_log import SECTOR_BYTES, rescue_frames

HEADER_BYTES = 32
FRAME_BYTES = 24 + PAGE_SIZE
BOOTS = [("earlier", "this"), ("unknown", "unknown")]  # only Linux has boot IDs


class Machine:
    """A log that flushes, and the files that a power failure would leave of it."""

    def __init__(self, directory):
        self.directory = directory
        self.numbers = itertools.count()
        self.log = zs3_dist.Log(f"{directory}/running", fsync=True)
        members = {node: f"node{node[-1]}:9000" for node in NODES}
        self.log.bootstrap("c", {"cluster": "c", "members": members, "voters": NODES})
        self.commit({"do": "create", "bucket": "b", "record": {"created": 1, "settings": {}}})
        self.vote()
        self.log.checkpoint("TRUNCATE")
        self.vote()

    def entry(self, fields=None):
        name = f"key{next(self.numbers)}"
        write = {"do": "write", "bucket": "b", "key": name, "moment": 1, "token": "0" * 8}
        return pack([{"id": name, **(fields or write | {"value": content("a")})}]).decode()

    def vote(self):
        self.log.advance_term(zs3_dist.next_term(self.log.term, 1))

    def accept(self):
        self.log.accept(self.log.term, self.entry())

    def apply(self):
        """This is the only step that is not flushed."""
        self.log.commit_all(self.log.applied, [self.log.pending.entry])

    def commit(self, fields=None):
        self.log.commit_all(self.log.applied, [self.entry(fields)])

    def catch_up(self):
        pending = [self.log.pending.entry] if self.log.pending else []
        self.log.commit_all(self.log.applied, pending + [self.entry() for _ in range(5)])

    def run(self, steps):
        """Take these steps, and return the write-ahead log."""
        for step in steps.split():
            getattr(self, step)()
        return Path(f"{self.log.path}-wal").read_bytes()

    def is_rescued(self, wal, boots=BOOTS[0], fsync=True):
        """Return whether a node that finds this write-ahead log reports a corrupted disk."""
        path = self.directory / "db"
        zs3_dist.remove_database(str(path))
        path.write_bytes(Path(self.log.path).read_bytes())
        Path(f"{path}-wal").write_bytes(wal)
        anchor = {"fsync": fsync, "memory": boots[0]}
        is_rescued = rescue_frames(str(path), f"{path}-copy", anchor, boots[1])
        assert not is_rescued or Path(f"{path}-wal").read_bytes() == wal
        return is_rescued


@pytest.fixture
def machine(tmp_path):
    machine = Machine(tmp_path)
    with contextlib.closing(machine.log):
        yield machine


def without(new, old, start, size):
    """Return the file `new`, of which the disk has not saved these bytes over the file `old`."""
    end = min(start + size, len(new))
    return new[:start] + old[start:end].ljust(end - start, b"\0") + new[end:]


@pytest.mark.parametrize("boots", BOOTS)
@pytest.mark.parametrize(
    ("flushed", "torn"),
    [("", "vote"), ("commit", "commit"), ("accept", "apply accept"), ("accept", "catch_up")],
)
def test_a_torn_flush_is_dropped_without_a_repair(machine, flushed, torn, boots):
    old = machine.run(flushed)
    promised = machine.log.last_index, machine.log.term
    new = machine.run(torn)
    for start in range(len(old) // PAGE_SIZE * PAGE_SIZE, len(new), PAGE_SIZE):
        assert not machine.is_rescued(without(new, old, start, PAGE_SIZE), boots), start
    with contextlib.closing(zs3_dist.Log(f"{machine.directory}/db")) as log:
        assert (log.last_index, log.term) >= promised and not log.find_corruption()


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(10))
def test_any_sectors_of_a_flush_may_keep_their_old_frames(machine, seed):
    pick = random.Random(seed)
    old = machine.run("accept")
    for turn in range(20):
        if turn % 8 == 7:  # SQLite begins again at the start of the file, and flushes its header
            machine.log.checkpoint()
        new = machine.run(pick.choice(["apply accept", "apply vote", "catch_up", "vote"]))
        old = new[:HEADER_BYTES] + old[HEADER_BYTES:]
        size = pick.choice([SECTOR_BYTES, PAGE_SIZE])
        written = [at for at in range(0, len(new), size) if without(new, old, at, size) != new]
        for _ in range(3):
            wal = new
            for start in pick.sample(written, pick.choice([1, 1, len(written) // 2])):
                wal = without(wal, old, start, size)
            assert not machine.is_rescued(wal)
        old = machine.run("" if machine.log.pending else "accept")


@pytest.mark.parametrize(("boots", "pages"), [(BOOTS[0], 4), (("same", "same"), 1)])
def test_a_dropped_write_does_not_return_after_another_crash(machine, boots, pages):
    wal = machine.run("catch_up")
    start = len(wal) - pages * PAGE_SIZE
    assert not machine.is_rescued(without(wal, b"", start, PAGE_SIZE), boots)
    path = f"{machine.directory}/db"
    with contextlib.closing(zs3_dist.Log(path, fsync=True)) as log:
        log.advance_term(zs3_dist.next_term(log.term, 1))
        anchor = {"fsync": True, "memory": "same"}
        assert not rescue_frames(path, f"{path}-copy", anchor, "same")


def test_the_start_of_an_old_frame_proves_no_commit(machine):
    """A sector can end between the first two fields of a frame's header and its salts."""
    start = HEADER_BYTES + 41 * FRAME_BYTES
    assert (start + 8) % SECTOR_BYTES == 0
    while len(old := machine.run("vote")) < start - 3 * FRAME_BYTES:
        pass
    new = machine.run("catch_up")
    assert len(old) <= start < len(new) - FRAME_BYTES
    old_commit = struct.pack(">II", 700, 900)
    assert not machine.is_rescued(new[:start] + old_commit + new[start + 8 :])


def test_without_fsync_any_frame_may_be_torn(machine):
    wal = machine.run("commit commit commit commit")
    assert not machine.is_rescued(without(wal, b"", PAGE_SIZE, PAGE_SIZE), fsync=False)


@pytest.mark.parametrize(
    ("earlier", "damaged", "later"),
    [("", "vote", "vote"), ("", "accept", "apply"), ("accept", "apply", "accept apply")],
)
def test_a_bad_sector_before_the_last_flush_is_corruption(machine, earlier, damaged, later):
    start = len(machine.run(earlier)) + 100
    wal = machine.run(f"{damaged} {later}")
    assert machine.is_rescued(without(wal, b"x" * len(wal), start, SECTOR_BYTES))


def test_a_bad_sector_is_corruption_if_the_power_has_not_failed(machine):
    start = len(machine.run("")) + 100
    wal = machine.run("commit")
    assert machine.is_rescued(without(wal, b"x" * len(wal), start, SECTOR_BYTES), ("same", "same"))


@pytest.mark.parametrize("fsync", [True, False])
@pytest.mark.parametrize("step", ["vote", "accept", "commit"])
def test_a_flipped_bit_is_corruption_even_in_the_last_flush(machine, step, fsync):
    pick = random.Random(step)
    start = len(machine.run(""))
    wal = machine.run(step)
    in_header = [start + offset for offset in range(0, 24, 3)]
    for offset in *in_header, *pick.sample(range(start, len(wal)), 5), len(wal) - 1:
        flipped = bytearray(wal)
        flipped[offset] ^= 1 << pick.randrange(8)
        assert machine.is_rescued(flipped, fsync=fsync), offset - start


def test_entries_that_follow_the_pending_entry_are_flushed(machine):
    machine.accept()
    statements = []
    connection_of(machine.log).set_trace_callback(statements.append)
    machine.catch_up()
    assert statements.count("COMMIT") == 1 and "PRAGMA synchronous=NORMAL" not in statements


def test_entries_have_the_same_effect_together_and_one_by_one(machine):
    entries = [machine.entry(), machine.entry({"do": "leave", "nodes": NODES[2:]}), machine.entry()]
    entries.append(entries[0])  # a repeated command
    with contextlib.closing(zs3_dist.Log(":memory:")) as other:
        for entry in *machine.log.entries(zs3_dist.START), *entries:
            other.commit_all(other.applied, [entry])
        machine.log.commit_all(machine.log.applied, entries)
        assert (machine.log.record, machine.log.fingerprints) == (other.record, other.fingerprints)
        for table in "log", "results", "versions":
            query = f"SELECT * FROM {table}"
            assert machine.log.rows(query) == other.rows(query)


def test_the_log_is_compacted_by_its_size_before_the_entry(machine, monkeypatch):
    """So do earlier releases. Otherwise, nodes would disagree on which commands are too old."""
    monkeypatch.setattr(zs3_dist, "BATCH", 5)
    monkeypatch.setattr(zs3_dist, "KEPT_BYTES", 1)
    machine.catch_up()
    assert (machine.log.first_index, machine.log.applied.position) == (4, 7)
