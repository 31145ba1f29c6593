"""Random scenarios for the mirror, `zs3 verify` and `zs3 restore`. See support/backups.py.

BACKUP_SECONDS=3600 makes the long test last that long, and BACKUP_SEED sets its first seed."""

from __future__ import annotations

import itertools
import math
import os
import shutil
import sys
import time
from pathlib import Path

import pytest

import zs3
from support.backups import Backups, ViolationError
from tools.commands._restore import keys

STEPS = 60


def run_scenario(directory: Path, seed: int) -> None:
    (directory / str(seed)).mkdir()
    with Backups(directory / str(seed), seed) as scenario:
        scenario.run(STEPS)
    shutil.rmtree(directory / str(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
def test_the_invariants_hold_in_a_random_scenario(tmp_path: Path, seed: int) -> None:
    run_scenario(tmp_path, seed)


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_the_invariants_hold_in_many_random_scenarios(tmp_path: Path) -> None:
    first = int(os.environ.get("BACKUP_SEED", "100"))
    end = time.monotonic() + float(os.environ.get("BACKUP_SECONDS", "15"))
    for seed in itertools.count(first):
        run_scenario(tmp_path, seed)
        if time.monotonic() > end:
            break
    print(f"\n{seed - first + 1} scenarios of {STEPS} steps, seeds {first} to {seed}")


def plant(fault: str, patch: pytest.MonkeyPatch) -> None:
    if fault == "a restore ignores dates":
        patch.setattr(keys, "comparable_date", lambda _: 0.0)
    elif fault == "a copy does not verify its source":
        patch.setattr(zs3, "verify_source", lambda *_: None)
    elif fault == "a truncated file counts as edited":
        patch.setattr(zs3, "may_hide_edit", lambda _: True)
    else:
        zs3.start(extension="mirror").stop()  # imports the extension's libraries
        for name, module in list(sys.modules.items()):
            match name.partition("._mirror.")[2], fault:
                case "backlog", "deletions do not wait":
                    patch.setattr(module.Lane, "first_write", lambda _: math.inf)
                case "sync", "the gate is open":
                    patch.setattr(module, "decide", lambda *_, sync=module: sync.Verdict.PASS)
                case "worker", "every error is about one key":
                    patch.setattr(module, "is_about_key", lambda _: True)
                case "evidence", "a receipt outlasts a change":
                    patch.setattr(module.Evidence, "is_current", lambda facts, _: facts.receipt)


@pytest.mark.parametrize(
    ("fault", "invariant", "first_seed"),
    [
        ("a restore ignores dates", 1, 0),
        ("a copy does not verify its source", 2, 4),
        ("a truncated file counts as edited", 2, 6),
        ("deletions do not wait", 3, 10),
        ("the gate is open", 1, 4),
        ("every error is about one key", 3, 10),
        ("a receipt outlasts a change", 4, 13),
    ],
)
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_scenarios_find_a_planted_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, invariant: int, first_seed: int
) -> None:
    plant(fault, monkeypatch)
    with pytest.raises(ViolationError, match=f"^invariant {invariant}"):
        for seed in range(first_seed, 100):  # the first is known to find it
            run_scenario(tmp_path, seed)
