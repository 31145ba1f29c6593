"""Count S3 requests across worker processes."""

import contextlib
import itertools
import math
import mmap
import os
import threading
import time
import weakref
from bisect import bisect_left
from collections.abc import Iterator

from zs3 import Request, Response, S3Error, Settings, fcntl, find_route, flocked

from ...server.api import operation_name
from .prometheus import Family, Sample

# Each operation has a row of counters: one for each of these metrics, then one for each bound.
COUNTERS = {
    "minio_s3_requests_total": "S3 requests",
    "minio_s3_requests_4xx_errors_total": "S3 requests that failed with a client error",
    "minio_s3_requests_5xx_errors_total": "S3 requests that failed with a server error",
    "minio_s3_requests_inflight_total": "S3 requests in progress",
    "minio_s3_traffic_received_bytes": "Bytes in the bodies of S3 requests",
    "minio_s3_traffic_sent_bytes": "Bytes in the bodies of S3 responses",
}
TOTAL, CLIENT_ERRORS, SERVER_ERRORS, IN_PROGRESS, RECEIVED_BYTES, SENT_BYTES = range(len(COUNTERS))
BOUNDS_SECONDS = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, math.inf)  # of the response time
COLUMNS = len(COUNTERS) + len(BOUNDS_SECONDS)
MAX_OPERATIONS = 256
MAX_WORKERS = 64
OTHER = "Other"  # stands for requests that match no operation
ALWAYS_SHOWN = ("GetObject", "PutObject")  # so that a new server has all metrics too

# The operations that MinIO calls differently in the label `api`.
MINIO_NAMES = {
    "CreateBucket": "PutBucket",
    "CreateMultipartUpload": "NewMultipartUpload",
    "DeleteObjects": "DeleteMultipleObjects",
    "ListObjects": "ListObjectsV1",
    "ListParts": "ListObjectParts",
    "PostObject": "PostPolicyBucket",
    "UploadPart": "PutObjectPart",
    "UploadPartCopy": "CopyObjectPart",
    "ListenBucketNotification": "ListenNotification",
}


def intended_operation(request: Request) -> str:
    """Return the operation of a request that was rejected before it was routed."""
    if request.header("content-type").startswith("multipart/form-data"):
        return "PostObject"
    try:
        return find_route(request).name
    except S3Error:
        return OTHER


class RequestCounters:
    """The request counters of one server. Create it before the worker processes are forked.

    The counters are in shared memory, because a file would cost system calls on every request. Each
    worker has its own slot in every counter, so workers never wait for each other.
    """

    def __init__(self) -> None:
        memory = mmap.mmap(-1, 8 * MAX_OPERATIONS * COLUMNS * MAX_WORKERS)
        self._values = memoryview(memory).cast("d")
        self._rows: dict[str, int] = {}  # by operation
        self._slot: int | None = None
        self._own: dict[str, memoryview[float]] = {}  # by operation: the counters in this slot
        self._slot_lock: flocked | None = None  # keeps other workers from taking the slot
        # By id() of the request: its counters, and a weak reference that calls _end().
        self._in_progress: dict[int, tuple[memoryview[float], object]] = {}
        # Guards this worker's slot. It is reentrant, because the garbage collector calls _end().
        self._lock = threading.RLock()

    def begin(self, request: Request) -> None:
        """Count a request as in progress until its response has been sent.

        If the client disconnects, there is no response, and the request ends when Python frees it.
        """
        key = id(request)
        if key not in self._in_progress:
            counters = self._counters_for(request)
            with self._lock:
                counters[IN_PROGRESS] += 1
            self._in_progress[key] = counters, weakref.ref(request, lambda _: self._end(key))

    def count_response(self, request: Request, response: Response) -> None:
        """Count a request whose response is about to be sent."""
        body = getattr(request, "body", None)  # missing if the request was not authorized
        received = body.received if body else 0
        if not received and request.wire.ended:  # a presigned POST reads the connection directly
            received = request.wire.declared or 0
        bound = bisect_left(BOUNDS_SECONDS, time.monotonic() - request.began)
        counters = self._counters_for(request)
        with self._lock:
            counters[TOTAL] += 1
            counters[RECEIVED_BYTES] += received
            counters[len(COUNTERS) + bound] += 1
            if response.status >= 400:
                counters[CLIENT_ERRORS if response.status < 500 else SERVER_ERRORS] += 1

    def count_sent(self, request: Request, length: int) -> None:
        """Count the bytes of a response that has been sent."""
        counters = self._counters_for(request)
        with self._lock:
            counters[SENT_BYTES] += length

    def finish(self, request: Request) -> None:
        """Stop counting a request as in progress."""
        self._end(id(request))

    def families(self, settings: Settings) -> Iterator[Family]:
        """Yield the totals of all workers."""
        table = {}
        for operation, row in self._rows_for(settings).items():
            totals = [self._total(row, column) for column in range(COLUMNS)]
            if any(totals) or operation in ALWAYS_SHOWN:
                table[MINIO_NAMES.get(operation, operation).lower()] = totals
        for column, (name, text) in enumerate(COUNTERS.items()):
            yield Family(name, text, [({"api": api}, row[column]) for api, row in table.items()])
        samples: list[Sample] = []
        for api, totals in table.items():
            cumulative = itertools.accumulate(totals[len(COUNTERS) :])
            for bound, value in zip(BOUNDS_SECONDS, cumulative, strict=True):
                limit = "+Inf" if bound == math.inf else f"{bound:.3f}"
                samples.append(({"api": api, "le": limit}, value))
        text = "S3 requests, by the seconds until their response"
        yield Family("minio_s3_requests_ttfb_seconds_distribution", text, samples)

    def _total(self, row: int, column: int) -> float:
        first = (row * COLUMNS + column) * MAX_WORKERS
        return sum(self._values[first : first + MAX_WORKERS])

    def _rows_for(self, settings: Settings) -> dict[str, int]:
        """Return each operation's row. Every worker computes the same table on first use."""
        if not self._rows:
            names = {*MINIO_NAMES, *map(operation_name, settings.api.routes.values())} - {OTHER}
            ordered = [OTHER, *sorted(names)][:MAX_OPERATIONS]
            self._rows = {name: row for row, name in enumerate(ordered)}
        return self._rows

    def _end(self, request_id: int) -> None:
        if request_id in self._in_progress:
            counters, _ = self._in_progress.pop(request_id)
            with self._lock:
                counters[IN_PROGRESS] -= 1

    def _counters_for(self, request: Request) -> memoryview[float]:
        """Return this worker's counters for a request's operation, indexed by column."""
        operation = request.operation or intended_operation(request)
        if operation not in self._own:
            rows = self._rows_for(request.settings)
            with self._lock:
                if self._slot is None:
                    self._slot = self._take_slot(request.settings)
            first = rows.get(operation, rows[OTHER]) * COLUMNS * MAX_WORKERS + self._slot
            self._own[operation] = self._values[first::MAX_WORKERS][:COLUMNS]
        return self._own[operation]

    def _take_slot(self, settings: Settings) -> int:
        """Return a slot that no other running worker uses.

        A worker that replaces a crashed worker inherits its totals, but not its open requests.
        """
        if settings.is_for_tests or settings.options["workers"] == 1:
            return 0
        for slot in range(MAX_WORKERS):
            path = f"{settings.options['data_dir']}/.locks/metrics-{slot}"
            with contextlib.suppress(OSError):  # another worker has the slot, or the disk is full
                self._slot_lock = flocked(path, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for row in range(MAX_OPERATIONS):
                    self._values[(row * COLUMNS + IN_PROGRESS) * MAX_WORKERS + slot] = 0
                return slot
        return os.getpid() % MAX_WORKERS
