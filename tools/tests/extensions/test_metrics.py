"""tools/extensions/metrics.py: the numbers of requests and buckets, and who may read them."""

from __future__ import annotations

import base64
import hmac
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.client import Answer, signed_put
from support.servers import ACL, Server, distributed, wait_until
from support.signatures import ADMIN, READER, presign

CLUSTER = "/minio/v2/metrics/cluster"
SHOWN = """
    minio_cluster_bucket_total minio_cluster_capacity_usable_free_bytes
    minio_cluster_capacity_usable_total_bytes minio_cluster_usage_object_total
    minio_cluster_usage_total_bytes minio_node_process_starttime_seconds
    minio_s3_requests_4xx_errors_total minio_s3_requests_5xx_errors_total minio_s3_requests_total
    minio_s3_traffic_received_bytes minio_s3_traffic_sent_bytes
"""  # what MinIO's dashboard reads


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with Server(
        ACL,
        "--extension=metrics",
        "--quota=photos=1M",
        "--bucket=photos",
        "--workers=3",
        data=tmp_path_factory.mktemp("metrics") / "data",
    ) as server:
        yield server


def basic(key: tuple[str, str, str]) -> str:
    return "Basic " + base64.b64encode(":".join(key[1:]).encode()).decode()


def bearer(key: tuple[str, str, str], seconds: float = 900) -> str:
    """A token as `mc admin prometheus generate` makes it."""
    claims = {"iss": "prometheus", "sub": key[1], "exp": int(time.time() + seconds)}
    pieces = [json.dumps(piece).encode() for piece in ({"alg": "HS512", "typ": "JWT"}, claims)]
    text = b".".join(base64.urlsafe_b64encode(piece).rstrip(b"=") for piece in pieces)
    proof = base64.urlsafe_b64encode(hmac.digest(key[2].encode(), text, "sha512")).rstrip(b"=")
    return f"Bearer {(text + b'.' + proof).decode()}"


def page(server: Server, path: str = "/_zs3/metrics", given: str = basic(ADMIN)) -> Answer:
    client = server.client()
    answer = client.unsigned("GET", path, {"authorization": given} if given else {})
    client.close()
    return answer


def numbers(server: Server, name: str, label: str = "api") -> dict[str, int]:
    text = page(server).ok().body.decode()
    found = re.findall(rf'(?m)^{name}{{{label}="([^"]*)",server="[^"]*"}} (\d+)$', text)
    return {key: int(value) for key, value in found}


def serve(folder: Path) -> Server:
    return Server(ACL, "--extension=metrics", "--bucket=photos", "--workers=3", data=folder / "d")


def test_requests_are_counted_in_all_processes(tmp_path: Path) -> None:
    with serve(tmp_path) as server:
        shown = re.findall(r"(?m)^(\w+){", page(server, CLUSTER).ok().body.decode())
        assert set(SHOWN.split()) <= set(shown)  # also before the first request
        for _ in range(9):  # each connection can reach another process
            s3 = server.client("photos")
            s3.put("k", b"1" * 100).ok()
            s3.get("k").ok()
            assert s3.get("missing").status == 404
            s3.close()
        assert numbers(server, "minio_s3_requests_total") == {"getobject": 18, "putobject": 9}
        errors = numbers(server, "minio_s3_requests_4xx_errors_total")
        assert errors == {"getobject": 9, "putobject": 0}
        assert numbers(server, "minio_s3_traffic_received_bytes")["putobject"] == 900
        assert numbers(server, "minio_s3_traffic_sent_bytes")["getobject"] > 900
        name = "minio_s3_requests_ttfb_seconds_distribution"
        times = numbers(server, name, 'api="putobject",le')
        assert times["+Inf"] == 9 and sorted(times.values()) == list(times.values())


def test_parts_forms_and_refused_requests_have_their_operation(tmp_path: Path) -> None:
    with serve(tmp_path) as server:
        s3 = server.client("photos")
        s3.multipart("k", [b"1"]).ok()
        assert s3.unsigned("GET", presign("GET", s3.host, "/photos/k", when=1e9)).status == 403
        assert s3.unsigned("HEAD", "/photos/k").status == 403
        assert s3.on_bucket("GET", "unknown").status == 501
        form = {"content-type": "multipart/form-data; boundary=b"}
        assert s3.unsigned("POST", "/photos", form, b"--b--").status == 400
        s3.close()
        assert numbers(server, "minio_s3_requests_total") == {"putobject": 0} | dict.fromkeys(
            (
                "newmultipartupload",
                "putobjectpart",
                "completemultipartupload",
                "getobject",
                "headobject",
                "other",
                "postpolicybucket",
            ),
            1,
        )


@pytest.mark.skipif(not os.path.exists("/proc/thread-self/children"), reason="no such list")
def test_a_new_worker_keeps_the_numbers_but_not_the_requests_in_progress(tmp_path: Path) -> None:
    with serve(tmp_path) as server, server.client().connect() as slow:
        slow.send(signed_put(server.client("photos"), "k", 0))
        slow.answer().ok()
        slow.send(signed_put(server.client("photos"), "k", 2) + b"1")
        wait_until(lambda: numbers(server, "minio_s3_requests_inflight_total")["putobject"] == 1)
        pid = server.process.pid
        for worker in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            os.kill(int(worker), signal.SIGKILL)
        server.wait_for_line("workers exited")
        s3 = server.client("photos")
        s3.get("k").ok()
        s3.close()
        assert numbers(server, "minio_s3_requests_inflight_total")["putobject"] == 0
        assert numbers(server, "minio_s3_requests_total")["putobject"] == 1


def test_an_upload_is_in_progress_until_it_ends(server: Server) -> None:
    s3 = server.client("photos")

    def uploads() -> int:
        return numbers(server, "minio_s3_requests_inflight_total")["putobject"]

    for is_whole in (True, False):
        with s3.connect() as slow:
            slow.send(signed_put(s3, "slow", 1000) + b"1" * 500)
            wait_until(lambda: uploads() == 1)
            if is_whole:
                slow.send(b"1" * 500)
                slow.answer().ok()
        wait_until(lambda: uploads() == 0)
    s3.close()


def test_buckets_have_the_numbers_of_the_extension_usage(server: Server) -> None:
    s3 = server.client("photos")
    s3.put("k", b"1" * 100).ok()
    wanted = page(server, "/_zs3/usage").ok().body.decode()
    size = int(re.findall(r'zs3_bucket_bytes{bucket="photos"} (\d+)', wanted)[0])
    assert numbers(server, "minio_bucket_usage_total_bytes", "bucket") == {"photos": size}
    assert numbers(server, "minio_bucket_quota_total_bytes", "bucket") == {"photos": 2**20}
    s3.close()


def test_a_dashboard_of_minio_finds_its_names(server: Server) -> None:
    text = page(server, CLUSTER).ok().body.decode()
    assert set(SHOWN.split()) <= set(re.findall(r"(?m)^(\w+){", text))
    assert "minio_bucket_" not in text  # otherwise, its sums would have them twice
    buckets = page(server, "/minio/v2/metrics/bucket").ok().body.decode()
    assert set(re.findall(r"(?m)^minio_[a-z0-9]+", buckets)) == {"minio_bucket"}


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_promtool_has_no_objection(server: Server) -> None:
    body = page(server).ok().body
    subprocess.run(["promtool", "check", "metrics"], input=body, check=True, timeout=30)


# Functions, because a token that is created while tests are collected can expire before it is used.
AUTHORIZATIONS = {
    "basic": (lambda: basic(READER), 200),
    "bearer": (lambda: bearer(READER), 200),
    "none": (lambda: "", 401),
    "expired": (lambda: bearer(READER, -1), 401),
    "wrong secret": (lambda: bearer(("", READER[1], "wrong")), 401),
    "unknown key": (lambda: bearer(("", "unknown", READER[2])), 401),
    "one part": (lambda: "Bearer x", 401),
    "empty parts": (lambda: "Bearer ..", 401),
    "not base64": (lambda: "Bearer é.é.é", 401),
}


@pytest.mark.parametrize("case", AUTHORIZATIONS)
def test_the_numbers_need_a_key(server: Server, case: str) -> None:
    authorization, status = AUTHORIZATIONS[case]
    for path in ("/_zs3/metrics", CLUSTER):
        assert page(server, path, authorization()).status == status


def test_public_numbers_need_none(tmp_path: Path) -> None:
    public = {"MINIO_PROMETHEUS_AUTH_TYPE": "public"}
    with Server(ACL, "--extension=metrics", data=tmp_path / "data", environment=public) as server:
        assert page(server, CLUSTER, "").status == 200
        assert page(server, "/_zs3/usage", "").status == 401


def test_a_signed_request_is_for_an_object(server: Server) -> None:
    s3 = server.client("minio")
    s3.on_bucket("PUT").ok()
    s3.put("v2/metrics/cluster", b"mine").ok()
    assert s3.get("v2/metrics/cluster").ok().body == b"mine"
    s3.delete("v2/metrics/cluster").ok()
    s3.on_bucket("DELETE").ok()
    s3.close()


def test_each_node_of_a_cluster_counts_its_requests(tmp_path: Path) -> None:
    pytest.importorskip("blake3", reason="blake3 is not installed")
    flags: Any = (
        ACL,
        "--extension=metrics",
        "--bucket=photos",
        *distributed([]),
        "--gossip-interval-ms=100",
    )
    with Server(*flags, data=tmp_path / "data") as server:
        s3 = server.client("photos")
        s3.put("k", b"1" * 100).ok()
        s3.close()
        assert numbers(server, "minio_s3_requests_total") == {"getobject": 0, "putobject": 1}
        assert numbers(server, "minio_bucket_usage_total_bytes", "bucket") == {"photos": 100}
