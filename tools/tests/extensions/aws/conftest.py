"""The fixtures of the aws extension's tests."""

import pytest
from botocore.config import Config

import zs3
from support.boto import NO_RETRIES


@pytest.fixture(scope="module")
def server():
    """A server with the aws extension and the bucket photos."""
    with zs3.start(extension="aws", bucket="photos", min_part_size=1) as server:
        yield server


@pytest.fixture(scope="module")
def client(server):
    return server.client(config=NO_RETRIES.merge(Config(signature_version="s3v4")))


@pytest.fixture
def s3(server, client):
    """A boto3 client for the server, which has just been reset."""
    server.reset()
    return client
