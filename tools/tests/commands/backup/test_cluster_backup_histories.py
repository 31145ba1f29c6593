"""Backups of five real nodes, during which nodes crash, links fail and garbage is collected.

One client writes and deletes a few keys through all nodes. It repeats each request until that is
acknowledged, so the history is a sequence of states. Every complete backup must restore exactly one
of those states, no older than the backup's start. Without a fault, the backup must succeed.

CLUSTER_BACKUPS=100 makes that many backups."""

import contextlib
import itertools
import os
import random
import sys
import threading
import time

import pytest

from cluster import Client, Cluster
from support.backup_site import KILLED, in_child
from support.mirror_site import run_command
from support.nodes import NODES, Process
from support.servers import wait_until
from zs3_tools.commands import backup, restore_backup

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(0),
    pytest.mark.skipif(sys.platform != "linux", reason="zs3 backup needs Linux"),
]
FLAGS = "--gc-grace=1", "--gossip-interval-ms=500", "--no-fsync", "--bucket=photos"
KEYS = "abcd"
FAULTS = ("none", "crash", "partition", "own crash", "own partition", "killed backup", "isolated")


class Writer(threading.Thread):
    """`states` has the objects after each request. The last request may still be under way."""

    def __init__(self, nodes, seed):
        super().__init__()
        self.clients = [Client(node, seconds=60) for node in nodes]
        self.pick = random.Random(seed)
        self.states = [{}]
        self.acknowledged = 0  # the index of a state
        self.faulty = None  # a node that gets no requests, which could take effect late
        self.lock = threading.Lock()  # held during a request
        self.stopping = threading.Event()

    def run(self):
        while not self.stopping.wait(0.02):
            key = self.pick.choice(KEYS)
            repeated = [b"inline", b"the same block" * 1000]
            body = self.pick.choice([None, *repeated, *(self.pick.randbytes(5000) for _ in "123")])
            state = self.states[-1] | {key: body}
            with self.lock:
                client = self.pick.choice([c for c in self.clients if c.node is not self.faulty])
                self.states.append({key: body for key, body in state.items() if body})
                answer = client.retry("PUT" if body else "DELETE", f"/photos/{key}", body or b"")
                assert answer.status < 300
                self.acknowledged = len(self.states) - 1

    def wait_for_writes(self, count):
        goal = self.acknowledged + count
        wait_until(lambda: self.acknowledged >= goal, 120)


class History:
    def __init__(self, cluster, top, seed):
        self.cluster = cluster
        self.top = top
        self.pick = random.Random(seed)
        self.writer = Writer(cluster.nodes, seed)
        self.destination = top / "backups"
        self.destination.mkdir()
        self.restored = 0

    def links(self, node):
        others = [other.index for other in self.cluster.nodes if other is not node]
        return [pair for other in others for pair in ((node.index, other), (other, node.index))]

    def begin(self, fault, node):
        """Begin a fault of the backup's node, or of another node."""
        if fault in ("crash", "partition"):
            node = self.pick.choice([other for other in self.cluster.nodes if other is not node])
        with self.writer.lock:
            self.writer.faulty = node
        if fault.endswith("crash"):
            node.kill()
        else:
            self.cluster.network.set(self.links(node), held=["requests", "responses"])

    def heal(self):
        if node := self.writer.faulty:
            self.cluster.network.set(self.links(node))
            if not node.process:
                node.start()
        for each in self.cluster.nodes:
            wait_until(lambda: each.ping().get("complete"), 180)  # noqa: B023
        self.writer.faulty = None

    def run_paused(self, node, fault):
        """Run a backup, which waits after its snapshot until its objects have been replaced."""
        paused, resumed = self.top / "paused", self.top / "resumed"

        def audit(event, details):
            if event == "open" and str(details[0]).endswith("metadata.db"):
                paused.touch()
                wait_until(resumed.exists, 300)
                if fault == "killed backup":
                    os._exit(KILLED)

        results = []
        arguments = backup, self.destination, f"--data-dir={node.data}", f"--port={node.port}"
        run = threading.Thread(
            target=lambda: results.extend(
                in_child(*arguments, prepare=lambda: sys.addaudithook(audit))
            )
        )
        run.start()
        wait_until(lambda: paused.exists() or not run.is_alive(), 120)
        try:
            if fault.endswith(("crash", "partition")):
                self.begin(fault, node)
            self.writer.wait_for_writes(20)
            time.sleep(3)  # the grace period, and several rounds of garbage collection
        finally:
            resumed.touch()
            run.join()
            paused.unlink(missing_ok=True)
            resumed.unlink()
        return results

    def back_up(self, fault):
        node = self.pick.choice(self.cluster.nodes)
        if fault == "isolated":
            self.begin(fault, node)
        self.writer.wait_for_writes(3)
        before = set(self.destination.glob("0*"))
        first = self.writer.acknowledged
        code, output = self.run_paused(node, fault)
        states = self.writer.states[first:]
        expected = {"isolated": [2], "killed backup": [KILLED], "own crash": [0, 2]}
        # It may lack blocks that only other nodes have. If it waits for those nodes for longer
        # than the command waits for a response, no backup is made.
        expected["own partition"] = [2] if "did not respond within" in output else [0, 1]
        assert code in expected.get(fault, [0]), (fault, output)
        new = set(self.destination.glob("0*")) - before
        assert [path.name.endswith("Z") for path in new] == {0: [True], 1: [False]}.get(code, [])
        if code == 0:
            assert self.restore(*new) in states, fault
        self.heal()

    def restore(self, path):
        """Return the objects that a new cluster serves from a backup."""
        self.restored += 1
        data = self.top / f"restored-{self.restored}"
        code, output = run_command(restore_backup, str(path), f"--data-dir={data}")
        assert code == 0, output
        node = Process(data, "--cluster-secret=a-new-secret-of-the-test", "--no-fsync")
        try:
            node.wait(lambda ping: ping["ready"])
            answers = {key: node.ask("GET", f"/photos/{key}") for key in KEYS}
        finally:
            NODES.pop().kill()
        assert {status for status, _ in answers.values()} <= {200, 404}
        return {key: body for key, (status, body) in answers.items() if status == 200}


@pytest.mark.heavy
@pytest.mark.parametrize("count", [1, int(os.environ.get("CLUSTER_BACKUPS", len(FAULTS)))])
def test_every_complete_backup_restores_one_moment_of_the_history(count, tmp_path):
    with Cluster(5, flags=FLAGS) as cluster, contextlib.ExitStack() as stack:
        Client(cluster.nodes[0]).retry("PUT", "/photos")
        history = History(cluster, tmp_path, seed=count)
        history.heal()
        history.writer.start()
        stack.callback(history.writer.join)
        stack.callback(history.writer.stopping.set)
        faults = history.pick.sample(FAULTS, len(FAULTS))
        for fault in itertools.islice(itertools.cycle(faults), count):
            history.back_up(fault)
        # No backup suspends garbage collection any more.
        history.writer.stopping.set()
        wait_until(lambda: all(len(node.blocks()) <= len(KEYS) for node in cluster.nodes), 120)
    assert cluster.violations == []
