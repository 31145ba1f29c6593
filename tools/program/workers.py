"""Runs the processes of --workers, and restarts any that exit."""

import contextlib
import ctypes
import os
import socket
import time
from collections.abc import Sequence

from zs3 import LOG, RELOAD_SIGNALS, STOP_SIGNALS, WATCH_SECONDS, S3Error, signal

from ..server.serving.jobs import NO_THREADS
from .arguments import Arguments
from .data_directory import open_store
from .reloading import WatchedFiles, reread_credentials
from .serving import create_buckets, serve

RESPAWN_SECONDS = 1.0  # delay before restarting a worker, since the cause may persist


def run_worker(
    args: Arguments, listeners: Sequence[socket.socket], parent: int, files: WatchedFiles
) -> None:
    """Serve in a forked process until SIGTERM or, on Linux, until the parent exits."""
    with contextlib.suppress(AttributeError):  # not Linux
        # PR_SET_PDEATHSIG: get SIGTERM if the parent dies.
        ctypes.CDLL(None).prctl(1, signal.SIGTERM)
    try:
        if os.getppid() == parent:
            files.look_again()
            serve(args, *listeners, files=files)
    except Exception as error:  # an unmount or a shortage of threads needs no traceback
        reason = NO_THREADS if "new thread" in str(error) else error
        is_bug = not isinstance(reason, (S3Error, str))
        LOG.error("a worker process failed: %s", reason, exc_info=is_bug)
    finally:
        os._exit(0)


def _cores_for_workers(count: int) -> list[int]:
    """Return a core for each worker, or [] if the workers should not pin any threads.

    With more cores than workers, several servers might choose the same cores and leave others idle.
    """
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if len(cores) != count:
        return []
    # A system call filter may kill the caller, so a child process tries first.
    with contextlib.suppress(OSError):  # there can be no more processes
        if not (pid := os.fork()):
            try:
                ctypes.CDLL(None).prctl(4, 0)  # PR_SET_DUMPABLE: leave no core dump
                os.sched_setaffinity(0, cores)
                os._exit(0)
            finally:
                os._exit(1)
        if os.waitpid(pid, 0)[1] == 0:
            return cores
    return []


def serve_workers(args: Arguments, *listeners: socket.socket, files: WatchedFiles) -> None:
    """Run --workers processes that share the listeners and data, and restart any that exit."""
    store = open_store(args)
    create_buckets(store, args)  # only once, or a restarted worker would recreate a deleted bucket
    parent = os.getpid()
    workers: dict[int, int] = {}  # process ID -> the worker's number
    signal.signal(signal.SIGCHLD, lambda *_: None)  # sigwait and waitpid fail if it is ignored
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD, signal.SIGALRM])
    cores = _cores_for_workers(args.workers) if args.fsync else []
    if files.variables:  # a timer instead of a thread, because this process forks
        signal.setitimer(signal.ITIMER_REAL, WATCH_SECONDS, WATCH_SECONDS)
    awaited = [signal.SIGCHLD, signal.SIGALRM, *STOP_SIGNALS, *RELOAD_SIGNALS]
    while not signal.sigpending() & set(STOP_SIGNALS):  # main() blocks them
        if ended := {pid for pid in workers if os.waitpid(pid, os.WNOHANG) != (0, 0)}:
            LOG.error("workers exited unexpectedly: %s", ended)
            workers = {pid: number for pid, number in workers.items() if pid not in ended}
            time.sleep(RESPAWN_SECONDS)
        try:
            for number in set(range(args.workers)).difference(workers.values()):
                if store.local_files:
                    store.local_files.guard()  # a new worker would set up the wrong directory
                if not (pid := os.fork()):
                    args.core = cores[number : number + 1]
                    run_worker(args, listeners, parent, files)
                workers[pid] = number
            received = signal.sigwait(awaited)
            if received in STOP_SIGNALS:
                break
            is_requested = received in RELOAD_SIGNALS
            if is_requested or files.have_changed():  # or a new worker would get revoked keys
                with contextlib.suppress(ValueError):  # the workers will log the same error
                    reread_credentials(args, files, is_requested)
            if is_requested:
                for pid in workers:
                    os.kill(pid, received)
        except (OSError, S3Error) as error:
            LOG.error("cannot start a worker: %s", error)
            time.sleep(RESPAWN_SECONDS)
    for listener in listeners:
        listener.close()  # otherwise, new clients would wait for a response
    for pid in workers:
        os.kill(pid, signal.SIGTERM)
    for pid in workers:
        os.waitpid(pid, 0)
    store.close()
