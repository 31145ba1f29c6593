"""Keeps what setUpModule stores with use_zs3 for the decorated classes of its module.

The pytest plugin does not need this file, because pytest turns setUpModule into a fixture.

The owner of the seed is the code of setUpModule, which several modules may have imported.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import sys
import traceback
import unittest
from collections.abc import Iterator
from types import CodeType
from typing import Any

from .shared import SHARED, current_server

NAMES = ("setUpModule", "setup_module")  # pytest accepts both


def code_of(function: Any) -> CodeType | None:
    return getattr(inspect.unwrap(function), "__code__", None)


def module_setups_of(case: type) -> list[CodeType]:
    """Return the setup functions of a class's module."""
    module = sys.modules.get(case.__module__)
    return [code for name in NAMES if (code := code_of(getattr(module, name, None)))]


def running_module_setup(function: object) -> CodeType | None:
    """Return the outermost setUpModule among a function and its current callers."""
    callers = [frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe())]
    codes = reversed([code_of(function), *callers])
    return next((code for code in codes if code and code.co_name in NAMES), None)


@contextlib.contextmanager
def recording_module_setup(setup: CodeType) -> Iterator[None]:
    """Keep the data of a `with` block until the module's tests have ended."""
    SHARED.seeds.end(setup)
    unittest.addModuleCleanup(SHARED.seeds.end, setup)
    atexit.register(SHARED.seeds.end, setup)  # pytest runs no module cleanups
    try:
        with SHARED.seeds.recording(current_server(), setup, "module"):
            yield
    finally:
        SHARED.seeds.wanted.discard(setup)
