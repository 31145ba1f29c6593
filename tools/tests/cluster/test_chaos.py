"""Short runs of tools/dev/chaos.py, and the checker of its histories."""

import sys
from pathlib import Path

import pytest

import chaos
import linearizability
from support.servers import Server


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.timeout(300)
@pytest.mark.parametrize("nodes", [1, 3])
def test_responses_are_consistent_during_a_short_fault_injection(
    nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for kind, fault in chaos.FAULTS.items():
        monkeypatch.setitem(chaos.FAULTS, kind, fault._replace(seconds=(0.2, 1.0)))
    kinds = ("kill", "restart", "pause", "partition", "one-way", "half-way", "slow")
    # Garbage can stay for 30 s after a request without a response, so it is not checked.
    report = chaos.chaos(1, 4.0, nodes, kinds, collects_garbage=False)
    assert report.violations == []


@pytest.mark.heavy
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="the proxies need Linux")
def test_a_connected_majority_commits_writes_while_a_firewall_blocks_the_leader() -> None:
    report = chaos.chaos(1, 0.1, 3, ["firewall"], collects_garbage=False)
    assert report.faults and report.violations == []


@pytest.mark.heavy
@pytest.mark.parametrize("folders", ["aa", "ab"])
def test_chaos_detects_whether_two_servers_share_a_directory(tmp_path: Path, folders: str) -> None:
    with Server(data=tmp_path / folders[0]) as one, Server(data=tmp_path / folders[1]) as other:
        urls = [f"http://minioadmin:minioadmin@127.0.0.1:{server.port}" for server in (one, other)]
        report = chaos.shared(urls, 1, 2.0)
    assert bool(report.violations) == (folders == "ab"), report
    assert not [path for path in tmp_path.glob("a/*") if path.name[0] != "."]


@pytest.mark.heavy
def test_the_history_checker_finds_the_known_violations_only() -> None:
    assert linearizability.selftest() == []


@pytest.mark.heavy
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_nothing_is_lost_when_all_nodes_lose_power() -> None:
    report = chaos.chaos(1, 4.0, 3, ["blackout"], collects_garbage=False)
    assert report.faults and report.violations == []
