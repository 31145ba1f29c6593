"""Cut the power of one, two or all nodes of a cluster of three."""

import time
from collections.abc import Sequence

from blake3 import blake3

from cuts_check.disks import Disk
from cuts_check.load import Load
from cuts_check.processes import Process, problems_in
from cuts_check.setup import RECOVERY_SECONDS, Options, Setup
from cuts_check.tally import Tally
from isolation import wait_for
from nas_check.comparison import Problem
from nas_check.model import View
from nas_check.observation import BUCKETS, list_versions
from nas_check.workload import Workload

PORTS = (9001, 9002, 9003)
CLIENTS = 12
INLINE_BYTES = 4096  # a smaller object has no block
ALARM_SECONDS = 15  # a node's status can repeat another node's earlier report


class Node:
    def __init__(self, port: int, options: Options) -> None:
        self._port = port
        self._options = options
        self.disk = Disk(f"node-{port}", options.file_system)
        self.data_dir = self.disk.directory / "data"
        self.boot()

    def boot(self) -> None:
        self.disk.mount()
        peers = ",".join(f"127.0.0.1:{port}" for port in PORTS)
        words = ["--distributed", f"--advertise=127.0.0.1:{self._port}", f"--bootstrap={peers}"]
        words += [f"--data-dir={self.data_dir}", "--gc-grace=1s", "--extension=object-lock"]
        words += ["--quiet", *self._options.flags]
        self.process = Process(f"node-{self._port}", self._options.source, self._port, words)

    def has_block(self, content: bytes) -> bool:
        name = blake3(content).hexdigest()
        file = self.data_dir / ".cas" / name[:2] / f"{name}.blob"
        return file.exists() and file.read_bytes() == content


class Cluster(Setup):
    def __init__(self, options: Options, seed: str, tally: Tally) -> None:
        super().__init__(options, seed, tally)
        self.nodes = [Node(port, options) for port in PORTS]

    def start(self) -> None:
        if self.random.random() < 0.5:
            self._let_run(self.nodes, 5)
            self._restart(self.nodes, "during the first start")
        self._wait_until_healthy()
        Workload(self.nodes[0].process.client(), self.model, "").prepare()

    def run_round(self) -> None:
        rounds = {
            self._cut_all: 4,
            self._cut_during_recovery: 2,
            self._cut_during_catch_up: 3,
            self._cut_two: 1,
            self._replace_node: 1,
        }
        [chosen] = self.random.choices([*rounds], [*rounds.values()])
        self.random.shuffle(self.nodes)
        load = self._load(self.nodes)
        load.wait_for_changes(self.random.randint(10, 60))
        chosen(load)
        view = self._compare(self.nodes)
        self._wait_until_healthy()
        self._check_blocks(view)

    # --- The kinds of round. Each ends with all nodes running, and without load. ---

    def _cut_all(self, load: Load) -> None:
        self._cut(self.nodes, "of all nodes under load")
        load.stop()
        self._boot(self.nodes)

    def _cut_during_recovery(self, load: Load) -> None:
        self._cut_all(load)
        self._let_run(self.nodes[:1], 1.2)
        self._restart(self.nodes, "of all nodes during the recovery")

    def _cut_during_catch_up(self, load: Load) -> None:
        """After the longer absence, the node needs a snapshot."""
        self._cut(self.nodes[:1], "of one node under load")
        load.wait_for_changes(self.random.choice([20, 100]))
        self._boot(self.nodes[:1])
        self._let_run(self.nodes[:1], 0.6)
        self._cut(self.nodes, "of all nodes during a catch-up")
        load.stop()
        self._boot(self.nodes)

    def _cut_two(self, load: Load) -> None:
        early, late, survivor = self.nodes
        self._cut([early, late], "of two nodes, of which one returns late")
        early.boot()
        load.wait_for_changes(20)
        load.stop()
        self._compare([early, survivor])
        late.boot()

    def _replace_node(self, load: Load) -> None:
        lost, *others = self.nodes
        self._cut(self.nodes, "of all nodes, of which one loses its disk")
        load.stop()
        self._boot(others)
        self._compare(others)
        lost.disk.format()
        lost.boot()
        self._let_run([lost], 2.5)
        self._restart(self.nodes, "of all nodes while a new disk is filled")

    # --- Their steps ---

    def _load(self, nodes: Sequence[Node]) -> Load:
        return self.load([node.process for node in nodes], CLIENTS)

    def _cut(self, nodes: Sequence[Node], moment: str) -> None:
        self.cut([node.process for node in nodes], [node.disk for node in nodes], moment)

    def _boot(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            node.boot()

    def _restart(self, nodes: Sequence[Node], moment: str) -> None:
        self._cut(nodes, moment)
        self._boot(nodes)

    def _let_run(self, nodes: Sequence[Node], most_seconds: float) -> None:
        """Wait until these nodes listen, and then for a random time."""
        for node in nodes:
            wait_for(node.process.status, RECOVERY_SECONDS)
        time.sleep(self.random.uniform(0, most_seconds))

    # --- Checks ---

    def _compare(self, nodes: Sequence[Node]) -> View:
        self.wait_until_ready([node.process for node in nodes])
        first, *others = clients = [node.process.client() for node in nodes]
        view = self.compare(first)
        bucket = self.random.choice(BUCKETS)
        listings = [list_versions(client, bucket) for client in clients]
        if any(listing != listings[0] for listing in listings):
            self.tally.report(Problem("the nodes differ", str(listings)))
        if len(nodes) < len(PORTS) and nodes[0].process.status("ping")["complete"]:
            self.tally.report(Problem("healthy without a node", str(nodes[0].process.status())))
        self.finish_uploads(others[0], view)
        return view

    def _wait_until_healthy(self) -> None:
        """The next round may destroy a disk, so each node must be a voter with all blocks."""

        def is_complete(node: Node) -> bool:
            status = node.process.status("ping")
            voters = [row for row in status.get("nodes", []) if row["voter"]]
            return bool(status.get("complete")) and len(voters) == len(PORTS)

        def problems() -> set[str]:
            return {text for node in self.nodes for text in problems_in(node.process.status())}

        if not wait_for(lambda: all(map(is_complete, self.nodes)), RECOVERY_SECONDS, 0.2):
            raise RuntimeError(f"the cluster does not become healthy: {problems()}")
        if not wait_for(lambda: not problems(), ALARM_SECONDS, 0.2):
            for text in problems():
                self.tally.report(Problem("alarm", text))

    def _check_blocks(self, view: View) -> None:
        """A healthy cluster of three has each block on each disk."""
        client = self.nodes[0].process.client()
        for path, versions in view.versions.items():
            if path in view.uploads or not versions or versions[0].is_marker:
                continue
            content = client.request("GET", path).text.encode()
            copies = [node.has_block(content) for node in self.nodes]
            if len(content) > INLINE_BYTES and any(copies):  # parts have other blocks
                self.tally.counts["blocks that were compared on all disks"] += 1
                if not all(copies):
                    self.tally.report(Problem("healthy without a copy", f"{path}: {copies}"))

    def finish(self) -> None:
        self.read_everything(self.nodes[0].process.client())

    def close(self) -> None:
        for node in self.nodes:
            node.process.kill()
            node.process.wait()
            node.disk.unmount()
