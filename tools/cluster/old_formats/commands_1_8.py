"""The command that only the logs of releases 1.5 to 1.8 contain."""

import zs3
from zs3_dist import Log, Message, Value, command, do_set


@command("bring bucket")
def do_bring_bucket(log: Log, bucket: str, record: Value) -> Message:
    """Add a bucket from another cluster. Only logs from before 1.9 have this command."""
    existing = log.bucket(bucket)
    versioning = record["settings"].get(zs3.VERSIONING)
    if existing is None:
        log.set_bucket(bucket, record)
    elif versioning and zs3.VERSIONING not in existing["settings"]:
        do_set(log, bucket, "", zs3.VERSIONING, versioning)  # the key "" means the bucket itself
    return {}
