"""Helpers for tests that use boto3."""

import urllib.parse
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

from support.client import Client
from support.servers import Server
from support.signatures import ADMIN

NO_RETRIES = Config(retries={"total_max_attempts": 1})


def error_of(call, **arguments) -> str:
    """Call a boto3 method. Return its S3 error code, or "" if it succeeds."""
    try:
        call(**arguments)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return ""


def raw_client(server, bucket: str = "photos", credential=None) -> Client:
    """Return a client that sends exactly the headers and bodies that it is given."""
    keys = server.environment["AWS_ACCESS_KEY_ID"], server.environment["AWS_SECRET_ACCESS_KEY"]
    return Client([urllib.parse.urlsplit(server.url).port], bucket, credential or ("admin", *keys))


def client(server: Server, credential: tuple[str, str, str] = ADMIN, **config: str) -> Any:
    """Return a boto3 client for a server process. It makes no retries."""
    return boto3.client(
        "s3",
        endpoint_url=f"http://127.0.0.1:{server.port}",
        region_name="us-east-1",
        aws_access_key_id=credential[1],
        aws_secret_access_key=credential[2],
        config=NO_RETRIES.merge(Config(**config)),
    )
