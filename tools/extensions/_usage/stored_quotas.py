"""Set and remove quotas while the server runs, for `zs3 quota`, `mc quota` and the web console."""

import contextlib
import json
import math

from zs3 import LOG, Request, Response, S3Error, Service, forget_buckets, is_bucket_name

from ...program.sizes import parse_size
from ...server.api import api_of
from ...server.formatting import format_bytes
from ...server.serving.status_report import is_from_admin
from ...server.storage.guards import check_data_directory, refuse_writes
from ...server.storage.store import QUOTA
from .counts import measure_bucket, read_count, update_count
from .quota import MAX_PAUSE_SECONDS, QUOTA_FACTOR, option_quota, quota_of

QUOTA_PATH = "/_zs3/quota"
METHODS = ("DELETE", "GET", "PUT")
MAX_QUOTA_BYTES = 2**53 - 1  # the largest integer that every JSON parser keeps exactly


def store_quota(service: Service, request: Request, bucket: str, size: int | None) -> None:
    """Store a bucket's quota, or remove it for None. Raises S3Error, and then changes nothing."""
    if service.settings.read_only:
        refuse_writes(service, request)
    check_data_directory(service.settings)
    stored = service.store.stat_bucket(bucket).settings.get(QUOTA, "")
    if size is not None:
        check_size(service, bucket, size)
        if not stored:
            check_enforced(service)
    elif not stored:
        return
    try:
        service.store.change(bucket, "", QUOTA, "" if size is None else str(size))
    finally:  # the last flush can fail after the configuration was replaced
        forget_buckets()
    outcome = "removed" if size is None else f"set to {size} bytes"
    LOG.info("usage: the quota of %s was %s by %r", bucket, outcome, request.credential.access)
    if not stored:
        count_earlier_uploads(service, bucket)


def check_size(service: Service, bucket: str, size: int) -> None:
    """Raise InvalidArgument unless a bucket can have this quota."""
    if not 0 < size <= MAX_QUOTA_BYTES:
        raise S3Error("InvalidArgument", "A quota must be at least 1 byte, and below 8 PiB.")
    least = QUOTA_FACTOR * (service.settings.options.get("evict") or {}).get(bucket, 0)
    if size < least:
        raise S3Error(
            "InvalidArgument",
            f"That quota would reject uploads before the bucket {bucket} makes room for them. It"
            f" must be at least {format_bytes(least)}, which is twice its size in --evict.",
        )


def check_enforced(service: Service) -> None:
    """Raise InvalidRequest if this server or another node would stop serving the bucket."""
    if "usage" not in api_of(service.settings).extensions:
        raise S3Error("InvalidRequest", "To set quotas, restart zs3 with --extension=usage.")
    if service.store.local_files is None:
        obstacles = service.store.nodes_without("usage")  # type: ignore[attr-defined]
        if text := " ".join(obstacles):
            raise S3Error("InvalidRequest", f"Not all nodes can enforce a quota. {text}")


def count_earlier_uploads(service: Service, bucket: str) -> None:
    """Count a bucket, unless that is slow. Its uploads without a quota have claimed nothing."""
    count = read_count(service, bucket)
    if count.at and count.seconds < MAX_PAUSE_SECONDS:
        with contextlib.suppress(S3Error, OSError):  # the background count reports that
            update_count(service, bucket, measure_bucket(service, bucket))


# --- The route of `zs3 quota` and the web console ---


def admit_to_quota(service: Service, request: Request) -> None:
    """Admit admins of all buckets. An admin of a single bucket must not lift its quota."""
    if not is_from_admin(service, request):
        raise S3Error("AccessDenied", "Access Denied. Use the permanent credentials of an admin.")
    if not request.auth:  # Signature Version 2 does not cover the query
        raise S3Error("AccessDenied", "Use Signature Version 4.")
    if request.method not in METHODS:
        raise S3Error("MethodNotAllowed", Method=request.method, AllowedMethods=", ".join(METHODS))


def answer_quota(service: Service, request: Request) -> Response:
    """GET or DELETE QUOTA_PATH?bucket=NAME, or PUT it with &size=SIZE. Each returns the quota."""
    bucket = request.query.get("bucket", "")
    if not is_bucket_name(bucket):
        raise S3Error("InvalidBucketName", BucketName=bucket)
    if request.method == "PUT":
        size = parse_size(request.query.get("size", ""))
        if size is None:
            raise S3Error("InvalidArgument", "A quota is a size such as 500M, 10G or 1.5T.")
        store_quota(service, request, bucket, size)
    elif request.method == "DELETE":
        store_quota(service, request, bucket, None)
    info = service.store.stat_bucket(bucket)
    quota = quota_of(service.settings, info)
    sizes = {
        "quota": quota,
        "stored": quota if QUOTA in info.settings else math.inf,
        "option": option_quota(service.settings, bucket),
    }
    fields = {name: size if size < math.inf else None for name, size in sizes.items()}
    headers = {"Content-Type": "application/json", "Cache-Control": "no-store"}
    return Response(200, headers, json.dumps({"bucket": bucket, **fields}).encode())
