"""Code that several test files share. Tests import from here, never from each other."""

import pkgutil

import pytest

# Failed assertions show their values, as in test files. Not in the simulation, which must be fast.
for module in pkgutil.iter_modules(__path__):
    if module.name != "simulation":
        pytest.register_assert_rewrite(f"{__name__}.{module.name}")
