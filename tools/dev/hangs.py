"""Make a process that hangs print the stacks of all its threads, before it is killed.

The process needs a session of its own, and VARIABLES in its environment.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

VARIABLES = {"PYTHONFAULTHANDLER": "1"}
DUMP_SECONDS = 5


def abort(process: subprocess.Popen[Any]) -> None:
    """End a process and its children. Each Python first writes its stacks to standard error."""
    if sys.platform != "win32":
        # They have all exited, or one of them ignores the signal.
        with suppress(ProcessLookupError, PermissionError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGABRT)
            process.wait(DUMP_SECONDS)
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
