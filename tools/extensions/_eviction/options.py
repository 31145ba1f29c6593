"""Parse --evict, and reject the options with which eviction cannot work."""

import argparse

from zs3 import PRESET_ROLE, is_bucket_name, parse_names

from ...program.arguments import Arguments
from ...program.sizes import parse_size
from .._usage.quota import QUOTA_FACTOR, quota_in

MIN_LIMIT_BYTES = 2**20  # a smaller size probably lacks its unit


def parse_limits(text: str) -> dict[str, int]:
    """Parse --evict into a table: bucket name -> bytes."""
    limits: dict[str, int] = {}
    for entry in parse_names(text):
        name, _, size = entry.partition("=")
        bucket = name.strip()
        limit = parse_size(size)
        if limit is None or not is_bucket_name(bucket):
            raise argparse.ArgumentTypeError(
                f"{entry!r} is not a bucket's exact name with a size, such as builds=10G"
            )
        if limit < MIN_LIMIT_BYTES:
            raise argparse.ArgumentTypeError(
                f"the size in {entry!r} is below 1 MiB. Check its unit, as in {bucket}=10G"
            )
        if limits.setdefault(bucket, limit) != limit:
            raise argparse.ArgumentTypeError(f"the bucket {bucket} has two different sizes")
    return limits


def check_options(args: Arguments, bucket: str, limit: int) -> None:
    """Raise ValueError if the server's other options would keep a bucket from making room."""
    if args.distributed:
        raise ValueError("--evict cannot be used with --distributed: use a lifecycle rule instead")
    if args.read_only:
        raise ValueError(
            "--evict cannot be used with --read-only. To override ZS3_EVICT, add an empty --evict="
        )
    if quota_in(getattr(args, "quota", None) or {}, bucket) < QUOTA_FACTOR * limit:
        raise ValueError(
            f"--quota would reject uploads before the bucket {bucket} makes room for them. Give"
            " that bucket no quota, or at least twice its size in --evict"
        )
    for entry in args.credentials.values():
        found = PRESET_ROLE.fullmatch(entry.role)
        if found and entry.role.startswith("append-only") and bucket in found[1].split("+"):
            raise ValueError(
                f"the bucket {bucket} cannot have an append-only key, because --evict deletes its"
                " objects. Use the role read-write instead"
            )
