"""Makes unittest's cleanups run with zs3.

unittest keeps its cleanups in private lists of (function, arguments, keywords), and runs the last
first. It has no public way to see them, or to run anything after them.
"""

import contextlib
import unittest
from collections.abc import Callable, Iterator
from typing import Any

from .shared import SHARED


def clean_up_with_zs3(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> None:
    with SHARED.pointing():
        function(*arguments, **keywords)


@contextlib.contextmanager
def later_cleanups_with_zs3(case: type) -> Iterator[None]:
    """Make the class and module cleanups that a `with` block adds run with zs3."""
    lists = [getattr(case, "_class_cleanups", []), getattr(unittest.case, "_module_cleanups", [])]
    lengths = [len(cleanups) for cleanups in lists]
    try:
        yield
    finally:
        for cleanups, length in zip(lists, lengths, strict=True):
            cleanups[length:] = [
                (clean_up_with_zs3, (function, *arguments), keywords)
                for function, arguments, keywords in cleanups[length:]
            ]


def finish_with_zs3(test: Any) -> None:
    """If `test` is a running TestCase, point clients at zs3 until its last cleanup has run."""
    is_running = isinstance(test, unittest.TestCase) and getattr(test, "_outcome", None)
    if is_running and not SHARED.users:
        rest = contextlib.ExitStack()
        rest.enter_context(SHARED.pointing())
        test._cleanups.insert(0, (rest.close, (), {}))
