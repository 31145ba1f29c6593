"""Gives each test the data that its class, module and session fixtures have stored.

A seed is what one such fixture, its owner, has changed on the server during its setup. A test gets
the seeds of the fixtures that it uses and no others, just as if it ran alone. The server does the
work on disk (see layers.py), because with own_process, tests may patch this process's file system.

Only this file changes the state of the seeds. The others report what happens, in any order:

    prepare_test     pytest is about to set up a test's wider fixtures
    serving          a test or a decorated function gets the server, and resets it
    setting_up       an owner's setup is running; within that block, `recording` saves its seed
    begin_test_code  from now on, the data on the server may be the test's own
    want, wanting    more seeds are needed, for the rest of the test or for a while
    end              an owner has been torn down

A test's own data is deleted only by `serving`. Before the test has any, each setup starts from the
seeds that it would find if the test ran alone.

What a suite can notice in rare cases:

- A seed has only what its owner has changed. If a fixture enables versioning that an unrelated
  fixture has already enabled, or empties that fixture's bucket, the result depends on the order of
  the tests. The same goes for a wider fixture that calls getfixturevalue(), because pytest doesn't
  reveal that dependency. The remedy is to name the other fixture as an argument.
- If two fixtures write the same object or setting, the narrower scope takes precedence, and then
  the fixture that was set up last.
- A fixture's teardown finds its data with any changes that the last test has made. When a fixture
  changes to its next parameter, the teardown runs after the reset, and no test finds its changes.
- Without resets, unread events stay, including the events of a setup.
- If a plugin such as pytest-rerunfailures repeats a failed setup, the setup starts without the data
  of its failed attempt.
- Symbolic links are restored, but the files behind them are not.
"""

import contextlib
import shutil
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from .server import S3Server

SCOPES = ("session", "package", "module", "class")  # in the order of their setup
# With these, a fixture ensures that a bucket exists, though another fixture may have created it.
ENSURING_OPERATIONS = ("CreateBucket", "HeadBucket")


class Setup(NamedTuple):
    owner: object
    rank: int  # the position of its scope in SCOPES


class Seed(NamedTuple):
    rank: int
    layer: str


class Seeds:
    """The seeds of the fixtures that have been set up and not torn down."""

    def __init__(self) -> None:
        self._server: S3Server | None = None
        self._living: dict[object, Seed] = {}  # by owner, oldest first
        self._wanted: set[object] = set()  # the owners that the current test uses
        self._setups: list[Setup] = []  # that are running; a fixture can request another
        self._applied: set[Seed] = set()  # since the last reset; their owners may have ended
        self._has_leftovers = False  # whether a teardown has run since the last reset
        self._is_preparing = False  # between prepare_test and begin_test_code
        self._resets: list[bool] = []  # for each open `serving` block: whether it resets
        self._recordings = 0  # how many `recording` blocks are open
        self._keepers = 0  # how many `keeping_data` blocks are open

    @property
    def _running(self) -> S3Server | None:
        return self._server if self._server and not self._server.is_stopped else None

    @property
    def is_setting_up(self) -> bool:
        """Whether a `setting_up` block is open."""
        return bool(self._setups)

    @property
    def is_keeping_data(self) -> bool:
        """Whether a `keeping_data` block is open."""
        return self._keepers > 0

    @property
    def _has_resets(self) -> bool:
        return bool(self._resets) and self._resets[-1]

    @property
    def _may_reset(self) -> bool:
        return self._has_resets and not self._keepers

    # --- Tests ---

    def prepare_test(self, owners: Iterable[object]) -> None:
        """Note that a test uses these owners, and that none of its own code has run yet."""
        self._wanted = set(owners)
        self._is_preparing = True

    def begin_test_code(self) -> None:
        """Note that a test or a function fixture is about to run."""
        self._is_preparing = False

    @contextlib.contextmanager
    def serving(self, server: S3Server, reset: bool) -> Iterator[None]:
        """Put the wanted seeds on a server. With `reset`, remove all other data."""
        if server is not self._server:
            self._server = server
            self._applied = set()
        self._resets.append(reset)
        try:
            if self._may_reset:
                self._reset(server)
            self.add_missing()
            yield
        finally:
            self._resets.pop()

    @contextlib.contextmanager
    def keeping_data(self) -> Iterator[None]:
        """Suspend resets within a `with` block."""
        self._keepers += 1
        try:
            yield
        finally:
            self._keepers -= 1

    def want(self, owner: object) -> None:
        """Give the current test an owner's seed, unless it has that already."""
        self._wanted.add(owner)
        self.add_missing()

    @contextlib.contextmanager
    def wanting(self, owners: Iterable[object]) -> Iterator[None]:
        """Like want(), but only within a `with` block."""
        added = set(owners) - self._wanted
        self._wanted |= added
        try:
            self.add_missing()
            yield
        finally:
            self._wanted -= added

    # --- Owners ---

    @contextlib.contextmanager
    def setting_up(self, owner: object, scope: str) -> Iterator[None]:
        """Note that a `with` block is an owner's setup.

        Only one of the owner's tests runs the setup, so no test gets its requests or events.
        """
        is_served = bool(self._resets) and not self._setups  # an outer setup includes this setup
        # While a test is being prepared, earlier requests come from a previous value's teardown.
        if is_served and self._running and not self._is_preparing:
            self._running.call("begin_setup")
        self._setups.append(Setup(owner, SCOPES.index(scope)))
        try:
            yield
        finally:
            self._setups.pop()
            if is_served and self._running:
                self._running.call("end_setup", self._may_reset)
        self.add_missing()

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Make the changes within a `with` block the seed of the innermost setup.

        Nothing is saved unless the server is in use, with resets.
        """
        server = self._running
        if not (server and self._has_resets):
            yield
            return
        owner, rank = self._setups[-1]
        if self._is_preparing and self._may_reset and not self._recordings:
            self._rewind(server)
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
                layer = server.call("layers", "save", buckets)
                self._forget(owner)  # the layer includes a nested recording for the same owner
                if layer:
                    self._living[owner] = Seed(rank, layer)
                    self._applied.add(self._living[owner])
                    self._wanted.add(owner)

    def has_seed(self, owner: object) -> bool:
        return owner in self._living

    def end(self, owner: object) -> None:
        """Note that an owner has been torn down. Its data stays until the next reset."""
        self._forget(owner)
        self._has_leftovers = True

    def _forget(self, owner: object) -> None:
        self._wanted.discard(owner)
        if seed := self._living.pop(owner, None):
            shutil.rmtree(seed.layer, ignore_errors=True)

    # --- The server's data ---

    def _due(self) -> set[Seed]:
        """Return the seeds that belong on the server now.

        A setup finds no seed of an earlier attempt. If its test ran alone, the fixtures with a
        narrower scope would come later, so it doesn't find their seeds either.
        """
        owners = self._wanted - {setup.owner for setup in self._setups}
        seeds = {seed for owner, seed in self._living.items() if owner in owners}
        if self._setups and self._is_preparing:
            return {seed for seed in seeds if seed.rank <= self._setups[-1].rank}
        return seeds

    def _layers(self, seeds: set[Seed]) -> list[str]:
        ordered = sorted(self._living.values(), key=lambda seed: seed.rank)
        return [seed.layer for seed in ordered if seed in seeds]

    def _reset(self, server: S3Server) -> None:
        """Remove everything from the server except the seeds that are due."""
        if self._living and server.call("layers", "are_supported"):
            server.clear_faults()  # first, so that no delayed upload arrives after the reset
            self._restore(server)
        else:
            server.reset()
            self._applied = set()
            self._has_leftovers = False

    def _rewind(self, server: S3Server) -> None:
        """Like _reset, but only if necessary, and keeping the faults that fixtures have added."""
        is_needed = self._has_leftovers or self._applied - self._due()
        if is_needed and server.call("layers", "are_supported"):
            self._restore(server)

    def _restore(self, server: S3Server) -> None:
        self._applied = self._due()
        self._has_leftovers = False
        server._change_layers("restore", self._layers(self._applied))

    def add_missing(self) -> None:
        """Add the seeds that are due and not on the server, and keep all other data."""
        for seed in sorted(self._due() - self._applied):
            if (server := self._running) and server.call("layers", "are_supported"):
                self._applied.add(seed)
                server._change_layers("add", self._layers(self._applied), seed.layer)


SEEDS = Seeds()
