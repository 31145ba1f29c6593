"""Random histories of a cluster whose garbage collection is interrupted again and again.

A model knows which blocks are needed, and for how long the cluster has been undisturbed since each
block was last referenced. It judges every deletion of a block's file."""

import contextlib
import math
import random
from pathlib import Path

import pytest

import zs3
import zs3_dist
from support.stores import raises
from tools.tests.cluster.machines import Cluster
from zs3_tools.commands._backup.cluster_backup import BlockLock
from zs3_tools.server.memory import memory_limit_bytes

GRACE_SECONDS = 80
TEXTS = [letter * 5000 for letter in "uvwxyz"]  # few, so that garbage is often used again
BLOCKS = {zs3_dist.block_hash(text.encode()): text for text in TEXTS}


def limit_garbage(monkeypatch, blocks):
    """Let nodes that start from now on see only enough memory to track this much garbage."""
    monkeypatch.setattr(zs3_dist, "GARBAGE_BYTES", memory_limit_bytes() / (blocks - 0.5))


class History(Cluster):
    """Three nodes. With `old_release`, node c runs those modules.

    With `most_garbage`, each node has memory for the grace periods of that many blocks."""

    def __init__(self, monkeypatch, seed, old_release=None, most_garbage=1000):
        self.old_release = old_release
        self.most_garbage = most_garbage
        limit_garbage(monkeypatch, most_garbage)
        super().__init__(monkeypatch)
        self.dice = random.Random(seed)
        self.held = set()  # the copies that a backup or a late write needs, as (node, text)
        self.waited = dict.fromkeys(TEXTS, 0.0)  # undisturbed seconds, before `calm_since`
        self.calm_since = self.now  # None during an interruption
        self.deletions = 0
        self.leaver = ""  # it may delete the copies that it has handed over
        self.mistakes = []

        def unlink(path, *arguments, real=Path.unlink, **options):
            if path.suffix == ".blob" and path.stem in BLOCKS:
                self.judge(path.relative_to(self.folder).parts[0], BLOCKS[path.stem])
            real(path, *arguments, **options)

        monkeypatch.setattr(Path, "unlink", unlink)

    def start(self, name, *flags):
        if self.old_release and name == "c" and name not in self.releases:
            self.install(name, self.old_release)
        super().start(name, f"--gc-grace={GRACE_SECONDS}", *flags)

    # --- The model ---

    def calm_seconds(self):
        return 0.0 if self.calm_since is None else self.now - self.calm_since

    def judge(self, name, text):
        self.deletions += 1
        waited = self.waited[text] + self.calm_seconds()
        if name == self.leaver and text in self.written.values():
            return
        if text in self.written.values() or (name, text) in self.held:
            self.mistakes.append(f"{name} deleted the needed block {text[0]}")
        elif waited < GRACE_SECONDS:
            self.mistakes.append(f"{name} deleted block {text[0]} after {waited:.0f} s")

    @contextlib.contextmanager
    def interruption(self):
        """Count no time, and go on for long enough that each node notices."""
        self.waited = {text: seconds + self.calm_seconds() for text, seconds in self.waited.items()}
        self.calm_since = None
        yield
        self.run(self.dice.choice([20, 20, GRACE_SECONDS + 20]))
        self.calm_since = self.now

    def add_object(self, name):
        key, text = f"k{self.dice.random()}", self.dice.choice(TEXTS)
        self.upload(name, key, text)
        self.written[key] = text

    def change_objects(self, name):
        for _ in range(self.dice.randrange(3)):
            self.add_object(name)
        for key, text in list(self.written.items()):
            if text in TEXTS and self.dice.random() < 0.7:
                self.waited[text] = -self.calm_seconds()
                self.delete(name, key)
                del self.written[key]

    # --- What can happen to the node `victim`, while clients use the node `other` ---

    def outage(self, victim, other):
        with self.interruption():
            self.stop(victim)
            self.change_objects(other)
        self.start(victim)

    def partition(self, victim, other):
        with self.interruption():
            self.apart = {victim}
            self.change_objects(other)
        self.apart = set()

    def backup(self, victim, other):
        (self.folder / victim / ".locks").mkdir(exist_ok=True)
        with BlockLock(str(self.folder / victim), "backups").held(), self.interruption():
            self.held = {(name, text) for name in self.stores for text in self.written.values()}
            self.change_objects(other)
        self.held = set()

    def restored_volume(self, victim, other):
        self.stop(victim)
        copy = self.copy(victim)
        self.start(victim)
        self.settle()
        self.change_objects(victim)
        with self.interruption():
            self.stop(victim)
            self.replace(victim, copy)
            self.change_objects(other)
        self.start(victim)

    def merge(self, victim, other):
        """The victim continues alone, so it can collect garbage meanwhile."""
        others = ",".join(self.identity(name) for name in self.stores if name != victim)
        self.apart = {victim}
        self.restart(victim, f"--forget={others}")
        assert self.run(60, lambda: self.ping(victim)["members"] == 1)
        self.run(self.dice.uniform(0, 2 * GRACE_SECONDS))
        self.add_object(victim)
        self.add_object(other)
        self.restart(victim)  # otherwise, it would ignore the same --forget the next time
        self.apart = set()

    def late_write(self, victim, other):
        """A node crashes during an upload that the victim misses, and its command arrives late."""
        key, text = f"k{self.dice.random()}", self.dice.choice(TEXTS)
        commands = []

        def delay(do, **fields):
            commands.append(fields | {"do": do})
            raise zs3.S3Error("SlowDown")

        with self.interruption():
            self.apart = {victim}
            with pytest.MonkeyPatch.context() as patch, raises("SlowDown"):
                patch.setattr(self.stores[other].cluster, "change", delay)
                self.upload(other, key, text)
            self.held = {(name, text) for name in self.stores}
            self.restart(other)
        self.apart = set()
        self.run(zs3_dist.LATE_SECONDS - 10)
        self.stores[victim].cluster.change(**commands[0])
        self.written[key] = text
        self.held = set()

    def live(self, rounds):
        """Go through each event once per round. Afterwards, exactly the needed copies are left."""
        events = [self.outage, self.partition, self.backup, self.restored_volume]
        events = [*events, self.merge, self.late_write] * rounds
        self.dice.shuffle(events)
        for event in events:
            victim, other = self.dice.sample("abc", 2)
            self.change_objects(other)
            self.run(self.dice.uniform(0, GRACE_SECONDS))
            event(victim, other)
            self.settle()
            assert not self.mistakes, event.__name__
        self.check_end()

    def leave(self):
        """A node hands its blocks over and leaves, while garbage waits."""
        self.change_objects("a")
        self.leaver = "c"
        self.restart("c", f"--forget={self.identity('c')}")
        has_left = []
        self.arguments["c"].stop_server = lambda: has_left.append(True)
        assert self.run(300, lambda: has_left)
        self.stop("c")
        self.settle()
        self.check_end()

    def check_end(self):
        turns = math.ceil(len(TEXTS) / self.most_garbage)
        self.run(turns * (GRACE_SECONDS + 40))
        assert self.deletions and not self.mistakes
        needed = {block for block, text in BLOCKS.items() if text in self.written.values()}
        for name in self.stores:
            assert self.block_files(name) & BLOCKS.keys() == needed
