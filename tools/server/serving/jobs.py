"""Starts the threads that the server needs, and reports those that wait or have crashed."""

import contextlib
import mmap
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from zs3 import MiB, warn_once

_STACK_LOCK = threading.RLock()  # guards threading.stack_size(), a setting of the whole process
if sys.platform == "linux":  # a fork must not wait for it while it holds ThreadPoolExecutor's lock
    os.register_at_fork(after_in_child=_STACK_LOCK._at_fork_reinit)  # type: ignore[attr-defined]


@contextlib.contextmanager
def large_stacks() -> Iterator[None]:
    """Give the threads that start in this block glibc's usual stack, unless a size was chosen.

    musl gives a thread 128 KiB, which is too little for a key that is 400 directories deep.
    """
    if sys.platform != "linux":
        yield
        return
    with _STACK_LOCK:
        chosen = threading.stack_size(8 * MiB) or 0  # the size cannot be read without setting it
        threading.stack_size(chosen or 8 * MiB)
        try:
            yield
        finally:
            threading.stack_size(chosen)


def start_thread(run: Callable[..., Any], *arguments: Any, name: str = "") -> threading.Thread:
    """Start a daemon thread whose stack has room for any key. Raises RuntimeError."""
    thread = threading.Thread(target=run, args=arguments, name=name, daemon=True)
    with large_stacks():
        thread.start()
    return thread


# A job is a thread that the server needs, such as a STARTED step or a sender of events. The workers
# share these two values, so that each worker's status reports the jobs of all.
LAST_JOB_DELAY = memoryview(mmap.mmap(-1, 8)).cast("d")  # the monotonic time of a failed start
CRASHED_JOB = mmap.mmap(-1, 100)  # the name of the last job that has raised an exception
JOB_DELAY_SECONDS = 5.0  # for this long after a failed start, the status says that a job is waiting
NO_THREADS = (
    "the system allows zs3 no more threads. Raise its limit on processes (TasksMax=, --pids-limit"
    " or ulimit -u), or give it more memory."
)


def run_job(name: str, run: Callable[..., Any], *arguments: Any) -> None:
    """Call run(*arguments). If that raises, the status says so until the server is restarted."""
    try:
        run(*arguments)
    except Exception:
        CRASHED_JOB[:] = name.encode()[: len(CRASHED_JOB)].ljust(len(CRASHED_JOB))
        raise  # threading.excepthook logs it


def start_job(name: str, run: Callable[..., Any], *arguments: Any) -> threading.Thread | None:
    """Start a thread for run_job(), or return None if the system allows no more threads.

    In that case, try again at least every few seconds. The status says so for as long as you do.
    """
    try:
        return start_thread(run_job, name, run, *arguments, name=name)
    except RuntimeError, MemoryError:
        LAST_JOB_DELAY[0] = time.monotonic()
        warn_once("WARNING: the background job %s has to wait, because %s", name, NO_THREADS)
        return None


def job_problems() -> Iterator[str]:
    """Yield a sentence for the operator if a job is waiting for a thread, or has crashed."""
    if LAST_JOB_DELAY[0] and time.monotonic() < LAST_JOB_DELAY[0] + JOB_DELAY_SECONDS:
        yield f"A background job has to wait, because {NO_THREADS}"
    if name := CRASHED_JOB[:].rstrip(b" \0").decode(errors="replace"):
        yield f"The background job {name} has crashed. See the log, and restart the server."
