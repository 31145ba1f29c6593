"""Runs in the application's pod, as the admin: `fill` creates a locked bucket, `show` prints JSON.

The admin's credentials come from standard input, as two lines."""

import datetime
import hashlib
import json
import sys
from typing import Any

import boto3  # type: ignore[import-untyped]
from botocore.exceptions import ClientError  # type: ignore[import-untyped]
from uploader import BUCKET, is_intact  # type: ignore[import-not-found]

VAULT = "vault"


def fill(s3: Any) -> None:
    """Store versions of several sizes, with each kind of lock, and a delete marker."""
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=30)
    locks: tuple[dict[str, object], ...] = (
        {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": until},
        {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": until},
        {"ObjectLockLegalHoldStatus": "ON"},
    )
    s3.create_bucket(Bucket=VAULT, ObjectLockEnabledForBucket=True)
    for key in ("current", "deleted"):
        for size, lock in zip((10, 50_000, 1_100_000), locks, strict=True):
            s3.put_object(Bucket=VAULT, Key=key, Body=key.encode() * size, Tagging="a=1", **lock)
    s3.delete_object(Bucket=VAULT, Key="deleted")


def describe(s3: Any, version: dict[str, Any]) -> dict[str, Any]:
    """Return a version's content and locks, and whether the server enforces them."""
    name = {"Bucket": VAULT, "Key": version["Key"], "VersionId": version["VersionId"]}
    found = s3.get_object(**name)
    facts = {field: value for field, value in found.items() if field.startswith("ObjectLock")}
    facts["content"] = hashlib.sha256(found["Body"].read()).hexdigest()
    facts["tags"] = s3.get_object_tagging(**name)["TagSet"]
    try:
        s3.delete_object(**name)
    except ClientError as error:
        facts["deletion"] = error.response["Error"]["Code"]
    return version | facts


def show(s3: Any) -> None:
    listing = s3.list_object_versions(Bucket=VAULT)
    vault = {
        "versions": [describe(s3, version) for version in listing["Versions"]],
        "markers": listing["DeleteMarkers"],
        "configuration": s3.get_object_lock_configuration(Bucket=VAULT)["ObjectLockConfiguration"],
    }
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET)
    keys = [each["Key"] for page in pages for each in page.get("Contents", ())]
    intact = [key for key in keys if is_intact(s3, key)]
    print(json.dumps({"vault": vault, "intact": intact}, default=str))


def main() -> None:
    access, secret = sys.stdin.read().splitlines()
    s3 = boto3.client("s3", aws_access_key_id=access, aws_secret_access_key=secret)
    {"fill": fill, "show": show}[sys.argv[1]](s3)


if __name__ == "__main__":
    main()
