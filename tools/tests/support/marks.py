"""Marks that choose the stores that a test runs against. See fixtures.py."""

from __future__ import annotations

import pytest

from support.samples import is_possible

# The outcome does not depend on the store, so the test does not run against three nodes.
one_store = pytest.mark.one_store

long_keys = pytest.mark.skipif(not is_possible("k" * 1024), reason="no path is so long here")

# The test also runs against part 1 of zs3.py alone.
core = pytest.mark.core
