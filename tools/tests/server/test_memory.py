"""Memory does not grow with objects, and grows little with transfers."""

import contextlib
import os
import re
import shutil
import socket
import sys
import time
import uuid
from pathlib import Path

import pytest

from support.client import Client, head_bytes, http_chunked, signed_get, signed_put
from support.equipped import Equipment, check_aftermath, wait_until_caught_up
from support.servers import ACL, NODE, Server, distributed, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

MiB = 1024**2
TRANSFERS = 20


def memory_bytes(server: Server, field: str) -> int:
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(re.findall(rf"{field}:\s*(\d+) kB", status)[0]) * 1024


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


def check_growth(server: Server, settle=lambda server: None) -> None:
    peaks = []
    for size in 10 * MiB, 100 * MiB:
        put_copy_and_get(server, size)
        settle(server)
        peaks.append(memory_bytes(server, "VmHWM"))
    assert peaks[1] - peaks[0] < 10 * MiB


@pytest.mark.heavy
@pytest.mark.parametrize("options", [["--workers=1"], distributed([])], ids=["file", "node"])
def test_an_object_of_100_MiB_needs_no_more_memory_than_one_of_10(
    folder: Path, options: list[str]
) -> None:
    with Server(ACL, "--bucket=photos", *options, data=folder, prelude=NODE) as server:
        check_growth(server)


@pytest.mark.slow
def test_an_equipped_server_streams_and_replicates_large_objects_too(folder):
    with (
        Equipment(folder.parent) as equipment,
        equipment.start(ACL, "--bucket=photos", "--workers=1", data=folder) as server,
    ):
        check_growth(server, check_aftermath)


def begin_download(s3, connection):
    connection.send(signed_get(s3, "film"))
    connection.answer("HEAD").ok()
    connection.file.read(MiB)


def begin_upload(s3, connection):
    connection.send(signed_put(s3, "new", 100 * MiB) + os.urandom(5 * MiB + 300_000))


def begin_chunked_upload(s3, connection):
    """Begin an upload as the AWS CLI does over HTTPS."""
    given = {
        "transfer-encoding": "chunked",
        "x-amz-decoded-content-length": str(100 * MiB),
        "x-amz-trailer": "x-amz-checksum-crc64nvme",
    }
    headers = s3.signed_head("PUT", "/photos/new", "", given, "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
    body = http_chunked(http_chunked(os.urandom(4 * MiB), MiB), MiB)
    connection.send(head_bytes("PUT", "/photos/new", headers) + body[:-700_000])


def settled_memory(server):
    """Wait until the server's memory has stopped growing, and return its size."""
    before, size = 0, memory_bytes(server, "RssAnon")
    while size > before:
        time.sleep(0.5)
        before, size = size, memory_bytes(server, "RssAnon")
    return size


# docs/reference/limits.md has these figures. A node needs more while it is slower than its client.
@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("setup", "begin", "most_mib"),
    [
        ("HTTPS", begin_download, 0.3),
        ("HTTPS", begin_upload, 0.8),
        ("HTTPS", begin_chunked_upload, 1.3),
        ("HTTP", begin_download, 0.1),
        ("HTTP", begin_upload, 0.6),
        ("cluster with HTTPS", begin_download, 2.5),
        ("cluster with HTTPS", begin_upload, 2.5),
    ],
)
def test_a_stalled_transfer_holds_little_memory(folder, setup, begin, most_mib):
    options = distributed([]) if "cluster" in setup else ["--workers=1"]
    with Equipment(folder.parent) as stack:
        server = stack.enter_context(
            stack.start(ACL, "--bucket=photos", *options, data=folder, prelude=NODE)
        )
        port = server.port if "HTTPS" in setup else int(server.port)
        s3 = stack.enter_context(contextlib.closing(Client([port], "photos")))
        s3.put("film", os.urandom(24 * MiB)).ok()
        wait_until_caught_up(server)  # or the mirror's buffers would count too
        sizes = []
        for _ in range(2):  # the first transfers reuse the memory that the upload has freed
            for _ in range(TRANSFERS):
                connection = stack.enter_context(s3.connect())
                connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**17)
                begin(s3, connection)
            sizes.append(settled_memory(server))
    each_mib = (sizes[1] - sizes[0]) / TRANSFERS / MiB
    print(f"{each_mib:.2f} MiB")
    assert each_mib <= most_mib


@pytest.mark.heavy
def test_counting_the_objects_leaves_an_idle_server_small(tmp_path):
    peaks = []
    for count in 10, 10_000:
        data = tmp_path / str(count)
        for _ in range(count):
            os.makedirs(directory := data / f"photos/{uuid.uuid4()}")
            (directory / "original.jpg").touch()
        with Server("--workers=1", command="server", data=data) as server:
            wait_until((data / ".usage/photos").exists)
            peaks.append(memory_bytes(server, "RssAnon"))
        shutil.rmtree(data)
    # Sorting needs a buffer of about 2 MiB. The listing caches would take more than 7 MiB.
    assert peaks[1] - peaks[0] < 4 * MiB
