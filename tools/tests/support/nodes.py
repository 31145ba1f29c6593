"""Start a cluster of real processes."""

import contextlib
import http.client
import json
import random
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from ports import reserve_port
from support.checksums import sha256_hex
from support.servers import CHANGED, QUICK_KEY, Program, program
from support.signatures import Signer
from zs3_dist import Message

QUICK = ("--gossip-interval-ms=300", "--gc-grace=1", "--tombstone-grace=3")
NODES: list[Process] = []

DEFAULT_ADMIN = ("admin", "minioadmin", "minioadmin")


class Process(Program):
    """`python zs3.py --distributed` on its own port. With `cwd`, it chooses its directory."""

    program = program(CHANGED.format(QUICK_KEY))

    def __init__(
        self, data: Path, *flags: str, bootstrap: Process | None = None, cwd: Path | None = None
    ) -> None:
        super().__init__()
        self.data, self.flags, self.cwd = data, flags, cwd
        self.join = [f"--bootstrap=127.0.0.1:{bootstrap.port}"] if bootstrap else []
        self.port = reserve_port()
        self.start()
        NODES.append(self)

    def start(self, *more: str) -> None:
        command = [*self.program, "--distributed"]
        command += [f"--port={self.port}", "--host=127.0.0.1", "--quiet"]
        folder = [] if self.cwd else [f"--data-dir={self.data}"]
        self.launch([*command, *QUICK, *folder, *self.flags, *self.join, *more], {}, self.cwd)

    def ask(
        self, method: str, path: str, body: bytes = b"", credential: Any = DEFAULT_ADMIN
    ) -> tuple[int, bytes]:
        """Send a request. It is anonymous if `credential` is None."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        signer = Signer(credential or DEFAULT_ADMIN)
        digest = sha256_hex(body)
        raw_path, _, query = path.partition("?")
        headers = {"host": f"127.0.0.1:{self.port}", "x-amz-date": signer.date}
        headers["x-amz-content-sha256"] = digest
        proof = signer.signature(method, raw_path, query, headers, digest)
        if credential:
            headers["authorization"] = signer.authorization(headers, proof)
        with contextlib.closing(connection):
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def ping(self) -> Message:
        return cast(Message, json.loads(self.ask("GET", "/_zs3/ping")[1]))

    def wait(self, what: Callable[[Message], bool], seconds: float = 60.0) -> Message:
        """Until `ping` is as wanted."""
        deadline = time.monotonic() + seconds
        last: Any = None
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                last = self.ping()
                if what(last):
                    return cast(Message, last)
            time.sleep(0.05)
        statuses = {node.port: node.process.poll() for node in NODES}  # None: it runs
        raise AssertionError(f"{last} {statuses} {self.log[-2000:]}")

    def logs(self, text: str, seconds: float = 60.0) -> None:
        """Until its log has this text."""
        self.wait_for_line(re.escape(text), seconds)

    def members(self, count: int) -> None:
        self.wait(lambda ping: ping["joined"] and ping["members"] == count and not ping["joining"])


def start_cluster(folder: Path, count: int, *flags: str) -> list[Process]:
    nodes = [Process(folder / "0", *flags)]
    nodes[0].members(1)
    for number in range(1, count):
        nodes.append(Process(folder / str(number), *flags, bootstrap=nodes[0]))
    for node in nodes:
        node.members(count)
    return nodes


BIG = random.Random(1).randbytes(2_500_000)  # three blocks
