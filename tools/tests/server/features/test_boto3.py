"""boto3 as the client."""

import random
from pathlib import Path
from typing import Any

import boto3
import pytest
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import ClientError

from support.client import Client
from support.marks import full_server, quick_on_cluster
from support.samples import DATA
from support.signatures import ADMIN


@pytest.fixture
def boto(s3: Client) -> Any:
    """A client of boto3 with its default configuration."""
    retries = Config(
        retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, signature_version="s3v4"
    )
    return boto3.client(
        "s3", endpoint_url=f"http://{s3.host}", aws_access_key_id=ADMIN[1],
        aws_secret_access_key=ADMIN[2],
        region_name="us-east-1", config=retries,
    )  # fmt: skip


def test_boto3_puts_gets_and_deletes_objects(s3: Client, boto: Any) -> None:
    boto.create_bucket(Bucket=s3.bucket)
    put = boto.put_object(
        Bucket=s3.bucket, Key="é/k &+", Body=DATA, Metadata={"a": "1"}, ContentType="text/x"
    )
    got = boto.get_object(Bucket=s3.bucket, Key="é/k &+")
    assert got["Body"].read() == DATA and got["ETag"] == put["ETag"]
    assert got["Metadata"] == {"a": "1"} and got["ContentType"] == "text/x"
    assert boto.head_object(Bucket=s3.bucket, Key="é/k &+")["ContentLength"] == len(DATA)
    part = boto.get_object(Bucket=s3.bucket, Key="é/k &+", Range="bytes=5-9")
    assert part["Body"].read() == DATA[5:10]
    boto.copy_object(
        Bucket=s3.bucket, Key="copy", CopySource={"Bucket": s3.bucket, "Key": "é/k &+"}
    )
    keys = [item["Key"] for item in boto.list_objects_v2(Bucket=s3.bucket)["Contents"]]
    assert keys == ["copy", "é/k &+"]
    assert [item["Key"] for item in boto.list_objects(Bucket=s3.bucket)["Contents"]] == keys
    objects = {"Objects": [{"Key": key} for key in keys]}
    assert len(boto.delete_objects(Bucket=s3.bucket, Delete=objects)["Deleted"]) == 2
    boto.delete_bucket(Bucket=s3.bucket)


@quick_on_cluster
def test_boto3_lists_all_pages(s3: Client, boto: Any) -> None:
    for number in range(25):
        s3.put(f"dir{number % 3}/{number:02}", b"x").ok()
    pages = boto.get_paginator("list_objects_v2").paginate(
        Bucket=s3.bucket, PaginationConfig={"PageSize": 4}
    )
    assert len([item for page in pages for item in page["Contents"]]) == 25
    pages = boto.get_paginator("list_objects").paginate(
        Bucket=s3.bucket, Delimiter="/", PaginationConfig={"PageSize": 1}
    )
    assert [text["Prefix"] for page in pages for text in page["CommonPrefixes"]] == [
        "dir0/",
        "dir1/",
        "dir2/",
    ]


def test_boto3_transfers_a_large_file_with_a_multipart_upload(
    s3: Client, boto: Any, tmp_path: Path
) -> None:
    body = random.Random(1).randbytes(11 << 20)
    (tmp_path / "up").write_bytes(body)
    config = TransferConfig(
        multipart_threshold=5 << 20, multipart_chunksize=5 << 20, max_concurrency=3
    )
    boto.upload_file(
        str(tmp_path / "up"), s3.bucket, "big", Config=config, ExtraArgs={"Metadata": {"a": "1"}}
    )
    boto.download_file(s3.bucket, "big", str(tmp_path / "down"), Config=config)
    assert (tmp_path / "down").read_bytes() == body
    assert boto.head_object(Bucket=s3.bucket, Key="big")["ETag"].endswith('-3"')
    assert boto.list_multipart_uploads(Bucket=s3.bucket).get("Uploads", []) == []


def test_presigned_urls_of_boto3_are_valid(s3: Client, boto: Any) -> None:
    parameters = {"Bucket": s3.bucket, "Key": "a b/é"}
    for name, method, body in (("put_object", "PUT", b"x"), ("get_object", "GET", b"")):
        target = boto.generate_presigned_url(name, Params=parameters).partition(s3.host)[2]
        answer = s3.unsigned(method, target, body=body).ok()
    assert answer.body == b"x"


@pytest.mark.parametrize("version", ["s3", "s3v4"])
@full_server
def test_presigned_urls_of_boto3_for_a_bucket_are_valid(s3: Client, version: str) -> None:
    """With Signature Version 2, boto3 signs a path that differs from the URL's path."""
    client = boto3.client(
        "s3", endpoint_url=f"http://{s3.host}", aws_access_key_id=ADMIN[1],
        aws_secret_access_key=ADMIN[2], region_name="us-east-1",
        config=Config(signature_version=version),
    )  # fmt: skip
    for name, method in (
        ("list_objects_v2", "GET"), ("get_bucket_location", "GET"), ("head_bucket", "HEAD"),
        ("list_bucket_metrics_configurations", "GET"),
    ):  # fmt: skip
        url = client.generate_presigned_url(name, {"Bucket": s3.bucket})
        s3.unsigned(method, url.partition(s3.host)[2]).ok()


@pytest.mark.parametrize("domain", ["localhost", "s3.test"])
def test_boto3_works_with_virtual_hosted_style_addressing(s3: Client, domain: str) -> None:
    """The server is configured as proxy, so boto3 does not resolve the host."""
    config = Config(
        retries={"total_max_attempts": 1}, s3={"addressing_style": "virtual"},
        signature_version="s3v4", proxies={"http": f"http://{s3.host}"},
    )  # fmt: skip
    boto = boto3.client(
        "s3", endpoint_url=f"http://{domain}:9000", aws_access_key_id=ADMIN[1],
        aws_secret_access_key=ADMIN[2], region_name="us-east-1", config=config,
    )  # fmt: skip
    bucket = f"{s3.bucket}-v"
    boto.create_bucket(Bucket=bucket)
    boto.put_object(Bucket=bucket, Key=f"{s3.bucket}/é", Body=b"x")
    boto.put_object(Bucket=bucket, Key="empty", Body=b"")
    boto.delete_object(Bucket=bucket, Key=s3.bucket)
    listed = boto.list_objects_v2(Bucket=bucket)["Contents"]
    assert [item["Key"] for item in listed] == [f"{s3.bucket}/é", "empty"]
    assert s3.keys() == [] and s3.on_bucket("HEAD", bucket="empty").status == 404
    for item in listed:
        boto.delete_object(Bucket=bucket, Key=item["Key"])
    boto.delete_bucket(Bucket=bucket)
    assert s3.on_bucket("HEAD", bucket=bucket).status == 404


@quick_on_cluster
def test_boto3_raises_the_exceptions_of_s3(s3: Client, boto: Any) -> None:
    with pytest.raises(boto.exceptions.NoSuchKey):
        boto.get_object(Bucket=s3.bucket, Key="missing")
    with pytest.raises(boto.exceptions.NoSuchBucket):
        boto.list_objects_v2(Bucket="no-such-bucket")
    for key, code in (("k", "PreconditionFailed"), ("l", "")):
        boto.put_object(Bucket=s3.bucket, Key="k", Body=b"x")
        try:
            boto.put_object(Bucket=s3.bucket, Key=key, Body=b"y", IfNoneMatch="*")
            assert not code
        except ClientError as error:
            assert error.response["Error"]["Code"] == code
