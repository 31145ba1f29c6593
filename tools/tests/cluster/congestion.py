"""The simulation of the log, on lines whose modems delay messages by seconds.

    PYTHONPATH=tools/dev:tools/tests python -m tools.tests.cluster.congestion FIRST COUNT

As in `Connections`, timeouts follow the last round trip, and a peer that misses one is skipped."""

import argparse
import math
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from tools.tests.cluster.simulation import Node, Process, World, history, write_seconds
from zs3 import LOG
from zs3_dist import CONNECT_SECONDS, PROBE_SECONDS, SKIP_SECONDS, Contact, new_command

LONGEST_ROUND_TRIP = 5.5  # no timeout grows beyond 3 * CONNECT_SECONDS
ELECTION_SECONDS = 120.0  # about twenty such round trips


class DistantNode(Node):
    """A member that measures round trips, and remembers which peers have not responded."""

    def __init__(self, world: CongestedWorld, own: Contact, image: bytes, memory: str) -> None:
        super().__init__(world, own, image, memory)
        self.round_trips = defaultdict[int, float](float)
        self.skipped_until = defaultdict[int, float](float)

    def is_down(self, contact: Contact) -> bool:
        return self.skipped_until[contact.node] > self.world.now


class CongestedWorld(World):
    """Each node's modem holds its outgoing messages for `queued` seconds."""

    node_class = DistantNode

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.queued = defaultdict[int, float](float)
        # Without hellos, a peer stays skipped for as long as possible.
        self.has_hellos = self.pick.random() < 0.5

    def round_trip(self, one: int, other: int) -> float:
        return self.queued[one] + self.queued[other]

    def delay(self, sender: int, receiver: int) -> float:
        return super().delay(sender, receiver) + self.queued[sender]

    def timeout(self, sender: int, receiver: int) -> float:
        measured = self.nodes[sender].round_trips[receiver]
        return CONNECT_SECONDS + min(3 * measured, 2 * CONNECT_SECONDS)

    def send(
        self, sender: Any, to: Contact, name: str, message: bytes, receive: Callable[[Any], object]
    ) -> None:
        def note(answer: Any) -> None:
            seconds = self.round_trip(sender.own.node, to.node)
            is_reachable = not self.is_cut(sender.own.node, to.node)
            if answer is None:
                sender.skipped_until[to.node] = self.now + SKIP_SECONDS
            if answer is None and is_reachable:  # a pulse, and later a hello
                self.after(seconds, sender.round_trips.__setitem__, sender, to.node, seconds)
                if self.has_hellos:
                    later = 2 * seconds + PROBE_SECONDS
                    self.after(later, sender.skipped_until.pop, sender, to.node, None)
            elif answer is not None and name == "look":
                sender.round_trips[to.node] = seconds
            receive(answer)

        super().send(sender, to, name, message, note)

    def change_queues(self, nodes: list[Node], until: float = math.inf) -> None:
        """Fill and drain the modems of these nodes, again and again."""
        if self.now < until:
            longest = LONGEST_ROUND_TRIP / 2
            for node in nodes:
                choices = 0.0, longest, self.pick.uniform(1, longest), self.pick.uniform(1, longest)
                self.queued[node.own.node] = self.pick.choice(choices)
            self.after(self.pick.choice((1, 4, 15, 60)), self.change_queues, None, nodes, until)

    def heal(self) -> None:
        super().heal()
        self.queued.clear()

    def leader_first(self) -> list[Node]:
        self.run(lambda: False, 2)  # each new process appends an entry
        return sorted(self.nodes.values(), key=lambda node: not node.is_leader())

    def keep_writing(self, node: Node, failures: list[Exception]) -> None:
        """Give a node a client that sends one write after another."""

        def end(result: Any) -> None:
            if isinstance(result, Exception):
                failures.append(result)
            self.after(self.pick.uniform(0.1, 2), self.keep_writing, node, node, failures)

        Process(node, node.propose([new_command("none")]), end)


def missing_election(world: CongestedWorld) -> str:
    """The leader dies silently while all other nodes are congested. They must elect a leader."""
    leader, *others = world.leader_first()
    world.change_queues(others)
    for node in world.pick.sample(others, world.pick.randint(1, len(others))):
        world.keep_writing(node, [])
    world.run(lambda: False, world.pick.choice((0, 1, 5, 20)))
    leader = max(world.nodes.values(), key=lambda node: (node.is_leader(), node.log.term))
    survivors = [node for node in world.nodes.values() if node is not leader]
    world.keep_writing(survivors[0], [])
    world.apart = {leader.own.node}
    leader.is_dead = True
    end = leader.log.last_index + 1

    def has_new_leader() -> bool:
        return any(node.is_leader() and node.log.applied.position > end for node in survivors)

    return "" if world.run(has_new_leader, ELECTION_SECONDS) else "no new leader commits"


def needless_election(world: CongestedWorld) -> str:
    """A follower's line becomes slow. That node must write again, but not become the leader."""
    leader, slow, *_ = world.leader_first()
    term = leader.log.term
    world.queued[slow.own.node] = world.pick.uniform(2.5, 4)
    Process(slow, slow.catch_up())  # an S3 request begins with a read
    world.run(lambda: False, 2 * CONNECT_SECONDS)
    world.keep_writing(slow, [])
    world.run(lambda: False, 30)
    if write_seconds(slow, 60) == math.inf:
        return "a congested follower stays offline"
    return "" if leader.log.term == term else "a congested follower has begun a term"


def failed_write(world: CongestedWorld) -> str:
    """The leader's line is slow, and all nodes have clients. No write may fail."""
    leader, *others = world.leader_first()
    world.queued[leader.own.node] = seconds = world.pick.uniform(1.5, 3)
    failures: list[Exception] = []
    for node in others:  # the delay has grown slowly
        node.round_trips[leader.own.node] = leader.round_trips[node.own.node] = seconds
    for node in leader, leader, *others:
        world.keep_writing(node, failures)
    world.run(lambda: failures, 40)
    return "a write fails while the leader is congested" if failures else ""


def check(seed: int, folder: str) -> str:
    """The violation in the histories with this seed; "" if there is none."""
    world = CongestedWorld(seed, 3, folder, kinds=("kill", "power", "hang", "cut", "link", "heal"))
    world.after(1, world.change_queues, None, list(world.nodes.values()), 8)
    return (
        history(world)
        or missing_election(CongestedWorld(seed, 5 if seed % 4 == 0 else 3, folder))
        or needless_election(CongestedWorld(seed, 3, folder))
        or failed_write(CongestedWorld(seed, 3, folder))
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    options = parser.parse_args()
    LOG.disabled = True
    bad = 0
    with tempfile.TemporaryDirectory() as directory:
        for seed in range(options.first, options.first + options.count):
            if violation := check(seed, directory):
                bad += 1
                print(f"seed {seed}: {violation}", flush=True)
    print(f"{options.count} histories, {bad} violations")
    sys.exit(bad > 0)
