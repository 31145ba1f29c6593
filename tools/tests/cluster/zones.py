"""Simulated clusters of any size, with or without zones."""

import collections

import pytest

from tools.tests.cluster.machines import QUICK, Machines
from zs3_dist import block_hash


class Sites(Machines):
    """A node for each character of `layout`, which is its zone. "-" is a node without a zone."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, layout: str, *flags: str) -> None:
        super().__init__(monkeypatch, seed=len(layout))
        self.flags = flags
        self.zones = {f"n{number}": zone.strip("-") for number, zone in enumerate(layout)}
        self.written: dict[str, str] = {}
        self.stopped: list[str] = []  # the nodes that have asked their server to stop
        for name in self.zones:
            self.launch(name)
            assert self.run(30, lambda name=name: self.ping(name)["joined"])
        self.write("n0", 30)
        self.settle()

    def launch(self, name: str, *flags: str) -> None:
        """Start or restart a node with its usual command, and these flags."""
        if name in self.stores:
            self.stop(name)
        others = [f"{other}:9000" for other in self.stores]
        usual = [QUICK, f"--zone={self.zones[name]}", f"--bootstrap={','.join(others)}"]
        self.start(name, *usual, *self.flags, *flags)
        self.arguments[name].stop_server = lambda: self.stopped.append(name)

    def write(self, name: str, count: int) -> None:
        """Store new objects of one block each."""
        for _ in range(count):
            key = f"key{len(self.written)}"
            assert self.put(name, key, f"{key} " * 1000), self.describe()
            self.written[key] = f"{key} " * 1000

    def is_replicated(self) -> bool:
        pings = [self.ping(name) for name in self.stores]
        return all(ping["replicated"] and ping["members"] == len(pings) for ping in pings)

    def settle(self) -> None:
        """Wait until each block has its copies, and no more."""
        assert self.run(300, self.is_replicated), self.describe()
        self.run(10)
        assert self.run(300, self.is_replicated), self.describe()

    def holders(self) -> dict[str, set[str]]:
        """Return the nodes that have a file for the block of each object, running or not."""
        found = collections.defaultdict(set)
        for path in self.folder.glob("*/.cas/??/*.blob"):
            found[path.stem].add(path.parts[-4])
        return {key: found[block_hash(text.encode())] for key, text in self.written.items()}

    def voters(self) -> str:
        """Return the zones of the voters."""
        nodes = self.ping(next(iter(self.stores)))["nodes"]
        return "".join(sorted(node["zone"] or "-" for node in nodes if node["voter"]))
