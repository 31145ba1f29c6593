#!/usr/bin/env python3
"""Measure zs3, other versions of zs3 and other S3 servers, by turns on one machine.

    python benchmark.py                                zs3 and the other servers that are installed
    python benchmark.py zs3 zs3-w1 zs3-cluster rclone  as started, one process, three nodes; rclone
    python benchmark.py zs3 other=http://127.0.0.1:9000,ACCESS_KEY,SECRET_KEY
    git worktree add ../old COMMIT
    python benchmark.py zs3 old=../old/zs3.py          two versions; also old-w1=, old-cluster=

Prints the median of all rounds and half of their range in percent, then the ratios of the first
server to each other one, round by round: "!" marks those that are worse by more than 5 %. In each
round the servers take turns at each workload:

    objects SIZE cN    PUT new objects for a limited time over N connections, GET them, DELETE them
    list KEYS cN       pages of 1,000 keys from different places of a bucket with so many
    folders AxB c1     pages of 1,000 common prefixes, from A folders of B keys each
    start              start-up with an empty folder, and the memory of the idle server
    bytecodes          what Python runs for a PUT, GET and LIST of zs3: the same on every machine

With "close", each request opens a connection. With "cold", the server was just started. This
process is the load generator: "*" marks rows in which it was busy for 90 % of the time, and may
have been the limit. nginx shows the limit of the machine: it serves the same files without
signatures and digests.

Runs on Linux. Stops the servers that it started and removes their data; a running server keeps the
buckets `bench` and `list-2k`.
"""

from __future__ import annotations

import argparse
import datetime
import fnmatch
import html
import http.client
import itertools
import json
import os
import platform
import pwd
import re
import resource
import secrets
import select
import shutil
import signal
import socket
import statistics
import string
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE / "tools/dev"))

from cluster import free_port  # noqa: E402  (found through the line above)
from signing import sign_request  # noqa: E402

KB, MB = 1024, 1024 * 1024
SIZES = {"1KB": KB, "64KB": 64 * KB, "1MB": MB, "64MB": 64 * MB}
BUCKETS = {  # to list: (folders, keys in each); one folder stands for the bucket itself
    "2K": (1, 2000),
    "100K": (1, 100_000),
    "1000x10": (1000, 10),
    "1000x100": (1000, 100),
}
WORKLOADS = [
    "start",
    *(
        f"objects {size} c{count}"
        for size in SIZES
        for count in (1, 8, 50)
        if size != "64MB" or count < 50
    ),  # 50 bodies would need 3 GB of memory
    "objects 1KB c8 close",
    "list 2K c1",
    "list 2K c50",
    "list 100K c1",
    "list 100K c1 cold",
    "folders 1000x10 c1",
    "folders 1000x100 c1",
    "bytecodes",
]
DEFAULT_WORKLOADS = "start,objects 1KB c1,objects 1KB c50,objects *MB c1,list 2K c1,bytecodes"
PAGE_KEYS = 1000
MOST_PUTS = 10_000  # for each second, and to fill a bucket
TIMEOUT_SECONDS = 60  # of a start and of a response

Cell = dict[str, float]  # one turn of a server: the values of VALUES
Results = dict[str, dict[str, list[Cell]]]  # row -> server -> its turns
VALUES = {
    "rate": "Requests/s, from 1 MB on MB/s",
    "median": "Median latency, ms",
    "p99": "99th percentile of latency, ms",
    "cpu": "Processor time of the server, ms a request",
    "peak": "Peak memory of the server, MB",
    "bytecodes": "Bytecodes",
}
CHECKS = [  # a value of a row, another one, and the limit of their ratio
    ("LIST 100K c1", "median", "LIST 2K c1", "median", 1.3),
    ("FOLDERS 1000x100 c1", "median", "FOLDERS 1000x10 c1", "median", 3),
    ("GET 1KB c50", "p99", "GET 1KB c50", "median", 5),
    ("PUT 1KB c50", "p99", "PUT 1KB c50", "median", 5),
    ("PUT 64MB c1", "peak", "PUT 1KB c1", "peak", 1.5),
    ("GET 64MB c1", "peak", "GET 1KB c1", "peak", 1.5),
]

# ===== 1 Load generator =====

LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
CLOSING = re.compile(rb"\r\nconnection: *close|^HTTP/1\.0", re.IGNORECASE)
SCRATCH = bytearray(256 * KB)  # for the bodies of all threads, which are only counted

Address = tuple[str, int]
Request = list[bytes | memoryview]  # what to send, in order


class Client:
    """A connection that sends a request and detects the end of the response."""

    def __init__(self, address: Address, poll: select.epoll) -> None:
        self.address, self.poll = address, poll
        self.sock: socket.socket | None = None

    def send(self, request: Request) -> int:
        """Returns the number of the socket."""
        self.began, self.head, self.missing = time.perf_counter(), b"", 0
        if not self.sock:
            self.sock = socket.create_connection(self.address, TIMEOUT_SECONDS)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.poll.register(self.sock, select.EPOLLIN)
        for part in request:
            self.sock.sendall(part)
        return self.sock.fileno()

    def receive(self) -> bool:
        """Read from the socket. Returns whether the response is complete."""
        assert self.sock
        if self.missing:
            count = self.sock.recv_into(SCRATCH)
            self.missing -= count
            is_complete = not self.missing
        else:
            data = self.sock.recv(64 * KB)
            count, self.head = len(data), self.head + data
            head, end, body = self.head.partition(b"\r\n\r\n")
            if end and (length := LENGTH.search(head)):
                self.missing = int(length[1]) - len(body)
                is_complete = not self.missing
            else:  # 204, or chunks until an empty one
                is_complete = end != b"" and (head[9:12] == b"204" or body[-5:] == b"0\r\n\r\n")
        if not count:
            raise ConnectionError("the server closed the connection during a response")
        if is_complete and CLOSING.search(self.head):
            self.sock.close()
            self.sock = None
        return is_complete


def load(
    addresses: list[Address], requests: Iterator[Request], connections: int, seconds: float
) -> tuple[list[float], list[str]]:
    """Send requests for `seconds`, on each connection one after the other. Returns the latencies of
    successful responses, and the beginnings of others."""
    latencies: list[float] = []
    errors: list[str] = []
    poll = select.epoll()
    idle = [
        Client(address, poll)
        for address in itertools.islice(itertools.cycle(addresses), connections)
    ]
    busy: dict[int, Client] = {}  # by the number of the socket
    deadline = time.perf_counter() + seconds
    while True:
        for client in idle:
            if time.perf_counter() < deadline and (request := next(requests, None)):
                busy[client.send(request)] = client
        if not busy:
            return latencies, errors
        events, idle = poll.poll(TIMEOUT_SECONDS), []
        if not events:
            raise TimeoutError("no response")
        for number, _ in events:
            client = busy[number]
            if client.receive():
                idle.append(busy.pop(number))
                if client.head[9:10] == b"2":
                    latencies.append(time.perf_counter() - client.began)
                else:
                    errors.append(client.head[9:].decode("latin-1"))


# ===== 2 Servers =====

ACCESS, SECRET = "benchmark", secrets.token_hex(16)
ZS3 = "$python $program --host=127.0.0.1 --port=$port --acl=admin:$access:$secret "
COMMANDS = {  # $files is a folder that servers share: each file is an object; $data is their own
    "zs3": ZS3 + "--data-dir=$files $workers",
    "zs3-cluster": ZS3 + "--data-dir=$data/$node --distributed --bootstrap=127.0.0.1:$first",
    "rclone": "rclone serve s3 --addr=127.0.0.1:$port --auth-key=$access,$secret $files",
    "minio": "minio server --address=127.0.0.1:$port $data/minio",
    "moto": "moto_server --host=127.0.0.1 --port=$port",
    "nginx": "nginx -c $data/config",
}
NGINX_CONFIG = """
daemon off; worker_processes 1; user $user; pid $data/pid; error_log $data/error.log;
events { worker_connections 4096; }
http {
  access_log off; sendfile on; tcp_nodelay on; keepalive_requests 1000000;
  client_max_body_size 0; client_body_temp_path $files/.nginx;
  server {
    listen 127.0.0.1:$port; root $files;
    dav_methods PUT DELETE; create_full_put_path on;
  }
}
"""


class Server:
    """A server to measure: NAME of COMMANDS, NAME=PATH of a zs3.py, or NAME=URL,ACCESS,SECRET of a
    running one. Names of zs3 may end with -cluster, or with -w and a number of processes."""

    def __init__(self, text: str, folder: Path) -> None:
        self.text, self.folder = text, folder
        self.name, _, place = text.partition("=")
        self.access, self.secret = ACCESS, SECRET
        self.addresses: list[Address] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        self.command = self.workers = ""
        self.program = Path(place or HERE / "zs3.py").resolve()
        if place.startswith("http://"):
            url, self.access, self.secret = place.split(",")
            host, _, port = url.removeprefix("http://").rstrip("/").partition(":")
            self.addresses = [(host, int(port or 80))]
        elif place or self.name.startswith("zs3"):
            self.command = COMMANDS["zs3-cluster" if self.name.endswith("-cluster") else "zs3"]
            if workers := re.search(r"-w(\d+)$", self.name):
                self.workers = f"--workers={workers[1]}"
        elif self.name in COMMANDS:
            self.command = COMMANDS[self.name]
        else:
            sys.exit(f"{self.name} is none of {', '.join(COMMANDS)}; give its URL, or its zs3.py")
        self.has_files = "$files" in self.command

    def start(self) -> float:
        """Start the server. Returns the seconds until each node has answered a request."""
        if not self.command:
            return 0.0
        self.data = data = Path(tempfile.mkdtemp(prefix=f"{self.name}-", dir=self.folder))
        ports = [free_port() for _ in range(3 if "$node" in self.command else 1)]
        self.addresses = [("127.0.0.1", port) for port in ports]
        names = {
            "python": sys.executable,
            "program": self.program,
            "workers": self.workers,
            "access": ACCESS,
            "secret": SECRET,
            "user": pwd.getpwuid(os.geteuid()).pw_name,
            "data": data,
            "files": self.folder / "files",
            "first": ports[0],
        }
        began = time.perf_counter()
        for node, port in enumerate(ports):
            names |= {"node": node, "port": port}
            (data / "config").write_text(string.Template(NGINX_CONFIG).substitute(names))
            command = string.Template(self.command).substitute(names).split()
            if not node:  # the first node has no cluster to join
                command = [part for part in command if "--bootstrap" not in part]
            with open(data / "log", "ab") as log:
                self.processes.append(
                    subprocess.Popen(
                        command,
                        cwd=data,
                        stdout=log,
                        stderr=log,
                        start_new_session=True,
                        env={
                            **os.environ,
                            "MINIO_ROOT_USER": ACCESS,
                            "MINIO_ROOT_PASSWORD": SECRET,
                        },
                    )
                )
        for address in self.addresses:
            while not self.answers(address):
                if time.perf_counter() - began > TIMEOUT_SECONDS or any(
                    process.poll() is not None for process in self.processes
                ):
                    raise RuntimeError(f"{self.name} did not start: {self.log_end()}")
                time.sleep(0.002)
        return time.perf_counter() - began

    def log_end(self) -> str:
        return (self.data / "log").read_text(errors="replace")[-500:] if self.command else ""

    def answers(self, address: Address) -> bool:
        try:
            return self.ask("GET", "/", address=address)[0] < 500
        except OSError:  # it does not listen yet
            return False

    def stop(self) -> None:
        for number in (signal.SIGTERM, signal.SIGKILL):
            for process in self.processes:
                try:
                    os.killpg(process.pid, number)  # start_new_session made it a group leader
                    process.wait(10)
                except (ProcessLookupError, subprocess.TimeoutExpired):
                    pass  # the group has ended, or gets the next signal
        self.processes = []

    def sign(self, method: str, target: str, body: bytes | memoryview = b"") -> dict[str, str]:
        """The headers of a request. `target` is in canonical form."""
        path, _, query = target.partition("?")
        headers = {"host": "{}:{}".format(*self.addresses[0])}
        return sign_request(method, path, query, headers, body, (self.access, self.secret))

    def ask(self, method: str, target: str, address: Address | None = None) -> tuple[int, bytes]:
        """Send a request that is not measured. Returns the status and the body."""
        connection = http.client.HTTPConnection(
            *(address or self.addresses[0]), timeout=TIMEOUT_SECONDS
        )
        connection.request(method, target, headers=self.sign(method, target))
        response = connection.getresponse()
        body = response.read()
        connection.close()
        return response.status, body

    def create_bucket(self, bucket: str) -> None:
        """Create a bucket, unless it exists."""
        for _ in range(TIMEOUT_SECONDS * 5):  # some servers answer before their storage is ready
            status, text = self.ask("PUT", f"/{bucket}")
            if status in (200, 409):
                return
            time.sleep(0.2)
        raise RuntimeError(f"cannot create a bucket: {status} {text[:200]!r}")

    def usage(self, reset: bool = False) -> tuple[float, float]:
        """Processor time in seconds and peak memory in MB, of all processes of the server. Memory
        that forked processes share counts for each."""
        cpu = peak = 0.0
        sessions = {str(process.pid) for process in self.processes}
        for folder in Path("/proc").glob("[0-9]*"):
            try:
                fields = (folder / "stat").read_text().rpartition(")")[2].split()
                if fields[3] in sessions:
                    cpu += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
                    found = re.search(r"VmHWM:\s*(\d+)", (folder / "status").read_text())
                    peak += int(found[1]) / KB if found else 0
                    if reset:
                        (folder / "clear_refs").write_text("5")  # proc(5): resets VmHWM
            except OSError:
                pass  # the process has exited
        return cpu, peak


# ===== 3 Workloads =====

POOL = memoryview(os.urandom(96 * MB))  # bodies are slices of it
DRAWN = itertools.count()


def draw(size: int) -> memoryview:
    """A body unlike all others, so that a server cannot skip equal blocks."""
    start = next(DRAWN) * 4099 % (len(POOL) - size)
    return POOL[start : start + size]


def request(
    server: Server, method: str, target: str, body: bytes | memoryview = b"", close: bool = False
) -> Request:
    headers = server.sign(method, target, body) | {"connection": "close" if close else "keep-alive"}
    if method == "PUT":
        headers["content-length"] = str(len(body))
    lines = [f"{method} {target} HTTP/1.1", *map(": ".join, headers.items()), "", ""]
    head = "\r\n".join(lines).encode()
    return [head + body] if len(body) <= 64 * KB else [head, body]


def measure(
    server: Server, requests: Iterator[Request], connections: int, seconds: float, size: int = 0
) -> Cell:
    """Send requests for `seconds`. From 1 MB on, each connection has a thread: a body that is being
    sent must not delay the others."""
    os.sync()  # otherwise the kernel may write the data of previous turns to disk during this one
    cpu, _ = server.usage(reset=True)
    own_cpu, began = time.process_time(), time.perf_counter()
    groups = connections if size >= MB else 1
    with ThreadPoolExecutor(groups) as pool:
        started = [
            pool.submit(
                load,
                server.addresses[number % len(server.addresses) :],
                requests,
                connections // groups,
                seconds,
            )
            for number in range(groups)
        ]
    latencies = sorted(itertools.chain(*(future.result()[0] for future in started)))
    errors = [error for future in started for error in future.result()[1]]
    elapsed = time.perf_counter() - began
    if errors:
        first = re.sub(r"\r\n.*\r\n\r\n", " ", errors[0], flags=re.DOTALL)[:200]
        note(f"{server.name}: {len(errors)} errors, such as {first}")
    if not latencies:
        raise RuntimeError("no successful response")
    cpu_after, peak = server.usage()
    return {
        "rate": len(latencies) * (size / 1e6 if size >= MB else 1) / elapsed,
        "median": statistics.median(latencies) * 1000,
        "p99": latencies[int(len(latencies) * 0.99)] * 1000,
        "busy": (time.process_time() - own_cpu) / elapsed,
        **({"cpu": (cpu_after - cpu) * 1000 / len(latencies), "peak": peak} if peak else {}),
    }


def run_start(server: Server) -> Cell:
    """Start a second instance in an empty folder."""
    folder = Path(tempfile.mkdtemp(dir=server.folder))
    (folder / "files").mkdir()
    other = Server(server.text, folder)
    try:
        seconds = other.start()
        time.sleep(0.5)
        return {"median": seconds * 1000, "peak": other.usage()[1]}
    finally:
        other.stop()


def run_objects(
    server: Server, what: str, connections: int, close: bool, seconds: float
) -> Iterator[tuple[str, Cell]]:
    """PUT, GET and DELETE the same objects. Yields each operation and its values."""
    size = SIZES[what]
    count = connections + int(seconds * min(MOST_PUTS, 1000 * MB / size))
    targets = [
        f"/bench/{server.name}/{number % 97:02}/{secrets.token_hex(8)}" for number in range(count)
    ]
    puts = iter([request(server, "PUT", target, draw(size), close) for target in targets])
    yield "PUT", measure(server, puts, connections, seconds, size)
    stored = targets[: count - len(list(puts))]
    if len(server.ask("GET", stored[0])[1]) != size:
        raise RuntimeError("GET returns another length than PUT has sent")
    gets = itertools.cycle([request(server, "GET", target, close=close) for target in stored])
    yield "GET", measure(server, gets, connections, seconds, size)
    deletes = iter([request(server, "DELETE", target, close=close) for target in stored])
    yield "DELETE", measure(server, deletes, connections, TIMEOUT_SECONDS)


def listed_keys(what: str) -> list[str]:
    """The keys of a bucket of BUCKETS, in order."""
    folders, each = BUCKETS[what]
    return [
        f"d{number // each:04}/k{number % each:04}" if folders > 1 else f"k{number:07}"
        for number in range(folders * each)
    ]


def create_files(bucket: Path, keys: list[str]) -> None:
    """Create a bucket with empty objects for the servers that store objects as files."""
    for folder in {(bucket / key).parent for key in keys}:
        folder.mkdir(parents=True)
    for key in keys:
        os.mknod(bucket / key)


def put_keys(server: Server, bucket: str, keys: list[str]) -> None:
    """Create a bucket with empty objects in another server, unless it has them."""
    if server.has_files or server.ask("HEAD", f"/{bucket}/{keys[-1]}")[0] == 200:
        return
    if len(keys) > MOST_PUTS:
        raise RuntimeError("only servers that store objects as files have such a large bucket")
    server.create_bucket(bucket)
    puts = iter([request(server, "PUT", f"/{bucket}/{key}") for key in keys])
    load(server.addresses, puts, 8, TIMEOUT_SECONDS)


def run_list(
    server: Server, operation: str, what: str, connections: int, cold: bool, seconds: float
) -> Cell:
    """Request pages that begin at different keys; with `cold` one page after a start."""
    keys, query, tag = listed_keys(what), f"list-type=2&max-keys={PAGE_KEYS}", b"<Key>"
    put_keys(server, f"list-{what.lower()}", keys)
    starts = [f"&start-after={key}" for key in keys[: -PAGE_KEYS : max(1, len(keys) // 499)]]
    if operation == "folders":
        query, tag, starts = f"delimiter=%2F&{query}", b"<CommonPrefixes>", [""]
    targets = [f"/list-{what.lower()}?{query}{start}" for start in starts]
    if cold:
        server.stop()
        server.start()
        return measure(server, iter([request(server, "GET", targets[0])]), connections, seconds)
    if server.ask("GET", targets[0])[1].count(tag) != PAGE_KEYS:
        raise RuntimeError("a page has another number of entries than requested")
    pages = itertools.cycle([request(server, "GET", target) for target in targets])
    return measure(server, pages, connections, seconds)


def run(server: Server, workload: str, seconds: float) -> Iterator[tuple[str, Cell]]:
    """Yields the name and the values of each row of a workload."""
    if workload == "start":
        yield "START", run_start(server) if server.command else {}
        return
    if workload == "bytecodes":
        if server.command == COMMANDS["zs3"]:
            command = [sys.executable, str(HERE / "tools/dev/bytecodes.py"), str(server.program)]
            for row, number in json.loads(subprocess.check_output(command)).items():
                yield row, {"bytecodes": number}
        return
    operation, what, count, *option = workload.split()
    rest = workload.partition(" ")[2]
    if operation == "objects":
        for method, cell in run_objects(server, what, int(count[1:]), bool(option), seconds):
            yield f"{method} {rest}", cell
    else:
        cell = run_list(server, operation, what, int(count[1:]), bool(option), seconds)
        yield f"{operation.upper()} {rest}", cell


# ===== 4 Reports =====


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def short(value: float) -> str:
    """About three digits: 0.123, 12.3, 1230, 12.3k."""
    if value >= 10_000:
        return f"{value / 1000:.1f}k"
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def entry(values: list[float], mark: str = "") -> str:
    """The median of values, and half of their range in percent."""
    if not values:
        return "-"
    middle = statistics.median(values)
    return f"{short(middle)} ±{50 * (max(values) - min(values)) / (middle or 1):.0f}%{mark}"


def print_table(title: str, heads: list[str], rows: dict[str, list[str]]) -> None:
    """Print the rows that have an entry, if any."""
    lines = [[name, *texts] for name, texts in rows.items() if {*texts} != {"-"}]
    lines = [[title, *heads], *lines] if lines else []
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for name, *texts in lines:
        print(name.ljust(widths[0]), *map(str.rjust, texts, widths[1:]), sep="  ")
    print(end="\n" if lines else "")


def pick(results: Results, row: str, server: str, value: str) -> list[float]:
    return [cell[value] for cell in results.get(row, {}).get(server, []) if value in cell]


def ratios(left: list[float], right: list[float], worse: float = 1e9, least: float = 0) -> str:
    """The ratios of each round, marked if their median is above `worse` or below `least`."""
    values = [a / b for a, b in zip(left, right, strict=False) if b]
    return entry(values, "" if values and least <= statistics.median(values) <= worse else "!")


def report(results: Results, names: list[str]) -> None:
    for value, title in VALUES.items():
        print_table(
            title,
            names,
            {
                row: [
                    entry(
                        pick(results, row, name, value),
                        "*"
                        * (
                            value == "rate"
                            and any(busy > 0.9 for busy in pick(results, row, name, "busy"))
                        ),
                    )
                    for name in names
                ]
                for row in results
            },
        )
    for other in names[1:]:
        print_table(
            f"{names[0]} / {other}",
            list(VALUES),
            {
                row: [
                    ratios(
                        pick(results, row, names[0], value),
                        pick(results, row, other, value),
                        *((1e9, 0.95) if value == "rate" else (1.05, 0)),
                    )
                    for value in VALUES
                ]
                for row in results
            },
        )
    print_table(
        "Ratios within a server",
        [*names, "limit"],
        {
            f"{row}, {value} / {other}, {other_value}": [
                *(
                    ratios(
                        pick(results, row, name, value),
                        pick(results, other, name, other_value),
                        limit,
                    )
                    for name in names
                ),
                str(limit),
            ]
            for row, value, other, other_value, limit in CHECKS
            if row in results and other in results
        },
    )


def picture(results: Results, names: list[str], foot: str) -> str:
    """SVG with a bar chart for each row, three side by side."""
    charts = [
        (f"{row}: {'MB/s' if 'MB' in row else 'requests/s'}", row, "rate")
        for row in results
        if " " in row
    ]
    charts += [
        ("Start-up, ms, lower is better", "START", "median"),
        ("Idle memory, MB, lower is better", "START", "peak"),
    ]
    lines, height = [], 18 * len(names) + 40
    for number, (title, row, value) in enumerate(charts):
        x, y = 20 + 320 * (number % 3), 30 + height * (number // 3)
        lines.append(f'<text class="title" x="{x}" y="{y}">{html.escape(title)}</text>')
        bars = {name: statistics.median(pick(results, row, name, value) or [0]) for name in names}
        for name, size in bars.items():
            y += 18
            width = 160 * size / (max(bars.values()) or 1)
            kind = "ours" if name.startswith("zs3") else "other"
            label = short(size) if size else "-"
            lines.append(
                f'<text class="name" x="{x + 82}" y="{y + 3}">{html.escape(name)}</text>'
                f'<rect class="{kind}" x="{x + 88}" y="{y - 8}" width="{width:.1f}" height="14"/>'
                f'<text x="{x + 93 + width:.1f}" y="{y + 3}">{label}</text>'
            )
    bottom = 30 + height * -(-len(charts) // 3)
    style = """text { font: 12px system-ui, sans-serif; fill: #1f2937 }
.title { font-weight: 600 } .name { text-anchor: end }
.ours { fill: #d97706 } .other { fill: #64748b }"""
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 980 {bottom + 10}">',
            f'<style>{style}</style><rect width="100%" height="100%" rx="8" fill="#fff"/>',
            *lines,
            f'<text x="20" y="{bottom - 4}">{html.escape(foot)}</text></svg>\n',
        ]
    )


# ===== 5 Command line =====


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("servers", nargs="*", metavar="SERVER", help="default: zs3 and all that are installed")
    add(
        "--workloads",
        default=DEFAULT_WORKLOADS,
        metavar="NAMES",
        help=f"patterns of: {', '.join(WORKLOADS)} (default: {DEFAULT_WORKLOADS})",
    )
    add("--rounds", type=int, default=5, help="default: 5")
    add("--seconds", type=float, default=0.5, help="duration of each operation (default: 0.5)")
    add("--picture", metavar="FILE.svg", help="write bar charts to a file")
    return parser.parse_args()


def terminate(*_: object) -> None:
    """Stop the servers and remove their data. timeout(1) sends a second signal, to the group."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(143)


def main() -> None:
    options = arguments()
    patterns = options.workloads.split(",")
    workloads = [
        name
        for name in WORKLOADS
        if any(fnmatch.fnmatchcase(name, pattern.strip()) for pattern in patterns)
    ]
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    signal.signal(signal.SIGTERM, terminate)
    results: Results = defaultdict(lambda: defaultdict(list))
    failed = set()
    with tempfile.TemporaryDirectory(prefix="zs3-benchmark-") as folder:
        files = Path(folder) / "files"
        (files / "bench").mkdir(parents=True)
        for what in {name.split()[1] for name in workloads if name.startswith(("list", "folders"))}:
            create_files(files / f"list-{what.lower()}", listed_keys(what))
        installed = [name for name, command in COMMANDS.items() if shutil.which(command.split()[0])]
        servers = [Server(text, Path(folder)) for text in options.servers or ["zs3", *installed]]
        try:
            for server in list(servers):
                try:
                    server.start()
                    if not server.has_files:
                        server.create_bucket("bench")
                except (OSError, RuntimeError) as error:
                    note(f"{server.name} is not measured: {error}")
                    server.stop()
                    servers.remove(server)
            for number in range(options.rounds):
                for workload, server in itertools.product(workloads, servers[:: (-1) ** number]):
                    if (workload, server) in failed:
                        continue
                    note(f"round {number + 1}/{options.rounds}  {workload}  {server.name}")
                    try:
                        for row, cell in run(server, workload, options.seconds):
                            results[row][server.name].append(cell)
                    except (OSError, RuntimeError) as error:
                        failed.add((workload, server))
                        note(f"{workload}, {server.name}: {error}\n{server.log_end()}")
        finally:
            for server in servers:
                server.stop()
    names = [server.name for server in servers]
    report(results, names)
    if options.picture:
        foot = (
            f"{os.cpu_count()} cores, Linux {platform.release()}, Python "
            f"{platform.python_version()}; benchmark.py, {datetime.date.today()}, median of "
            f"{options.rounds} rounds"
        )
        Path(options.picture).write_text(picture(results, names, foot))


if __name__ == "__main__":
    main()
