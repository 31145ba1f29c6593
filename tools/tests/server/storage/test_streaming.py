"""Large objects are streamed. server/test_memory.py measures the memory of whole processes."""

import contextlib
import errno
import os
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


@pytest.mark.skipif(not hasattr(os, "sendfile"), reason="needs sendfile")
@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOSYS, errno.EPERM])
@pytest.mark.parametrize("working_bytes", [0, 3000])
def test_a_download_goes_on_where_sendfile_is_not_supported(s3, monkeypatch, code, working_bytes):
    def sendfile(connection, file, start, count, send=os.sendfile):
        if start >= working_bytes:
            raise OSError(code, os.strerror(code))
        return send(connection, file, start, min(count, 1000))

    monkeypatch.setattr(os, "sendfile", sendfile)
    body = os.urandom(700_000)
    s3.put("k", body).ok()
    assert s3.get("k").ok().body == body
    assert s3.get("k", range="bytes=500-600000").body == body[500:600_001]
