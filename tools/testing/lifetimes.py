"""Keeps pytest fixtures that outlive a test away from Amazon S3.

A module fixture is set up during the first test that needs it, and torn down after the module's
last test. If only the first test uses zs3, the fixture would create a bucket in zs3 and delete the
bucket of that name on Amazon S3. Therefore:

- A fixture that a test with zs3 has set up or used is torn down with its clients pointed at zs3.
- While a fixture that was set up with zs3 lives, requests to Amazon S3 are blocked in all tests.
  The exception is a fixture of an installed package that sent no request, such as pytest's
  tmp_path_factory. It would otherwise keep the guard up for most sessions.
"""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Collection, Iterator
from typing import Any

import pytest

from .guard import GUARD
from .shared import SHARED


def request_count() -> int:
    """Return how many requests the shared server has received during this test."""
    server = SHARED.server
    return len(server.requests()) if SHARED.users and server and not server.is_stopped else 0


def is_from_package(fixture: pytest.FixtureDef[Any]) -> bool:
    """Return whether an installed package, other than zs3, defines a fixture."""
    code = getattr(inspect.unwrap(fixture.func), "__code__", None)
    is_installed = code and re.search(r"[\\/](site|dist)-packages[\\/]", code.co_filename)
    return bool(is_installed) and not fixture.argname.startswith("zs3_")


class Lifetimes:
    """The fixtures with a wider scope than a function that have been set up and not torn down."""

    def __init__(self) -> None:
        self.test: pytest.Item | None = None  # the test that is running, or that ran last
        self.earlier_uses = 0  # SHARED.uses before that test
        # A fixture -> what to close after its teardown.
        self._living: dict[pytest.FixtureDef[Any], contextlib.ExitStack] = {}
        self._pointed: set[pytest.FixtureDef[Any]] = set()  # those being torn down with zs3

    @contextlib.contextmanager
    def setting_up(self, fixture: pytest.FixtureDef[Any]) -> Iterator[None]:
        """Note a fixture that is set up within the `with` block."""
        stack = self._living.setdefault(fixture, contextlib.ExitStack())
        requests_before = request_count()
        yield
        if not SHARED.users:
            return
        self._tear_down_with_zs3(fixture)
        if not is_from_package(fixture) or request_count() > requests_before:
            advice = (
                f"The {fixture.scope} fixture {fixture.argname!r} was set up with zs3 and is still"
                " active. Add the fixture zs3_server to this test, or run the tests that need"
                " Amazon S3 separately."
            )
            stack.enter_context(GUARD.blocking(advice))

    def note_use(self, names: Collection[str]) -> None:
        """Note that a test with zs3 has used these fixtures, which may have added cleanups."""
        for fixture in self._living:
            if fixture.argname in names:
                self._tear_down_with_zs3(fixture)

    def _tear_down_with_zs3(self, fixture: pytest.FixtureDef[Any]) -> None:
        """Point clients at zs3 before the fixture's finalizers so far. The newest runs first."""
        stack = self._living[fixture]

        def point_clients() -> None:
            if self._living.get(fixture) is stack and fixture not in self._pointed:
                self._pointed.add(fixture)
                stack.callback(self._pointed.discard, fixture)
                stack.enter_context(SHARED.tearing_down())

        fixture.addfinalizer(point_clients)

    def end(self, fixture: pytest.FixtureDef[Any]) -> None:
        """Note that a fixture has been torn down."""
        if stack := self._living.pop(fixture, None):
            stack.close()
