"""Apply the `:download` and `:public` of MINIO_DEFAULT_BUCKETS.

As in Bitnami's image, a new bucket gets an ordinary policy, which its owner can change, and an
imported bucket keeps its access. Releases before 1.10.0 stored nothing, and treated the variable as
--public-read. Any other bucket may rely on that, so it stays public while the variable says so."""

import contextlib
import json
import os
import re
from collections.abc import Mapping
from typing import Any

import zs3
from zs3 import Operation, Request, Response, S3Error, Store

from ...program import current
from ...server.features.public_access import POLICY
from ...server.policy.statements import ARN
from ..marks import COPIED, OWN_ACCESS
from .variables import take_variable, warn

VARIABLE = "MINIO_DEFAULT_BUCKETS"


def stored_settings(data_dir: str, bucket: str) -> Mapping[str, str]:
    """Return a bucket's configuration before the server has opened its store."""
    try:
        return zs3.read_settings(f"{data_dir}/.meta/{bucket}/created")
    except S3Error:  # the server reports the damage; the repaired bucket must not become public
        return {OWN_ACCESS: "1"}


def download_policy(bucket: str) -> str:
    """Return the policy that `mc anonymous set download` stores."""
    allow = {"Effect": "Allow", "Principal": {"AWS": ["*"]}}
    arn = ARN + bucket
    statements = [
        allow | {"Action": ["s3:GetBucketLocation", "s3:ListBucket"], "Resource": [arn]},
        allow | {"Action": ["s3:GetObject"], "Resource": [f"{arn}/*"]},
    ]
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def create_with_policies(buckets: list[str]) -> None:
    """Have the server create each bucket together with its policy, when it opens its store."""
    base: Any = current.API.store_class

    class StoreWithBuckets(base):  # type: ignore[misc]
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            while buckets:
                bucket = buckets.pop()
                with contextlib.suppress(S3Error, OSError):  # the server retries, and logs why
                    settings = {POLICY: download_policy(bucket), OWN_ACCESS: "1"}
                    self.create_bucket(bucket, settings)

    current.API.store_class = StoreWithBuckets


def refuse_to_seem_private(buckets: list[str]) -> None:
    """Reject `mc anonymous set none` for the buckets that the variable keeps public."""

    def delete_policy(operation: Operation, store: Store, request: Request) -> Response:
        bucket = request.bucket
        if bucket in buckets and POLICY not in store.stat_bucket(bucket).settings:
            text = f"This bucket has no policy. It is public because of the server's {VARIABLE}."
            raise S3Error("InvalidRequest", text)
        return operation(store, request)

    current.API.wrap("DeleteBucketPolicy", delete_policy)


def stays_public(bucket: str, settings: Mapping[str, str]) -> bool:
    """Return whether the variable makes an existing bucket public, and tell the operator."""
    if OWN_ACCESS in settings:
        if POLICY not in settings:
            warn(f"{VARIABLE} does not make the existing bucket {bucket} public: use mc anonymous")
        return False
    doubt = " It may have been private in MinIO." if COPIED in settings else ""
    warn(
        f"{VARIABLE} lets anyone read the bucket {bucket}.{doubt} To let its bucket policy decide,"
        " leave only its name in the variable."
    )
    return True


def apply_default_buckets(data_dir: str) -> None:
    """Leave only the access in the variable that a standalone server treats as --public-read."""
    entries = []
    new = []
    public = []
    for entry in re.split(r"[,;\s]+", zs3.clean_text(take_variable(VARIABLE))):
        bucket, _, access = entry.partition(":")
        if access in ("public", "upload"):
            warn(f"{VARIABLE}: anonymous writes are not supported")
        if access in ("download", "public") and zs3.is_bucket_name(bucket):
            if not os.path.lexists(f"{data_dir}/{bucket}"):
                new.append(bucket)
            elif stays_public(bucket, stored_settings(data_dir, bucket)):
                public.append(bucket)
        entries.append(f"{bucket}:download" if bucket in public else bucket)
    os.environ[VARIABLE] = ",".join(entries)
    if new:
        create_with_policies(new)
    if public:
        refuse_to_seem_private(public)
