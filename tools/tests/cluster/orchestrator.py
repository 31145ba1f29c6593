"""Seeded histories of an orchestrator that stops a node as soon as a health check allows it.

    PYTHONPATH=tools/dev:tools/tests python -m tools.tests.cluster.orchestrator FIRST COUNT

It restarts, moves, replaces and forgets nodes, while clients write and some nodes cannot receive
blocks. In a cluster of more than three nodes, disks fill up and stay full. It relies on either
check: `?replicated=true` on all nodes, or `?maintenance=true` on the node that it is about to stop.

1. Whenever it has stopped a node, the other nodes have a quorum, and a copy of every object.
2. Once the faults have ended, and an operator has followed the checks' advice, the checks pass.
3. In the end, each node lists exactly the objects that the clients have written.
"""

import contextlib
import itertools
import logging
import re
import sys

import pytest

from tools.tests.cluster.block_copies import Copies
from tools.tests.cluster.machines import STEP_SECONDS
from zs3 import S3Error
from zs3_dist import RESERVED_BYTES

LAYOUTS = ("---", "xyz", "----", "---", "xxyz", "-----")
KEYS = [f"key{number}" for number in range(8)]
TEXTS = [f"{number:5000}" for number in range(30)]  # each is one block, which objects may share
STEPS = 6
QUORUM_SECONDS = 10  # for the remaining nodes to notice a stop, and to elect a leader
FINISH_SECONDS = 120


def is_ready(cluster, name):
    return not cluster.stores[name].unready_reason()


def is_replicated(cluster, name):
    return is_ready(cluster, name) and not cluster.stores[name].unreplicated_reason()


def may_stop(cluster, name):
    return is_ready(cluster, name) and not cluster.stores[name].maintenance_reason()


class Orchestrator(Copies):
    """A cluster, its clients and its orchestrator."""

    def __init__(self, monkeypatch, seed):
        super().__init__(monkeypatch, LAYOUTS[seed % len(LAYOUTS)])
        self.pick.seed(seed)
        self.unused_names = (f"n{number}" for number in itertools.count())
        self.written = {}
        self.story = []

    def require(self, condition, failure):
        assert condition, "\n".join([failure, *self.story, self.describe()])

    def any_node(self):
        return self.pick.choice(sorted(self.stores))

    def wait(self, seconds, condition):
        """Like `run`, but act at the first moment at which the condition holds."""
        end = self.now + seconds
        while not condition():
            if self.now >= end:
                return False
            self.run(STEP_SECONDS)
        return True

    def restart_to_forget(self, name, option):
        self.launch(name)  # a node ignores --forget if its previous start had the same option
        self.launch(name, option)

    # --- Clients ---

    def write(self):
        for key in self.pick.sample(KEYS, 3):
            text = self.pick.choice(TEXTS)
            try:
                self.upload(self.any_node(), key, text)
                self.written[key] = text
            except S3Error as error:
                self.require(self.starved, f"an upload fails: {error}")

    def has_quorum(self):
        with contextlib.suppress(S3Error):
            for name in self.stores:
                self.delete(name, "no such key")
            return True
        return False

    def check_remaining_nodes(self):
        for key, text in self.written.items():
            paths = (self.path(name, text) for name in self.stores)
            self.require(any(path.exists() for path in paths), f"no running node has {key}")
        # A node that has just started may still be joining, which costs no quorum.
        self.require(self.run(QUORUM_SECONDS, self.has_quorum), "the cluster has no quorum")

    # --- Waiting for the checks ---

    def all_are_replicated(self):
        return all(is_replicated(self, name) for name in self.stores)

    def follow_advice(self):
        """Remove the lost nodes that the first node with such advice names."""
        for name, store in sorted(self.stores.items()):
            named = set(re.findall(r"`zs3 nodes remove (\w+)`", store.unreplicated_reason()))
            if lost := named - {self.ping(each)["id"][:8] for each in self.stores}:
                self.story.append(f"follow the advice of {name}")
                for node in sorted(lost):
                    self.require(self.remove_node(name, node) == "removed", f"{node} stays")
                return

    def wait_until_allowed(self, is_allowed):
        """Wait for a check. If that takes long, end the faults, and then call an operator."""
        if self.wait(self.pick.uniform(5, 20), is_allowed):
            return
        self.starved = set()
        if not self.wait(15, is_allowed):
            self.follow_advice()
        self.require(self.wait(FINISH_SECONDS, is_allowed), "the checks never pass")

    def stop_when_allowed(self):
        """Stop any node, and return its name and its ID."""
        name = self.any_node()
        check = self.pick.choice(("replicated", "replicated", "maintenance"))
        if check == "replicated":
            self.wait_until_allowed(self.all_are_replicated)
        else:
            self.wait_until_allowed(lambda: may_stop(self, name))
        self.story.append(f"{self.now:.0f} s: ?{check}=true allows stopping {name}")
        identity = self.ping(name)["id"]
        self.stop(name)
        self.check_remaining_nodes()
        self.write()
        return name, identity

    # --- Steps ---

    def start_somewhere(self, name, *flags):
        """Start the node in the directory `name`, at its old address or at a new address."""
        if self.pick.random() < 0.5:
            old_name, name = name, next(self.unused_names)
            self.zones[name] = self.zones[old_name]
            if old_name in self.free_bytes:
                self.free_bytes[name] = self.free_bytes.pop(old_name)
            if (self.folder / old_name).exists():
                (self.folder / old_name).rename(self.folder / name)
        if self.pick.random() < 0.7:
            self.starved.add(name)
        self.story.append(f"start {name} {flags}, while {sorted(self.starved)} get no blocks")
        self.launch(name, *flags)

    def forget(self, identities):
        """Remove stopped nodes by restarting a voter with --forget, and write without them."""
        name = next(each for each in sorted(self.stores) if self.ping(each)["nodes"][0]["voter"])
        self.story.append(f"{name} forgets {len(identities)}")
        self.restart_to_forget(name, f"--forget={','.join(identities)}")

        def are_forgotten():
            members = {node["id"] for each in self.stores for node in self.ping(each)["nodes"]}
            return members.isdisjoint(identities) and self.has_quorum()

        self.require(self.run(FINISH_SECONDS, are_forgotten), "--forget has no effect")
        self.write()

    def fill_a_disk(self):
        """Leave room for only the metadata on one more node, if three other nodes have room."""
        with_room = sorted(self.stores.keys() - self.free_bytes.keys())
        if len(with_room) > 3:
            name = self.pick.choice(with_room)
            self.story.append(f"the disk of {name} is full from now on")
            self.free_bytes[name] = RESERVED_BYTES

    def restart(self):
        name, _ = self.stop_when_allowed()
        self.start_somewhere(name)

    def replace_machine(self):
        name, identity = self.stop_when_allowed()
        self.story.append("replace its disk")
        self.replace(name)
        self.start_somewhere(name, *[f"--forget={identity}"] * (self.pick.random() < 0.3))

    def forget_and_bring_back(self):
        name, identity = self.stop_when_allowed()
        self.forget([identity])
        self.start_somewhere(name)

    def lose_quorum_and_bring_back(self):
        """All nodes but one voter fail. The survivor forgets them, and then they return."""
        self.wait_until_allowed(self.all_are_replicated)
        self.starved = set()
        nodes = self.ping(self.any_node())["nodes"]
        full = {f"{name}:9000" for name in self.free_bytes}  # alone, these could take no uploads
        voters = [node for node in nodes if node["voter"] and node["address"] not in full]
        survivor = self.pick.choice(voters)
        failed = [name for name in sorted(self.stores) if f"{name}:9000" != survivor["address"]]
        self.story.append(f"{failed} fail")
        for name in failed:
            self.stop(name)
        self.forget([node["id"] for node in nodes if node != survivor])
        for name in failed:
            self.start_somewhere(name)
            self.run(self.pick.choice((0, 5)))

    def finish(self):
        self.starved = set()
        self.wait_until_allowed(self.all_are_replicated)
        for name in sorted(self.stores):
            self.wait_until_allowed(lambda name=name: may_stop(self, name))
            self.require(self.objects(name) == self.written, f"{name} has the wrong objects")


def orchestrate(monkeypatch, seed):
    with contextlib.closing(Orchestrator(monkeypatch, seed)) as history:
        history.write()
        steps = {
            history.restart: 1,
            history.replace_machine: 3,
            history.forget_and_bring_back: 1,
            history.lose_quorum_and_bring_back: 1,
        }
        for step in history.pick.choices(list(steps), steps.values(), k=STEPS):
            step()
            history.fill_a_disk()
        history.finish()


if __name__ == "__main__":
    logging.disable()
    first, count = map(int, sys.argv[1:])
    for each_seed in range(first, first + count):
        with pytest.MonkeyPatch.context() as patch:
            try:
                orchestrate(patch, each_seed)
            except AssertionError as failure:
                print(f"seed {each_seed}: {failure}", flush=True)
