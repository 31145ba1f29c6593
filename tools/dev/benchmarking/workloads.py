"""The workloads, and how one turn of a server at a workload is measured."""

import base64
import fnmatch
import functools
import hashlib
import itertools
import json
import math
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

from .crowd import Crowd
from .full_listing import run_listings
from .launcher import REPOSITORY
from .load import GENERATORS, KB, MB, TIMEOUT_SECONDS, Request, send_with_python
from .real_client import run_session
from .servers import EXTERNAL, Server

SIZES = {"1KB": KB, "16KB": 16 * KB, "64KB": 64 * KB, "1MB": MB, "8MB": 8 * MB, "64MB": 64 * MB}
LISTED_BUCKETS = {  # (prefixes, keys in each); with one prefix, the keys are at the top level
    "100": (1, 100),
    "2K": (1, 2000),
    "100K": (1, 100_000),
    "1M": (1, 1_000_000),
    "2K-uploads": (1, 2000),
    "100K-uploads": (1, 100_000),
    "20x5": (20, 5),
    "1000x10": (1000, 10),
    "1000x100": (1000, 100),
}
WORKLOADS = [
    "start",
    "start installed",
    *(f"objects {size} c{count}" for size in ("1KB", "64KB", "1MB") for count in (1, 8, 50)),
    "objects 16KB c16",
    "objects 64MB c1",
    "objects 64MB c8",  # 50 bodies of this size would need 3 GB of memory
    "objects 1KB c8 close",
    "misses c50",
    "crowd c20",
    "crowd c200",
    "crowd c700",
    "checksums 8MB c2",  # the AWS CLI's part size
    "copies 1KB c8",
    "metadata 64MB c1",
    "versions 600 c1",
    "versioned 500 c8",
    "list 100 c8",
    "list 2K c1",
    "list 2K c50",
    "list 100K c1",
    "list 100K c1 cold",
    "folders 20x5 c8",
    "folders 1000x10 c1",
    "folders 1000x100 c1",
    "listing 2K-uploads",
    "listing 100K-uploads",
    "listing 100K",
    "listing 1M",
    "bytecodes",
    "mc 1GB",
    "mc 64MB",
]
DEFAULT_WORKLOADS = "start,objects 1KB c1,objects 1KB c50,objects *MB c1,list 2K c1,bytecodes"
NOT_FOR_LONE_FILE = ("bytecodes", "start installed", "versioned", "versions")
PAGE_KEYS = 1000
CHECKSUMS = ("CRC64NVME", "CRC32C")  # the first is the AWS CLI's default
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
RETENTION_SECONDS = 3600  # short, because a server that is given by URL keeps its buckets
MAX_UPLOADED_KEYS = 10_000  # to fill a bucket that other servers get as files
FIRST_LISTINGS = 5  # in each turn, because the kernel reports CPU time in steps of 10 ms
CACHING_SECONDS = 2.5  # zs3 caches a file's metadata once it has stayed the same for two seconds
WARMING_CONNECTIONS = 16  # many, so that they reach each worker
IDLE_SECONDS = 0.5  # from the first response until idle memory is measured

# Requests are signed in advance. The first turn assumes these rates, and later turns go by the
# best rate so far. A server that uses up its requests has a shorter turn.
ASSUMED_REQUESTS_PER_SECOND = 10_000
ASSUMED_BYTES_PER_SECOND = {"PUT": 200 * MB, "GET": 3000 * MB}
SPARE_REQUESTS_FACTOR = 1.3

type Cell = dict[str, float]  # the values that one turn measured, such as "rate"


@dataclass(frozen=True)
class Plan:
    """The workloads for single servers and for clusters."""

    workloads: list[str]
    cluster_workloads: list[str]
    measures_delete: bool = True

    @property
    def all_workloads(self) -> list[str]:
        return list(dict.fromkeys(self.workloads + self.cluster_workloads))

    def includes(self, workload: str, server: Server) -> bool:
        if server.is_lone and workload.startswith(NOT_FOR_LONE_FILE):
            return False
        return workload in (self.cluster_workloads if server.is_cluster else self.workloads)


NAMED_PLANS = {
    "comparison": Plan(
        [
            *("objects 1KB c50", "misses c50", "list 100 c8", "folders 20x5 c8"),
            *("copies 1KB c8", "metadata 64MB c1", "versions 600 c1"),
            *("versioned 500 c8", "objects 1MB c8", "checksums 8MB c2", "start", "start installed"),
        ],
        cluster_workloads=["objects 1KB c50", "objects 16KB c16"],
        measures_delete=False,
    ),
}


def choose_plan(text: str) -> Plan:
    """Return a named plan, or the plan for comma-separated patterns. Raises ValueError."""
    if text in NAMED_PLANS:
        return NAMED_PLANS[text]
    chosen = set()
    for pattern in text.split(","):
        matches = fnmatch.filter(WORKLOADS, pattern.strip())
        if not matches:
            raise ValueError(f"no workload matches {pattern!r}; --help lists the workloads")
        chosen.update(matches)
    workloads = [name for name in WORKLOADS if name in chosen]
    return Plan(workloads, workloads)


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


# ===== Requests and buckets =====

BODY_NUMBERS = itertools.count()


@functools.cache
def random_bytes() -> memoryview:
    return memoryview(os.urandom(96 * MB))


def new_body(size: int) -> memoryview:
    """Return a body that differs from all others, so that a server cannot skip equal blocks."""
    pool = random_bytes()
    start = next(BODY_NUMBERS) * 4099 % (len(pool) - size)
    return pool[start : start + size]


def signed_request(
    server: Server, method: str, target: str, size: int = 0, close: bool = False, checksum: str = ""
) -> Request:
    """Return a request with a body of `size` bytes. With `close`, it ends its connection.

    With the name of a `checksum`, that checksum protects the body instead of its signed hash.
    """
    body = new_body(size) if size else b""
    headers = server.sign(method, target, body, checksum)
    return as_sent(method, target, headers, body, close)


def request_with_md5(
    server: Server, method: str, target: str, body: bytes, more: dict[str, str] | None = None
) -> Request:
    """Return a request with Content-MD5, which S3 requires for a retention and for a batch."""
    digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
    headers = server.sign(method, target, body, more={"content-md5": digest, **(more or {})})
    return as_sent(method, target, headers, body)


def as_sent(
    method: str, target: str, headers: dict[str, str], body: bytes | memoryview, close: bool = False
) -> Request:
    headers["connection"] = "close" if close else "keep-alive"
    if method in ("PUT", "POST"):
        headers["content-length"] = str(len(body))
    lines = [f"{method} {target} HTTP/1.1", *map(": ".join, headers.items()), "", ""]
    head = "\r\n".join(lines).encode()
    return [head + body] if len(body) <= 64 * KB else [head, body]


def listed_keys(name: str) -> list[str]:
    """Return the keys of a bucket in LISTED_BUCKETS, in order."""
    prefixes, each = LISTED_BUCKETS[name]
    if prefixes == 1:
        return [f"k{number:07}" for number in range(each)]
    return [f"d{prefix:04}/k{number:04}" for prefix in range(prefixes) for number in range(each)]


def is_uploaded(name: str) -> bool:
    """Return whether every server gets a bucket in LISTED_BUCKETS through PUT requests."""
    return name in ("100", "20x5") or name.endswith("-uploads")


def listed_bucket(server: Server, name: str) -> str:
    """Return the name of the bucket to list.

    Servers that store objects as files share a bucket, unless it is uploaded. An uploaded bucket
    has the metadata that the server itself writes.
    """
    if is_uploaded(name) and server.has_files:
        return f"list-{name.lower()}-{server.name.encode().hex()[:44]}"
    return f"list-{name.lower()}"


def create_files(plan: Plan, servers: list[Server]) -> None:
    """Create the buckets of the servers that store objects as files, before those servers start."""
    names = {name.split()[1] for name in plan.workloads if name.startswith(("list", "folders"))}
    for server in servers:
        if not server.has_files:
            continue
        (server.files / "bench").mkdir(parents=True, exist_ok=True)
        for name in names:
            bucket = server.files / listed_bucket(server, name)
            if bucket.exists():
                continue
            bucket.mkdir()
            paths = [] if is_uploaded(name) else [bucket / key for key in listed_keys(name)]
            for directory in {path.parent for path in paths}:
                directory.mkdir(exist_ok=True)
            for path in paths:
                os.mknod(path)


def fill_bucket(server: Server, name: str) -> None:
    """Upload the empty objects of a bucket in LISTED_BUCKETS, unless the server has them."""
    bucket = listed_bucket(server, name)
    keys = listed_keys(name)
    if server.ask("HEAD", f"/{bucket}/{keys[-1]}")[0] == 200:
        return
    if len(keys) > MAX_UPLOADED_KEYS and not is_uploaded(name):
        raise RuntimeError("this bucket is too large to upload; it needs a server that uses files")
    server.create_bucket(bucket)
    for first in range(0, len(keys), PAGE_KEYS):  # a signal takes effect between two batches
        batch = keys[first : first + PAGE_KEYS]
        puts = [signed_request(server, "PUT", f"/{bucket}/{key}") for key in batch]
        outcome = send_with_python(server.addresses, puts, 8, TIMEOUT_SECONDS)
        if outcome.successes < len(batch):
            raise RuntimeError(f"could not fill the bucket {bucket}: {outcome.first_error}")


def versioned_bucket(server: Server, name: str, wants_locks: bool = False) -> str:
    """Return a bucket with versioning that only this server uses."""
    bucket = f"list-{name}-{server.name.encode().hex()[:44]}"
    server.create_bucket(bucket, wants_locks)
    if server.ask("PUT", f"/{bucket}?versioning=", body=VERSIONING)[0] != 200:
        raise RuntimeError("this server does not support versioning")
    return bucket


def batch_entries(server: Server, bucket: str, prefixes: list[str]) -> list[str]:
    """Return an entry of DeleteObjects for each version and delete marker under these prefixes."""
    entries = []
    for prefix in prefixes:
        page = server.ask("GET", f"/{bucket}?prefix={quote(prefix, '')}&versions=")[1]
        for row in ElementTree.fromstring(page):
            if version := row.findtext("{*}VersionId"):
                key = row.findtext("{*}Key")
                entries.append(f"<Object><Key>{key}</Key><VersionId>{version}</VersionId></Object>")
    return entries


def upload_versions(server: Server, versions: int) -> str:
    """Upload two versions of each key of a new folder. Return the target that lists them."""
    bucket = versioned_bucket(server, "versions")
    folder = secrets.token_hex(4)
    keys = [f"{folder}/{number:024}.jpg" for number in range(versions // 2)]
    puts = [signed_request(server, "PUT", f"/{bucket}/{key}", 1) for key in keys * 2]
    send_with_python(server.addresses, puts, 4, TIMEOUT_SECONDS)
    return f"/{bucket}?prefix={folder}%2F&versions="


def warm_caches(server: Server, target: str) -> None:
    """Let a server cache a page. Otherwise, a turn's rate depends on which worker responds."""
    pages = [signed_request(server, "GET", target) for _ in range(WARMING_CONNECTIONS)]
    for pause in (0, CACHING_SECONDS):
        time.sleep(pause)
        outcome = send_with_python(server.addresses, pages, WARMING_CONNECTIONS, TIMEOUT_SECONDS)
        if outcome.successes < len(pages):
            raise RuntimeError(f"could not warm the caches: {outcome.first_error}")


# ===== Measurements =====


class Runner:
    """Runs the workloads of a plan on one server."""

    def __init__(self, server: Server, plan: Plan, generator: str, seconds: float) -> None:
        self.server = server
        self.plan = plan
        self.generator = generator
        self.seconds = seconds
        self.best_rates: dict[str, float] = {}  # requests per second, by row

    def run(self, workload: str) -> Iterator[tuple[str, Cell]]:
        """Yield the name and the values of each row of a workload."""
        operation, _, details = workload.partition(" ")
        if operation == "start":
            yield from self.run_start(as_installed=bool(details))
        elif operation == "bytecodes":
            yield from self.run_bytecodes()
        elif operation == "mc":
            for row, seconds in run_session(self.server, details):
                yield row, {"seconds": seconds}
        elif operation == "listing":
            yield from self.run_listing(details)
        elif operation == "objects":
            yield from self.run_objects(details)
        elif operation == "misses":
            yield from self.run_misses(details)
        elif operation == "crowd":
            yield from self.run_crowd(details)
        elif operation == "checksums":
            yield from self.run_checksums(details)
        elif operation in ("copies", "metadata"):
            yield from self.run_copies(operation, details)
        elif operation == "versions":
            yield from self.run_versions(details)
        elif operation == "versioned":
            yield from self.run_versioned(details)
        else:
            yield from self.run_list(operation, details)

    def request_count(self, row: str, connections: int, size: int = 0) -> int:
        """Return how many requests to prepare for a turn."""
        rate: float = ASSUMED_REQUESTS_PER_SECOND
        if row in self.best_rates:
            rate = self.best_rates[row] * SPARE_REQUESTS_FACTOR
        elif size:
            rate = min(rate, ASSUMED_BYTES_PER_SECOND[row.split(maxsplit=1)[0]] / size)
        return connections + int(rate * self.seconds)

    def measure(
        self,
        row: str,
        requests: list[Request],
        connections: int,
        seconds: float,
        size: int = 0,
        are_misses: bool = False,
    ) -> tuple[Cell, list[int]]:
        """Send requests, and return the values and the indexes of the requests that were sent."""
        server = self.server
        os.sync()  # otherwise the kernel may write the data of earlier turns during this turn
        before = server.usage(reset_peak=True)
        outcome = GENERATORS[self.generator](server.addresses, requests, connections, seconds)
        server.wait_until_idle()
        after = server.usage()
        if are_misses:  # the load generators count each error response as a failure
            outcome.successes = len(outcome.sent) - outcome.successes
        failures = len(outcome.sent) - outcome.successes
        if failures:
            note(f"{row}, {server.name}: {failures} requests failed. {outcome.first_error}")
        if not outcome.successes:
            raise RuntimeError("no request succeeded")
        rate = outcome.successes / outcome.seconds
        self.best_rates[row] = max(rate, self.best_rates.get(row, 0))
        cell = {
            "rate": rate * size / 1e6 if size >= MB else rate,
            "median": outcome.latency(0.5) * 1000,
            "p99": outcome.latency(0.99) * 1000,
            "busy": outcome.cpu_seconds / outcome.seconds,
            "failures": failures,
        }
        if server.kind is not EXTERNAL:
            cell["cpu"] = (after.cpu_seconds - before.cpu_seconds) * 1000 / outcome.successes
            cell["peak"] = after.peak_mb
        return cell, outcome.sent

    def run_start(self, as_installed: bool) -> Iterator[tuple[str, Cell]]:
        """Start a second instance of the server in an empty directory.

        The first instance has already filled the page cache and Python's bytecode cache.
        """
        if self.server.kind is EXTERNAL or (as_installed and not self.server.program):
            return
        instance = Server(self.server.argument, self.server.directory)
        instance.files = Path(tempfile.mkdtemp(dir=instance.directory))
        try:
            seconds = instance.start(as_installed)
            time.sleep(IDLE_SECONDS)
            cell = {"startup": seconds * 1000, "idle": instance.resident_mb()}
        finally:
            instance.stop()
        yield "START installed" if as_installed else "START", cell

    def run_bytecodes(self) -> Iterator[tuple[str, Cell]]:
        if not self.server.program or self.server.is_cluster:
            return
        script = REPOSITORY / "tools/dev/bytecodes.py"
        output = subprocess.check_output([sys.executable, script, self.server.program])
        for row, count in json.loads(output).items():
            yield row, {"bytecodes": count}

    def run_objects(self, details: str) -> Iterator[tuple[str, Cell]]:
        """PUT new objects, then GET and DELETE them. One workload adds HEAD and overwrites."""
        server = self.server
        size_name, count, *options = details.split()
        size = SIZES[size_name]
        connections = int(count.removeprefix("c"))
        request: Callable[..., Request] = functools.partial(
            signed_request, server, close="close" in options
        )

        row = f"PUT {details}"
        targets = [
            f"/bench/{server.name}/{number % 97:02}/{secrets.token_hex(8)}"
            for number in range(self.request_count(row, connections, size))
        ]
        puts = [request("PUT", target, size) for target in targets]
        cell, sent = self.measure(row, puts, connections, self.seconds, size)
        yield row, cell

        stored = [targets[index] for index in sent]
        if size >= MB and not server.is_cluster:  # only an object's first read is verified
            row = f"GET {details} first"
            gets = [request("GET", target) for target in stored]
            yield row, self.measure(row, gets, connections, TIMEOUT_SECONDS, size)[0]

        row = f"GET {details}"
        status, body = server.ask("GET", stored[0])
        if status != 200 or len(body) != size:
            raise RuntimeError(f"GET returned status {status} and {len(body)} of {size} bytes")
        gets = [
            request("GET", stored[number % len(stored)])
            for number in range(self.request_count(row, connections, size))
        ]
        yield row, self.measure(row, gets, connections, self.seconds, size)[0]

        if details == "1KB c50" and not server.is_cluster:
            row = f"HEAD {details}"
            again = itertools.islice(itertools.cycle(stored), self.request_count(row, connections))
            heads = [request("HEAD", target) for target in again]
            yield row, self.measure(row, heads, connections, self.seconds)[0]

            row = f"OVERWRITE {details}"
            count_needed = self.request_count(row, connections)
            again = itertools.islice(itertools.cycle(stored), count_needed)
            puts = [request("PUT", target, size) for target in again]
            yield row, self.measure(row, puts, connections, self.seconds, size)[0]

        if self.plan.measures_delete:
            row = f"DELETE {details}"
            deletes = [request("DELETE", target) for target in stored]
            yield row, self.measure(row, deletes, connections, TIMEOUT_SECONDS)[0]

    def run_misses(self, count: str) -> Iterator[tuple[str, Cell]]:
        """GET keys that don't exist, as a cold build cache does."""
        row = f"MISS {count}"
        connections = int(count.removeprefix("c"))
        targets = [
            f"/bench/missing/{secrets.token_hex(8)}"
            for _ in range(self.request_count(row, connections))
        ]
        gets = [signed_request(self.server, "GET", target) for target in targets]
        cell, _ = self.measure(row, gets, connections, self.seconds, are_misses=True)
        if (status := self.server.ask("GET", targets[0])[0]) != 404:
            raise RuntimeError(f"GET of a missing key returned the status {status}")
        yield row, cell

    def run_crowd(self, count: str) -> Iterator[tuple[str, Cell]]:
        """Upload with many clients, while the server, or a cluster's first node, has little CPU."""
        if self.server.kind is EXTERNAL:
            raise RuntimeError("the benchmark can only slow down a server that it has started")
        for name, cell in Crowd(self.server, int(count.removeprefix("c"))).run().items():
            yield f"CROWD {name} {count}", cell

    def run_checksums(self, details: str) -> Iterator[tuple[str, Cell]]:
        """PUT objects with each checksum that the standard library cannot compute."""
        size_name, count = details.split()
        size = SIZES[size_name]
        connections = int(count.removeprefix("c"))
        for checksum in CHECKSUMS:
            row = f"PUT {size_name} with {checksum} {count}"
            targets = [
                f"/bench/{self.server.name}/checksums/{secrets.token_hex(8)}"
                for _ in range(self.request_count(row, connections, size))
            ]
            puts = [
                signed_request(self.server, "PUT", target, size, checksum=checksum)
                for target in targets
            ]
            yield row, self.measure(row, puts, connections, self.seconds, size)[0]

    def run_copies(self, operation: str, details: str) -> Iterator[tuple[str, Cell]]:
        """Copy an object to new keys or, for "metadata", onto itself, as `rclone touch` does."""
        server = self.server
        size_name, count = details.split()
        connections = int(count.removeprefix("c"))
        row = f"{'COPY' if operation == 'copies' else 'METADATA'} {details}"
        source = f"/bench/{server.name}/{operation}/{secrets.token_hex(8)}"
        if (status := server.ask("PUT", source, body=bytes(new_body(SIZES[size_name])))[0]) != 200:
            raise RuntimeError(f"the upload of the source returned the status {status}")
        copies = []
        for number in range(self.request_count(row, connections)):
            target = f"{source}-{number}" if operation == "copies" else source
            headers = {"x-amz-copy-source": source, "x-amz-metadata-directive": "REPLACE"}
            headers["x-amz-meta-mtime"] = str(number)
            copies.append(as_sent("PUT", target, server.sign("PUT", target, more=headers), b""))
        cell, _ = self.measure(row, copies, connections, self.seconds)
        server.ask("DELETE", source)
        yield row, cell

    def run_versions(self, details: str) -> Iterator[tuple[str, Cell]]:
        """Request the pages that have all versions of a folder: new pages, and the same again."""
        server = self.server
        versions, count = details.split()
        connections = int(count.removeprefix("c"))
        targets = [upload_versions(server, int(versions)) for _ in range(FIRST_LISTINGS)]
        row = f"VERSIONS {details} first"
        pages = [signed_request(server, "GET", target) for target in targets]
        cell, _ = self.measure(row, pages, connections, TIMEOUT_SECONDS)
        for target in targets:
            if (entries := server.ask("GET", target)[1].count(b"<Version>")) != int(versions):
                raise RuntimeError(f"the page has {entries} versions instead of {versions}")
        yield row, cell

        warm_caches(server, targets[0])
        row = f"VERSIONS {details}"
        total = self.request_count(row, connections)
        pages = [signed_request(server, "GET", targets[0]) for _ in range(total)]
        yield row, self.measure(row, pages, connections, self.seconds)[0]

    def run_versioned(self, details: str) -> Iterator[tuple[str, Cell]]:
        """Do a backup tool's work on a number of keys, and then delete their versions."""
        server = self.server
        keys, count = details.split()
        connections = int(count.removeprefix("c"))
        bucket = versioned_bucket(server, "writes", wants_locks=True)
        prefixes = [f"{secrets.token_hex(4)}/" for _ in range(2)]  # the versions of each fit a page
        targets = [f"/{bucket}/{prefixes[n % 2]}{secrets.token_hex(16)}" for n in range(int(keys))]

        def send_all(row: str, requests: list[Request], connections: int) -> tuple[str, Cell]:
            return row, self.measure(row, requests, connections, TIMEOUT_SECONDS)[0]

        if server.ask("GET", f"/{bucket}?object-lock=")[0] == 200:
            until = time.strftime(
                "%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + RETENTION_SECONDS)
            )
            lock = {"x-amz-object-lock-mode": "GOVERNANCE"}
            lock["x-amz-object-lock-retain-until-date"] = until
            locked = [f"/{bucket}/locked/{secrets.token_hex(16)}" for _ in targets]
            puts = [request_with_md5(server, "PUT", each, os.urandom(KB), lock) for each in locked]
            yield send_all(f"RETAINED 1KB {count}", puts, connections)

        first, second = (
            [signed_request(server, "PUT", each, KB) for each in targets] for _ in "12"
        )
        send_with_python(server.addresses, first, connections, TIMEOUT_SECONDS)
        yield send_all(f"REPLACED 1KB {count}", second, connections)

        deletes = [signed_request(server, "DELETE", each) for each in targets]
        yield send_all(f"MARKER {count}", deletes, connections)

        entries = batch_entries(server, bucket, prefixes)
        if len(entries) != 3 * len(targets):
            raise RuntimeError(f"the bucket has {len(entries)} of {3 * len(targets)} versions")
        bodies = [
            f"<Delete>{''.join(entries[at : at + len(targets)])}</Delete>".encode()
            for at in range(0, len(entries), len(targets))
        ]
        batches = [request_with_md5(server, "POST", f"/{bucket}?delete=", each) for each in bodies]
        result = send_all(f"BATCH {keys} c1", batches, 1)
        if left := batch_entries(server, bucket, prefixes):
            raise RuntimeError(f"{len(left)} versions were not deleted")
        yield result

    def run_listing(self, name: str) -> Iterator[tuple[str, Cell]]:
        """List all pages of a bucket, idle and in use."""
        server = self.server
        fill_bucket(server, name)
        os.sync()  # otherwise the kernel may write the new objects during this turn
        keys = math.prod(LISTED_BUCKETS[name])
        before = server.usage(reset_peak=True)
        for state, seconds in run_listings(server, listed_bucket(server, name), keys):
            cell = {"seconds": seconds}
            after = server.usage(reset_peak=True)
            if server.kind is not EXTERNAL:
                cell["cpu"] = (after.cpu_seconds - before.cpu_seconds) * 1000 / (keys / PAGE_KEYS)
                cell["peak"] = after.peak_mb
            before = after
            yield f"LISTING {name} {state}", cell

    def run_list(self, operation: str, details: str) -> Iterator[tuple[str, Cell]]:
        """Request pages that begin at different keys, or with "cold" one page after a restart."""
        server = self.server
        row = f"{operation.upper()} {details}"
        name, count, *options = details.split()
        connections = int(count.removeprefix("c"))
        fill_bucket(server, name)
        keys = listed_keys(name)
        query = f"list-type=2&max-keys={PAGE_KEYS}"
        if operation == "folders":
            tag = b"<CommonPrefixes>"
            queries = [f"delimiter=%2F&{query}"]
        else:
            tag = b"<Key>"
            starts = keys[: -PAGE_KEYS : max(1, len(keys) // 499)]
            queries = [f"{query}&start-after={key}" for key in starts] or [query]
        targets = [f"/{listed_bucket(server, name)}?{query}" for query in queries]
        if "cold" in options:
            if not server.has_files:
                raise RuntimeError("only a server that uses files keeps its objects over a restart")
            server.stop()
            server.start()
            total = 1
        else:
            entries = server.ask("GET", targets[0])[1].count(tag)
            listed = LISTED_BUCKETS[name][0] if operation == "folders" else len(keys)
            expected = min(PAGE_KEYS, listed)
            if entries != expected:
                raise RuntimeError(f"a page has {entries} entries instead of {expected}")
            if len(targets) == 1:
                warm_caches(server, targets[0])
            total = self.request_count(row, connections)
        pages = [
            signed_request(server, "GET", targets[number % len(targets)]) for number in range(total)
        ]
        yield row, self.measure(row, pages, connections, self.seconds)[0]
