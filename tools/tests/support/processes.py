"""Look at the processes of a server, and pause them."""

import os
import signal
import subprocess
import sys
from pathlib import Path

# Only Linux lists the children of a process, and only if its kernel was built to.
LISTS_CHILDREN = sys.platform == "linux" and os.path.exists("/proc/thread-self/children")


def children(pid: int) -> list[int]:
    """Return the IDs of the processes that a process's main thread has started. Needs Linux."""
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def all_workers_serve(pid: int) -> bool:
    """Return whether a server has started all its workers, and each has opened its store.

    A process starts its first thread after it has opened its store. The parent of workers has no
    threads, and sleeps only after it has forked the last worker.
    """
    try:
        if len(os.listdir(f"/proc/{pid}/task")) > 1:
            return True
        is_asleep = "State:\tS" in Path(f"/proc/{pid}/status").read_text()
        workers = children(pid)
    except FileNotFoundError, ProcessLookupError:  # it has exited
        return False
    return is_asleep and bool(workers) and all(map(all_workers_serve, workers))


def pause(process: subprocess.Popen) -> None:
    """Stop a process until it gets SIGCONT.

    This waits for the signal to take effect. Until then, the process's threads can still respond.
    """
    process.send_signal(signal.SIGSTOP)
    _, status = os.waitpid(process.pid, os.WUNTRACED)
    assert os.WIFSTOPPED(status), "the process has exited"
