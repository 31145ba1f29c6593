"""Helpers for tests that use boto3 with a server of zs3.start()."""

from __future__ import annotations

import urllib.parse

from botocore.config import Config
from botocore.exceptions import ClientError

from support.client import Client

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
