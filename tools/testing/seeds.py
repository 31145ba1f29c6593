"""Gives each test the data that its class, module and session fixtures have stored.

A seed is what one such fixture, its owner, has changed on the server during its setup. A test gets
the seeds of the fixtures that it uses and no others, just as if it ran alone. The server does the
work on disk (see layers.py), because with own_process, tests may patch this process's file system.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from typing import NamedTuple

from .server import S3Server

SCOPES = ("session", "package", "module", "class")  # in the order of their setup
# With these, a fixture ensures that a bucket exists, though another fixture may have created it.
ENSURING_OPERATIONS = ("CreateBucket", "HeadBucket")


class Seed(NamedTuple):
    rank: int  # the position of its scope in SCOPES
    layer: str


class Seeds:
    """The seeds of the fixtures that have been set up and not torn down."""

    def __init__(self) -> None:
        self.wanted: set[object] = set()  # the owners that the current test uses
        self.setups: list[tuple[object, str]] = []  # pytest's running fixtures, with their scopes
        self._living: dict[object, Seed] = {}  # by owner, oldest first
        self._applied: set[Seed] = set()  # since the last reset; their owners may have ended
        self._recordings = 0

    def _layers(self, seeds: set[Seed]) -> list[str]:
        ordered = sorted(self._living.values(), key=lambda seed: seed.rank)
        return [seed.layer for seed in ordered if seed in seeds]

    def _wanted_seeds(self, narrowest: str = "class") -> set[Seed]:
        seeds = (seed for owner, seed in self._living.items() if owner in self.wanted)
        return {seed for seed in seeds if seed.rank <= SCOPES.index(narrowest)}

    def note_restart(self) -> None:
        """Note that the server is new, and has no data."""
        self._applied = set()

    def reset(self, server: S3Server) -> None:
        """Remove everything from the server except the wanted seeds."""
        if self._living and server.call("layers", "are_supported"):
            server.clear_faults()  # first, so that no delayed upload arrives after the reset
            self._restore(server, self._wanted_seeds())
        else:
            server.reset()
            self._applied = set()

    def _restore(self, server: S3Server, seeds: set[Seed]) -> None:
        server._change_layers("restore", self._layers(seeds))
        self._applied = seeds

    def rewind(self, server: S3Server, scope: str) -> None:
        """Before a fixture's setup, remove the seeds that it would not find if the test ran alone.

        Those have a narrower scope, or belong to a parametrized fixture's previous value.
        """
        seeds = self._wanted_seeds(scope)
        is_needed = self._applied - seeds and not self._recordings
        if is_needed and server.call("layers", "are_supported"):
            self._restore(server, seeds)

    def add_missing(self, server: S3Server) -> None:
        """Add the wanted seeds that the last reset has left out, and keep all other data."""
        for seed in sorted(self._wanted_seeds() - self._applied):
            if server.call("layers", "are_supported"):
                self._applied.add(seed)
                server._change_layers("add", self._layers(self._applied), seed.layer)

    @contextlib.contextmanager
    def recording(self, server: S3Server, owner: object, scope: str) -> Iterator[None]:
        """Make the changes within a `with` block the seed of `owner`, until end() is called."""
        earlier_requests = len(server.requests())
        server.call("layers", "mark")
        self._recordings += 1
        try:
            yield
        finally:
            self._recordings -= 1
            if not server.is_stopped:
                requests = server.requests()[earlier_requests:]
                buckets = [
                    sent.bucket for sent in requests if sent.operation in ENSURING_OPERATIONS
                ]
                if layer := server.call("layers", "save", buckets):
                    self.end(owner)  # this layer includes a nested recording for the same owner
                    self._living[owner] = Seed(SCOPES.index(scope), layer)
                    self._applied.add(self._living[owner])
                    self.wanted.add(owner)

    def has_seed(self, owner: object) -> bool:
        return owner in self._living

    def end(self, owner: object) -> None:
        """Forget an owner's seed. Its data stays on the server until the next reset."""
        self.wanted.discard(owner)
        if seed := self._living.pop(owner, None):
            shutil.rmtree(seed.layer, ignore_errors=True)
