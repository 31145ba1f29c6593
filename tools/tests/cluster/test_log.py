"""Simulated histories: the log stays linearizable, and a node that rejoins undoes nothing."""

from __future__ import annotations

import pytest

import zs3_dist
from tools.tests.cluster import simulation, splits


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


@pytest.mark.heavy
@pytest.mark.parametrize("start", [0, 20])
def test_nodes_that_return_with_their_own_changes_undo_nothing(start, tmp_path):
    found = {seed: splits.check(seed, str(tmp_path)) for seed in range(start, start + 20)}
    assert not any(found.values()), found


@pytest.mark.slow
def test_the_simulation_notices_a_broken_merge(tmp_path, monkeypatch):
    """This checks the simulation. For bugs in the rules of a merge, see planted_bugs/table.py."""
    monkeypatch.setattr(zs3_dist.Merge, "commands", lambda _: (yield from ()))
    assert any("dropped a new version" in splits.check(seed, str(tmp_path)) for seed in range(500))
