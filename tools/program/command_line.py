"""The entry point of the full server."""

import functools
import gc
import os
import sys
from collections.abc import Sequence

from zs3 import LOG, block_signals, is_traced, prepare_process, print_usage

from ..server.assembly import API
from ..server.serving.held_log import HELD_LOG
from ..server.serving.jobs import NO_THREADS
from .arguments import parse_arguments
from .banner import print_banner, variable_without_extension
from .commands import run_command
from .data_directory import open_store, prepare_folder
from .health_check import check_arguments, check_health
from .reloading import WatchedFiles
from .serving import open_listeners, serve
from .workers import serve_workers


def run_program(argv: Sequence[str] | None) -> int:
    """Run the server, or the command that the first argument names. Return the exit status."""
    if argv is None:
        argv = sys.argv[1:]
        if is_traced():
            os.environ.setdefault("ZS3_WORKERS", "1")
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
        sys.exit(print_usage(error))
    files = WatchedFiles()
    args = parse_arguments(argv, API)  # this process is one server, so it needs no copy
    if problem := variable_without_extension(args):
        print(f"zs3: error: {problem}", file=sys.stderr)
        return 2
    prepare_process(HELD_LOG)
    try:
        listeners = open_listeners(args)
        prepare_folder(args)
    except OSError as error:
        print(f"zs3: {error.strerror}", file=sys.stderr)
        return 1
    gc.freeze()  # or each worker's garbage collector would copy the memory that they share
    block_signals()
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
