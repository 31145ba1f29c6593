"""Seeded histories of uploads, new nodes, `zs3 nodes remove`, kills, restarts and partitions.

The operator trusts the command: as soon as it reports that a node has left or was removed, that
node's disk is wiped. Nothing else destroys a disk, so every acknowledged object must survive, even
in a cluster that keeps only one copy."""

import collections
import contextlib
import itertools
import shutil

from tools.tests.cluster.zones import Sites
from zs3 import S3Error

SETUPS = [
    ("----", "--replicas=1"),
    ("----", "--replicas=3"),
    ("---", "--replicas=3"),
    ("aabc", "--replicas=3"),
    ("-----", "--replicas=1"),
    ("-----", "--replicas=3"),
]
MAX_NODES = 6


class History(Sites):
    """A cluster, and the model of what its operator and its clients have been told."""

    def __init__(self, monkeypatch, seed):
        super().__init__(monkeypatch, *SETUPS[seed % len(SETUPS)])
        self.pick.seed(seed)
        self.numbers = itertools.count(100)
        self.members = set(self.zones)  # the nodes that have their disks, running or not
        self.leaving = set()  # the nodes whose handover was confirmed, and not canceled
        self.undecided = set()  # the nodes for which an order or its cancellation got no response
        self.story = []
        self.counts = collections.Counter()

    def require(self, condition, failure):
        assert condition, "\n".join([failure, *self.story, self.describe()])

    def say(self, text):
        self.story.append(f"{self.now:.0f} s: {text}")

    def running(self):
        return self.pick.choice(sorted(self.stores))

    def live(self, steps):
        weights = {
            self.upload_some: 4,
            self.add_node: 2,
            self.remove_any: 4,
            self.remove_stopped: 2,
            self.cancel: 1,
            self.stop_node: 1,
            self.restart_node: 3,
            self.partition: 1,
            self.heal: 2,
        }
        for step in self.pick.choices([*weights], [*weights.values()], k=steps):
            step()
            self.run(self.pick.choice([0.1, 0.5, 2, 5, 15]))
            self.dispose_of_stopped()
        self.finish()

    # --- Steps ---

    def upload_some(self):
        for _ in range(4):
            key = f"key{next(self.numbers)}"
            text = key * self.pick.choice([1, 1000])
            if self.put(self.running(), key, text):
                self.written[key] = text

    def add_node(self):
        if len(self.members) < MAX_NODES:
            name = f"n{next(self.numbers)}"
            self.say(f"add {name}")
            self.zones[name] = self.pick.choice(sorted(set(self.zones.values())))
            self.members.add(name)
            self.launch(name)

    def remove_any(self):
        self.remove(self.pick.choice(sorted(self.members)))

    def remove_stopped(self):
        self.stop_node()
        for name in sorted(self.members - self.stores.keys())[:1]:
            self.remove(name)

    def remove(self, name):
        asked = self.running()
        confirmed = "true" if len(self.members - self.leaving) > 2 else "false"
        try:
            state = self.remove_node(asked, f"{name}:9000", confirmed=confirmed)
        except S3Error as error:
            self.say(f"{asked} does not remove {name}: {error.message}")
            self.counts["refusals"] += 1
            if error.code == "SlowDown":
                self.undecided.add(name)
            return
        self.say(f"{asked} removes {name}: {state}")
        self.counts[state] += 1
        if state == "leaving":
            self.leaving.add(name)
        elif state == "removed" and name in self.stores and name not in self.apart:
            pass  # it is joining again, and the operator can see that it runs
        elif state == "removed":
            self.wipe(name)

    def cancel(self):
        for name in sorted(self.leaving)[:1]:
            self.undecided.add(name)
            self.leaving.remove(name)
            with contextlib.suppress(S3Error):
                self.removal(self.running(), "DELETE", f"{name}:9000")
                self.say(f"{name} stays")
                self.undecided.remove(name)

    def stop_node(self):
        if len(self.stores) > max(1, len(self.members) - 2):
            self.kill(self.running())

    def kill(self, name):
        """Stop a node, and undo whatever it has written while stopping."""
        self.say(f"kill {name}")
        copy = self.copy(name)
        self.stop(name)
        for directory in ".index", ".cas":
            shutil.rmtree(self.folder / name / directory)
            (copy / directory).rename(self.folder / name / directory)
        shutil.rmtree(copy)

    def restart_node(self):
        name = self.pick.choice(
            sorted(self.members - self.stores.keys() or self.leaving or self.members)
        )
        if name in self.stores and self.pick.random() < 0.5:
            self.kill(name)
        self.say(f"start {name}")
        self.launch(name)

    def partition(self):
        self.apart = set(self.pick.sample(sorted(self.members), self.pick.choice([1, 1, 2])))
        self.say(f"cut off {sorted(self.apart)}")

    def heal(self):
        self.say("heal")
        self.apart = set()
        for name in sorted(self.members - self.stores.keys()):
            self.launch(name)

    # --- The model ---

    def dispose_of_stopped(self):
        """Wipe the nodes that have stopped by themselves, some after one more start."""
        while self.stopped:
            name = self.stopped.pop()
            self.require(name in self.leaving | self.undecided, f"{name} has left without an order")
            self.counts["departures"] += 1
            if name in self.members and self.pick.random() < 0.5:
                self.launch(name)
                self.run(10)
                self.require(not self.ping(name)["joined"], f"{name} has joined again")
            self.wipe(name)

    def wipe(self, name):
        self.say(f"wipe {name}")
        if name in self.stores:
            self.stop(name)
        shutil.rmtree(self.folder / name, ignore_errors=True)
        self.members.discard(name)
        self.leaving.discard(name)
        for key, holders in self.holders().items():
            is_inline = len(self.written[key]) < 100
            self.require(holders or is_inline, f"{key} has gone with {name}")
        if not self.stores:
            self.heal()

    def has_come_to_rest(self):
        self.dispose_of_stopped()
        return not self.leaving and self.is_replicated()

    def finish(self):
        """Without faults, each confirmed handover finishes, and each node serves every object."""
        self.heal()
        for name in sorted(self.members):  # a new node may know only nodes that have gone
            self.launch(name)
        self.require(self.run(400, self.has_come_to_rest), "the cluster does not come to rest")
        for name in self.stores:
            self.require(
                self.objects(name).items() >= self.written.items(), f"{name} lacks objects"
            )
