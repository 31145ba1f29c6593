#!/usr/bin/env python3
"""Check that threads, open files, memory and hidden files stay flat under a mixed load.

    python tools/dev/benchmarking/soak.py cluster   three nodes, for 20 minutes
    python tools/dev/benchmarking/soak.py server    `zs3 server`; --python chooses another Python

The servers have their default options. In each round, 48 clients begin at the same moment, and
finally delete what they have stored. The first third of the rounds is the warm-up. Needs Linux.
"""

import argparse
import os
import random
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarking.launcher import Process
from cluster import ROOT, START_SECONDS, Answer, Client, ClusterError, OtherServer, wait_until
from ports import reserve_port

CLIENTS = 48
# Unused blocks stay for --gc-grace, and the numbered lock files are a fixed set.
EXPECTED_FILES = re.compile(r"\.blob$|/\.locks/(key|upload)-[0-9a-f]{2}$")
LARGE = random.Random(0).randbytes(2_500_000)
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


class Usage(NamedTuple):
    """What a server holds between two rounds."""

    threads: int
    open_files: int
    memory_mib: int
    hidden_files: int


# Pools keep what their busiest moment has needed, and that moment may come after the warm-up.
TOLERANCE = Usage(threads=CLIENTS, open_files=CLIENTS, memory_mib=24, hidden_files=4)


class Server(OtherServer):
    """A process with an empty data directory."""

    def __init__(self, index: int, directory: Path) -> None:
        self.port = reserve_port()
        super().__init__(index, f"http://127.0.0.1:{self.port}")
        self.data = directory / str(index)
        self.log = directory / f"{index}.log"

    @contextmanager
    def running(self, *command: str) -> Iterator[None]:
        """Run the command, and wait until the server is healthy."""
        self.program = Process(command, self.log, {"HOME": str(self.data.parent)})
        with self.program:
            self.wait_ready()
            yield

    def usage(self) -> Usage:
        """Measure the process and its workers."""
        paths = [f"{top}/{name}" for top, _, names in os.walk(self.data) for name in names]
        hidden = [path for path in paths if "/." in path.removeprefix(str(self.data))]
        processes = self.program.directories()
        return Usage(
            threads=sum(len(os.listdir(process / "task")) for process in processes),
            open_files=sum(len(os.listdir(process / "fd")) for process in processes),
            memory_mib=int(sum(self.program.memory_mb("VmRSS"))),
            hidden_files=sum(not EXPECTED_FILES.search(path) for path in hidden),
        )


@contextmanager
def started(kind: str, *program: str) -> Iterator[list[Server]]:
    """Provide the three nodes of a "cluster", or one "server"."""
    with tempfile.TemporaryDirectory(prefix="zs3-soak-") as directory, ExitStack() as stack:
        servers = [Server(index, Path(directory)) for index in range(3 if kind == "cluster" else 1)]
        for server in servers:
            flags = ["server", f"--address={server.host}", str(server.data)]
            if kind == "cluster":
                flags = ["--distributed", "--host=127.0.0.1", f"--port={server.port}"]
                flags.append(f"--data-dir={server.data}")
            if server.index:
                flags.append(f"--bootstrap={servers[0].host}")
            stack.enter_context(server.running(*program, *flags))
        if kind == "cluster" and not wait_until(
            lambda: all(server.ping().get("complete") for server in servers), START_SECONDS, 1.0
        ):
            raise ClusterError("the nodes have not formed a cluster")
        yield servers


class User(Client):
    """A client whose requests must all succeed."""

    def must(self, method: str, path: str, body: bytes = b"", **more: Any) -> Answer:
        answer = self.call(method, path, body, **more)
        if not 200 <= answer.status < 300:
            raise ClusterError(f"{method} {path}: {answer}\n{self.node.log_end()}")
        return answer

    def round_trip(self, path: str, body: bytes) -> None:
        self.must("PUT", path, body)
        if self.must("GET", path).body != body:
            raise ClusterError(f"{path} has another content than was uploaded")

    def multipart(self, path: str, completes: bool) -> None:
        [name] = self.must("POST", path, query={"uploads": ""}).texts("UploadId")
        upload = {"uploadId": name}
        etag = self.must("PUT", path, LARGE[:200_000], query=upload | {"partNumber": "1"}).etag
        if completes:
            part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
            body = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"
            self.must("POST", path, body.encode(), query=upload)
        else:
            self.must("DELETE", path, query=upload)

    def run(self, number: int) -> None:
        """Make the requests of one round, for a key that was never used before."""
        key = f"{number}/{os.urandom(8).hex()}"
        path = f"/plain/{key}"
        body = os.urandom(5000)
        with closing(self.connection):
            for _ in range(4):
                self.must("PUT", path, body)
            self.round_trip(path, LARGE if number % 16 == 0 else body[:100])
            if number % 4 == 1:
                self.multipart(path, completes=number % 8 == 1)
            elif number % 4 == 2:
                self.must("PUT", f"/versioned/{key}", headers={"x-amz-copy-source": path})
                copy = self.must("HEAD", f"/versioned/{key}")  # a slow copy returns no version ID
                version = {"versionId": copy.headers["x-amz-version-id"]}
                self.must("DELETE", f"/versioned/{key}", query=version)
            else:
                self.must("GET", "/plain", query={"list-type": "2", "prefix": key})
            self.must("DELETE", path)


def soak(servers: Sequence[Server], rounds: int, round_seconds: float) -> list[list[Usage]]:
    """Return each server's usage after each round. Most clients use the first server."""
    admin = User(servers[0])
    with closing(admin.connection):
        admin.must("PUT", "/plain")
        admin.must("PUT", "/versioned")
        admin.must("PUT", "/versioned", VERSIONING, query={"versioning": ""})
    users = [User(servers[at % len(servers) if at < 12 else 0]) for at in range(CLIENTS)]
    histories: list[list[Usage]] = [[] for _ in servers]
    with ThreadPoolExecutor(CLIENTS) as threads:
        for _ in range(rounds):
            end = time.monotonic() + round_seconds
            list(threads.map(User.run, users, range(CLIENTS)))
            for server, history in zip(servers, histories, strict=True):
                history.append(server.usage())
            time.sleep(max(0, end - time.monotonic()))
    return histories


def leaks(history: Sequence[Usage]) -> list[str]:
    """Describe what is higher in the last third of the rounds than ever in the first third."""
    third = len(history) // 3
    found = []
    for name, tolerance, *values in zip(Usage._fields, TOLERANCE, *history, strict=True):
        if statistics.median(values[-third:]) > max(values[:third]) + tolerance:
            found.append(f"growth of {name}: {values}")
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", choices=("cluster", "server"))
    parser.add_argument("--python", default=sys.executable, help="a cluster needs blake3 in it")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="the zs3 to test")
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--round-seconds", type=float, default=20.0, help="including the rest")
    args = parser.parse_args()
    if args.rounds < 3:
        parser.error("--rounds must be at least 3")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the servers, too
    with started(args.kind, args.python, str(args.checkout / "zs3.py")) as servers:
        histories = soak(servers, args.rounds, args.round_seconds)
    for index, history in enumerate(histories):
        for name, *values in zip(Usage._fields, *history, strict=True):
            print(f"server {index}, {name}:", *values)
    sys.exit("\n".join(leak for history in histories for leak in leaks(history)) or None)


if __name__ == "__main__":
    main()
