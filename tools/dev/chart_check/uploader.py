"""The application, which runs in a pod: boto3 with its defaults and the pod's AWS_ variables.

It uploads until its standard input is closed. It then reads back every object that was acknowledged
to this pod, also in earlier runs, and prints the result as JSON."""

import json
import random
import select
import sys
import uuid
from pathlib import Path
from typing import Any

import boto3  # type: ignore[import-untyped]
from botocore.exceptions import BotoCoreError, ClientError  # type: ignore[import-untyped]

BUCKET = "photos"
ACKNOWLEDGED = Path("/work/acknowledged")
SIZES = (100, 5_000, 5_000, 5_000, 50_000, 50_000, 1_100_000)  # with 0, 1 and 2 blocks in a cluster
PAUSE_SECONDS = 0.2


def content_of(key: str) -> bytes:
    generator = random.Random(key)
    return generator.randbytes(generator.choice(SIZES))


def upload(s3: Any) -> list[str]:
    """Upload until standard input is closed, and return the errors."""
    errors = []
    with ACKNOWLEDGED.open("a") as file:
        while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            key = uuid.uuid4().hex
            try:
                s3.put_object(Bucket=BUCKET, Key=key, Body=content_of(key))
            except (BotoCoreError, ClientError) as error:
                errors.append(str(error))
            else:
                print(key, file=file, flush=True)
    return errors


def is_intact(s3: Any, key: str) -> bool:
    try:
        return bool(s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() == content_of(key))
    except (BotoCoreError, ClientError) as error:
        print(f"{key}: {error}", file=sys.stderr)
        return False


def main() -> None:
    s3 = boto3.client("s3")
    errors = upload(s3)
    keys = ACKNOWLEDGED.read_text().split()
    lost = [key for key in keys if not is_intact(s3, key)]
    print(json.dumps({"acknowledged": len(keys), "errors": errors, "lost": lost}))


if __name__ == "__main__":
    main()
