"""Kademlia: lookups among thousands of nodes in one process."""

import bisect
import math
import random

import pytest

from zs3_dist import Contact, closest, k_buckets, lookup, nearest


class Table(dict[int, Contact]):
    """The nodes that a node has heard from, the last one first, as in `Node.contacts`."""

    def __init__(self, own: int) -> None:
        self.own = own

    def saw(self, contact: Contact) -> None:
        self.pop(contact.node, None)
        self[contact.node] = contact

    def closest(self, target: int) -> list[Contact]:
        return closest(self.own, reversed(self.values()), target)


class Simulated:
    """Nodes that have joined one after the other, each through one of those before it; or, where
    that would take too long, with the routing tables that they would have some time later."""

    def __init__(self, seed: int, size: int, one_by_one: bool) -> None:
        self.pick = random.Random(seed)
        self.contacts = [
            Contact(self.pick.getrandbits(160), f"sim:{i % 65535 + 1}") for i in range(size)
        ]
        self.tables = {contact.node: Table(contact.node) for contact in self.contacts}
        self.dead: set[int] = set()
        if one_by_one:
            for number, contact in enumerate(self.contacts[1:], 1):
                self.join(contact, self.pick.choice(self.contacts[:number]))
        else:
            self._fill_tables()

    def _fill_tables(self) -> None:
        """Each k-bucket gets up to k random nodes of its range."""
        ids = sorted(contact.node for contact in self.contacts)
        by_id = {contact.node: contact for contact in self.contacts}
        for own in ids:
            for index in range(159, 0, -1):
                low = (own ^ (1 << index)) >> index << index
                first, last = (
                    bisect.bisect_left(ids, low),
                    bisect.bisect_left(ids, low + (1 << index)),
                )
                for node in self.pick.sample(ids[first:last], min(20, last - first)):
                    self.tables[own].saw(by_id[node])
                if last - first == 0 and index < 140:
                    break

    def join(self, contact: Contact, through: Contact) -> None:
        """As a node does: look up its own id, then one in each farther k-bucket."""
        self.tables[contact.node].saw(through)
        self.find(contact, contact.node)
        neighbour = self.tables[contact.node].closest(contact.node)[0]
        for index in range((contact.node ^ neighbour.node).bit_length() - 1, 160):
            self.find(contact, contact.node ^ (1 << index) ^ self.pick.getrandbits(index))

    def ask(self, asker: Contact, those: list[Contact], target: int) -> dict[int, list[Contact]]:
        answers = {}
        for to in those:
            if to.node in self.dead:
                continue
            self.tables[to.node].saw(asker)
            self.tables[asker.node].saw(to)
            answers[to.node] = self.tables[to.node].closest(target)
        return answers

    def find(self, asker: Contact, target: int) -> tuple[list[Contact], int]:
        """The result of a lookup and how many rounds it took."""
        steps = lookup(target, self.tables[asker.node].closest(target), asker.node)
        rounds = 0
        try:
            todo = next(steps)
            while True:
                rounds += 1
                todo = steps.send(self.ask(asker, todo, target))
        except StopIteration as end:
            return end.value, rounds


@pytest.mark.heavy
@pytest.mark.parametrize(("size", "one_by_one"), [(150, True), (2000, False)])
def test_lookups_find_exactly_the_k_closest_in_few_rounds(size: int, one_by_one: bool) -> None:
    network = Simulated(size, size, one_by_one)
    worst = 0
    for _ in range(200):
        asker, target = network.pick.choice(network.contacts), network.pick.getrandbits(160)
        found, rounds = network.find(asker, target)
        everyone = [contact for contact in network.contacts if contact != asker]
        assert found == nearest(everyone, target, 20)
        worst = max(worst, rounds)
    assert worst <= math.log2(size), worst


@pytest.mark.heavy
def test_lookups_find_the_closest_with_a_fifth_of_the_nodes_dead() -> None:
    network = Simulated(7, 1000, one_by_one=False)
    network.dead = {contact.node for contact in network.pick.sample(network.contacts, 200)}
    alive = [contact for contact in network.contacts if contact.node not in network.dead]
    right = 0
    for _ in range(1000):
        asker, target = network.pick.choice(alive), network.pick.getrandbits(160)
        found, _ = network.find(asker, target)
        right += found == nearest([c for c in alive if c != asker], target, 20)
    assert right >= 999, right


@pytest.mark.heavy
def test_lookups_find_the_closest_while_half_the_nodes_change_every_hour() -> None:
    network = Simulated(11, 200, one_by_one=True)
    pick, alive, right = network.pick, list(network.contacts), 0
    for _ in range(2):
        gone = pick.sample(alive, 100)
        network.dead |= {contact.node for contact in gone}
        alive = [contact for contact in alive if contact.node not in network.dead]
        for number in range(100):
            fresh = Contact(pick.getrandbits(160), f"new:{number + 1}")
            network.tables[fresh.node] = Table(fresh.node)
            network.join(fresh, pick.choice(alive))
            alive.append(fresh)
        for _ in range(250):
            asker, target = pick.choice(alive), pick.getrandbits(160)
            others = [contact for contact in alive if contact != asker]
            right += network.find(asker, target)[0][:3] == nearest(others, target, 3)
    assert right >= 495, right


def test_a_k_bucket_has_the_first_20_contacts_of_its_distance() -> None:
    far = [Contact((1 << 159) + number, "a:1") for number in range(30)]
    near = [Contact(number, "b:1") for number in range(4)]
    assert k_buckets(0, [*far, *near]) == {159: far[:20], 0: [near[1]], 1: near[2:]}
    found = closest(0, [*far, *near], 3)
    assert found[:3] == near[:0:-1] and sorted(found[3:]) == far[:20]
