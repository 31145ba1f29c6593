"""Make a bucket's objects public, in the ways that an owner has."""

import json
import os
from pathlib import Path


def publish_as_1_21(data: Path, bucket: str, acl: str = "public-read") -> None:
    """Store a standalone server's bucket ACL as 1.21.0 did, so that the objects inherit it."""
    path = Path(data, ".meta", bucket, "created")
    created = path.stat().st_mtime_ns
    new = path.with_suffix(".new")
    new.write_text(json.dumps(json.loads(path.read_text() or "{}") | {"x-amz-acl": acl}))
    os.utime(new, ns=(created, created))
    new.replace(path)


def public_policy(bucket: str) -> str:
    """Return a bucket policy with which anyone can read all objects, as the web console sets."""
    statement = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:GetObject",
        "Resource": f"arn:aws:s3:::{bucket}/*",
    }
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})
