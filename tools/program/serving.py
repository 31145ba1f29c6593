"""Runs one server process until a signal stops it."""

import contextlib
import functools
import math
import os
import socket
import sys
import time

from zs3 import (
    LOG,
    RELOAD_SIGNALS,
    STOP_SIGNALS,
    S3Error,
    Service,
    Store,
    delete_idle_uploads,
    listen,
    signal,
    unix_time,
    warn_once,
    well_known,
)

from ..server.api import api_of
from ..server.serving.connections import Server, ThreadedServer
from ..server.serving.jobs import run_job, start_job, start_thread
from ..server.stages import STARTED
from ..server.storage.clock import CLOCK, note_time, record_time, uptime
from ..server.storage.files import probe_disks
from ..server.storage.nodes import node_of
from ..server.storage.shared_directories import SWEEP_SECONDS
from .arguments import Arguments, make_settings
from .data_directory import open_store
from .reloading import RELOADING, WatchedFiles, reload, watch_files

RETRY_SECONDS = 0.5  # delay between attempts to create the --bucket buckets, or to start a job
NODE_START_SECONDS = 15.0  # for this long, it is normal that a node has no cluster yet


def open_listeners(args: Arguments) -> list[socket.socket]:
    """Listen on --port and --page-port, and store the actual host and ports in `args`.

    With the default credentials, only this machine can connect unless --host is given. Raises
    OSError.
    """
    host = args.host
    is_private = bool(well_known(args.credentials))
    listeners = listen(host, args.port, is_private)
    args.host, args.port = listeners[0].getsockname()[:2]
    if args.page_port:
        address, _, port = args.page_port.rpartition(":")
        if is_private and not address.startswith(("127.", "localhost", "[::1]")):
            address = ""  # the console's port serves the S3 API too
        pages = listen(address.strip("[]") or host, int(port), is_private, "--page-port")
        args.page_host, args.page_port = map(str, pages[0].getsockname()[:2])
        listeners += pages
    return listeners


def delete_uploads(store: Store, before: float, idle: frozenset[int] = frozenset()) -> list[int]:
    """Delete the uploads that have received no part since `before`, or whose fingerprint is `idle`.

    Return as delete_idle_uploads does.
    """

    def is_expired(fingerprint: int, dates: list[float]) -> bool:
        return fingerprint in idle or max(date + CLOCK.delay(date) for date in dates) < before

    return [] if node_of(store).clock_is_wrong() else delete_idle_uploads(store, is_expired)


def sweep_uploads(store: Store, expiry: float, waits: bool = False) -> None:
    """Periodically delete uploads that have received no part for `expiry` seconds. Runs forever.

    If `waits` is set, the first sweep is delayed, which gives the clock time to be corrected.
    """
    pause = min(SWEEP_SECONDS, max(expiry / 2, 1.0))
    if waits:
        note_time(store, unix_time(), uptime())
        time.sleep(pause)
    # A clock that restarts in 1970 may never pass an upload's date, so use the uptime too.
    first_seen: dict[int, float] = {}  # the uptime, by an upload's fingerprint
    while True:
        note_time(store, now := unix_time(), up := uptime())
        try:
            idle = frozenset(upload for upload, since in first_seen.items() if up - since >= expiry)
            kept = delete_uploads(store, now - expiry, idle)
            first_seen = {upload: first_seen.get(upload, uptime()) for upload in kept}
        except (S3Error, OSError) as error:
            LOG.info("cannot delete expired multipart uploads, will try again: %s", error)
        time.sleep(pause)


def create_buckets(store: Store, args: Arguments) -> None:
    """Create the --bucket buckets, and leave only those that failed in `args.bucket`."""
    for bucket in list(args.bucket):
        with contextlib.suppress(S3Error, OSError):  # prepare() will log it, and try again
            store.create_bucket(bucket)
            args.bucket.remove(bucket)


def prepare(args: Arguments, service: Service) -> None:
    """Create the --bucket buckets, run the STARTED steps, and then keep sweeping uploads.

    This runs in a thread, because a cluster node can create a bucket only while other nodes
    respond.
    """
    missing = list(args.bucket)
    quiet_until = time.monotonic() + (NODE_START_SECONDS if args.distributed else 0)
    while missing:
        try:
            service.store.create_bucket(missing[0])
            missing.pop(0)
        except (S3Error, OSError) as error:
            if time.monotonic() >= quiet_until:
                warn_once("cannot create the bucket %s, will try again: %s", missing[0], str(error))
            time.sleep(RETRY_SECONDS)
    probe_disks(service)
    service.ready = True
    for run in api_of(service.settings).steps_of(STARTED):
        name = getattr(run, "__name__", "of an extension")  # a partial has no name
        while not start_job(name, run, service):
            time.sleep(RETRY_SECONDS)
    is_unchecked = not args.knows_time  # the clock may be far ahead
    if not args.read_only:
        sweep_uploads(service.store, args.upload_expiry or math.inf, is_unchecked)


def serve(
    args: Arguments, *listeners: socket.socket, files: WatchedFiles, store: Store | None = None
) -> None:
    """Serve until SIGTERM or SIGINT, then finish the requests in progress.

    SIGHUP reloads the credentials. The caller must have blocked these signals, as main() does.
    """
    args.stop_server = functools.partial(os.kill, os.getpid(), signal.SIGTERM)
    store = store or open_store(args)
    if store.local_files:
        create_buckets(store, args)  # now, so that the first successful health check finds them
    service = Service(store, make_settings(args), ready=not args.bucket)
    kind = ThreadedServer if sys.platform == "win32" else Server
    server = kind(listeners[0], service, args.log_format, args.workers > 1, listeners[1:])
    server.start_threads()  # in `accepting`, a failure would leave clients waiting
    node_of(store).start()
    server.accepting.start()
    start_thread(run_job, "prepare", prepare, args, service, name="prepare")
    if files.variables:
        start_thread(run_job, "watch_files", watch_files, args, service, files)
    while signal.sigwait([*STOP_SIGNALS, *RELOAD_SIGNALS]) in RELOAD_SIGNALS:
        with RELOADING:
            reload(args, service, files, is_requested=True)
    server.shutdown()
    server.accepting.join()
    server.finish()
    record_time(store)
    store.close()
