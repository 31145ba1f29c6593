"""Replace a name that several of the cluster's files have imported."""

from __future__ import annotations

import sys
import types

import pytest

import zs3_dist
from zs3_tools.cluster import opening  # it imports all other files


def cluster_modules() -> list[types.ModuleType]:
    """Return zs3_dist.py and the files of tools/cluster."""
    prefix = f"{opening.__package__}."
    return [zs3_dist, *(each for name, each in sys.modules.items() if name.startswith(prefix))]


def patch_cluster(monkeypatch: pytest.MonkeyPatch, name: str, value: object) -> None:
    """Replace a name in each of the cluster's files that has it."""
    readers = [module for module in cluster_modules() if name in vars(module)]
    assert readers, f"no file of the cluster has the name {name}"
    for module in readers:
        monkeypatch.setattr(module, name, value)
