"""Start and kill the servers of a checkout."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cuts_check.tally import LOGS
from isolation import SCRATCH, run
from small_client import NO_RESPONSE, Client

SLOW_FLUSH = SCRATCH / "slow_flush.so"
TIMEOUT_SECONDS = 60
ZS3 = (sys.executable, str(Path(__file__).with_name("launch.py")))


def compile_slow_flush() -> None:
    run("gcc", "-shared", "-fPIC", "-o", SLOW_FLUSH, Path(__file__).with_name("slow_flush.c"))


class Process:
    """A zs3 command, with its workers."""

    def __init__(self, name: str, source: Path, port: int, words: Sequence[str]) -> None:
        self.port = port
        self.log = LOGS / f"{name}.log"
        environment = os.environ | {"PYTHONPATH": str(source), "LD_PRELOAD": str(SLOW_FLUSH)}
        with open(self.log, "a") as log:
            print(f"--- started at {time.monotonic():.4f}", file=log, flush=True)
            self._child = subprocess.Popen(
                [*ZS3, *words, f"--port={port}", "--min-part-size=1024"],
                stdout=log,
                stderr=log,
                cwd=SCRATCH,
                env=environment,
                start_new_session=True,
            )

    def client(self) -> Client:
        return Client(f"127.0.0.1:{self.port}", TIMEOUT_SECONDS)

    def status(self, name: str = "status") -> dict[str, Any]:
        """Return /_zs3/status, or a node's /_zs3/ping. Without a response, return {}."""
        if self._child.poll() is not None:
            raise RuntimeError(f"the server has exited: {self.log.read_text()[-1000:]}")
        try:
            reply = self.client().send("GET", f"/_zs3/{name}")
        except NO_RESPONSE:
            return {}
        return json.loads(reply.text) if reply.text.startswith("{") else {}

    def is_ready(self) -> bool:
        return bool(self.status().get("ready"))

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._child.pid, signal.SIGKILL)

    def wait(self) -> None:
        """As process 1, the lab inherits the workers."""
        self._child.wait()
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-self._child.pid, 0)


def problems_in(status: dict[str, Any]) -> list[str]:
    """Return the problems that `zs3 status` would print."""
    sections = [status, *(each for each in status.values() if isinstance(each, dict))]
    return sorted({text for section in sections for text in section.get("problems") or ()})
