"""Simulated histories: the log stays linearizable, and a node that rejoins undoes nothing."""

from __future__ import annotations

import pytest

import zs3_dist
from support import simulation, splits


@pytest.mark.slow
@pytest.mark.parametrize("start", [0, 20, 40])
def test_simulated_histories_are_linearizable(start, tmp_path):
    found = {seed: simulation.check(seed, str(tmp_path)) for seed in range(start, start + 20)}
    assert not any(found.values()), found


@pytest.mark.slow
@pytest.mark.parametrize("start", [0, 20, 40])
def test_nodes_that_return_with_their_own_changes_undo_nothing(start, tmp_path):
    found = {seed: splits.check(seed, str(tmp_path)) for seed in range(start, start + 20)}
    assert not any(found.values()), found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "replacement", "violation"),
    [
        (zs3_dist, "weakens_lock", lambda *_: False, "weakened a lock"),
        (zs3_dist.Merge, "_is_ours", lambda *_: True, "old object|had not made"),
        (zs3_dist.Merge, "_is_ours", lambda *_: False, "dropped a new version"),
        (zs3_dist.Merge, "_has_changed_settings", lambda *_: False, "undid a change"),
        (
            zs3_dist.KeyState,
            "is_shared",
            lambda s, n: n in s.ours and n in s.theirs,
            "dropped a new",
        ),
        (zs3_dist.Merge, "_merge_headers", lambda *_: (), "dropped a change"),
        (zs3_dist.Merge, "_place_version", lambda _, s, name: (s.key, name), "current version"),
    ],
)
def test_the_simulation_notices_a_broken_merge(
    owner, name, replacement, violation, tmp_path, monkeypatch
):
    monkeypatch.setattr(owner, name, replacement)
    found = (splits.check(seed, str(tmp_path)) for seed in range(500))
    assert any(word in text for text in found for word in violation.split("|"))
