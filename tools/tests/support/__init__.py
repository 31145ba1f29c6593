"""Code that the tests of several subjects share. A subject's own code is in its directory."""

import pkgutil

import pytest

import zs3  # noqa: F401  # first, so that zs3_tools is this clone's, and not an installed copy

# Failed assertions in support code show their values, as in test files.
pytest.register_assert_rewrite("tools.tests")
for module in pkgutil.iter_modules(__path__):
    pytest.register_assert_rewrite(f"{__name__}.{module.name}")
