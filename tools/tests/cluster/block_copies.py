"""A small simulated cluster, for tests that follow the copies of single blocks."""

import itertools
import os
import types
from pathlib import Path

import zs3_dist
from tools.tests.cluster.machines import QUICK, Machines, Wire

PLENTY_BYTES = 1 << 30


class TappedWire(Wire):
    def deliver(self, question, to):
        sender = self.seal.own.address.partition(":")[0]
        self.machines.tap(sender, question)
        if question.path.startswith("fetch/") and sender in self.machines.starved:
            return zs3_dist.Reply(500)
        unreceptive = self.machines.garbled | self.machines.starved
        if question.is_store and to.address.partition(":")[0] in unreceptive:
            question = question._replace(body=bytes(len(question.body)))
        return super().deliver(question, to)


class Copies(Machines):
    """The nodes a, b, c and so on, with an empty bucket.

    `layout` has each node's zone, or "-" for no zone."""

    wire = TappedWire

    def __init__(self, monkeypatch, layout, *flags):
        super().__init__(monkeypatch, seed=0)
        self.tap = lambda sender, question: None  # called before each message is delivered
        self.garbled = set()  # the nodes at which new blocks arrive corrupted
        self.starved = set()  # the nodes that can neither fetch nor receive blocks
        self.free_bytes = {}  # by node
        self.stopped = []  # the nodes that have asked their server to stop
        self.zones = dict(zip("abcdefg", layout, strict=False))
        self.flags = flags
        self.numbers = itertools.count()
        monkeypatch.setattr(os, "statvfs", self.statvfs)
        for name in self.zones:
            self.launch(name)
            assert self.run(30, lambda name=name: self.ping(name)["joined"])
        self.stores["a"].create_bucket("bucket")
        assert self.run(60, self.is_replicated), self.describe()

    def statvfs(self, path):
        free = self.free_bytes.get(Path(path).parent.name, PLENTY_BYTES)
        return types.SimpleNamespace(f_bavail=free, f_blocks=PLENTY_BYTES, f_frsize=1)

    def launch(self, name, *flags):
        """Start or restart a node with its usual command, and these flags."""
        if name in self.stores:
            self.stop(name)
        others = ",".join(f"{other}:9000" for other in self.stores)
        zone = self.zones[name].strip("-")
        self.start(name, QUICK, f"--zone={zone}", f"--bootstrap={others}", *self.flags, *flags)
        self.arguments[name].stop_server = lambda: self.stopped.append(name)

    def is_replicated(self):
        pings = [self.ping(name) for name in self.stores]
        return all(ping["replicated"] and ping["members"] == len(pings) for ping in pings)

    def new_text(self, nearest=""):
        """Return the text of an object with one block, for which these nodes are the nearest."""
        names = {store.cluster.own.node: name for name, store in self.stores.items()}
        zones = self.stores["a"].cluster.log.zones
        while True:
            text = f"{next(self.numbers):5000}"
            nodes = zs3_dist.placement(block_of(text), names, zones)
            if {names[node] for node in nodes[: len(nearest)]} == set(nearest):
                return text

    def path(self, name, text):
        block = block_of(text)
        return self.folder / name / ".cas" / block[:2] / f"{block}.blob"

    def holders(self, text):
        """Return the nodes that have an intact copy of a text's block, such as "abc"."""
        paths = {name: self.path(name, text) for name in self.zones}
        return "".join(name for name, p in paths.items() if p.exists() and p.read_text() == text)


def block_of(text):
    return zs3_dist.block_hash(text.encode())
