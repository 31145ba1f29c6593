"""Seeded histories of one to five whole nodes whose disks fail.

    PYTHONPATH=tools/dev:tools/tests python -m tools.tests.cluster.disk_histories FIRST COUNT

A history mixes clients' changes with the FAULTS below. These invariants hold after every step:

1. A read never misses an acknowledged change, as long as a disk still has that change intact.
2. Damage does not spread: nodes apply only entries that a leader has created, use only valid terms,
   and have intact metadata unless their own disks were harmed.
3. No node deletes the last good copy of a block that an acknowledged object needs.
4. A node that keeps saying `ready` serves, and `complete` means that no node is in trouble.
5. With zones, `complete` means that each block, and a majority of the voters, is outside any zone.

A third of the histories also have the SITE_FAULTS. The disk of a node that has left is thrown away.
A quarter use --no-fsync, so that a power failure can take a database back to an earlier state.

At the end, all nodes run. The cluster must become complete by itself if every row is intact
somewhere. Otherwise, an operator follows its advice literally, and it must become complete then.
"""

import argparse
import contextlib
import functools
import hashlib
import json
import logging
import os
import random
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

import pytest

import zs3
import zs3_dist
from tools.tests.cluster.disks import FaultyMachines, flip_in_file
from zs3 import S3Error
from zs3_dist import LogPoint, block_hash
from zs3_tools.cluster.status.overview import FORGET_ADVICE_SECONDS

NAMES = "abcdef"
KEYS = tuple(f"key{number}" for number in range(6))
TABLES = ("log", "log", "versions", "versions", "versions", "buckets", "refs", "results", "meta")
SETTINGS = ("term", "term", "node", "members", "summary", "pending", "peers", "copy of term")
LAYOUTS = ("xyzxyz", "xyzxxx", "xxyzyz", "xyxyxy")  # the zones of NAMES
STEPS = 10
FRAME_BYTES = 24 + 4096  # in SQLite's write-ahead log
COUNTS = Counter[str]()


@dataclass
class Change:
    """A client's upload, or its deletion if `text` is None."""

    text: str | None
    place: LogPoint | None  # the end of the log when it was acknowledged, if it was
    holders: set[str] = field(default_factory=set)  # the nodes whose disks have it

    @property
    def is_safe(self) -> bool:
        return bool(self.holders)


class History(FaultyMachines):
    """A cluster, its clients and its operator."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        super().__init__(monkeypatch, seed)
        self.patch = monkeypatch
        self.machines: list[str] = []  # the names of the nodes that the operator wants to run
        self.changes: dict[str, list[Change]] = {key: [] for key in KEYS}
        self.harmed: set[str] = set()  # nodes whose metadata was corrupted
        self.blind: dict[str, Any] = {}  # see `flip_column`
        self.flipped_rows: set[tuple[Any, ...]] = set()  # as they were before
        self.lost_blocks: set[str] = set()  # whose last good copy a fault has destroyed
        self.harmed_files: set[str] = set()  # nodes where a fault has struck below SQL
        self.leaving: dict[str, str] = {}  # the ID of each node that the operator wants to leave
        self.has_lost_database = False
        self.has_harmed_blocks = False
        self.may_lack_bucket = False
        self.lossy = ""  # the node on which the operator last accepted a loss
        self.created: set[str] = set()  # the entries that leaders have created
        self.flushed: dict[str, tuple[dict[str, bytes], list[Change]]] = {}

    def watch_entries(self) -> None:
        """From now on, check that nodes apply only entries that a leader has created."""
        add_entry = zs3_dist.Member.add_entry
        commit = zs3_dist.Log.commit

        def watched_add_entry(member: zs3_dist.Member, commands: Any) -> None:
            add_entry(member, commands)
            self.created.add(member.log.pending[1])

        def watched_commit(log: zs3_dist.Log, *entries: str) -> None:
            is_first = log.applied == zs3_dist.START and '"found"' in entries[0]
            assert self.created.issuperset(entries[is_first:]), (
                "a node applies an entry that no leader created"
            )
            commit(log, *entries)

        for name in self.machines:
            log = self.log_of(name)
            self.created.update(log.entries(zs3_dist.START), log.pending or ())
        self.patch.setattr(zs3_dist.Member, "add_entry", watched_add_entry)
        self.patch.setattr(zs3_dist.Log, "commit", watched_commit)

    def say(self, text: str) -> None:
        zs3.LOG.info("--- %.0f s: %s", self.now, text)

    def run_node(self, name: str, forget: str = "") -> None:
        """Start a node with its usual command. The first node has no --bootstrap."""
        if name in self.stores:
            self.stop(name)
        others = [other for other in self.machines if other != name] if name != "a" else []
        self.start(name, *others, forget=",".join(filter(None, [forget, self.leaving.get(name)])))

    def rounds(self, count: int, seconds: float = 1.0) -> None:
        """Let time pass, and throw away the nodes that have left."""
        for _ in range(count):
            super().rounds(1, seconds)
            while self.departed:
                self.dispose_of(self.departed.pop())

    def log_of(self, name: str) -> zs3_dist.Log:
        return self.stores[name].cluster.log

    def running(self) -> str:
        """Choose a running node. If there is none, choose any node."""
        return self.pick.choice(sorted(self.stores) or self.machines)

    def victims(self) -> list[str]:
        """Choose the machines that a fault strikes. Often, these are all that are up to date."""
        if self.stores and self.pick.random() < (
            0.6 if len(self.stores) < len(self.machines) else 0.15
        ):
            return sorted(self.stores)
        count = self.pick.choice((1, 1, 2))
        return self.pick.sample(self.machines, min(count, len(self.machines)))

    def halt(self, name: str) -> None:
        if name in self.stores:
            self.stop(name)

    # --- Clients ---

    def change(self, name: str, key: str, text: str | None) -> None:
        if name not in self.stores or self.is_blind(name):
            return
        try:
            if text is None:
                self.delete(name, key)
            else:
                self.upload(name, key, text)
        except S3Error as error:
            assert error.status >= 500, f"{name} has lost the bucket: {error}"
            self.changes[key].append(Change(text, None))
            self.say(f"change of {key} at {name} fails: {error}")
        else:
            self.changes[key].append(Change(text, self.log_of(name).applied, {name}))
            self.counts["acknowledged"] += 1
            self.say(f"{key} = {text and text[:8]} at {name}")

    def write(self) -> None:
        name = self.running()
        for _ in range(self.pick.randint(1, 3)):
            word = self.pick.choice(("repeated ", f"{self.pick.random():.6f} "))
            text = word * self.pick.choice((1, 500))
            self.change(name, self.pick.choice(KEYS), self.pick.choice((text, text, text, None)))

    def possible(self, key: str) -> list[str | None]:
        """Return the values that a read may show: the last safe change, or any later change."""
        values: list[str | None] = [None]
        for change in self.changes[key]:
            values = [change.text] if change.is_safe else [*values, change.text]
        return values

    def check_read(self, name: str) -> bool:
        """Read all keys through a node. Return whether it responded."""
        try:
            with self.stores[name].cluster.current() as log:
                listed = {key for key, _, _ in log.scan("bucket")}
                rows = {key: log.find("bucket", key) for key in KEYS}
                assert log.bucket("bucket"), f"{name} has lost the bucket"
        except S3Error:
            return False
        strange = {key for key in listed if key not in KEYS and ".conflict-" not in key}
        assert not strange, f"{name} lists {strange}"
        for key, row in rows.items():
            etags = [text and md5(text) for text in self.possible(key)]
            etag = row and row[2]["info"]["etag"]
            assert etag in etags, f"{name} has lost or undone an acknowledged change of {key}"
            assert (key in listed) == bool(row), f"the listing of {name} is wrong about {key}"
        self.counts["reads"] += 1
        return True

    def is_serving(self, name: str) -> bool:
        if not self.check_read(name):
            return False
        with contextlib.suppress(S3Error):
            self.delete(name, "no such key")
            return True
        return False

    def is_blind(self, name: str) -> bool:
        return self.blind.get(name) == (self.stores[name], self.log_of(name).generation)

    # --- Faults ---

    @contextlib.contextmanager
    def harming(self, name: str) -> Any:
        """Note which rows a fault within this context destroys."""
        disk = self.disk_at(name)
        before = disk.rows()
        yield disk
        self.harmed.add(name)
        self.flipped_rows |= before - disk.rows()

    def flip_column(self) -> None:
        """Flip a bit in one table of some nodes, running or not, and perhaps in the same row.

        A version whose key has changed is invisible, so no checksum can reveal it. A running node
        notices that at its next check, and clients leave the node alone until then."""
        table = self.pick.choice(TABLES)
        same_row = self.pick.random() if self.pick.random() < 0.3 else None
        for name in self.victims():
            if self.pick.random() < 0.5:
                self.halt(name)
            if self.disk_at(name).records.exists():
                pick = self.pick if same_row is None else random.Random(same_row)
                with self.harming(name) as disk:
                    column = disk.flip_in_column(pick, table)
                self.say(f"flip {table}.{column} at {name}")
                is_key = table in ("versions", "buckets") and column in ("bucket", "key", "name")
                if is_key and name in self.stores:
                    self.blind[name] = self.stores[name], self.log_of(name).generation

    def flip_ahead(self) -> None:
        """Let one node fall behind, and then corrupt an object on each node that is ahead."""
        self.halt(self.running())
        self.write()
        for name in sorted(self.stores):
            self.stop(name)
            self.say(f"flip versions.head at {name}, which is ahead")
            with self.harming(name) as disk:
                disk.flip_in_column(self.pick, "versions", "head")
        for name in self.machines:
            self.run_node(name)

    def flip_setting(self) -> None:
        setting = self.pick.choice(SETTINGS)
        for name in self.victims():
            self.halt(name)
            if self.disk_at(name).records.exists():
                self.say(f"flip {setting} at {name}")
                self.disks[name].flip_in_setting(self.pick, setting)

    def flip_file(self) -> None:
        """Flip any bit of the database or of another file of stopped nodes."""
        for name in self.victims():
            self.halt(name)
            file = self.pick.choice((*[".index/records.db"] * 6, ".node_id", ".index/anchor"))
            if (path := self.disk_at(name).data / file).exists():
                self.say(f"flip a bit in {file} at {name}")
                self.harmed_files.add(name)
                with self.harming(name):
                    flip_in_file(self.pick, path)

    def flip_recent_change(self) -> None:
        """Crash a node, and flip a bit in its write-ahead log.

        The last frame is spared, because nothing tells its corruption from an interrupted write."""
        if (name := self.running()) not in self.stores:
            return
        self.kill(name)
        files = self.files(name)
        path = self.disks[name].records.with_name("records.db-wal")
        data = files.get(path.name, b"")
        if len(data) > 2 * FRAME_BYTES and self.disks[name].records.with_name("anchor").exists():
            self.say(f"flip a bit in the write-ahead log of {name}")
            self.harmed_files.add(name)
            with self.harming(name):  # which reads the database, and so removes the file
                self.restore(name, files | {path.name: data[:-FRAME_BYTES]})
                flip_in_file(self.pick, path)
                path.write_bytes(path.read_bytes() + data[-FRAME_BYTES:])
                self.run_node(name)
            self.has_lost_database |= name not in self.stores  # `harming` has removed the file

    def flip_block(self) -> None:
        seed = self.pick.random()
        self.has_harmed_blocks = True
        for name in self.victims():
            if paths := self.disk_at(name).blocks():
                path = random.Random(seed).choice(paths)
                self.say(f"harm block {path.name[:8]} at {name}")
                if self.pick.random() < 0.7:
                    flip_in_file(self.pick, path)
                else:
                    os.truncate(path, self.pick.choice((0, 100)))
        self.note_lost_blocks()

    def flush(self) -> None:
        """Remember the state to which a later power failure takes each node back."""
        for name in self.stores.keys() - self.harmed:
            held = [c for changes in self.changes.values() for c in changes if name in c.holders]
            self.flushed[name] = self.files(name), held

    def lose_power(self) -> None:
        """Leave a database stale, short or empty."""
        for name in self.victims():
            self.halt(name)
            disk = self.disk_at(name)
            disk.boots += 1
            kind = self.pick.choice(("stale", "stale", "stale", "short", "empty"))
            self.say(f"power failure at {name}: {kind}")
            if kind == "empty":
                self.forget_holder(name, [])
            if kind == "short" and name in self.flushed and not self.fsync:
                self.forget_holder(name, self.flushed[name][1])  # its write-ahead log goes too
            if kind == "stale" and name in self.flushed and not self.fsync:
                files, held = self.flushed[name]
                self.restore(name, files)
                self.forget_holder(name, held)
            elif kind != "stale" and disk.records.exists():
                size = self.pick.randrange(disk.records.stat().st_size + 1) * (kind == "short")
                self.harmed_files.add(name)
                with self.harming(name):
                    self.restore(name, {"records.db": disk.records.read_bytes()[:size]})

    def forget_holder(self, name: str, still_held: list[Change]) -> None:
        for changes in self.changes.values():
            for change in changes:
                if not any(change is held for held in still_held):
                    change.holders.discard(name)

    def fill_disk(self) -> None:
        name = self.running()
        disk = self.disk_at(name)
        self.say(f"full disk at {name}")
        disk.capacity = disk.block_bytes()
        disk.writes_left = self.pick.choice((0, 0, self.pick.randrange(40)))

    def make_read_only(self) -> None:
        name = self.running()
        self.say(f"read-only disk at {name}")
        self.disk_at(name).is_read_only = True
        self.disks[name].writes_left = self.pick.choice((0, self.pick.randrange(40)))

    def heal_disks(self) -> None:
        self.say("heal disks")
        for disk in self.disks.values():
            disk.heal()

    def crash(self) -> None:
        if (name := self.running()) in self.stores:
            self.say(f"crash {name}")
            self.kill(name)
            if self.pick.random() < 0.7:  # so that the node is behind
                self.write()

    def start_some(self) -> None:
        for name in self.machines:
            if name not in self.stores and self.pick.random() < 0.8:
                self.say(f"start {name}")
                self.run_node(name)

    def join(self) -> None:
        """Add a node, which knows only one other node."""
        unused = [name for name in NAMES if name not in self.disks]
        if len(self.machines) < 5 and unused and self.stores:
            through = self.running()
            if self.pick.random() < 0.4:  # the node has had no time to notice this
                with self.harming(through) as disk:
                    disk.flip_in_column(self.pick, "log", "entry")
            self.say(f"{unused[0]} joins through {through}")
            self.machines.append(unused[0])
            self.start(unused[0], through)

    def forget(self) -> None:
        """Lose a machine permanently, and restart another node with --forget."""
        if len(self.machines) < 3 or len(self.stores) < 2:
            return
        gone, other = self.pick.sample(sorted(self.stores), 2)
        if self.stores[other].cluster.own.node not in self.log_of(other).voters:
            return
        self.say(f"{gone} is lost, and {other} forgets it")
        identity = self.stores[gone].cluster.own.as_json()[0]
        with self.harming(gone):
            self.destroy(gone)
            self.disk_at(gone)  # its name is not used again
        self.machines.remove(gone)
        self.leaving.pop(gone, None)
        self.has_lost_database = True
        self.forget_holder(gone, [])
        self.note_lost_blocks()
        self.run_node(other, forget=identity)

    def upgrade(self) -> None:
        """Start a node from the database of the previous release, which may have a flipped bit."""
        name = self.running()
        if name in self.harmed or name not in self.stores or self.disks[name].capacity is not None:
            return
        if self.log_of(name).one("SELECT 1 FROM log WHERE entry IS NULL"):
            return  # that release has no gaps
        self.stop(name)
        self.disks[name].downgrade()
        self.say(f"upgrade {name}")
        if len(self.machines) > 2 and self.pick.random() < 0.3:
            with self.harming(name) as disk:
                disk.flip_in_column(self.pick, *self.pick.choice(LEGACY_FLIPS))
        self.run_node(name)

    def leave(self) -> None:
        """Restart a node with its own ID in --forget."""
        name = self.running()
        is_member = name in self.stores and self.stores[name].cluster.is_member()
        if is_member and len(self.machines) - len(self.leaving) > 1:
            self.say(f"{name} begins to leave")
            self.leaving[name] = self.stores[name].cluster.own.as_json()[0]
            self.run_node(name)

    def dispose_of(self, name: str) -> None:
        self.say(f"{name} has left")
        self.counts["departures"] += 1
        self.note_holders()
        is_undisturbed = not (self.harmed or self.has_harmed_blocks or self.leaving.keys() - {name})
        for path in self.disks[name].blocks() if is_undisturbed else ():
            if path.stem in self.needed_blocks():
                copies = self.good_copies(path.stem) - 1
                assert copies >= min(3, len(self.machines) - 1), f"{name} left with too few copies"
        self.destroy(name)
        self.disk_at(name)  # its name is not used again
        self.machines.remove(name)
        del self.leaving[name]
        self.forget_holder(name, [])
        for new in [other for other in self.stores if not self.log_of(other).members]:
            self.run_node(new)  # it may know only the node that has left

    def lose_zone(self) -> None:
        """Crash all nodes of a zone. A cluster that was complete must keep serving."""
        name = self.running()
        if name not in self.stores or not self.zones:
            return
        is_intact = not (self.harmed or self.harmed_files or self.lost_blocks)
        is_safe = is_intact and self.wait_until_whole(6) and name in self.stores
        is_safe = is_safe and self.stores[name].status()["complete"]
        self.say(f"zone {self.zones[name]} fails")
        for other in [other for other in self.stores if self.zones[other] == self.zones[name]]:
            self.kill(other)
        if is_safe and all(disk.is_healthy for disk in self.disks.values()):
            self.counts["zones survived"] += 1
            assert self.is_serving(self.running()), "complete, but the loss of a zone stops it"

    def expire_certificate(self) -> None:
        """Let the other nodes reject a node for a while."""
        name = self.running()
        self.say(f"the certificate of {name} expires, and is renewed")
        self.apart = {name}
        self.write()
        self.rounds(1, 5.0)
        self.apart = set()

    # --- Invariants ---

    def needed_blocks(self) -> set[str]:
        texts = (values[0] for values in map(self.possible, KEYS) if len(values) == 1)
        return {block_hash(text.encode()) for text in texts if text and len(text) > 4096}

    def good_copies(self, block: str) -> int:
        paths = (disk.data / ".cas" / block[:2] / f"{block}.blob" for disk in self.disks.values())
        return sum(path.exists() and block_hash(path.read_bytes()) == block for path in paths)

    def note_lost_blocks(self) -> None:
        texts = (change.text for changes in self.changes.values() for change in changes)
        blocks = {block_hash(text.encode()) for text in texts if text and len(text) > 4096}
        self.lost_blocks |= {block for block in blocks if not self.good_copies(block)}

    def note_holders(self) -> None:
        for name in self.machines:
            if name in self.stores and not self.log_of(name).members:
                self.has_lost_database |= name in self.harmed
                self.forget_holder(name, [])
        for name in self.stores:
            log = self.log_of(name)
            for changes in self.changes.values():
                for change in changes:
                    if change.is_safe and change.place in log.fingerprints:
                        change.holders.add(name)

    def check(self) -> None:
        self.note_holders()
        for name in self.stores:
            log = self.log_of(name)
            assert name in self.harmed or not log.damage, f"damage has spread to {name}"
            assert re.fullmatch("([0-9a-f]{56})?", log.term), f"{name} uses a corrupted term"
        for block in self.needed_blocks() - self.lost_blocks:
            assert self.good_copies(block), f"the last copy of block {block[:8]} was deleted"
        name = self.running()
        if name in self.stores and not self.is_blind(name):
            self.check_claims(name)

    def check_claims(self, name: str) -> None:
        """Check reads, `ready` and `complete` at a node. It may take a moment to notice a fault."""
        store = self.stores[name]
        for _ in range(5):
            if store.unready_reason():
                self.check_read(name)
                return
            if self.is_serving(name):
                break
            self.rounds(2, 3.0)
            self.note_holders()
            if name not in self.stores:  # it has left
                return
        else:
            raise AssertionError(f"{name} says that it is ready, but does not serve")
        if store.overview.is_complete() and (status := store.status())["replicated"]:
            if self.zones and status["complete"]:
                self.check_zones(status)
            for contact in store.cluster.log.members:
                other = contact.address.partition(":")[0]
                assert other in self.stores, f"complete, although {other} is offline"
                log = self.log_of(other)
                assert not (log.damage or log.failure), f"complete, although {other} is in trouble"

    def check_zones(self, status: dict[str, Any]) -> None:
        voters = [node["address"].partition(":")[0] for node in status["nodes"] if node["voter"]]
        for zone in set(self.zones.values()):
            outside = [name for name in voters if self.zones[name] != zone]
            assert 2 * len(outside) > len(voters), f"complete, but the quorum needs zone {zone}"
        for block in self.needed_blocks():
            holders = [
                n for n in self.machines if any(block in p.name for p in self.disks[n].blocks())
            ]
            is_spread = len({self.zones[name] for name in holders}) > 1
            assert is_spread or self.has_harmed_blocks, "complete, but a block is in one zone"

    # --- The end ---

    def is_whole(self) -> bool:
        stores = [self.stores.get(name) for name in self.machines]
        if not all(store and store.overview.is_complete() for store in stores):
            return False
        pings = (store.status() for store in stores)
        return all(ping["replicated"] and ping["members"] == len(stores) for ping in pings)

    def wait_until_whole(self, rounds: int) -> bool:
        for number in range(rounds):
            if self.is_whole():
                return True
            self.rounds(1, 4.0 + number)
            self.note_holders()
        return False

    def rows_lost_everywhere(self) -> set[tuple[Any, ...]]:
        return self.flipped_rows.difference(*(self.disks[name].rows() for name in self.machines))

    def follow_removal(self, node: str, advisers: list[str]) -> None:
        """Run `zs3 nodes remove`, and --forget if the command says that only that can help."""
        self.counts["advice: zs3 nodes remove"] += 1
        try:
            self.remove_node(advisers[0], node)
        except S3Error as error:
            self.say(f"zs3 nodes says {error.message}")
            if found := re.search("--forget=([0-9a-f,]{40,})", error.message):
                self.run_node(advisers[0])  # --forget applies to one start only
                self.run_node(advisers[0], forget=found[1])

    def follow_advice(self) -> bool:
        """Do one thing that the nodes ask for. Return False if they ask for a backup."""
        pings = {name: self.ping(name) for name in sorted(self.stores)}
        said = json.dumps([[ping["problems"] for ping in pings.values()], self.refusals])
        self.say(f"the nodes say {said}")
        is_full = any(disk.capacity is not None for disk in self.disks.values())
        if is_full and re.search("[Ff]ree (some )?space|MiB free", said):
            self.counts["advice: free space"] += 1
            self.heal_disks()
            for name in list(self.refusals):
                self.run_node(name)
        elif refused := [name for name in self.refusals if len(self.machines) > 1]:
            assert "--bootstrap" in self.refusals[refused[0]], said
            self.start(refused[0], *(name for name in self.machines if name != refused[0]))
        elif left := [name for name in self.leaving if "has left" in str(pings.get(name))]:
            self.dispose_of(left[0])  # the others have lost their quorum since
        elif found := re.search(r"create the file (\S+) in the data directory of (\w+):", said):
            self.accept_loss(found[2], found[1])
        elif found := max(re.finditer("--forget=([0-9a-f,]{40,})", said), key=length, default=None):
            # A stale database may also list a node that has left since.
            excuses = self.counts["advice: accept a loss"], self.counts["departures"]
            has_lost_log = self.has_lost_database or any(excuses)
            assert has_lost_log, f"no database was lost, but the nodes say {said}"
            self.counts["advice: --forget"] += 1
            named = [name for name, ping in pings.items() if ping["id"] in found[1]]
            advisers = [name for name, ping in pings.items() if found[0] in str(ping)]
            survivor = min(advisers, key=named.__contains__)  # nodes also quote each other
            stopped = named if "stop them" in said else []
            for name in stopped:
                self.stop(name)
            self.run_node(survivor)  # --forget applies to one start only
            self.run_node(survivor, forget=found[1])
            for name in stopped:
                self.rounds(5, 5.0)
                self.run_node(name)
        elif found := re.search(r"`zs3 nodes remove (\w+)`", said):
            self.follow_removal(found[1], [name for name in pings if found[0] in str(pings[name])])
        elif "Stop the node that is wrong" in said and self.lossy in self.stores:
            self.replace_diverged_node()
        elif found := re.search(r"may wait until you delete (\S+)\.", said):
            for disk in self.disks.values():
                shutil.rmtree(disk.data / found[1], ignore_errors=True)
        elif lost := [name for name, ping in pings.items() if ping["lost_blocks"]]:
            self.delete_lost_objects(lost[0])
        elif re.search("from (a )?backup", said) and not any(p["joined"] for p in pings.values()):
            assert self.has_lost_database or self.refusals, f"nothing was lost: {said}"
            return False
        else:
            self.rounds(1, FORGET_ADVICE_SECONDS)  # some advice comes only after a while
        return True

    def may_have_lost_deletion(self, name: str) -> bool:
        """Return whether a node has lost pages, and another node has an object that was deleted."""
        others = (self.disks[other].rows() for other in self.machines if other != name)
        keys = {row[1] for rows in others for row in rows}
        deleted = (key for key in KEYS if any(change.text is None for change in self.changes[key]))
        return name in self.harmed_files and any(key.encode() in keys for key in deleted)

    def accept_loss(self, name: str, file: str) -> None:
        lost = self.rows_lost_everywhere()
        is_excused = lost or self.has_lost_database or self.may_have_lost_deletion(name)
        assert is_excused, f"all rows are intact somewhere, but {name} gives up"
        self.counts["advice: accept a loss"] += 1
        self.lossy = name
        (self.disks[name].data / file).touch()
        for key in KEYS:
            if any(key.encode() in row for row in lost):
                self.changes[key].append(Change(None, None))
        self.may_lack_bucket |= any(len(row) == 2 for row in lost)
        for other in self.harmed_files & self.stores.keys():  # whole pages may be gone
            if self.log_of(other).damage:
                self.forget_holder(other, [])

    def replace_diverged_node(self) -> None:
        """An accepted loss does not reach a node whose log is as long. That node is kept."""
        self.counts["advice: diverged"] += 1
        name = self.lossy
        self.lossy = ""
        self.stop(name)
        for path in self.disks[name].records.parent.glob("records.db*"):
            path.unlink()
        self.forget_holder(name, [])
        self.leaving.pop(name, None)  # it gets a new ID
        self.start(name, *(other for other in self.machines if other != name))

    def delete_lost_objects(self, name: str) -> None:
        self.counts["advice: lost objects"] += 1
        for lost in self.stores[name].nodes.lost_objects()["objects"]:
            with contextlib.suppress(S3Error):  # the operator tries again later
                self.delete(name, lost["key"])
                self.changes.get(lost["key"], []).append(Change(None, None))

    def finish(self) -> None:
        self.say("all nodes run")
        for disk in self.disks.values():
            if disk.is_read_only:
                disk.heal()
        for name in self.machines:
            if name not in self.stores or self.is_blind(name):
                self.run_node(name)
        for number in range(12):
            if self.wait_until_whole(5 + number) and self.survives_a_full_check():
                return
            self.check_progress()
            if not self.follow_advice():
                self.counts["advice: restore a backup"] += 1
                return
        raise AssertionError(f"the cluster does not recover:\n{self.describe()}")

    def check_progress(self) -> None:
        """A node whose disk is full must serve, if other nodes can take its blocks."""
        full = [name for name in self.stores if self.disks[name].capacity is not None]
        is_only_fault = not (self.harmed or self.refusals or self.has_lost_database or self.leaving)
        if len(full) == 1 and len(self.stores) > 2 and is_only_fault and not self.lost_blocks:
            [name] = full
            if self.disks[name].capacity >= 4000 and not self.log_of(name).is_compacted_past(
                zs3_dist.START
            ):
                self.rounds(4, 5.0)
                assert self.is_serving(name), f"{name} does not recover from its full disk"

    def survives_a_full_check(self) -> bool:
        """Let the nodes check everything. If they are still complete, they must be right."""
        self.heal_disks()
        self.rounds(1, 1000.0)
        self.rounds(1, 5.0)
        if not self.wait_until_whole(3):
            return False
        if self.may_lack_bucket:
            self.stores[self.running()].create_bucket("bucket")
        self.check()
        self.change(self.running(), KEYS[0], "last")
        assert self.changes[KEYS[0]][-1].is_safe, "a complete cluster rejects a write"
        for name in self.machines:
            assert self.check_read(name), f"{name} is complete, but does not serve"
            assert not self.log_of(name).find_corruption(), f"{name} is complete, but corrupted"
            replaced = self.log_of(name).generation and name in self.harmed
            self.counts["self-repairs"] += bool(replaced and self.stores[name].cluster.audit.saved)
        rows = [self.disks[name].rows() for name in self.machines]
        assert all(each == rows[0] for each in rows), "complete, but the metadata differs"
        for key, text in self.objects(self.running()).items():
            assert key not in KEYS or text in self.possible(key), f"{key} has the wrong content"
        for block in self.needed_blocks():
            copies = self.good_copies(block)
            assert copies >= min(3, len(self.machines)), f"complete with {copies} copies of a block"
        return True


def length(found: re.Match[str]) -> int:
    return len(found[0])


def md5(text: str) -> str:
    return hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()


LEGACY_FLIPS = (("versions", "head"), ("versions", "tail"), ("log", "entry"), ("refs", "hash"))
FAULTS: dict[Callable[[History], None], int] = {  # and their frequencies
    History.write: 8,
    History.start_some: 6,
    History.crash: 3,
    History.flip_column: 4,
    History.flip_ahead: 1,
    History.flip_setting: 1,
    History.flip_file: 2,
    History.flip_recent_change: 1,
    History.flip_block: 1,
    History.flush: 1,
    History.lose_power: 1,
    History.fill_disk: 1,
    History.make_read_only: 1,
    History.heal_disks: 1,
    History.join: 1,
    History.forget: 1,
    History.upgrade: 1,
}

SITE_FAULTS = {History.leave: 3, History.lose_zone: 2, History.expire_certificate: 2}


@functools.cache
def founded(size: int, fsync: bool) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the files of a new cluster, and its objects. All histories of a size share them."""
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(History(patch, -size)) as new:
        new.fsync = fsync
        for name in NAMES[:size]:
            new.machines.append(name)
            new.run_node(name)
            assert new.wait_until_whole(30)
        new.stores["a"].create_bucket("bucket")
        texts = {key: f"{key} " * (1, 900)[number % 2] for number, key in enumerate(KEYS)}
        for key, text in texts.items():
            new.upload("a", key, text)
        new.rounds(3)
        for name in new.machines:
            assert new.objects(name) == texts
        for name in new.machines:
            new.stop(name)
        files = [path for path in new.folder.rglob("*") if path.is_file()]
        return {str(path.relative_to(new.folder)): path.read_bytes() for path in files}, texts


def play(history: History, size: int, only: Collection[str], has_sites: bool) -> None:
    files, texts = founded(size, history.fsync)
    for file, data in files.items():
        (history.folder / file).parent.mkdir(parents=True, exist_ok=True)
        (history.folder / file).write_bytes(data)
    history.now = 100.0
    if has_sites and history.pick.random() < 0.7:
        history.zones = dict(zip(NAMES, history.pick.choice(LAYOUTS), strict=True))
    history.machines = sorted({file.partition("/")[0] for file in files})
    for key, text in texts.items():
        history.changes[key].append(Change(text, zs3_dist.START, set(history.machines)))
    for name in history.machines:
        history.run_node(name)
    history.watch_entries()
    history.flush()
    history.rounds(1)
    pick = history.pick
    # Leaving out kinds of faults lets the others go deeper (Groce et al., "Swarm Testing", 2012).
    faults = {fault: n for fault, n in FAULTS.items() if n > 2 or pick.random() < 0.5}
    if has_sites:
        faults |= SITE_FAULTS
    if only:
        faults = {fault: n for fault, n in (FAULTS | SITE_FAULTS).items() if fault.__name__ in only}
    for fault in pick.choices(list(faults), list(faults.values()), k=STEPS):
        fault(history)
        history.rounds(pick.choice((0, 0, 1, 2)), pick.choice((1.0, 5.0)))
        history.check()
    history.finish()


def check(seed: int, size: int = 0, only: Collection[str] = ()) -> str:
    """Return the violation in the history with this seed, or "". `only` names the FAULTS to use."""
    has_sites = random.Random(f"sites {seed}").random() < 1 / 3
    sizes = (2, 3, 3, 4, 4, 5) if has_sites else (1, 1, 2, 2, 3, 3, 3, 3, 3, 4, 5)
    size = size or random.Random(seed).choice(sizes)
    fsync = seed % 4 != 3
    founded(size, fsync)  # before this history patches the module
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(History(patch, seed)) as history:
        history.fsync = fsync
        if seed % 3 == 0:  # logs are compacted, so a replay cannot restore a row
            patch.setattr(zs3_dist, "KEPT_BYTES", 1000)
            patch.setattr(zs3_dist, "BATCH", 4)
        try:
            play(history, size, only, has_sites)
        except AssertionError as violation:
            return str(violation) or "an assertion failed"
        finally:
            COUNTS.update(history.counts)
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--verbose", action="store_true", help="show each step and the nodes' logs")
    options = parser.parse_args()
    logging.basicConfig(format="%(message)s", level=logging.INFO, stream=sys.stdout)
    zs3.LOG.disabled = not options.verbose
    began = time.process_time()
    violations = 0
    for seed in range(options.first, options.first + options.count):
        try:
            violation = check(seed)
        except Exception as error:
            violation = repr(error)
            if options.verbose:
                raise
        if violation:
            violations += 1
            print(f"seed {seed}: {violation}", flush=True)
        if seed % 100 == 99:
            print(f"up to seed {seed}: {violations} violations", flush=True)
    seconds = time.process_time() - began
    print(f"{options.count} histories, {violations} violations, {seconds:.0f} s, {dict(COUNTS)}")
    return int(violations > 0)


if __name__ == "__main__":
    sys.exit(main())
