"""Memory does not grow with objects."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from support.client import signed_get, signed_put
from support.servers import ACL, NODE, Server, distributed

MiB = 1024**2


def peak_bytes(server: Server) -> int:
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+) kB", status)[0]) * 1024


def put_copy_and_get(server: Server, size: int) -> None:
    """The copy is made as a part of an upload, so that its bytes pass through the server."""
    s3 = server.client("photos")
    with s3.connect() as connection:
        connection.send(signed_put(s3, "k", size))
        for _ in range(size // MiB):
            connection.send(os.urandom(16).ljust(MiB))  # a cluster stores equal blocks once
        connection.answer().ok()
    upload = s3.create_upload("copy")
    part = s3.on_key(
        "PUT",
        "copy",
        {"partNumber": 1, "uploadId": upload},
        headers={"x-amz-copy-source": "photos/k"},
    ).ok()
    s3.complete("copy", upload, [(1, part.text("ETag") or "")]).ok()
    with s3.connect() as connection:
        connection.send(signed_get(s3, "copy"))
        assert connection.answer("HEAD").ok().headers["content-length"] == str(size)
        for _ in range(size // MiB):
            assert len(connection.file.read(MiB)) == MiB
    s3.close()


@pytest.mark.heavy
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("options", [["--workers=1"], distributed([])], ids=["file", "node"])
def test_an_object_of_100_MiB_needs_no_more_memory_than_one_of_10(
    folder: Path, options: list[str]
) -> None:
    with Server(ACL, "--bucket=photos", *options, data=folder, prelude=NODE) as server:
        put_copy_and_get(server, 10 * MiB)
        before = peak_bytes(server)
        put_copy_and_get(server, 100 * MiB)
        assert peak_bytes(server) - before < 10 * MiB
