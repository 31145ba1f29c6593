"""Start zs3 servers as processes on loopback, whose network, clock and disk can be made to fail.

Each node advertises the port of a proxy, which can delay, throttle and hold its traffic with the
other nodes. Clients connect to the node itself. The network and the disk can fail on Linux only.
"""

import functools
import hashlib
import http.client
import itertools
import json
import math
import os
import queue
import re
import resource
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import quote, unquote, urlencode, urlsplit
from xml.etree import ElementTree

import hangs
from certificates import Authority
from ports import reserve_port
from signing import sign_headers

ROOT = Path(__file__).resolve().parents[2]
CREDENTIAL = ("minioadmin", "minioadmin")  # of a server without --acl
REQUEST_SECONDS = 6.0
DISK_BYTES = 2 << 30  # of a node's own file system, which takes memory only as it fills
START_SECONDS = 60.0  # until a node is ready: Python alone can take 20 s on a busy machine

# ==== Network ====

# A module on the PYTHONPATH of the nodes. Each connects from a loopback address of its own, by
# which a proxy recognizes it, and its clock is wrong by CHAOS_SKEW seconds. Each flush takes
# the seconds in the file CHAOS_DISK. While there is a directory `flushed` next to that file, it
# gets a copy of the database at each flush, and the name of each flushed block. While a TLS
# connection carries entries of the log, which a proxy can't see, it has a file in CHAOS_ENTRIES.
SITECUSTOMIZE = """
import contextlib, datetime, os, pathlib, socket, sqlite3, ssl, time

SOURCE, SKEW = os.environ["CHAOS_SOURCE"], int(os.environ["CHAOS_SKEW"])
FLUSHED = pathlib.Path(os.environ["CHAOS_DISK"]).with_name("flushed")


def connect(self, address, connect=socket.socket.connect):
    if self.family == socket.AF_INET and self.type & socket.SOCK_STREAM:
        try:
            self.setsockopt(socket.IPPROTO_IP, 24, 1)  # IP_BIND_ADDRESS_NO_PORT
            self.bind((SOURCE, 0))
        except OSError:
            pass  # already bound, or not Linux
    return connect(self, address)


def send(self, data, send=ssl.SSLSocket.send):
    if data[:11] == b"POST /_zs3/":
        has_entries = data[11:18] == b"append "
        if has_entries != getattr(self, "has_entries", None):
            self.has_entries = has_entries
            mark = pathlib.Path(os.environ["CHAOS_ENTRIES"], "%s-%d" % self.getsockname()[:2])
            with contextlib.suppress(OSError):  # there is no such file, or no descriptor
                mark.touch() if has_entries else mark.unlink()
    return send(self, data)


def by_clock(function):
    return lambda seconds=None: function(time.time() if seconds is None else seconds)


class Now(datetime.datetime):
    @classmethod
    def now(cls, tz=None):
        return cls.fromtimestamp(time.time(), tz)


def slowly(function):
    def call(*arguments):
        began, disk = time.monotonic(), pathlib.Path(os.environ["CHAOS_DISK"])
        while (left := began + float(disk.read_text()) - time.monotonic()) > 0:
            time.sleep(min(left, 0.1))
        return function(*arguments)

    return call


def fsync(file, fsync=slowly(os.fsync)):
    fsync(file)
    if FLUSHED.exists():
        number = file if isinstance(file, int) else file.fileno()
        (FLUSHED / os.path.basename(os.readlink(f"/proc/self/fd/{number}"))[:64]).touch()


class Database(sqlite3.Connection):
    is_flushing = True

    def __init__(self, path, **options):
        super().__init__(path, **options)
        self.is_live = str(path).endswith(".index/records.db")

    def execute(self, query, *values):
        if query.startswith("PRAGMA synchronous="):
            self.is_flushing = query.endswith("FULL")
        if query.startswith("ATTACH"):  # a snapshot is written, which flushes nothing here
            self.is_live = False
        if query == "PRAGMA journal_mode=WAL":  # a flushed file has replaced the database
            self.keep()
        if query.startswith("INSERT") and not self.in_transaction:
            return self.finish(super().execute, query, *values)
        return super().execute(query, *values)

    def commit(self):
        self.finish(super().commit)

    def __exit__(self, error, *rest):
        if self.in_transaction and not error and self.total_changes:
            self.commit()
        return super().__exit__(error, *rest)

    def finish(self, commit, *arguments):
        if not self.is_flushing:
            return commit(*arguments)
        result = slowly(commit)(*arguments)
        self.keep()
        return result

    def keep(self):
        if self.is_live and FLUSHED.exists():
            with contextlib.closing(sqlite3.Connection(FLUSHED / "next.db")) as copy:
                copy.execute("PRAGMA synchronous=OFF")
                self.backup(copy)
            (FLUSHED / "next.db").replace(FLUSHED / "latest.db")


os.fsync = fsync
sqlite3.connect = Database
socket.socket.connect = connect
ssl.SSLSocket.send = send
if SKEW:
    time.time = lambda time=time.time: time() + SKEW
    time.time_ns = lambda time_ns=time.time_ns: time_ns() + SKEW * 10**9
    time.gmtime, time.localtime = by_clock(time.gmtime), by_clock(time.localtime)
    datetime.datetime = Now
"""


@dataclass
class Link:
    """The connections from one node to another. Held bytes arrive when they are released."""

    held: frozenset[str] = frozenset()  # "requests", "responses", or "entries" of the log
    delay: float = 0.0  # seconds for each piece of at most 64 KiB

    def holds(self, direction: str, data: bytes, mark: Path) -> bool:
        """`mark` is the file that exists while the sender encrypts entries for this connection."""
        if "entries" in self.held and (b"POST /_zs3/append " in data or mark.exists()):
            return True
        return direction in self.held


@dataclass
class Uplink:
    """The line that carries everything that one node sends to the others."""

    bytes_per_second: float = math.inf
    delay: float = 0.0  # seconds until the bytes arrive
    sent_bytes: int = 0
    free: float = 0.0  # when the line has sent what it has been given

    def send(self, size: int) -> float:
        """Queue bytes, and return when they will have left. The caller holds a lock."""
        self.sent_bytes += size
        self.free = max(self.free, time.monotonic() - 0.02) + size / self.bytes_per_second
        return self.free


class Stream(NamedTuple):
    """What one node has sent to another over one connection."""

    sender: int
    data: bytearray


class Network:
    """The proxies and links of a cluster. A pair is (index of the caller, index of the callee)."""

    def __init__(self, marks: Path) -> None:
        self.marks = marks  # the directory CHAOS_ENTRIES
        marks.mkdir()
        self.links: dict[tuple[int, int], Link] = defaultdict(Link)
        self.uplinks: dict[int, Uplink] = defaultdict(Uplink)  # by the index of the node
        self.changed = threading.Condition()  # guards the links and uplinks
        self.is_closed = False
        self.listeners: list[socket.socket] = []
        # While this is a list, it gets the bytes of each direction of each new connection.
        self.capture: list[Stream] | None = None

    def proxy(self, callee: int, port: int) -> int:
        """Start a proxy for a node that listens on `port`. Returns the port of the proxy."""
        listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.listeners.append(listener)
        start_thread(self.accept, listener, callee, port)
        return int(listener.getsockname()[1])

    def accept(self, listener: socket.socket, callee: int, port: int) -> None:
        while not self.is_closed:
            with suppress(OSError):  # the network is closing
                near, (address, _) = listener.accept()
                with closing_after_errors(near):
                    far = socket.create_connection(("127.0.0.1", port))
                    for end in (near, far):
                        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    caller = int(address.rpartition(".")[2]) - 2
                    link = self.links[caller, callee]
                    start_thread(self.forward, near, far, link, "requests", caller)
                    start_thread(self.forward, far, near, link, "responses", callee)

    def forward(
        self, source: socket.socket, target: socket.socket, link: Link, direction: str, sender: int
    ) -> None:
        """Copy one direction of a connection until it ends."""
        stream = Stream(sender, bytearray())
        if (capture := self.capture) is not None:
            capture.append(stream)
        uplink = self.uplinks[sender]
        on_the_way = queue.Queue[tuple[float, bytes]](64)
        start_thread(deliver, on_the_way, source, target)
        with closing_after_errors(source, target):
            mark = self.marks / "{}-{}".format(*source.getpeername())
            while data := source.recv(65536 if uplink.bytes_per_second > 1e6 else 8192):
                if capture is not None:
                    stream.data.extend(data)
                time.sleep(link.delay)
                with self.changed:
                    while link.holds(direction, data, mark) and not self.is_closed:
                        self.changed.wait()
                    left = uplink.send(len(data))
                time.sleep(max(0, left - time.monotonic()))
                on_the_way.put((time.monotonic() + uplink.delay, data))
        on_the_way.put((0, b""))

    def set(
        self, pairs: Iterable[tuple[int, int]], held: Iterable[str] = (), delay: float = 0.0
    ) -> None:
        """Change links. Without `held` and `delay`, they work normally again."""
        with self.changed:
            for pair in list(pairs):
                self.links[pair].held, self.links[pair].delay = frozenset(held), delay
            self.changed.notify_all()

    def close(self) -> None:
        self.is_closed = True
        self.set(self.links)
        for listener in self.listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()


@contextmanager
def closing_after_errors(*ends: socket.socket) -> Iterator[None]:
    try:
        yield
    except OSError:
        for end in ends:
            end.close()


def deliver(
    pieces: queue.Queue[tuple[float, bytes]], source: socket.socket, target: socket.socket
) -> None:
    """Send each piece at its time, up to an empty piece."""
    for due, data in iter(pieces.get, (0, b"")):
        time.sleep(max(0, due - time.monotonic()))
        with closing_after_errors(source, target):
            target.sendall(data)
    with closing_after_errors(source, target):
        target.shutdown(socket.SHUT_WR)


def start_thread(function: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


# ==== Clients ====


class Answer(NamedTuple):
    """`status` is 0 if there is no complete response, and -1 for a refused connection."""

    status: int
    headers: dict[str, str]  # names in lower case
    body: bytes

    @property
    def etag(self) -> str:
        return self.headers.get("etag", "").strip('"')

    @property
    def code(self) -> str:
        return "".join(self.texts("Code")[:1]) if self.status >= 400 else ""

    def elements(self, *names: str) -> list[ElementTree.Element]:
        """The elements with one of these names, in the order of the document."""
        found = ElementTree.fromstring(self.body).iter() if self.body else ()
        return [element for element in found if element.tag.rpartition("}")[2] in names]

    def texts(self, name: str) -> list[str]:
        return [element.text or "" for element in self.elements(name)]


UNKNOWN = (0, 500, 503, 507)  # after these, a write can have taken effect, or do so later


class Client:
    """A connection to a node, for one thread. A request is never repeated."""

    def __init__(self, node: Node, seconds: float = REQUEST_SECONDS) -> None:
        self.node, self.host = node, node.host
        if isinstance(node, OtherServer):  # on a slow disk, abandoned requests would queue up
            seconds = 2 * START_SECONDS
        self.connection = http.client.HTTPConnection(self.host, timeout=seconds)

    def call(
        self,
        method: str,
        path: str,
        body: bytes = b"",
        headers: dict[str, str] | None = None,
        query: dict[str, str] | None = None,
    ) -> Answer:
        """Send a request, which is signed with the time of the node, except under /_zs3/."""
        target, parameters = quote(path), urlencode(query or {}, quote_via=quote)
        date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() + self.node.skew))
        digest, sent = hashlib.sha256(body).hexdigest(), {"host": self.host, **(headers or {})}
        if not path.startswith("/_zs3/"):
            keys = self.node.credential
            sent = sign_headers(method, target, parameters, sent, digest, keys, date)
        try:
            self.connection.request(method, f"{target}?{parameters}", body, sent)
            response = self.connection.getresponse()
            received = {name.lower(): value for name, value in response.getheaders()}
            answer = Answer(response.status, received, response.read())
            # A slow CopyObject or CompleteMultipartUpload sends 200 first, and can fail after that.
            is_batch = "delete" in (query or {})  # its errors concern single keys
            is_late_error = method in ("PUT", "POST") and not is_batch and answer.elements("Error")
            return answer._replace(status=500) if is_late_error and answer.status == 200 else answer
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            return Answer(-1 if isinstance(error, ConnectionRefusedError) else 0, {}, b"")

    def retry(
        self, method: str, path: str, body: bytes = b"", query: dict[str, str] | None = None
    ) -> Answer:
        """Repeat a request until it does not fail. ClusterError after START_SECONDS."""
        deadline = time.monotonic() + START_SECONDS
        while (answer := self.call(method, path, body, query=query)).status in (*UNKNOWN, -1):
            if time.monotonic() > deadline:
                raise ClusterError(f"{method} {path} at node {self.node.index}: {answer}")
            time.sleep(0.1)
        return answer


# ==== Nodes ====


class ClusterError(Exception):
    """The servers cannot be tested: a server does not start, or fails without any fault."""


def wait_until(condition: Callable[[], object], seconds: float, pause: float = 0.1) -> bool:
    """Whether the condition becomes true within this time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def mount(*arguments: str | Path) -> None:
    """Run mount(8). Raises ClusterError."""
    done = subprocess.run(["mount", *arguments], check=False, capture_output=True, text=True)
    if done.returncode:
        raise ClusterError(f"mount has failed: {done.stderr.strip()}")


@functools.cache
def can_mount() -> bool:
    """Return whether this process may mount a tmpfs, which needs Linux and root."""
    with tempfile.TemporaryDirectory() as directory, suppress(ClusterError, OSError):
        mount("-t", "tmpfs", "tmpfs", directory)
        return not subprocess.run(["umount", directory], check=False).returncode
    return False


class Conditions(NamedTuple):
    """The speed of a node's uplink and disk."""

    bytes_per_second: float = math.inf
    delay: float = 0.0  # half of a round trip
    flush_seconds: float = 0.0  # infinite for a frozen disk


FAST = Conditions()
HOME = Conditions(2.5e6, 0.03, 0.01)  # 20 Mbit/s between towns, and a hard disk


class Node:
    """A server process, its directory and its address for other nodes."""

    credential = CREDENTIAL

    def __init__(self, index: int, cluster: Cluster) -> None:
        self.index, self.cluster = index, cluster
        self.folder = cluster.folder / f"node{index}"
        self.disk = self.folder / "disk"
        self.data = self.disk / "data"
        self.log = self.folder / "log"
        self.port = reserve_port()
        self.host = f"127.0.0.1:{self.port}"
        self.address = f"127.0.0.1:{cluster.network.proxy(index, self.port)}"
        self.process: subprocess.Popen[bytes] | None = None
        self.skew = 0  # error of its clock in seconds
        self.flags: Sequence[str] = ()  # of its command, in addition to those of the cluster
        self.zone = f"zone{index % cluster.zones}" if cluster.zones else ""
        self.encryption = cluster.encryption  # with certificates, "required" or "optional"
        self.modules = cluster.modules  # the directory of its release
        self.certificate = self.folder / "node.pem"  # with the key
        self.is_faulty = False  # has a fault now, so it gets no other one
        self.disk.mkdir(parents=True)
        if cluster.has_own_disks:
            mount("-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", self.disk)
        self.data.mkdir()
        self.slow_down()
        if cluster.encryption:
            cluster.authority.issue(self.certificate)

    def slow_down(self, **changes: float) -> None:
        """Give the node the cluster's `Conditions`, with these changes."""
        conditions = self.cluster.conditions._replace(**changes)
        uplink = self.cluster.network.uplinks[self.index]
        uplink.bytes_per_second = conditions.bytes_per_second
        uplink.delay = conditions.delay
        (self.folder / "flush.new").write_text(str(conditions.flush_seconds))
        (self.folder / "flush.new").replace(self.folder / "flush")

    def start(self, *flags: str, is_first: bool = False) -> None:
        """Start the process, without waiting. `is_first`: with the command that creates a cluster,
        which has no --bootstrap."""
        cluster = self.cluster
        command = [sys.executable, str(self.modules / "zs3.py"), "--quiet", *cluster.flags]
        command += [f"--port={self.port}", f"--data-dir={self.data}", *self.flags, *flags]
        peers = [node.address for node in cluster.nodes if node is not self and not is_first]
        if not cluster.is_standalone:
            command += ["--distributed", f"--advertise={self.address}"]
            command += [f"--bootstrap={','.join(peers)}"] * bool(peers)
        if self.zone:
            command.append(f"--zone={self.zone}")
        if self.encryption:
            command += ["--extension=cluster-tls", f"--cluster-encryption={self.encryption}"]
            command.append(f"--cluster-certificate={self.certificate}")
            command.append(f"--cluster-ca={cluster.authority.path}")
        environment = {
            "PYTHONPATH": str(cluster.folder),
            "CHAOS_DISK": str(self.folder / "flush"),
            "CHAOS_ENTRIES": str(cluster.network.marks),
            "CHAOS_SKEW": str(self.skew),
            "CHAOS_SOURCE": f"127.0.1.{self.index + 2}",
        }
        self.process = subprocess.Popen(
            command,
            env=os.environ | hangs.VARIABLES | environment,
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        start_thread(self.write_log, self.process.stdout)

    def write_log(self, pipe: IO[bytes]) -> None:
        """Copy the output to a file. The process cannot do so while its disk is full."""
        with pipe, self.log.open("ab", buffering=0) as log:
            shutil.copyfileobj(pipe, log, 1)

    def signal(self, number: int) -> None:
        """Send a signal to the process and its workers."""
        if self.process:
            with suppress(ProcessLookupError):  # they have ended, which kill() records
                os.killpg(self.process.pid, number)

    def limit_files(self, size: int) -> None:
        """Let no file of the process and its workers grow beyond `size` bytes."""
        if self.process:
            pid = self.process.pid
            with suppress(OSError):  # they have ended, which kill() records
                workers = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
                for process in (pid, *map(int, workers)):
                    resource.prlimit(process, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))

    def resize_disk(self, free_bytes: int = DISK_BYTES) -> None:
        """Leave only this much space on the node's own file system."""
        if not wait_until(lambda: self._try_resize(free_bytes), START_SECONDS):
            raise ClusterError(f"the disk of node {self.index} cannot be resized")

    def _try_resize(self, free_bytes: int) -> bool:
        with suppress(ClusterError):  # the node has just written more than the new size
            size = shutil.disk_usage(self.disk).used + free_bytes
            mount("-o", f"remount,size={max(size, 4096)}", self.disk)
            return True
        return False

    def kill(self) -> None:
        """kill -9. It is a violation if the process had already ended."""
        if self.process:
            if (status := self.process.poll()) is not None:
                what = f"node {self.index} ended with status {status}: {self.log_end()}"
                self.cluster.violations.append(what)
            self.signal(signal.SIGKILL)
            self.process.wait()
            self.process = None

    def replace_disk(self) -> None:
        """Kill the process and remove all its data."""
        self.kill()
        shutil.rmtree(self.data)
        self.data.mkdir()

    def wait_ready(self) -> None:
        client = Client(self)
        if not wait_until(lambda: client.call("GET", "/_zs3/health").status == 200, START_SECONDS):
            if self.process:
                hangs.abort(self.process)
            raise ClusterError(f"node {self.index} is not ready: {self.log_end()}")

    def ping(self) -> dict[str, Any]:
        """Return the node's view of the cluster, or {} if it does not respond."""
        answer = Client(self).call("GET", "/_zs3/ping")
        return dict(json.loads(answer.body)) if answer.status == 200 else {}

    def log_end(self) -> str:
        return self.log.read_text(errors="replace")[-2000:]

    def id(self) -> str:
        return (self.data / ".node_id").read_text().strip()

    def query_records(self, query: str, value: object) -> list[Any]:
        """Sorted rows of the database of a node."""
        uri = f"file:{self.data}/.index/records.db?mode=ro"
        with closing(sqlite3.connect(uri, uri=True, timeout=10)) as database:
            return sorted(database.execute(query, [value]))

    def leads(self) -> bool:
        """Whether the node has begun the latest term that it knows."""
        terms = self.query_records("SELECT value FROM meta WHERE name = ?", "term")
        return any(term.endswith(self.id()) for [term] in terms)

    def blocks(self) -> list[Path]:
        return sorted((self.data / ".cas").rglob("*.blob"))


class OtherServer(Node):
    """A server that runs already, perhaps on another machine: http://[KEY:SECRET@]HOST:PORT"""

    def __init__(self, index: int, url: str) -> None:
        parts = urlsplit(url)
        self.index, self.skew, self.host = index, 0, parts.netloc.rpartition("@")[2]
        if parts.username and parts.password:
            self.credential = unquote(parts.username), unquote(parts.password)


class Cluster:
    """Running nodes; a single one is a server without --distributed. They end with the context, and
    their files are removed."""

    def __init__(
        self,
        count: int,
        modules: Path = ROOT,
        flags: Sequence[str] = (),
        has_own_disks: bool = False,
        zones: int = 0,
        encryption: str = "",
        conditions: Conditions = FAST,
    ) -> None:
        self.conditions = conditions
        self.zones = zones  # the nodes are put into this many zones in turn
        self.encryption = encryption
        self.has_own_disks = has_own_disks  # whether each node gets a tmpfs
        self.folder = Path(tempfile.mkdtemp(prefix="zs3-chaos-"))
        self.count, self.modules, self.flags = count, modules, flags
        self.is_standalone = count == 1
        self.network = Network(self.folder / "entries")
        self.nodes: list[Node] = []  # replaced and never changed, since other threads read it
        self.violations: list[str] = []  # seen in processes and logs
        self.indexes = itertools.count()

    @functools.cached_property
    def authority(self) -> Authority:
        return Authority(self.folder / "ca.pem")

    def __enter__(self) -> Cluster:
        (self.folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
        try:
            for _ in range(self.count):
                self.add().wait_ready()
            if status := self.wait_settled(START_SECONDS):
                raise ClusterError(status)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.nodes:
            node.kill()
        self.network.close()
        self.violations += self.tracebacks()
        for disk in filter(os.path.ismount, self.folder.glob("*/disk")):
            subprocess.run(["umount", "--lazy", disk], check=True)
        shutil.rmtree(self.folder, ignore_errors=True)

    def unsettled(self) -> str:
        """What the nodes say about the members, unless these are the nodes, or ""."""
        settled = {"members": len(self.nodes), "joining": False}
        states = []
        for node in [] if self.is_standalone else self.nodes:
            status = node.ping()
            states.append({name: status.get(name) for name in (*settled, "joined", "waiting")})
        is_settled = all(settled.items() <= state.items() for state in states)
        return "" if is_settled else f"the nodes {[node.index for node in self.nodes]} say {states}"

    def wait_settled(self, seconds: float) -> str:
        """Wait until unsettled() is "". Returns the last status."""
        wait_until(lambda: not self.unsettled(), seconds)
        return self.unsettled()

    def add(self, *flags: str, zone: str = "") -> Node:
        """Start a new node, without waiting."""
        node = Node(next(self.indexes), self)
        node.zone = zone or node.zone
        self.nodes, node.flags = [*self.nodes, node], flags
        node.start()
        return node

    def remove(self, node: Node) -> None:
        """Kill a node that will not be started again."""
        node.kill()
        self.nodes = [other for other in self.nodes if other is not node]

    def tracebacks(self) -> list[str]:
        """The unexpected exceptions in the logs, each once, with their last three frames."""
        text = "\n".join(log.read_text(errors="replace") for log in self.folder.glob("*/log"))
        traces = re.findall(r"Traceback \(most recent call last\):\n((?:  .*\n)+.*)", text)
        seen = Counter("\n    ".join(trace.splitlines()[-7:]) for trace in traces)
        return [f"{count} times in the logs:\n    {trace}" for trace, count in seen.items()]
