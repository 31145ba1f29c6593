"""The entry point of the full server."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import logging
import sys
import threading
from collections.abc import Sequence

from zs3 import (
    LOG,
    LOG_FILE,
    MAX_CONNECTIONS,
    RELOAD_SIGNALS,
    STOP_SIGNALS,
    CredentialFiles,
    MiB,
    exit_with_usage,
)

from ..server.assembly import API
from ..server.serving.jobs import NO_THREADS
from ..server.system import os, resource, signal
from .arguments import parse_arguments
from .banner import print_banner, variable_without_extension
from .commands import run_command
from .data_directory import open_store, prepare_folder
from .health_check import check_arguments, check_health
from .serving import open_listeners, serve
from .workers import serve_workers


def main(argv: Sequence[str] | None = None) -> int:
    """Run the server, or the command that the first argument names. Return the exit status."""
    if argv is None:
        argv = sys.argv[1:]
        if os.path.basename(sys.argv[0]) in ("minio", "minio.exe"):  # a link with that name
            return run_command("server", argv) or 0
    if argv and not argv[0].startswith("-"):
        exit_status = run_command(argv[0], [*argv[1:]])
        if exit_status is not None:
            return exit_status
    try:
        if address := check_arguments(argv):
            return check_health(address)
    except ValueError as error:
        exit_with_usage(error)
    files = CredentialFiles()
    args = parse_arguments(argv, API)  # this process is one server, so it needs no copy
    if problem := variable_without_extension(args):
        print(f"zs3: error: {problem}", file=sys.stderr)
        return 2
    logging.basicConfig(stream=LOG_FILE, level=logging.INFO, format="zs3: %(message)s")
    with contextlib.suppress(OSError):  # there is no /dev/null
        while (null := os.open(os.devnull, os.O_RDWR)) <= 2:
            pass  # fill descriptors 0 to 2 if closed, or the log could be written into an object
        os.close(null)
    # Listing a key 512 directories deep nests 512 generators, which needs 1 MiB. Python 3.12 and
    # 3.13 can recurse deeper than that in C, such as in JSON, before they raise RecursionError.
    threading.stack_size(4 * MiB if (3, 12) <= sys.version_info < (3, 14) else MiB)
    try:
        listeners = open_listeners(args)
        prepare_folder(args)
    except OSError as error:
        print(f"zs3: {error.strerror}", file=sys.stderr)
        return 1
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)  # -1: no limit
    # A connection needs up to 6 descriptors, during a copy.
    wanted = 6 * MAX_CONNECTIONS if hard < 0 else min(6 * MAX_CONNECTIONS, hard)
    if 0 <= soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    with contextlib.suppress(AttributeError, OSError, TypeError):  # not glibc
        libc = ctypes.CDLL(None)
        libc.malloc_trim(0)  # frees about 5 MB left over from compiling this module
        libc.mallopt(-8, 1)  # M_ARENA_MAX: otherwise, each thread keeps the memory of large bodies
    if hasattr(gc, "freeze"):  # not PyPy
        gc.freeze()  # or each worker's garbage collector would copy the memory that they share
    # Block the signals for sigwait. Threads and workers inherit the mask.
    signal.pthread_sigmask(signal.SIG_BLOCK, [*STOP_SIGNALS, *RELOAD_SIGNALS])
    for number in RELOAD_SIGNALS:
        signal.signal(number, signal.SIG_DFL)  # nohup ignores it, and then some systems discard it
    try:
        store = open_store(args) if args.distributed else None  # prepare_folder tried a FileStore
        print_banner(args, argv)
        run = serve_workers if args.workers > 1 else functools.partial(serve, store=store)
        run(args, *listeners, files=files)  # closes the listeners
    except RuntimeError as error:
        if "new thread" not in str(error):  # Python has no type of error for that
            raise
        LOG.error("cannot start, because %s", NO_THREADS)
        return 1
    LOG.info("stopped by a signal")
    if args.unfinished:
        LOG.error("%s", args.unfinished)
        return 1
    return 0
