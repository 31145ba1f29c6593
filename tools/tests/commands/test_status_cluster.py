"""`zs3 status`, `zs3 verify` and the metrics in a cluster of three processes."""

import contextlib
import json
import random
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from ports import reserve_port
from support.client import Client
from support.servers import ACL, CHANGED, QUICK_KEY, Server, distributed, run_zs3, wait_until
from support.signatures import ADMIN, basic_authorization

pytest.importorskip("blake3", reason="blake3 is not installed")
pytestmark = pytest.mark.slow


def run(command: str, node: Server, *arguments: str) -> subprocess.CompletedProcess[str]:
    done = run_zs3(command, f"--port={node.port}", ACL, *arguments)
    assert "Traceback" not in done.stderr, done.stderr
    return done


def status_with(node: Server, pattern: str) -> subprocess.CompletedProcess[str]:
    """Repeat `zs3 status` until its output matches a pattern."""
    runs = []

    def matches() -> bool:
        runs.append(run("status", node))
        return bool(re.search(pattern, runs[-1].stdout))

    try:
        wait_until(matches, 60)
    except AssertionError:
        pytest.fail(f"{pattern!r} is not in:\n{runs[-1].stdout}")
    return runs[-1]


def metric(node: Server, name: str) -> float:
    with contextlib.closing(node.client()) as client:
        page = client.unsigned("GET", "/_zs3/metrics", basic_authorization(ADMIN)).ok().body
    return float(re.findall(rf"(?m)^{name}{{.*}} (\S+)$", page.decode())[0])


def voter_count(s3: Client) -> int:
    report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    return sum(node["voter"] for node in report["cluster"]["nodes"])


def start_node(data: Path, port: int, known: list[Server], ready: bool = True) -> Server:
    flags = (ACL, "--extension=metrics", "--bucket=photos", "--gossip-interval-ms=300")
    prelude = CHANGED.format(QUICK_KEY)
    return Server(
        *flags, *distributed(known), f"--port={port}", data=data, prelude=prelude, ready=ready
    )


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Server]]:
    """A healthy cluster with the object photos/cat.jpg."""
    with contextlib.ExitStack() as stack:
        started: list[Server] = []
        for name in "abc":
            node = start_node(tmp_path / name, reserve_port(), started[:1])
            started.append(stack.enter_context(node))
        status_with(started[0], r"(?s)3 of 3 online.*Nothing needs attention")
        with contextlib.closing(started[0].client("photos")) as s3:
            wait_until(lambda: voter_count(s3) == 3)  # until then, one node can be a quorum
            s3.put("cat.jpg", random.Random(1).randbytes(100_000)).ok()
        wait_until(lambda: len(list(tmp_path.glob("*/.cas/*/*.blob"))) == 3)
        yield started


@pytest.mark.heavy
def test_a_dead_node_and_then_a_lost_quorum_need_attention(nodes: list[Server]) -> None:
    first, second, third = nodes
    third.kill()
    done = status_with(first, rf"127.0.0.1:{third.port} +\w+ +OFFLINE")
    assert done.returncode == 1
    assert f"Node 127.0.0.1:{third.port} is offline" in done.stdout
    assert metric(first, "minio_cluster_nodes_offline_total") == 1
    assert metric(first, "minio_cluster_health_status") == 1
    incomplete = run("verify", first)
    assert incomplete.returncode == 2 and f"127.0.0.1:{third.port}" in incomplete.stdout
    second.kill()
    done = status_with(first, "NOT READY")
    assert done.returncode == 1 and "1 of 3 online" in done.stdout and "quorum" in done.stdout
    assert metric(first, "minio_cluster_nodes_offline_total") == 2
    assert metric(first, "minio_cluster_health_status") == 0
    incomplete = run("verify", first)
    assert incomplete.returncode == 2 and "not ready" in incomplete.stdout


@pytest.mark.heavy
def test_a_lost_block_names_its_object(nodes: list[Server], tmp_path: Path) -> None:
    first, second, _ = nodes
    healthy = run("verify", first, f"--data-dir={first.data}")
    assert healthy.returncode == 0 and "no lost objects" in healthy.stdout, healthy
    other = run("verify", first, f"--data-dir={second.data}")
    assert other.returncode == 2 and "Pass that node's --port" in other.stderr
    for path in list(tmp_path.glob("*/.cas/*/*.blob")):
        path.unlink()
    lost = run("verify", first)  # before the nodes would notice by themselves
    assert lost.returncode == 1 and "lost: photos/cat.jpg" in lost.stdout
    assert status_with(first, r"Lost objects +photos/cat.jpg").returncode == 1
    assert metric(first, "zs3_cluster_lost_blocks") == 1


@pytest.mark.heavy
def test_a_node_that_returns_empty_without_a_quorum_is_not_called_offline(
    nodes: list[Server],
) -> None:
    first, second, third = nodes
    second.kill()
    third.kill()
    with start_node(first.data.with_name("empty"), third.port, [first], ready=False) as empty:
        done = status_with(first, rf"127.0.0.1:{third.port} +\w+ +NEW ID")
        assert f"127.0.0.1:{third.port} is offline" not in done.stdout
        done = status_with(empty, r"Leave\s+this\s+node\s+running")
        assert "is not a member" in done.stdout and "1 of 1 online" not in done.stdout
