"""Send changed requests to a new server process, and check that it copes with each of them.

A finding is a server that has exited, a traceback in its log, status 500, a response that is
missing or is not valid HTTP, or a request that takes more than MAX_CPU_SECONDS."""

import contextlib
import os
import socket
import ssl
import subprocess
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from unittest import mock

import trustme

from fuzz import examples, messages
from fuzz.examples import Example
from fuzz.messages import Call, Message, Scene
from fuzz.mutations import mutate_bytes
from ports import reserve_port
from support.checksums import md5_base64
from support.client import Answer, Connection
from support.servers import (
    ACL,
    CHANGED,
    QUICK_FOUNDING,
    QUICK_KEY,
    Server,
    distributed,
    lone_server,
)
from support.signatures import ADMIN
lazy import zs3_dist  # it needs a Unix system

MAX_CPU_SECONDS = 3.0  # the most expensive valid documents need a few tenths of a second
RESPONSE_SECONDS = 60
MAX_FINDINGS = 3  # per round
SCENE_REQUESTS = 150  # then the fuzzer takes a new bucket, because the old bucket is a mess
CLUSTER_SECRET = "secret"

EXTENSIONS = "events,https,metrics,object-lock,temporary-keys,usage,users,watch"
# The cluster has no `aws`, so that it runs the built-in operations that this extension replaces.
SERVERS = {
    "standalone": f"{EXTENSIONS},aws,mirror",
    "cluster": EXTENSIONS,
    "start": f"{EXTENSIONS},aws",
    "lone": "",  # a copy of zs3.py that runs alone
}
# Runs zs3.start(), which is stricter and has steps of its own, with the command line's options.
START = """
import threading, zs3
{}
flags = [flag[2:].split("=", 1) for flag in sys.argv[1:]]
options = {{name.replace("-", "_"): value for name, value in flags}}
server = zs3.start(any_credentials=True, **options)
print(server.url, file=sys.stderr, flush=True)
threading.Event().wait()
"""


@contextlib.contextmanager
def running(kind: str, directory: Path, change: str = "") -> Iterator[Server]:
    """Start one of the SERVERS. `change` is Python source that modifies zs3 first.

    The server contacts only its mirror's target, and ports of this machine that are closed."""
    certificate = trustme.CA().issue_cert("localhost")
    certificate.private_key_and_cert_chain_pem.write_to_path(directory / "tls.pem")
    options = [ACL, f"--certificate={directory}/tls.pem", "--host=127.0.0.1", "--domain=s3.test"]
    if kind == "lone":
        with contextlib.ExitStack() as stack:
            server = lone_server(*options, data=directory / "data", change=change)
            stack.callback(server.kill)
            yield server
        return
    options += f"--extension={SERVERS[kind]}", "--trusted-proxy=127.0.0.1"
    options.append(f"--events=http://127.0.0.1:{reserve_port()}/")
    prelude = CHANGED.format(change)
    with contextlib.ExitStack() as stack:
        if kind == "standalone":
            target = Server("--acl=admin:target:secret", "--workers=1", data=directory / "target")
            stack.callback(target.kill)
            options += "--workers=1", f"--mirror=http://target:secret@127.0.0.1:{target.port}"
        elif kind == "cluster":
            options += *distributed([]), f"--cluster-secret={CLUSTER_SECRET}", "--cloud-headers"
            options.append("--cluster-encryption=off")  # or no message would reach its parser
            prelude = CHANGED.format(f"{QUICK_KEY}; {QUICK_FOUNDING}\n{change}")
        else:
            prelude = START.format(change)
        server = Server(*options, data=directory / "data", prelude=prelude)
        stack.callback(server.kill)
        yield server


def peer_seal():
    """Return the zs3_dist.Seal of another node, whose address is a closed port."""
    contact = zs3_dist.Contact(7, f"127.0.0.1:{reserve_port()}")
    with mock.patch.object(zs3_dist, "KEY_ROUNDS", 1):  # as QUICK_KEY sets it
        return zs3_dist.Seal(contact, CLUSTER_SECRET)


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, or 0 on a system that does not show it in /proc."""
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return 0


def client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def client_hello() -> bytes:
    """Return the first bytes that a TLS client sends."""
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        client_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


class Sender:
    """Sends messages, on one connection for as long as the server keeps it open."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.connection: Connection | None = None
        self.uses_tls = False

    def connect(self, uses_tls: bool) -> Connection:
        connection = Connection(self.port)
        connection.socket.settimeout(RESPONSE_SECONDS)
        if uses_tls:
            connection.file.close()
            connection.socket = client_context().wrap_socket(connection.socket)
            connection.file = connection.socket.makefile("rb")
        return connection

    def close(self) -> None:
        if self.connection:
            self.connection.close()
        self.connection = None

    def send(self, message: Message) -> Answer:
        """Return the response, with status 0 if none is due. Raises OSError if it is missing."""
        if not message.is_framed:
            with self.connect(uses_tls=False) as connection:
                return self.send_broken(connection, message.data)
        connection = self.connection = self.connection or self.connect(self.uses_tls)
        connection.send(message.data)
        answer = self.receive(connection, message.data)
        if answer.headers.get("connection") == "close":
            self.close()
        return answer

    def send_broken(self, connection: Connection, data: bytes) -> Answer:
        """Send bytes and then the end of the stream, so that the server cannot wait for more."""
        connection.send(data)
        with contextlib.suppress(OSError):  # the server has responded and closed the connection
            connection.socket.shutdown(socket.SHUT_WR)
        if b"\r\n\r\n" in data.lstrip(b"\r\n") and not data.startswith(b"\x16"):
            return self.receive(connection, data.lstrip(b"\r\n"))
        with contextlib.suppress(ConnectionResetError):
            connection.file.read()
        return Answer(0, {}, b"")

    def receive(self, connection: Connection, data: bytes) -> Answer:
        if b"events" in data.partition(b"\r\n")[0]:  # a listener's response never ends
            answer = connection.answer("HEAD")
            return answer._replace(headers={"connection": "close"})
        return connection.answer("HEAD" if data.startswith(b"HEAD ") else "GET")

    def send_example(self, example: Example, scene: Scene) -> Answer:
        """Send an example unchanged, signed by the admin."""
        call = Call.of(example, scene)
        if example.body:
            call.headers["content-md5"] = md5_base64(call.body)
        messages.sign(call)
        return self.send(call.to_message())


def new_scene(sender: Sender, bucket: str, settings: list[str], has_sts: bool = True) -> Scene:
    """Create a bucket with these settings, an object, an incomplete upload and a session."""
    scene = Scene({"BUCKET": bucket, "VERSION": "null", "UPLOAD": "", "ETAG": ""})

    def send(line: str, body: str = "") -> Answer:
        return sender.send_example(Example(line, body), scene)

    for name in ("target", "BUCKET"):
        send(f"PUT /{name}")
    send("PUT /target?versioning", examples.CONFIGURATIONS["versioning"])
    for name in settings:  # not every server has every feature
        send(f"PUT /BUCKET?{name}", examples.CONFIGURATIONS[name])
    written = send("PUT /BUCKET/k", examples.DATA).ok()
    scene.names["ETAG"] = written.etag.strip('"')
    scene.names["VERSION"] = written.headers.get("x-amz-version-id", "null")
    scene.names["UPLOAD"] = send("POST /BUCKET/parts?uploads").ok().text("UploadId")
    send("PUT /BUCKET/parts?partNumber=1&uploadId=UPLOAD", examples.DATA).ok()
    if has_sts:
        call = messages.sts_call(scene.fill_all(examples.STS_FIELDS), ADMIN)
        scene.session = session_of(sender.send(call.to_message()).ok())
    return scene


def session_of(answer: Answer) -> messages.Credential:
    names = "SessionToken", "AccessKeyId", "SecretAccessKey"
    return tuple(answer.text(f".//{name}") for name in names)


@dataclass
class Result:
    statuses: Counter[int] = field(default_factory=Counter)  # of the fuzzed requests
    findings: list[str] = field(default_factory=list)
    max_cpu_seconds: float = 0.0


class Round:
    """The requests of one seed."""

    def __init__(self, kind: str, seed: int, server: Server) -> None:
        self.rng = Random(seed)
        self.server = server
        self.sender = Sender(server.port)
        self.seal = peer_seal() if kind == "cluster" else None
        self.is_lone = kind == "lone"
        self.result = Result()

    @property
    def is_over(self) -> bool:
        """Whether further requests would probably only repeat a finding."""
        return self.server.process.poll() is not None or len(self.result.findings) >= MAX_FINDINGS

    def play_scene(self, bucket: str) -> None:
        rng = self.rng
        self.sender.close()
        self.sender.uses_tls = rng.random() < 0.1
        optional = ["versioning", "object-lock", "policy", "cors", "website", "notification"]
        settings = [name for name in optional if rng.random() < 0.5]
        scene = new_scene(self.sender, bucket, settings, has_sts=not self.is_lone)
        for example in examples.ADMIN_SETUP:  # a cluster rejects them
            self.sender.send(messages.signed_by_admin(Call.of(example, scene)).to_message())
        end = self.result.statuses.total() + SCENE_REQUESTS
        while self.result.statuses.total() < end and not self.is_over:
            self.step(scene)

    def step(self, scene: Scene) -> None:
        rng = self.rng
        choice = rng.randrange(112)
        if self.is_lone and rng.random() < 0.7:
            self.write_and_read(scene, rng.choice(examples.PLAIN_WRITES))
        elif choice >= 100:
            self.check(messages.admin_message(rng, scene))
        elif choice < 45:
            self.write_and_read(scene, rng.choice(examples.WRITES))
        elif choice < 53:
            self.write_and_read(scene, Example("PUT /BUCKET?policy", examples.BUCKET_POLICY))
        elif choice < 70:
            example = rng.choice([*examples.OBJECT_READS, *examples.OTHERS])
            self.check(messages.s3_message(rng, scene, example))
        elif choice < 80:
            self.check(messages.form_message(rng, scene))
        elif choice < 86:
            answer = self.check(messages.sts_message(rng, scene))
            if answer.status == 200 and b"<SessionToken>" in answer.body:
                scene.session = session_of(answer)
        elif choice == 86:
            self.check(Message(mutate_bytes(rng, client_hello()), is_framed=False))
        elif choice < 94 and self.seal:
            if self.check(messages.peer_message(rng, self.seal)).status != 200:
                self.sender.close()  # between nodes, no header announces the end of a connection
        else:
            self.check(messages.own_path_message(rng, scene))

    def write_and_read(self, scene: Scene, example: Example) -> None:
        """Send a write. If the server accepts it, make the server use what it has stored."""
        if self.check(messages.s3_message(self.rng, scene, example)).status in (200, 204):
            same = Example(f"GET {example.line.split(' ')[1]}")
            for reading in (same, self.rng.choice(examples.OBJECT_READS)):
                self.check(messages.s3_message(self.rng, scene, reading))

    def check(self, message: Message) -> Answer:
        """Send a message, and record what goes wrong."""
        pid = self.server.process.pid
        before = cpu_seconds(pid)
        problems = []
        try:
            answer = self.sender.send(message)
        except (OSError, AssertionError, ValueError, KeyError) as error:
            problems.append(f"no valid response: {error!r:.300}")
            answer = Answer(0, {}, b"")
            self.sender.close()
        seconds = cpu_seconds(pid) - before
        if answer.status == 500:
            problems.append("status 500")
        if seconds > MAX_CPU_SECONDS:
            problems.append(f"{seconds:.1f} s of CPU")
        if problems:
            shown = message.data[:1500]
            self.result.findings.append(f"{', '.join(problems)} for the request {shown!r}")
        self.result.statuses[answer.status] += 1
        self.result.max_cpu_seconds = max(self.result.max_cpu_seconds, seconds)
        return answer


def tracebacks(lines: list[str]) -> Iterator[str]:
    """Yield each traceback in a log, up to the line with the exception."""
    for start, line in enumerate(lines):
        if line.startswith("Traceback"):
            ends = (end for end in range(start + 1, len(lines)) if not lines[end].startswith(" "))
            end = next(ends, len(lines)) + 1
            yield "\n".join(text[:300] for text in [line, *lines[start + 1 : end][-10:]])


def run_round(kind: str, seed: int, requests: int, directory: Path, change: str = "") -> Result:
    """Send at least `requests` fuzzed requests to a new server of this kind."""
    with running(kind, directory, change) as server:
        fuzzer = Round(kind, seed, server)
        result = fuzzer.result
        with contextlib.closing(fuzzer.sender):
            while result.statuses.total() < requests and not fuzzer.is_over:
                try:
                    fuzzer.play_scene(f"fuzz-{result.statuses.total()}")
                except (OSError, AssertionError) as error:
                    result.findings.append(f"a valid request failed: {error!r:.1000}")
                    break
        if result.findings:  # if the server has crashed, its exit status may still be on the way
            with contextlib.suppress(subprocess.TimeoutExpired):
                server.process.wait(1)
        if server.process.poll() is not None:
            result.findings.append(f"the server exited with {server.process.returncode}")
    result.findings += dict.fromkeys(tracebacks(server.lines))  # each only once
    return result
