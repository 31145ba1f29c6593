"""Generated histories of `zs3 users` on real nodes, with crashes, partitions and merges."""

import contextlib
import itertools
import random
import sys
from dataclasses import dataclass, field

import pytest

from cluster import START_SECONDS, Cluster
from support.client import Client
from support.key_commands import outcome, users
from support.servers import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the partitions need Linux")
ADMIN = ("admin", "minioadmin", "minioadmin")
NAMES = ("one", "two", "three")
REJECTED = {"InvalidAccessKeyId", "SignatureDoesNotMatch"}


@dataclass
class Side:
    """What the nodes that share a log have acknowledged."""

    nodes: list
    secrets: dict = field(default_factory=dict)  # by access key
    disabled: set = field(default_factory=set)
    revoked: set = field(default_factory=set)  # credentials
    changed: set = field(default_factory=set)  # access keys, since a split


class History:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.pick = random.Random(seed)
        self.whole = Side(cluster.nodes)
        self.objects = set()

    def command(self, side, name=""):
        name = name or self.pick.choice(NAMES)
        port = self.pick.choice(side.nodes).port
        verb = self.pick.choice(["rotate", "rotate", "remove", "disable", "enable", "edit"])
        verb = verb if name in side.secrets else "add"
        options = {"add": ["--bucket=photos"], "edit": [f"--expires={self.pick.randint(9, 999)}d"]}
        result = users(port, verb, name, *options.get(verb, ()), "--json").json()
        side.changed.add(name)
        if verb in ("rotate", "remove"):
            side.revoked.add(("user", name, side.secrets.pop(name)))
        if verb in ("add", "rotate"):
            side.secrets[name] = result["secret_key"]
        if verb == "disable":
            side.disabled.add(name)
        if verb in ("enable", "remove"):
            side.disabled.discard(name)

    def check(self, side):
        for node in side.nodes:
            assert {outcome(node.port, key) for key in side.revoked} <= REJECTED
            for name, secret in side.secrets.items():
                key = f"k{len(self.objects)}"
                answer = outcome(node.port, ("user", name, secret), key=key)
                assert answer == ("InvalidAccessKeyId" if name in side.disabled else "ok")
                if answer == "ok":
                    self.objects.add(key)

    def work(self, side):
        for _ in range(self.pick.randint(1, 3)):
            self.command(side)
            self.check(side)

    @contextlib.contextmanager
    def without_one_node(self, is_cut):
        """Provide a node that is dead or cut off, and the others as a side. Then heal."""
        node = self.pick.choice(self.cluster.nodes)
        others = [each for each in self.cluster.nodes if each is not node]
        links = [(node.index, each.index)[::way] for each in others for way in (1, -1)]
        if is_cut:
            self.cluster.network.set(links, ["requests", "responses"])
        else:
            node.kill()
        self.whole.nodes = others
        yield node
        self.whole.nodes = self.cluster.nodes
        self.cluster.network.set(links)
        if not is_cut:
            node.start()
        for each in self.cluster.nodes:
            wait_until(lambda each=each: each.ping().get("complete"), 3 * START_SECONDS)
        assert not self.cluster.wait_settled(START_SECONDS)

    def crash(self):
        with self.without_one_node(is_cut=False):
            self.work(self.whole)

    def partition(self):
        with self.without_one_node(is_cut=True) as node:
            self.work(self.whole)
            for key in itertools.islice(sorted(self.whole.revoked), 1):
                assert outcome(node.port, key) == "SlowDown"

    def split(self):
        """An owner makes a node continue alone, by mistake, and both sides change the keys."""
        whole = self.whole
        whole.changed.clear()
        self.check(whole)
        with self.without_one_node(is_cut=True) as node:
            node.kill()
            node.start(f"--forget={','.join(each.id() for each in whole.nodes)}")
            wait_until(lambda: node.ping().get("members") == 1, START_SECONDS)
            node.wait_ready()
            alone = Side([node], dict(whole.secrets), set(whole.disabled), set(whole.revoked))
            self.work(alone)
            self.work(whole)
        whole.revoked |= alone.revoked
        for name in alone.changed - whole.changed:
            whole.secrets.pop(name, None)
            whole.secrets |= {name: alone.secrets[name]} if name in alone.secrets else {}
            whole.disabled = whole.disabled - {name} | alone.disabled & {name}
        for name in alone.changed & whole.changed:  # the owner starts over with such a key
            for side in alone, whole:
                key = "user", name, side.secrets.pop(name, "it was removed")
                assert name not in side.disabled or outcome(node.port, key) in REJECTED
                whole.revoked.add(key)
            assert {outcome(node.port, key) for key in alone.revoked} <= REJECTED
            users(node.port, "remove", name)
            whole.disabled.discard(name)


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(3))
def test_no_revoked_secret_works_again_and_no_object_is_lost(seed):
    with Cluster(3, flags=["--gossip-interval-ms=300"]) as cluster:
        history = History(cluster, seed)
        for name in NAMES:
            history.command(history.whole, name)
        faults = [history.crash, history.partition, history.split, history.split]
        for fault in history.pick.sample(faults, len(faults)):
            fault()
            history.check(history.whole)
        for node in cluster.nodes:
            with contextlib.closing(Client([node.port], "photos", ADMIN)) as s3:
                assert {*s3.keys()} == history.objects
    assert not cluster.violations
