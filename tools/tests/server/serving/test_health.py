"""Health checks and the status report, also after the data directory has gone."""

import contextlib
import json
import os
import shutil
import sys
import time

import pytest

import zs3
from support.servers import ACL, Server, wait_until
from support.signatures import ADMIN, READER
from zs3_tools.server.storage.store import ServerStore

CHECKS = [
    "/_zs3/health",
    "/_zs3/ready",
    "/_zs3/ready?replicated=true",
    "/minio/health/ready",
    "/minio/health/cluster",
]


@pytest.fixture
def s3(tmp_path):
    with Server(ACL, "--bucket=photos", "--workers=1", data=tmp_path / "data") as server:
        client = server.client("photos")
        client.put("cat", b"meow").ok()
        yield client
        client.close()


def statuses(s3):
    return {s3.unsigned("GET", path).status for path in CHECKS}


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot rename a directory in use")
@pytest.mark.parametrize("replacement", ["nothing", "empty", "copy"])
def test_a_replaced_data_directory_is_unavailable_until_it_is_back(s3, tmp_path, replacement):
    data = tmp_path / "data"
    with zs3.flocked(f"{data}/.locks/clock"):  # or a background thread could be writing the time
        data.rename(tmp_path / "moved")
        if replacement == "empty":
            data.mkdir()
        elif replacement == "copy":
            shutil.copytree(tmp_path / "moved", data)

    def paths():
        # The start's sweep may have begun before the swap, and deletes the copy's unlocked lock.
        return {path for path in data.rglob("*") if not path.match(".locks/temp-*")}

    before = paths()
    answers = s3.put("dog"), s3.get("cat"), s3.on_bucket("PUT"), s3.service(), s3.delete("cat")
    assert {(each.status, each.text("Code")) for each in answers} == {(503, "ServiceUnavailable")}
    assert statuses(s3) == {503}
    assert s3.unsigned("GET", "/minio/health/live").status == 200
    report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    assert not report["ready"] and "unmounted or replaced" in report["problems"][0]
    assert paths() == before and data.exists() == (replacement != "nothing")
    shutil.rmtree(data, ignore_errors=True)
    (tmp_path / "moved").rename(data)
    assert s3.get("cat").body == b"meow" and statuses(s3) == {200}


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete files in use")
@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot rename a directory in use")
def test_recording_the_time_creates_nothing_if_the_disk_vanishes_just_after_the_check(
    tmp_path, monkeypatch
):
    data = tmp_path / "data"
    with contextlib.closing(ServerStore(str(data))) as store:
        monkeypatch.setattr(store.files, "guard", lambda: data.rename(tmp_path / "moved"))
        zs3.note_time(store, time.time(), zs3.uptime())
        assert (tmp_path / "moved").exists() and not data.exists()


def test_a_deleted_data_directory_is_created_again(s3, tmp_path):
    wait_until((tmp_path / "data/.locks/time").exists)  # the last file that the start writes
    shutil.rmtree(tmp_path / "data")
    assert statuses(s3) == {200}
    s3.on_bucket("PUT").ok()
    s3.put("dog").ok()
    assert os.listdir(tmp_path / "data/photos") == ["dog"]


def test_only_an_admin_gets_the_status_report(s3):
    report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    assert (report["ready"], report["buckets"], report["cluster"]) == (True, ["photos"], None)
    assert 0 <= report["disk"]["free_bytes"] <= report["disk"]["total_bytes"]
    assert s3.unsigned("GET", "/_zs3/status").status == 403
    for credential in (READER, (*ADMIN[:2], "wrong")):
        with contextlib.closing(s3.using(credential)) as other:
            assert other.request("GET", "/_zs3/status").status == 403


def test_standard_headers_have_their_usual_case(s3):
    s3.put("page", content_type="text/plain", cache_control="no-store", x_amz_meta_a="b").ok()
    with s3.connect() as connection:
        signed = s3.signed_head("HEAD", "/photos/page", headers={"connection": "close"})
        lines = ["HEAD /photos/page HTTP/1.1", *map(": ".join, signed.items()), "", ""]
        connection.send("\r\n".join(lines).encode())
        head = connection.file.read().decode()
    assert "\nContent-Type: text/plain" in head and "\nCache-Control: no-store" in head
    assert "\nx-amz-meta-a: b" in head


def test_a_standalone_server_cannot_be_stopped_without_an_interruption(s3):
    """MinIO returns the same for a single server."""
    assert s3.unsigned("GET", "/minio/health/cluster?maintenance=true").status == 412
