"""Marks that choose when a test runs, and against which stores. See fixtures.py."""

import pytest

from support.samples import is_possible

# The outcome does not depend on the store, so the test does not run against three nodes.
one_store = pytest.mark.one_store

# The test expects plain HTTP or no Object Lock, so it does not run against the equipped server.
bare = pytest.mark.bare

# The test needs a feature that the lone zs3.py lacks, so it does not run against that file.
full_server = pytest.mark.full_server

# The run against three nodes is not marked slow. Use it where a cluster has code of its own.
quick_on_cluster = pytest.mark.quick_on_cluster

long_keys = pytest.mark.skipif(
    not is_possible("k" * 1024), reason="does not apply: this system's paths are too short"
)


def seeds(count: int) -> list[object]:
    """Return the seeds of a randomized test. All but the first are marked slow."""
    return [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, count))]
