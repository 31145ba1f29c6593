"""Compare a full bucket of --evict with a plain bucket, on Linux.

    python3 tools/dev/benchmarking/eviction.py --objects=100000

Two servers, with two workers each and with flushing, get the same objects in sccache's layout. They
then get the same requests at the same time, so that a busy machine slows both. The initial objects
are sparse files. The uploads replace 15% of them, which takes about three rounds of eviction.
"""

import argparse
import contextlib
import hashlib
import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarking.launcher import REPOSITORY, Process
from ports import reserve_port
from signing import Connection

ZS3 = REPOSITORY / "zs3.py"
BODY = os.urandom(16 * 1024)
CREDENTIAL = "minioadmin", "minioadmin"
CONNECTIONS = 8
DIRECTORY_BYTES = 4096
IDLE_SECONDS = 3
START_SECONDS = 600


def path_of(number: int) -> str:
    """Return the bucket and key of an object, as sccache would name it."""
    digest = hashlib.sha256(str(number).encode()).hexdigest()
    return "/".join(["builds", *digest[:3], digest])


def fill(data: Path, objects: int) -> int:
    """Create the initial objects, and return the size of their bucket."""
    for number in range(objects):
        path = data / path_of(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.truncate(len(BODY))
    return objects * len(BODY) + sum(DIRECTORY_BYTES for _ in os.walk(data / "builds"))


class Server:
    """A running zs3."""

    def __init__(self, port: int, process: Process) -> None:
        self.port = port
        self.process = process

    def connect(self) -> Connection:
        return Connection(self.port, CREDENTIAL)

    def eviction(self) -> dict[str, Any]:
        """Return the bucket's numbers in the status, or {} for a plain bucket."""
        with self.connect() as connection:
            report = json.loads(connection.request("GET", "/_zs3/status"))
        return dict(report["eviction"]["buckets"]["builds"]) if "eviction" in report else {}

    def wait_until_idle(self) -> None:
        """Wait for eviction to finish, so that its cost counts for the uploads that caused it."""
        previous = 0.0
        while (current := self.process.cpu_seconds()) > previous:
            previous = current
            time.sleep(IDLE_SECONDS)

    def peak_mebibytes(self) -> float:
        """Return the peak resident memory of the largest worker."""
        _, *workers = self.process.memory_mb("VmHWM")
        return max(workers)

    def send(self, method: str, numbers: Sequence[int], rate: float) -> float:
        """Send requests on one connection at a rate. Return the seconds of the slowest request."""
        longest = 0.0
        start = time.monotonic()
        with self.connect() as connection:
            for index, number in enumerate(numbers):
                time.sleep(max(start + index / rate - time.monotonic(), 0))
                began = time.monotonic()
                connection.request(method, f"/{path_of(number)}", BODY if method == "PUT" else b"")
                longest = max(longest, time.monotonic() - began)
        return longest


@contextlib.contextmanager
def running(data: Path, *options: str) -> Iterator[Server]:
    """Start a server, and wait for its first listing."""
    port = reserve_port()
    command = [sys.executable, str(ZS3), str(data), f"--port={port}", "--workers=2", "--quiet"]
    with Process([*command, *options], data.with_suffix(".log")) as process:
        server = Server(port, process)
        process.wait_until(lambda: server.eviction().get("bytes", 0) is not None, START_SECONDS)
        yield server


def print_row(title: str, values: Sequence[float]) -> None:
    """Print a figure of the plain bucket and of the evicting bucket, and their ratio."""
    plain, evicting = values
    ratio = f"{evicting / plain:.2f}" if plain else ""
    print(f"{title:32}{plain:10.3f}{evicting:10.3f}{ratio:>8}", flush=True)


def compare(servers: Sequence[Server], method: str, numbers: Sequence[int], rate: float) -> None:
    """Send the same requests to both servers, and print what they cost."""
    before = {server: server.process.cpu_seconds() for server in servers}
    shares = [numbers[index::CONNECTIONS] for index in range(CONNECTIONS)]
    began = time.monotonic()
    with ThreadPoolExecutor(len(servers) * CONNECTIONS) as threads:
        jobs = [
            [threads.submit(server.send, method, share, rate / CONNECTIONS) for share in shares]
            for server in servers
        ]
    reached = len(numbers) / (time.monotonic() - began)
    print(f"{len(numbers):,} {method}s at {reached:.0f} per second")
    for server in servers:
        server.wait_until_idle()
    seconds = [server.process.cpu_seconds() - before[server] for server in servers]
    costs = [1000 * each / len(numbers) for each in seconds]
    print_row("  CPU time per request, ms", costs)
    print_row("  Slowest request, s", [max(job.result() for job in each) for each in jobs])


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--objects", type=int, default=100_000, help="in the bucket (100000)")
    parser.add_argument("--uploads", type=int, help="how many to measure (15%% of the objects)")
    parser.add_argument("--rate", type=float, default=200, help="uploads per second (200)")
    options = parser.parse_args()
    new = range(options.objects, options.objects + (options.uploads or options.objects * 15 // 100))
    with tempfile.TemporaryDirectory() as top:
        fill(Path(top, "plain"), options.objects)
        limit = int(fill(Path(top, "evicting"), options.objects) / 0.94)
        os.sync()
        with (
            running(Path(top, "plain")) as plain,
            running(Path(top, "evicting"), f"--evict=builds={limit}") as evicting,
        ):
            servers = plain, evicting
            print(f"{'':32}{'plain':>10}{'--evict':>10}{'ratio':>8}")
            print_row("CPU time to start, s", [each.process.cpu_seconds() for each in servers])
            compare(servers, "PUT", new, options.rate)
            compare(servers, "GET", new, 10 * options.rate)  # first reads, which cost the most
            print_row("Peak memory of a worker, MiB", [each.peak_mebibytes() for each in servers])
            print(f"Evicted {evicting.eviction()['evictions']:,} objects")


if __name__ == "__main__":
    main()
