"""tools/extensions/metrics.py: metrics of requests, buckets and health, and access to them."""

import base64
import contextlib
import hmac
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from ports import reserve_port
from support.boto import raw_client
from support.client import Answer, signed_put
from support.corruption import flip_bit
from support.processes import LISTS_CHILDREN, children
from support.servers import ACL, MEMORY, Server, distributed, run_zs3, wait_until, with_mounts
from support.signatures import ADMIN, READER, presign
from support.usage import stored_count

NOBODY = ("anyone", "NOBODY", "nobody-secret")
CLUSTER = "/minio/v2/metrics/cluster"
SHOWN = """
    minio_cluster_bucket_total minio_cluster_capacity_usable_free_bytes
    minio_cluster_capacity_raw_free_bytes minio_cluster_capacity_raw_total_bytes
    minio_cluster_capacity_usable_total_bytes minio_cluster_usage_object_total
    minio_cluster_usage_total_bytes minio_node_process_starttime_seconds
    minio_s3_requests_4xx_errors_total minio_s3_requests_5xx_errors_total minio_s3_requests_total
    minio_s3_traffic_received_bytes minio_s3_traffic_sent_bytes
"""  # what MinIO's dashboard and its usual disk alert read


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with Server(
        f"{ACL},{':'.join(NOBODY)}",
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
    return signed_token(key, json.dumps(claims).encode())


def signed_token(key: tuple[str, str, str], claims: bytes) -> str:
    pieces = [b'{"alg":"HS512","typ":"JWT"}', claims]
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


def values(server: Server, path: str = CLUSTER) -> dict[str, float]:
    """Return the value of each metric name's last series."""
    text = page(server, path).ok().body.decode()
    return {name: float(value) for name, value in re.findall(r"(?m)^(\w+){.*} (\S+)$", text)}


def check_with_promtool(body: bytes) -> None:
    if shutil.which("promtool"):
        subprocess.run(["promtool", "check", "metrics"], input=body, check=True, timeout=30)


def serve(folder: Path) -> Server:
    return Server(ACL, "--extension=metrics", "--bucket=photos", "--workers=3", data=folder / "d")


def test_requests_are_counted_in_all_processes(tmp_path: Path) -> None:
    with serve(tmp_path) as server:
        wait_until(lambda: set(SHOWN.split()) <= set(values(server)))  # before the first request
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


def test_parts_posts_and_rejected_requests_are_counted_under_their_operation(
    tmp_path: Path,
) -> None:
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


@pytest.mark.slow
@pytest.mark.skipif(not LISTS_CHILDREN, reason="no such list")
def test_a_restarted_worker_keeps_the_counters_but_not_the_requests_in_progress(
    tmp_path: Path,
) -> None:
    with serve(tmp_path) as server, server.client().connect() as slow:
        slow.send(signed_put(server.client("photos"), "k", 0))
        slow.answer().ok()
        slow.send(signed_put(server.client("photos"), "k", 2) + b"1")
        wait_until(lambda: numbers(server, "minio_s3_requests_inflight_total")["putobject"] == 1)
        for worker in children(server.process.pid):
            os.kill(worker, signal.SIGKILL)
        server.wait_for_line("workers exited")
        s3 = server.client("photos")
        s3.get("k").ok()
        s3.close()
        assert numbers(server, "minio_s3_requests_inflight_total")["putobject"] == 0
        assert numbers(server, "minio_s3_requests_total")["putobject"] == 1


def test_an_upload_counts_as_in_progress_until_it_finishes_or_disconnects(server: Server) -> None:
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


def test_bucket_sizes_and_quotas_are_exported(server: Server) -> None:
    s3 = server.client("photos")
    s3.put("k", b"1" * 100).ok()
    size = sum(path.stat().st_size for path in (server.data / "photos").iterdir())
    sizes = "minio_bucket_usage_total_bytes"
    wait_until(lambda: numbers(server, sizes, "bucket") == {"photos": size})
    assert numbers(server, "minio_bucket_quota_total_bytes", "bucket") == {"photos": 2**20}
    s3.close()


@pytest.mark.parametrize(("own", "buckets"), [("no-such-bucket", None), ("empty", 1)])
def test_a_limited_key_gets_no_false_zeros_and_no_names_of_other_buckets(
    tmp_path: Path, own: str, buckets: int | None
) -> None:
    limited = (f"reader@{own}", "LIMITED", "limited-secret")
    flags = "--extension=metrics", "--bucket=photos,empty", "--quota=photos=1K", "--workers=1"
    with Server(f"{ACL},{':'.join(limited)}", *flags, data=tmp_path / "data") as server:
        (server.data / "photos/cat").write_bytes(bytes(1024))
        wait_until(lambda: numbers(server, "zs3_problems", "section")["usage"])
        text = page(server, given=basic(limited)).ok().body.decode()
    found = dict(re.findall(r'(?m)^(\w+(?:{section="\w+)?).*} (\d+)$', text))
    assert found['zs3_problems{section="usage'] == "1" and "photos" not in text
    assert found.get("minio_cluster_bucket_total") == (buckets and str(buckets))
    assert ("minio_cluster_usage_total_bytes" in found) == bool(buckets)


def test_the_page_of_a_node_counts_no_bucket(tmp_path: Path) -> None:
    with serve(tmp_path) as server:
        counted = stored_count(server.data, "photos")
        (server.data / "photos/cat").write_bytes(b"meow")
        page(server, "/minio/v2/metrics/node").ok()
        assert stored_count(server.data, "photos") == counted


def test_the_metrics_of_minios_dashboard_exist(server: Server) -> None:
    text = page(server, CLUSTER).ok().body.decode()
    assert set(SHOWN.split()) <= set(re.findall(r"(?m)^(\w+){", text))
    assert "minio_bucket_" not in text  # otherwise, its sums would have them twice
    buckets = page(server, "/minio/v2/metrics/bucket").ok().body.decode()
    assert set(re.findall(r"(?m)^minio_[a-z0-9]+", buckets)) == {"minio_bucket"}


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_promtool_accepts_the_metrics(server: Server) -> None:
    for path in ("/_zs3/metrics", "/_zs3/usage"):
        check_with_promtool(page(server, path).ok().body)


# Functions, because a token that is created while tests are collected can expire before it is used.
AUTHORIZATIONS = {
    "basic": (lambda: basic(READER), 200),
    "bearer": (lambda: bearer(READER), 200),
    "bearer with padding": (lambda: f"{bearer(READER)}==", 200),
    "none": (lambda: "", 401),
    "expired": (lambda: bearer(READER, -1), 401),
    "wrong secret": (lambda: bearer(("", READER[1], "wrong")), 401),
    "unknown key": (lambda: bearer(("", "unknown", READER[2])), 401),
    "one part": (lambda: "Bearer x", 401),
    "empty parts": (lambda: "Bearer ..", 401),
    "not base64": (lambda: "Bearer é.é.é", 401),
    "claims are a list": (lambda: signed_token(READER, b"[]"), 401),
    "claims are not JSON": (lambda: signed_token(READER, b"\xff{"), 401),
    "claims are too deep": (lambda: signed_token(READER, b"[" * 4000), 401),
    "expiry is text": (
        lambda: signed_token(READER, b'{"sub":"%b","exp":"1"}' % READER[1].encode()),
        401,
    ),
    "basic without permissions": (lambda: basic(NOBODY), 403),
    "bearer without permissions": (lambda: bearer(NOBODY), 403),
}


@pytest.mark.parametrize("case", AUTHORIZATIONS)
def test_metrics_require_valid_credentials(server: Server, case: str) -> None:
    authorization, status = AUTHORIZATIONS[case]
    for path in ("/_zs3/metrics", "/_zs3/usage", CLUSTER):
        assert page(server, path, authorization()).status == status


def test_public_metrics_require_no_credentials(tmp_path: Path) -> None:
    public = {"MINIO_PROMETHEUS_AUTH_TYPE": "public"}
    with Server(ACL, "--extension=metrics", data=tmp_path / "data", environment=public) as server:
        assert page(server, CLUSTER, "").status == 200
        assert page(server, "/_zs3/usage", "").status == 401


def test_a_signed_request_for_a_metrics_path_addresses_an_object(server: Server) -> None:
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
        sizes = "minio_bucket_usage_total_bytes"
        wait_until(lambda: numbers(server, sizes, "bucket") == {"photos": 100})


def test_label_values_are_escaped(server: Server) -> None:
    with server.client().connect() as connection:
        head = f'GET {CLUSTER} HTTP/1.1\r\nhost: a"b\\é\r\nauthorization: {basic(ADMIN)}\r\n\r\n'
        connection.send(head.encode("latin-1"))
        body = connection.answer().ok().body
    assert r'server="a\"b\\é"}'.encode() in body
    check_with_promtool(body)


@pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="there is no SIGHUP")
def test_revoked_credentials_stop_working(tmp_path: Path) -> None:
    acl = tmp_path / "acl"
    acl.write_text(f"{':'.join(ADMIN)}\n{':'.join(READER)}\n")
    environment = {"ZS3_ACL_FILE": str(acl)}
    with Server(
        "--extension=metrics", "--workers=1", data=tmp_path / "data", environment=environment
    ) as server:

        def statuses() -> set[int]:
            return {page(server, given=given).status for given in (basic(READER), bearer(READER))}

        assert statuses() == {200}
        acl.write_text(":".join(ADMIN))
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: statuses() == {401})
        page(server).ok()


def test_a_failing_mirror_and_webhook_are_visible(tmp_path: Path) -> None:
    limited = ("reader@other", "LIMITED", "limited-secret")
    flags = (
        f"{ACL},{':'.join(limited)}",
        "--extension=metrics,mirror,events",
        "--bucket=photos",
        f"--mirror=http://alice:hunter2@127.0.0.1:{reserve_port()}",
        f"--events=http://127.0.0.1:{reserve_port()}/hunter2",
    )
    with Server(*flags, data=tmp_path / "data") as server:
        s3 = server.client("photos")
        for key in "abc":
            s3.put(key).ok()
        s3.close()
        errors = {"zs3_mirror_last_error_info", "zs3_events_last_error_info"}
        wait_until(lambda: errors <= set(values(server)))
        found = values(server, "/minio/v2/metrics/node")
        assert found["minio_node_replication_link_online"] == found["zs3_mirror_caught_up"] == 0
        assert found["minio_node_replication_last_minute_queued_count"] >= 3
        assert found["minio_notify_target_queue_length"] == 3
        assert found["zs3_mirror_rejected_changes"] == found["zs3_events_target_online"] == 0
        assert found["zs3_mirror_lag_seconds"] > 0 and found["zs3_events_lag_seconds"] > 0
        assert found["zs3_mirror_last_error_timestamp_seconds"] > time.time() - 120
        assert "zs3_mirror_last_resync_timestamp_seconds" not in found
        body = page(server).ok().body
        assert b"hunter2" not in body
        check_with_promtool(body)
        assert b"last_error_info" not in page(server, given=basic(limited)).ok().body


def test_the_last_verification_is_visible(tmp_path: Path) -> None:
    with serve(tmp_path) as server:
        s3 = server.client("photos")
        s3.put("k", b"1").ok()
        s3.close()
        assert "zs3_verify_corrupted_objects" not in values(server)
        flip_bit(server.data / "photos/k")
        assert run_zs3("verify", f"--data-dir={server.data}").returncode == 1
        found = values(server)
        assert found["zs3_verify_corrupted_objects"] == 1
        assert found["zs3_verify_finished_timestamp_seconds"] > time.time() - 120
        for damaged in ("{", "[1]", '{"corrupted": "x"}'):
            (server.data / ".verify/last.json").write_text(damaged)
            assert "zs3_verify_corrupted_objects" not in values(server)


def test_bucket_sizes_are_exported_from_a_read_only_disk(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with Server(ACL, "--bucket=photos", data=data):
        (data / "photos/k").write_bytes(b"123")
    prelude = with_mounts(["--bind", str(data), str(data)], ["-o", "remount,bind,ro", str(data)])
    with Server(ACL, "--extension=metrics", data=data, prelude=prelude) as server:
        wait_until(lambda: values(server).get("minio_cluster_usage_total_bytes") == 3)


def test_a_replaced_data_directory_is_unhealthy_and_stays_empty(tmp_path: Path) -> None:
    with serve(tmp_path) as server:
        assert values(server)["minio_cluster_health_status"] == 1
        server.data.rename(tmp_path / "moved")
        server.data.mkdir()
        wait_until(lambda: "minio_cluster_bucket_total" not in values(server))
        found = values(server)
        assert found["minio_cluster_health_status"] == 0
        assert "minio_node_drive_free_bytes" not in found
        assert page(server, "/_zs3/usage").status == 503
        assert list(server.data.iterdir()) == []


@pytest.mark.skipif(not MEMORY, reason="needs a second disk")
def test_a_read_only_disk_of_a_bucket_does_not_count_as_the_servers_drive(tmp_path, monkeypatch):
    def statvfs(path):
        flags = os.ST_RDONLY if str(path).endswith("/archive") else 0
        return os.statvfs_result((4096, 4096, 1000, 500, 500, 0, 0, 0, flags, 255))

    with tempfile.TemporaryDirectory(dir=MEMORY) as disk:
        (tmp_path / "archive").symlink_to(disk)
        with (
            zs3.start(data_dir=tmp_path, extension="metrics") as server,
            contextlib.closing(raw_client(server)) as admin,
        ):
            monkeypatch.setattr(os, "statvfs", statvfs)
            login = {"authorization": basic(("admin", "minioadmin", "minioadmin"))}
            text = admin.unsigned("GET", "/_zs3/metrics", login).ok().body.decode()
    assert re.search(r"^zs3_disk_writable\S+/archive\S+ 0$", text, re.MULTILINE)
    assert re.search(r"^zs3_drive_read_only\S+ 0$", text, re.MULTILINE)


def test_a_disk_that_turns_read_only_shows_in_the_metrics(tmp_path, monkeypatch):
    disk = os.statvfs_result((4096, 4096, 1000, 500, 500, 0, 0, 0, os.ST_RDONLY, 255))
    with (
        zs3.start(data_dir=tmp_path, extension="metrics") as server,
        contextlib.closing(raw_client(server)) as admin,
    ):
        monkeypatch.setattr(os, "statvfs", lambda _: disk)
        login = {"authorization": basic(("admin", "minioadmin", "minioadmin"))}
        text = admin.unsigned("GET", "/_zs3/metrics", login).ok().body.decode()
    assert re.search(r"^zs3_drive_read_only\S+ 1$", text, re.MULTILINE)
