"""Simulated histories: the log stays linearizable, and a node that rejoins undoes nothing."""

import pytest

from tools.tests.cluster import congestion, simulation, splits
from zs3_tools.cluster.merging.merge import Merge


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("idle_seconds", [0, 3])
def test_a_leader_that_cannot_connect_costs_no_more_than_twice_a_silent_leader(
    tmp_path, size, idle_seconds
):
    world = simulation.World(size, size, str(tmp_path))
    world.run(lambda: False, 2)
    leader, *others = sorted(world.nodes.values(), key=lambda node: not node.is_leader())
    assert leader.is_leader() and simulation.write_seconds(leader) < 1
    world.block(leader, others)
    world.run(lambda: False, idle_seconds)
    assert sum(map(simulation.write_seconds, others)) < simulation.PROGRESS_SECONDS


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("start", [0, 20])
def test_simulated_histories_are_linearizable(start, tmp_path):
    found = {seed: simulation.check(seed, str(tmp_path)) for seed in range(start, start + 20)}
    assert not any(found.values()), found


def test_a_sample_of_the_simulated_histories_is_linearizable(tmp_path):
    assert not any(simulation.check(seed, str(tmp_path), size=3) for seed in (1, 2))


@pytest.mark.parametrize("start", [0, 8])
def test_a_connected_majority_soon_commits_whichever_links_break(start, tmp_path):
    for seed in range(start, start + 8):
        assert not simulation.lack_of_progress(simulation.World(seed, 3, str(tmp_path))), seed


@pytest.mark.parametrize(
    "check", [congestion.missing_election, congestion.needless_election, congestion.failed_write]
)
@pytest.mark.parametrize(
    "seeds", [range(9), pytest.param(range(9, 100), marks=pytest.mark.heavy)], ids=["few", "many"]
)
def test_congested_lines_only_make_a_cluster_slow(check, seeds, tmp_path):
    for seed in seeds:
        assert not check(congestion.CongestedWorld(seed, 3, str(tmp_path))), seed


@pytest.mark.heavy
def test_histories_on_congested_lines_are_linearizable(tmp_path):
    found = {seed: congestion.check(seed, str(tmp_path)) for seed in range(20)}
    assert not any(found.values()), found


@pytest.mark.heavy
@pytest.mark.parametrize("start", [0, 20])
def test_nodes_that_return_with_their_own_changes_undo_nothing(start, tmp_path):
    found = {seed: splits.check(seed, str(tmp_path)) for seed in range(start, start + 20)}
    assert not any(found.values()), found


@pytest.mark.slow
def test_the_simulation_notices_a_broken_merge(tmp_path, monkeypatch):
    """This checks the simulation. For bugs in the rules of a merge, see planted_bugs/table.py."""
    monkeypatch.setattr(Merge, "commands", lambda _: (yield from ()))
    assert any("dropped a new version" in splits.check(seed, str(tmp_path)) for seed in range(500))
