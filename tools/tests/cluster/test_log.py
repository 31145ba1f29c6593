"""The log of a cluster stays linearizable in the histories of support/simulation.py."""

from __future__ import annotations

from typing import Any

import pytest

from support.simulation import check


@pytest.mark.parametrize("start", range(0, 60, 20))
def test_simulated_histories_are_linearizable(start: int, tmp_path: Any) -> None:
    seeds = range(start, start + 20)
    violations = {seed: found for seed in seeds if (found := check(seed, str(tmp_path)))}
    assert not violations
