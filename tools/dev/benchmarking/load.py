"""Two load generators: wrk, and a slower one in Python that needs no installation.

Both send each prepared request at most once, stop sending after a given time, wait for the
outstanding responses, and count only the successful ones.
"""

import ctypes
import json
import math
import os
import re
import resource
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

KB = 1024
MB = 1024 * KB
TIMEOUT_SECONDS = 60  # for a server to start, and for a response

type Address = tuple[str, int]
Request = list[bytes | memoryview]  # the parts to send, in order


@dataclass
class Outcome:
    """What a load generator observed."""

    sent: list[int] = field(default_factory=list)  # indexes of the requests that were sent
    successes: int = 0
    seconds: float = 0
    cpu_seconds: float = 0  # used by the generator itself
    latencies: list[tuple[float, float]] = field(default_factory=list)  # (seconds, weight)
    first_error: str = ""  # wrk does not report it

    def latency(self, fraction: float) -> float:
        """Return the seconds within which this fraction of the responses arrived."""
        remaining = fraction * sum(weight for _, weight in self.latencies)
        for seconds, weight in sorted(self.latencies):
            remaining -= weight
            if remaining <= 0:
                return seconds
        return max(self.latencies)[0]


# The arguments are the addresses, the requests, the number of connections and the seconds.
type Generator = Callable[[list[Address], list[Request], int, float], Outcome]

# ===== The built-in generator =====

LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
CLOSING = re.compile(rb"\r\nconnection: *close|^HTTP/1\.0", re.IGNORECASE)
SCRATCH = bytearray(256 * KB)  # shared by all threads, because response bodies are only counted


def is_head(request: Request) -> bool:
    return request[0][:5] == b"HEAD "


class Client:
    """A connection that sends a request and detects the end of the response."""

    def __init__(self, address: Address, poll: select.epoll) -> None:
        self.address = address
        self.poll = poll
        self.sock: socket.socket | None = None

    def send(self, request: Request) -> int:
        """Send a request, and return the file descriptor of the socket."""
        self.began = time.perf_counter()
        self.head = b""
        self.missing = 0
        self.expects_body = not is_head(request)
        if not self.sock:
            self.sock = socket.create_connection(self.address, TIMEOUT_SECONDS)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.poll.register(self.sock, select.EPOLLIN)
        for part in request:
            self.sock.sendall(part)
        return self.sock.fileno()

    def receive(self) -> bool:
        """Read from the socket, and return whether the response is complete."""
        assert self.sock
        if self.missing:
            count = self.sock.recv_into(SCRATCH)
            self.missing -= count
            is_complete = not self.missing
        else:
            data = self.sock.recv(64 * KB)
            count = len(data)
            self.head += data
            head, end, body = self.head.partition(b"\r\n\r\n")
            if not self.expects_body:
                is_complete = end != b""
            elif end and (length := LENGTH.search(head)):
                self.missing = int(length[1]) - len(body)
                is_complete = not self.missing
            else:  # status 204 has no body, and a chunked body ends with an empty chunk
                is_complete = end != b"" and (head[9:12] == b"204" or body[-5:] == b"0\r\n\r\n")
        if not count:
            raise ConnectionError("the server closed the connection during a response")
        if is_complete and CLOSING.search(self.head):
            self.close()
        return is_complete

    def close(self) -> None:
        if self.sock:
            self.sock.close()
            self.sock = None


def send_in_one_thread(
    addresses: list[Address], queue: Iterator[tuple[int, Request]], deadline: float
) -> Outcome:
    """Open one connection for each address, and send numbered requests until the deadline."""
    outcome = Outcome()
    with select.epoll() as poll, ExitStack() as stack:
        idle = [Client(address, poll) for address in addresses]
        for client in idle:
            stack.callback(client.close)
        busy: dict[int, Client] = {}  # by file descriptor
        while True:
            for client in idle:
                # On a busy machine, a short turn can end before this thread has even started.
                is_due = not outcome.sent or time.perf_counter() < deadline
                if is_due and (item := next(queue, None)):
                    index, request = item
                    outcome.sent.append(index)
                    busy[client.send(request)] = client
            if not busy:
                return outcome
            events = poll.poll(TIMEOUT_SECONDS)
            if not events:
                raise TimeoutError(f"the server did not respond within {TIMEOUT_SECONDS} seconds")
            idle = [busy.pop(descriptor) for descriptor, _ in events if busy[descriptor].receive()]
            for client in idle:
                outcome.latencies.append((time.perf_counter() - client.began, 1))  # as wrk does
                if client.head[9:10] == b"2":
                    outcome.successes += 1
                elif not outcome.first_error:
                    head, _, body = client.head[9:].decode("latin-1").partition("\r\n\r\n")
                    outcome.first_error = f"{head.splitlines()[0]} {body[:200]}"


def send_with_python(
    addresses: list[Address], requests: list[Request], connections: int, seconds: float
) -> Outcome:
    """Send requests from this process, with the connections spread over the addresses."""
    targets = [addresses[number % len(addresses)] for number in range(connections)]
    # Sending a large body blocks, so each connection then needs a thread of its own.
    has_large_body = sum(map(len, requests[0])) >= MB
    groups = [[target] for target in targets] if has_large_body else [targets]
    queue = enumerate(requests)
    cpu_before = time.process_time()
    began = time.perf_counter()
    with ThreadPoolExecutor(len(groups)) as pool:
        parts = list(
            pool.map(lambda group: send_in_one_thread(group, queue, began + seconds), groups)
        )
    return Outcome(
        sent=[index for part in parts for index in part.sent],
        successes=sum(part.successes for part in parts),
        seconds=time.perf_counter() - began,
        cpu_seconds=time.process_time() - cpu_before,
        latencies=[latency for part in parts for latency in part.latencies],
        first_error=next((part.first_error for part in parts if part.first_error), ""),
    )


# ===== wrk =====

WRK_SCRIPT = Path(__file__).with_name("replay.lua")


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextmanager
def request_file(requests: list[Request]) -> Iterator[str]:
    """Yield the path of a file for replay.lua. It is in memory, so the disk stays idle."""
    libc = ctypes.CDLL(None)  # conda's builds of Python lack os.memfd_create
    with open(libc.memfd_create(b"requests", 0), "wb") as file:
        for request in requests:
            file.write(b"%d\n" % sum(map(len, request)))
            file.writelines(request)
        file.flush()
        yield f"/proc/{os.getpid()}/fd/{file.fileno()}"


@contextmanager
def running_wrk(
    address: Address, path: str, connections: int, seconds: float
) -> Iterator[subprocess.Popen[str]]:
    """Start wrk with a file of requests, and make sure that it ends."""
    command = [
        "wrk",
        "--threads=1",
        f"--connections={connections}",
        f"--duration={math.ceil(seconds) + TIMEOUT_SECONDS}s",  # reached only if the server hangs
        f"--timeout={TIMEOUT_SECONDS}s",
        f"--script={WRK_SCRIPT}",
        "http://{}:{}".format(*address),
        *("--", path, str(connections), str(seconds)),
    ]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def catches_interrupt(pid: int) -> bool:
    """Return whether a process has installed a handler for SIGINT."""
    found = re.search(r"SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_text())
    return bool(found and int(found[1], 16) & 1 << (signal.SIGINT - 1))


def finish_wrk(process: subprocess.Popen[str]) -> str:
    """Wait until wrk has all of its responses, interrupt it, and return its line of JSON."""
    assert process.stdout
    output = ""
    for line in process.stdout:
        output += line
        if "finished" in line:
            # wrk starts its thread first, so a very short run can finish before the handler exists.
            while process.poll() is None and not catches_interrupt(process.pid):
                time.sleep(0.001)
            process.send_signal(signal.SIGINT)
    if process.wait() or "finished" not in output:
        raise RuntimeError(f"wrk did not finish: {output[:500]}")
    return output.splitlines()[-1]


def send_with_wrk(
    addresses: list[Address], requests: list[Request], connections: int, seconds: float
) -> Outcome:
    """Send requests with one wrk process for each address. A status from 400 up is a failure.

    wrk adjusts its latencies for the requests that a slow response held back, so they are not
    comparable with the latencies of the built-in generator.
    """
    if is_head(requests[0]):  # wrk would wait for a body
        return send_with_python(addresses, requests, connections, seconds)
    count = min(len(addresses), connections, len(requests))
    cpu_before = children_cpu_seconds()
    with ExitStack() as stack:
        paths = [stack.enter_context(request_file(requests[node::count])) for node in range(count)]
        processes = []
        for node, path in enumerate(paths):
            share = len(range(node, connections, count))
            processes.append(
                stack.enter_context(running_wrk(addresses[node], path, share, seconds))
            )
        reports = [json.loads(finish_wrk(process)) for process in processes]
    outcome = Outcome(cpu_seconds=children_cpu_seconds() - cpu_before)
    for node, report in enumerate(reports):
        outcome.sent += range(node, len(requests), count)[: report["sent"]]
        outcome.successes += report["successes"]
        outcome.seconds = max(outcome.seconds, report["seconds"])
        outcome.latencies += [(value, report["sent"]) for value in report["percentiles"]]
    return outcome


GENERATORS: dict[str, Generator] = {"wrk": send_with_wrk, "built-in": send_with_python}
