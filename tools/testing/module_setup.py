"""Keeps what setUpModule stores with use_zs3 for the decorated classes of its module.

The pytest plugin does not need this file, because pytest turns setUpModule into a fixture.

The owner of the seed is the code of setUpModule, which several modules may have imported.
"""

import atexit
import contextlib
import inspect
import sys
import traceback
import unittest
from collections.abc import Iterator
from types import CodeType
from typing import Any

from .seeds import SEEDS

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
def noting_module_setup(function: object) -> Iterator[None]:
    """If a function runs for setUpModule, make a `with` block the setup of the module's seed."""
    setup = None if SEEDS.is_setting_up else running_module_setup(function)
    with contextlib.ExitStack() as stack:
        if setup:
            unittest.addModuleCleanup(SEEDS.end, setup)
            atexit.register(SEEDS.end, setup)  # pytest runs no module cleanups
            stack.enter_context(SEEDS.wanting([setup]))
            stack.enter_context(SEEDS.setting_up(setup, "module"))
        yield
