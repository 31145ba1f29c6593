"""Memory use does not depend on object size. server/test_memory.py measures whole processes."""

import contextlib
import tracemalloc

import pytest

import zs3
from support.client import Client, signed_get, signed_put
from support.servers import ACL

PIECE = bytes(1 << 16)
SIZE = 24 << 20


@pytest.fixture
def s3(folder):
    with zs3.start(data_dir=folder, bucket="bucket", acl=ACL.removeprefix("--acl=")) as server:
        port = int(server.url.rpartition(":")[2])
        with contextlib.closing(Client([port], "bucket")) as client:
            yield client


def put_copy_and_get(s3):
    with s3.connect() as connection:
        connection.send(signed_put(s3, "k", SIZE))
        for _ in range(SIZE // len(PIECE)):
            connection.send(PIECE)
        connection.answer().ok()
        upload = s3.create_upload("copy")
        part = s3.put_part("copy", upload, 1, x_amz_copy_source="bucket/k").ok()
        s3.complete("copy", upload, [(1, part.text("ETag"))]).ok()
        connection.send(signed_get(s3, "copy"))
        connection.answer("HEAD").ok()
        for _ in range(SIZE // len(PIECE)):
            assert connection.file.read(len(PIECE)) == PIECE


def test_a_large_object_passes_through_little_memory(s3):
    tracemalloc.start()
    try:
        put_copy_and_get(s3)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < SIZE * 2 / 3
