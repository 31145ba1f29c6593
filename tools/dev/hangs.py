"""Make a process that hangs print the stacks of all its threads, before it is killed.

The process needs a session of its own, and VARIABLES in its environment.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

VARIABLES = {"PYTHONFAULTHANDLER": "1"}
DUMP_SECONDS = 5


def running_in(group: int) -> list[int]:
    """Return the processes of a group that have not exited, with its leader last. Needs Linux."""
    found = []
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # it has just exited
            state, _, its_group, *_ = (
                Path(f"/proc/{name}/stat").read_bytes().split(b")")[-1].split()
            )
            if int(its_group) == group and state != b"Z":
                found.append(int(name))
    return sorted(found, key=lambda pid: pid == group)


def abort(process: subprocess.Popen[Any]) -> None:
    """End a process and its children. On Linux, each Python first writes its stacks to stderr."""
    if sys.platform == "linux":
        with suppress(ProcessLookupError):  # they have all exited
            os.killpg(process.pid, signal.SIGSTOP)  # they take turns, or their letters would mix
            for pid in running_in(process.pid):
                with suppress(ProcessLookupError):  # it was about to exit
                    os.kill(pid, signal.SIGABRT)
                    os.kill(pid, signal.SIGCONT)
                deadline = time.monotonic() + DUMP_SECONDS
                while pid in running_in(process.pid) and time.monotonic() < deadline:
                    time.sleep(0.01)
    process.kill()


def run(
    command: Sequence[str], timeout: float | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Like subprocess.run with captured text. After any timeout, even pytest's, show the stacks."""
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(
        command, text=True, start_new_session=True, **pipes, **options
    ) as process:
        try:
            output, errors = process.communicate(timeout=timeout)
        except BaseException:
            abort(process)
            try:
                print(*process.communicate(timeout=DUMP_SECONDS), file=sys.stderr)
            except subprocess.TimeoutExpired as error:  # a process in another session has the pipes
                print((error.stderr or b"").decode(errors="replace"), file=sys.stderr)
            raise
    return subprocess.CompletedProcess(command, process.returncode, output, errors)
