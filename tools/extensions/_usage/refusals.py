"""Word the error for an upload that doesn't fit, with the numbers that its client may know."""

from dataclasses import replace

from zs3 import ANYONE, ENABLED, VERSIONING, Request, S3Error, Store

from ...server.features.access_decisions import may
from ...server.formatting import format_bytes
from ...server.usage.figures import Figures

# A client that may make these listings of the whole bucket could add up its figures anyway.
LISTINGS = ("ListBucket", "ListBucketVersions", "ListBucketMultipartUploads")
ASK_AN_ADMIN = "An admin can free space or raise the quota."


def quota_refusal(
    store: Store, request: Request, quota: int, needed: int, counted: Figures, recent: int
) -> S3Error:
    """Return QuotaExceeded. The log gets all numbers.

    `recent` is the bytes of the uploads that are running, or were stored after the count.
    """
    bucket = request.bucket
    limit = (
        f"The upload would exceed the bucket's quota of {format_bytes(quota)}, because it needs"
        f" {format_bytes(needed)}."
    )
    usage = describe_usage(counted, recent)
    # Whoever has a presigned URL or form is not its signer.
    if request.credential is ANYONE or "authorization" not in request.headers:
        message = f"The upload would exceed the bucket's quota. {ASK_AN_ADMIN}"
        error = S3Error("QuotaExceeded", message, BucketName=bucket)
    elif all(may(store, replace(request, key="", query={}), action) for action in LISTINGS):
        message = f"{limit} {usage} {advise(store, request, counted)}"
        used = counted.size + recent
        error = S3Error("QuotaExceeded", message, BucketName=bucket, Limit=quota, Used=used)
    else:
        error = S3Error("QuotaExceeded", f"{limit} {ASK_AN_ADMIN}", BucketName=bucket, Limit=quota)
    return error.because(f"{limit} {usage}")


def describe_usage(counted: Figures, recent: int) -> str:
    """Say how much a bucket uses, and for what."""
    kinds = [counted.describe()] if counted.items or counted.size else []
    if recent:
        kinds.append(f"{format_bytes(recent)} in running or recent uploads")
    if not kinds:
        return "The bucket is empty."
    return f"The bucket uses {format_bytes(counted.size + recent)}: {', '.join(kinds)}."


def advise(store: Store, request: Request, counted: Figures) -> str:
    """Say who can make room, and how."""
    bucket = request.bucket
    advice = (
        f"An admin can free space (see `zs3 usage {bucket}`, or Space in the web console), or raise"
        f" the quota with `zs3 quota {bucket} SIZE`."
    )
    if not counted.current_bytes:
        return advice
    if request.bucket_info and request.bucket_info.settings.get(VERSIONING) == ENABLED:
        return f"Deleting an object frees nothing, because it stays as a version. {advice}"
    if may(store, replace(request, query={}), "DeleteObject"):
        return f"You can delete objects. {advice}"
    return advice
