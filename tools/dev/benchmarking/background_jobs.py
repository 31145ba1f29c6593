#!/usr/bin/env python3
"""Measure what each background job of a large cluster node costs the clients that write to it.

    python tools/dev/benchmarking/background_jobs.py
    python tools/dev/benchmarking/background_jobs.py --jobs count --modules ../other-checkout

By default, it measures all jobs at both sizes. `--blocks-per-object 1` chooses small objects.

Each job runs alone, on a new one-node cluster, while eight clients upload objects of 1 KB. The node
has as many block references as 30 or 300 GB of objects, but its blocks are tiny, and are shared.
Its disk is a tmpfs with 1 GiB free, where flushes take no time, so the write-ahead log grows as
quickly as it can. The exit status is 1 if an upload fails, or if the count lets that log reach
64 MiB. Needs Linux, and `unshare` for a private mount namespace.
"""

import argparse
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.append(str(Path(__file__).resolve().parents[3]))  # last, so that --modules comes first

import zs3
import zs3_dist
from benchmarking.launcher import Process
from cluster import ROOT, Client, ClusterError, OtherServer, mount
from ports import reserve_port
from zs3_tools.cluster import opening
from zs3_tools.cluster.managed.store import ManagedStore
from zs3_tools.cluster.upkeep.audit import Audit
from zs3_tools.cluster.upkeep.scrub import Scrub

MIB = 1 << 20
FREE_BYTES = 1024 * MIB
MAX_COUNT_LOG_BYTES = 64 * MIB
WRITERS = 8
KEYS_PER_WRITER = 100
REFERENCES_PER_BLOCK = 20
UNUSED_BLOCKS = 500
BASELINE_SECONDS = 10
JOBS = ("none", "count", "check", "garbage", "scrub", "snapshot", "backup")
HEADER = """\
| Job | References | Database | Duration | Uploads | Failed | Largest log | Longest PUT | Memory |
|---|--:|--:|--:|--:|--:|--:|--:|--:|"""

# ==== The node's process ====


class Driver:
    """Takes the long jobs away from a node, and runs them when standard input names them."""

    def __init__(self, store: ManagedStore, options: argparse.Namespace) -> None:
        self.cluster = store.cluster
        usual_jobs = store.jobs.copy()
        self.auditor = Audit(store, options)
        self.housekeeping = zs3_dist.Housekeeping(store, options)
        self.scrubber = Scrub(store, options)
        long_jobs = "audit", "count_bytes", "check_blocks_when_due", "scrub"
        store.jobs = [job for job in usual_jobs if job[0].__name__ not in long_jobs]
        self.auditor.check_metadata()  # a node serves only after its first check
        threading.Thread(target=self.obey, daemon=True).start()

    def obey(self) -> None:
        try:
            for line in sys.stdin:
                name, *numbers = line.split()
                getattr(self, name)(*map(int, numbers))
                print("done", flush=True)
        finally:
            print("failed", flush=True)

    def store_block(self, number: int) -> str:
        data = b"%08d" % number
        block = zs3_dist.block_hash(data)
        self.cluster.blocks.put(block, data)
        return block

    def fill(self, references: int, blocks_per_object: int) -> None:
        count = max(references // REFERENCES_PER_BLOCK, blocks_per_object)
        blocks = [self.store_block(number) for number in range(UNUSED_BLOCKS + count)]
        segments = itertools.cycle([8, block] for block in blocks[UNUSED_BLOCKS:])
        info = {"size": 8 * blocks_per_object, "etag": "0" * 32, "modified": time.time()}
        commands = (
            {
                "do": "write",
                "bucket": "bucket",
                "key": f"old/{number:08}",
                "value": {"info": info, "blocks": [*itertools.islice(segments, blocks_per_object)]},
                "moment": time.time_ns(),
                "token": "null",
            }
            for number in range(references // blocks_per_object)
        )
        for page in filter(None, zs3_dist.pages(commands)):
            self.cluster.change("all", commands=page)

    def none(self) -> None:
        time.sleep(BASELINE_SECONDS)

    def count(self) -> None:
        self.auditor.count_bytes()
        assert self.cluster.deduplication

    def check(self) -> None:
        self.auditor.check_metadata()
        self.auditor.check_block_files(is_awaited=False)

    def garbage(self) -> None:
        """Check all blocks, and delete the unused blocks. `check` measures the step in between."""
        while self.cluster.counts["collected"] < UNUSED_BLOCKS:
            self.housekeeping.check_blocks()
            time.sleep(self.housekeeping.grace)
            self.cluster.verified_at = self.cluster.clock()

    def scrub(self) -> None:
        while not self.cluster.scrub.finished:
            self.scrubber.scrub()

    def snapshot(self) -> None:
        self.cluster.snapshot.make()
        assert self.cluster.snapshot.offer(lambda _: True)["hashes"]


def serve() -> None:
    """Run zs3 with this process's arguments, and with a Driver."""
    vars(opening)["JOBS"] = (*opening.JOBS, Driver)
    zs3.main()


# ==== The measurement ====


class Node:
    """A process that runs `serve`."""

    def __init__(self, data: Path, modules: Path, log: Path) -> None:
        port = reserve_port()
        self.modules = modules
        self.server = OtherServer(0, f"http://127.0.0.1:{port}")
        self.flags = [f"--port={port}", f"--data-dir={data}"]
        command = [sys.executable, "-c", "import background_jobs; background_jobs.serve()"]
        command += ["--distributed", "--host=127.0.0.1", "--quiet", "--gc-grace=1", *self.flags]
        variables = {"PYTHONPATH": str(Path(__file__).resolve().parent)}
        self.process = Process(command, log, variables, modules, has_pipes=True)

    def run(self, job: str) -> int:
        """Run a job to its end. Return the peak memory of the node, plus any command's."""
        self.process.reset_peaks()
        command_kib = 0
        if job == "backup":
            command_kib = self.back_up()
        else:
            pipes = self.process.popen
            print(job, file=pipes.stdin, flush=True)
            if not pipes.stdout or pipes.stdout.readline() != "done\n":
                raise ClusterError(f"the job {job} has failed: {self.process.end_of_log()}")
        return int(sum(self.process.memory_mb("VmHWM")) * MIB) + command_kib * 1024

    def back_up(self) -> int:
        """Run `zs3 backup`, and return its peak memory in KiB."""
        with tempfile.TemporaryDirectory(prefix="zs3-backups-") as backups:
            command = [sys.executable, "zs3.py", "backup", backups, *self.flags]
            with subprocess.Popen(command, cwd=self.modules, stdout=sys.stderr) as process:
                _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise ClusterError("the backup has failed")
        return usage.ru_maxrss


@contextmanager
def running(data: Path, modules: Path) -> Iterator[Node]:
    with tempfile.TemporaryDirectory(prefix="zs3-log-") as logs:
        node = Node(data, modules, Path(logs, "node.log"))
        with node.process:
            Client(node.server).retry("PUT", "/bucket")
            yield node


@dataclass
class Load:
    """The writers, and what they have seen."""

    node: Node
    log: Path
    stopping: threading.Event = field(default_factory=threading.Event)
    seconds: list[float] = field(default_factory=list)  # of each upload
    failures: list[int] = field(default_factory=list)
    log_sizes: set[int] = field(default_factory=set)

    def write(self, writer: int) -> None:
        client = Client(self.node.server)
        for number in itertools.cycle(range(KEYS_PER_WRITER)):
            began = time.monotonic()
            status = client.call("PUT", f"/bucket/new/{writer}/{number}", os.urandom(1000)).status
            self.seconds.append(time.monotonic() - began)
            self.log_sizes.add(self.log.stat().st_size)
            if status != 200:
                self.failures.append(status)
            if self.stopping.is_set():
                return

    def beside(self, job: Callable[[], int]) -> tuple[int, float]:
        """Write during a job and the checkpoint after it. Return its result and its duration."""
        with ThreadPoolExecutor(WRITERS) as threads:
            writers = threads.map(self.write, range(WRITERS))
            try:
                began = time.monotonic()
                outcome = job(), time.monotonic() - began
                time.sleep(2 * zs3_dist.FLUSH_SECONDS)
            finally:
                self.stopping.set()
            list(writers)  # raises their errors
        return outcome


@contextmanager
def disk_with(template: Path) -> Iterator[Path]:
    """Provide a copy of a data directory, on a disk with FREE_BYTES left."""
    with tempfile.TemporaryDirectory(prefix="zs3-disk-") as disk:
        mount("-t", "tmpfs", "tmpfs", disk)
        try:
            shutil.copytree(template, f"{disk}/data")
            size = shutil.disk_usage(disk).used + FREE_BYTES
            mount("--options-mode=ignore", "-o", f"remount,size={size}", disk)
            yield Path(disk, "data")
        finally:
            subprocess.run(["umount", "--lazy", disk], check=True)


def measure(job: str, references: int, template: Path, modules: Path) -> bool:
    """Print a row of the table. Return whether the job has stayed within the limits."""
    with disk_with(template) as data, running(data, modules) as node:
        load = Load(node, data / ".index/records.db-wal")
        memory_bytes, seconds = load.beside(lambda: node.run(job))
    database_bytes = (template / ".index/records.db").stat().st_size
    log_bytes = max(load.log_sizes)
    print(
        f"| {job} | {references:,} | {database_bytes / MIB:.0f} MiB | {seconds:.1f} s"
        f" | {len(load.seconds):,} | {len(load.failures):,} | {log_bytes / MIB:.0f} MiB"
        f" | {max(load.seconds):.2f} s | {memory_bytes / MIB:.0f} MiB |",
        flush=True,
    )
    return not load.failures and (job != "count" or log_bytes < MAX_COUNT_LOG_BYTES)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=JOBS)
    parser.add_argument("--references", nargs="+", type=int, default=[30_000, 300_000])
    parser.add_argument("--blocks-per-object", type=int, default=100)
    parser.add_argument("--modules", type=Path, default=ROOT, help="the checkout to measure")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    args = parse_arguments()
    if not args.in_namespace:
        unshare = ["unshare", "--map-root-user", "--mount"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv, "--in-namespace"])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the node, too
    print(HEADER, flush=True)
    results = []
    for references in args.references:
        with tempfile.TemporaryDirectory() as empty, disk_with(Path(empty)) as template:
            with running(template, args.modules) as node:
                node.run(f"fill {references} {args.blocks_per_object}")
            results += [measure(job, references, template, args.modules) for job in args.jobs]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
