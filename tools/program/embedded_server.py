"""The server inside a test's process, which the test can reset, and whose clock it can advance."""

import contextlib
import itertools
import math
import socket
import threading
import time
from fnmatch import fnmatchcase
from typing import Any, cast

from zs3 import (
    NO_CONDITION,
    RACE_TRIES,
    STOP_SECONDS,
    FileStore,
    Request,
    S3Error,
    delete_bucket,
    forget_buckets,
    os,
    to_date,
    unix_time,
    walk_tree,
)

from ..server.api import api_of
from ..server.serving.connections import ThreadedServer
from ..server.stages import DUE, RESET
from ..server.storage.clock import CLOCK_SECONDS, DAY_SECONDS
from ..server.storage.files import ServerFiles
from ..server.storage.versions import versions_in
from .serving import delete_uploads

JOIN_SECONDS = 1.0  # how long to wait for unfinished work when a store or a test server closes


def remove_links(files: ServerFiles, pattern: str = "*") -> None:
    """Remove all links to directories, so that emptying the buckets deletes nothing elsewhere."""
    for bucket in [name for name in files.bucket_names() if fnmatchcase(name, pattern)]:
        top = files.directory(bucket)
        if os.path.islink(top):
            os.unlink(top)
            os.mkdir(top)  # the bucket's configuration has yet to be deleted
            files.disks.forget(bucket)
            forget_buckets()
        for directory, names, _ in walk_tree(top):
            for path in filter(os.path.islink, [f"{directory}/{name}" for name in names]):
                os.unlink(path)


class EmbeddedServer(ThreadedServer):
    """A server inside a test's process. It works while freezegun has frozen time.monotonic()."""

    def stop(self) -> None:
        """Close each connection once it is idle, or after JOIN_SECONDS."""
        self.shutdown()
        self.accepting.join()
        self.server_close()
        for left in range(round(JOIN_SECONDS / STOP_SECONDS), -1, -1):
            for connection in list(self.connections):
                if not left or connection.is_idle(ignore_partial=False):
                    with contextlib.suppress(OSError):  # it is closed already
                        connection.socket.shutdown(socket.SHUT_RDWR)
            for thread in itertools.islice(filter(threading.Thread.is_alive, self._running), 1):
                thread.join(STOP_SECONDS if left else JOIN_SECONDS)

    def leave(self) -> None:
        """Close the sockets in a forked process, where no thread serves the port."""
        self.shutdown()
        self.server_close()
        for connection in self.connections:
            connection.socket.close()

    def reset(self, pattern: str = "*") -> None:
        for _ in range(RACE_TRIES):
            with contextlib.suppress(S3Error):  # BucketNotEmpty: an upload finished after the scan
                return self._reset(pattern)
        self._reset(pattern)

    def call(self, name: str, *arguments: Any) -> Any:
        """Call a function of Api.methods."""
        return api_of(self.service.settings).methods[name](self.service, *arguments)

    def _reset(self, pattern: str) -> None:
        store = self.service.store
        settings = self.service.settings
        if settings.read_only:
            raise ValueError("reset() cannot be used with read_only")
        if isinstance(store.local_files, ServerFiles):
            remove_links(store.local_files, pattern)
        buckets = [info.name for info in store.list_buckets() if fnmatchcase(info.name, pattern)]
        for bucket in buckets:
            for info in store.scan(bucket, "", "", ""):
                store.delete_object(bucket, info.key, NO_CONDITION)
            if versions := versions_in(store, bucket):
                versions.prune(bucket, lambda found: {version.mark for version in found})
            delete_bucket(store, Request("DELETE", "", "", {}, settings, bucket=bucket))
        if pattern == "*":
            settings.skips.clear()
            if store.local_files:
                store.local_files.skipped_ns = 0
            for run in api_of(settings).steps_of(RESET):
                run(self.service)
        elif "events" in api_of(settings).methods:
            self.call("events", pattern)  # discards them
        for bucket in settings.options["bucket"]:
            if fnmatchcase(bucket, pattern):
                store.create_bucket(bucket)
        forget_buckets()  # or the previous test's bucket policy would apply for another second

    def advance(self, seconds: float) -> float:
        """Move the server's clock forward, and return its new time.

        The clock advances a day at a time, because the effect of one lifecycle rule can trigger
        another.
        """
        store = cast(FileStore, self.service.store)  # RunningServer.advance rejects clusters
        settings = self.service.settings
        if settings.read_only:
            raise ValueError("advance() cannot be used with read_only")
        now = unix_time()
        date = f"{to_date(now + 1):%Y%m%dT%H%M%SZ}"
        begin = now + settings.skipped()
        earlier = settings.skips.get(date, 0.0)
        end = begin + seconds
        midnights = range(int(begin // DAY_SECONDS + 1) * DAY_SECONDS, int(end), DAY_SECONDS)
        # The first sweep discovers files that were copied into the data directory.
        for moment in (begin - CLOCK_SECONDS, *midnights, end):
            settings.skips[date] = earlier + max(moment - begin, 0)
            store.files.skipped_ns = int(settings.skipped() * 1e9)
            for step_due in api_of(settings).steps_of(DUE):
                step_due(self.service, moment)
        delete_uploads(store, end - (settings.options["upload_expiry"] or math.inf))
        time.sleep(max(int(now + 1) - unix_time(), 0))  # new presigned URLs need a later date
        return end
