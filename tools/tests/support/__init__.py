"""Code that the tests of several subjects share. A subject's own code is in its directory."""

import pkgutil

import pytest

# Failed assertions in support code show their values, as in test files.
pytest.register_assert_rewrite("tools.tests")
for module in pkgutil.iter_modules(__path__):
    pytest.register_assert_rewrite(f"{__name__}.{module.name}")
