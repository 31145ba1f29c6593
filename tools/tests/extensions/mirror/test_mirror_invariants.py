"""Random scenarios for the mirror, `zs3 verify` and `zs3 restore`. See support/mirror_scenarios.py.

BACKUP_SECONDS=3600 makes the long test last that long, and BACKUP_SEED sets its first seed."""

import itertools
import os
import shutil
import time
from pathlib import Path

import pytest

from support.mirror_scenarios import Backups

STEPS = 60


def run_scenario(directory: Path, seed: int) -> None:
    (directory / str(seed)).mkdir()
    with Backups(directory / str(seed), seed) as scenario:
        scenario.run(STEPS)
    shutil.rmtree(directory / str(seed))


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
def test_the_invariants_hold_in_a_random_scenario(tmp_path: Path, seed: int) -> None:
    run_scenario(tmp_path, seed)


@pytest.mark.heavy
@pytest.mark.timeout(0)
def test_the_invariants_hold_in_many_random_scenarios(tmp_path: Path) -> None:
    first = int(os.environ.get("BACKUP_SEED", "100"))
    end = time.monotonic() + float(os.environ.get("BACKUP_SECONDS", "15"))
    for seed in itertools.count(first):
        run_scenario(tmp_path, seed)
        if time.monotonic() > end:
            break
    print(f"\n{seed - first + 1} scenarios of {STEPS} steps, seeds {first} to {seed}")
