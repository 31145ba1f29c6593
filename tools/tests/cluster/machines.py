"""Simulated machines of a cluster: files and stores are real, the network and the clock are not.

A test sees what an operator and a client see: commands, directories and responses.
"""

import contextlib
import functools
import io
import itertools
import json
import random
import shutil
import socket
import tempfile
import threading
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

import zs3
import zs3_dist
from support.patches import patch_cluster
from support.servers import MEMORY
from zs3 import S3Error
from zs3_tools.cluster import opening
from zs3_tools.program.arguments import Arguments, parse_arguments

NO_TLS = "--cluster-encryption=off"  # simulated nodes have no connections
STEP_SECONDS = 0.1  # between two looks at the jobs that are due


class Received(io.BytesIO):
    """Bytes that have arrived on a socket."""

    socket: socket.socket


def received_body(data: bytes, connection: socket.socket) -> zs3.WireBody:
    """Return the body of a request that has arrived on this connection."""
    stream = Received(data)
    stream.socket = connection
    return zs3.WireBody(stream, len(data))


@contextlib.contextmanager
def as_another_thread() -> Iterator[None]:
    """Hide whose request this thread serves, because all simulated nodes share the thread."""
    writer = zs3_dist.SERVING.writer
    zs3_dist.SERVING.writer = None
    try:
        yield
    finally:
        zs3_dist.SERVING.writer = writer


class Wire(zs3_dist.Connections):
    """Delivers questions to the stores of `machines` by calls."""

    machines: Machines

    def ask(
        self,
        questions: Sequence[zs3_dist.Question],
        enough: Callable[[Any], object],
        first: int,
        seconds: float,
        linger: float = 0,
    ) -> dict[int, zs3_dist.Reply]:
        replies: dict[int, zs3_dist.Reply] = {}
        for number, question in enumerate(questions):
            if number >= first and enough(replies):
                break
            to = question.to
            reply = self.deliver(question, to)
            replies[to.node] = reply
            if not reply.status:
                self.failed(to)
        return replies

    def deliver(self, question: zs3_dist.Question, to: zs3_dist.Contact) -> zs3_dist.Reply:
        store = self.machines.reached(self.seal.own.address, to.address)
        if store is None:
            return zs3_dist.Reply(0)
        head, mac = self.seal.request(question)
        method, path, query, _, headers = zs3.parse_head(head)
        wire = received_body(bytes(question.body), self.machines.open_socket)
        request = zs3.Request(method, path, query, headers, zs3.Settings({}, zs3.API), wire=wire)
        with as_another_thread():
            answer = store.internal(request)
        data = bytes(answer.body)  # type: ignore[arg-type]
        is_block = question.path.startswith("fetch/") and answer.status == 200
        proof = "" if is_block else self.seal.proof(mac, answer.status, data)
        is_valid = answer.headers.get("x-zs3-proof", "") == proof
        return zs3_dist.Reply(answer.status, data) if is_valid else zs3_dist.Reply(0)


class Waits(threading.Condition):
    """A condition for which time only passes here, after the work of all threads."""

    machines: Any

    def wait_for(self, predicate: Callable[[], Any], timeout: float) -> Any:
        if not predicate():
            self.machines.work()
        if not predicate():
            self.machines.now += timeout and max(timeout, self.machines.shortest_wait)
        return predicate()


class Machines:
    """Nodes by name: each has a directory and, while it runs, a store."""

    job_errors: tuple[type[Exception], ...] = (S3Error,)  # after which a job just runs again
    shortest_wait = STEP_SECONDS / 2
    wire = Wire

    def __init__(self, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        self.folder = Path(tempfile.mkdtemp(dir=MEMORY or None, prefix="zs3-machines-"))
        self.now, self.pick, self.looked = 0.0, random.Random(seed), 0.0
        self.apart: set[str] = set()  # nodes that do not reach the others
        self.broken: set[tuple[str, str]] = set()  # links from one node to another that fail
        self.stores: dict[str, Any] = {}
        self.releases: dict[str, types.ModuleType] = {}  # opening.py of a node's older release
        self.arguments: dict[str, Arguments] = {}
        self.jobs: dict[str, list[tuple[float, Callable[[], None], float]]] = {}  # next time first
        self.begun: list[tuple[zs3_dist.Cluster, Any]] = []  # steps for other threads of nodes
        self.open_socket, self._other_end = socket.socketpair()  # of each request
        clock = types.SimpleNamespace(
            monotonic=lambda: self.now,
            time=lambda: 1.7e9 + self.now,
            sleep=self.sleep,
            time_ns=lambda: int((1.7e9 + self.now) * 1e9),
        )
        clock.thread_time = itertools.count(step=0.02).__next__  # what each timed task takes
        self._replacements = {
            "time": clock,
            "JOIN_WAIT_SECONDS": 0.0,
            "KEY_ROUNDS": 1,
            "REST_SECONDS": 0.0,  # these two pauses are in real time
            "SCRUB_BYTES_PER_SECOND": 1e15,
        }
        for name, value in self._replacements.items():
            patch_cluster(monkeypatch, name, value)
        patch_cluster(monkeypatch, "Connections", type("Wire", (self.wire,), {"machines": self}))
        monkeypatch.setattr(
            zs3_dist.threading, "Condition", type("Waits", (Waits,), {"machines": self})
        )

    def close(self) -> None:
        for name in [*self.stores]:
            self.stop(name)
        self.open_socket.close()
        self._other_end.close()
        shutil.rmtree(self.folder)

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def reached(self, sender: str, address: str) -> Any:
        """The store at an address, None if it does not run or cannot be reached."""
        name = address.partition(":")[0]
        caller = sender.partition(":")[0]
        is_cut = (name in self.apart) != (caller in self.apart) or (caller, name) in self.broken
        return None if is_cut else self.stores.get(name)

    def work(self) -> None:
        """Run the steps that nodes have begun in other threads."""
        while self.begun:
            cluster, steps = self.begun.pop(0)
            if not cluster.is_busy and not cluster.peers.closed:
                with contextlib.suppress(S3Error):  # there is no quorum
                    cluster.run(steps)

    # --- Operators ---

    def install(self, name: str, release: Mapping[str, types.ModuleType]) -> None:
        """Have a node run the modules of another release from its next start."""
        wire = {"machines": self, "ask": Wire.ask, "deliver": Wire.deliver}
        peers = type("Wire", (release["zs3_dist"].Peers,), wire)
        for key, module in release.items():
            if key.startswith(("zs3_dist", "zs3_tools.cluster.")):
                vars(module).update(self._replacements, Peers=peers)
        self.releases[name] = release[opening.__name__]

    def start(self, name: str, *flags: str) -> None:
        """Run `zs3 --distributed`, with this name as the host name."""
        data = self.folder / name
        own = [f"--data-dir={data}", f"--advertise={name}:9000", "--port=9000", NO_TLS]
        self.arguments[name] = parse_arguments(["--distributed", *own, *flags])
        self.add(name, self.releases.get(name, opening).open_store(self.arguments[name]))

    def add(self, name: str, store: zs3_dist.DistributedStore) -> None:
        """Let a node that has just been opened take part."""
        begin = functools.partial(lambda *given: self.begun.append(given), store.cluster)
        store.cluster.begin = begin  # type: ignore[method-assign]
        self.stores[name] = store
        self.jobs[name] = [(self.now, *job) for job in store.jobs]

    def stop(self, name: str) -> None:
        del self.jobs[name]
        self.stores.pop(name).close()

    def copy(self, name: str) -> Path:
        """A backup of a stopped node's directory."""
        target = Path(tempfile.mkdtemp(dir=self.folder))
        return shutil.copytree(self.folder / name, target, dirs_exist_ok=True)

    def replace(self, name: str, copy: Path | None = None) -> None:
        """Replace a stopped node's directory with a backup, or empty it."""
        shutil.rmtree(self.folder / name, ignore_errors=True)
        if copy:
            shutil.copytree(copy, self.folder / name)

    def block_files(self, name: str) -> set[str]:
        """The hashes of the blocks on a node's disk."""
        return {path.stem for path in (self.folder / name).glob(".cas/*/*.blob")}

    def remove_id(self, name: str) -> None:
        (self.folder / name / ".node_id").unlink()

    def ping(self, name: str) -> dict[str, Any]:
        answer = self.stores[name].internal(
            zs3.Request("GET", "/_zs3/ping", "", {}, zs3.Settings({}, zs3.API))
        )
        status: dict[str, Any] = json.loads(answer.body)
        return status

    def removal(self, name: str, method: str, node: str, **query: str) -> dict[str, Any]:
        """Send one request of `zs3 nodes remove` to a node. Raises S3Error."""
        request = zs3.Request(method, "/_zs3/removal", "", {}, zs3.Settings({}, zs3.API))
        request.query = {"node": node, **query}
        progress: dict[str, Any] = json.loads(self.stores[name].internal(request).body)
        return progress

    def remove_node(self, name: str, node: str, **query: str) -> str:
        """Run `zs3 nodes remove` until the node is leaving or gone. Raises S3Error."""
        progress = self.removal(name, "PUT", node, **query)
        while progress["state"] == "checking":
            self.run(0.5)
            progress = self.removal(name, "PUT", node, after=progress["after"], **query)
        return str(progress["state"])

    def run(self, seconds: float, until: Callable[[], object] = bool) -> bool:
        """Let time pass, for as long as `until` is false. Returns whether it became true."""
        end = self.now + seconds
        while self.now < end:
            if self.now - self.looked >= 1:
                self.looked = self.now
                if until():
                    return True
            self.now += STEP_SECONDS
            self.work()
            for name in self.pick.sample([*self.jobs], len(self.jobs)):
                self._run_jobs(name)
        return bool(until())

    def _run_jobs(self, name: str) -> None:
        for index, (due, job, interval) in enumerate(self.jobs[name]):
            if due <= self.now:
                with contextlib.suppress(*self.job_errors):
                    self.stores[name].run_job(job)
                self.jobs[name][index] = self.now + interval, job, interval

    def whole(self) -> bool:
        """Whether all nodes say that they are one cluster, which is complete."""
        pings = [self.ping(name) for name in self.stores]
        return all(ping["complete"] and ping["members"] == len(pings) for ping in pings)

    def describe(self) -> str:
        """What each node says about the cluster, for the message of a failed assertion."""
        fields = ("address", "members", "complete", "problems")
        return "\n".join(str([self.ping(name)[field] for field in fields]) for name in self.stores)

    # --- Clients ---

    def put(self, name: str, key: str, text: str) -> bool:
        """Whether an object was stored; its bucket is created if necessary."""
        with contextlib.suppress(S3Error):
            self.stores[name].create_bucket("bucket", {})
            self.upload(name, key, text)
            return True
        return False

    def upload(self, name: str, key: str, text: str) -> None:
        data = text.encode()
        body = zs3.Body(io.BytesIO(data), len(data))
        self.stores[name].put_object("bucket", key, body, {}, zs3.NO_CONDITION)

    def delete(self, name: str, key: str) -> None:
        self.stores[name].delete_object("bucket", key, zs3.NO_CONDITION)

    def objects(self, name: str) -> Mapping[str, str]:
        """The texts of all objects by key."""
        store, found = self.stores[name], {}
        for info in store.scan("bucket", "", "", ""):
            content = store.open_object("bucket", info.key)[1]
            found[info.key] = b"".join(map(bytes, content.chunks(0, info.size))).decode()
            content.close()
        return found


COMMANDS = {"a": (), "b": ("--bootstrap=a:9000",), "c": ("--bootstrap=a:9000",)}
QUICK = "--gossip-interval-ms=3000"


class Cluster(Machines):
    """Three nodes that were started as docs/cluster/guide.md says, and their clients."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, count: int = 3) -> None:
        super().__init__(monkeypatch, seed=count)
        self.written: dict[str, str] = {}
        for name in "abc"[:count]:
            self.start(name)
            assert self.run(30, lambda name=name: self.ping(name)["joined"])
        self.write(*"abc"[:count])
        self.settle()

    def start(self, name: str, *flags: str) -> None:
        super().start(name, QUICK, *COMMANDS[name], *flags)

    def restart(self, name: str, *flags: str) -> None:
        self.stop(name)
        self.start(name, *flags)

    def write(self, *names: str) -> None:
        """An inline object and one with a block through each of these nodes, if it takes them."""
        for name in names:
            for size in (1, 5000):
                key = f"{name}{len(self.written)}"
                if self.put(name, key, key * size):
                    self.written[key] = key * size

    def settle(self) -> None:
        """All nodes become one cluster, and have every acknowledged change."""
        assert self.run(300, self.whole), self.describe()
        for name in self.stores:
            assert self.objects(name) == self.written

    def copies(self) -> dict[str, Path]:
        """Backups of all nodes, each made while the node was stopped."""
        found = {}
        for name in "abc":
            self.stop(name)
            found[name] = self.copy(name)
            self.start(name)
            self.settle()
        return found

    def identity(self, name: str) -> str:
        found: str = self.ping(name)["id"]
        return found


def start(cluster: Cluster, name: str, *flags: str) -> None:
    """Start a node with other flags than the usual ones."""
    Machines.start(cluster, name, QUICK, *flags)
