"""The fixtures of the cluster tests."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import zs3
from support.nodes import NODES
from support.peers import Lonely
from tools.tests.cluster.block_copies import Copies
from tools.tests.cluster.machines import Cluster, Machines
from tools.tests.cluster.zones import Sites


@pytest.fixture(autouse=True)
def new_warnings() -> None:
    """Log a warning even if an earlier test has caused the same warning."""
    zs3.warn_once.cache_clear()


@pytest.fixture
def fsync() -> bool:
    """Whether `lonely` flushes each write."""
    return True


@pytest.fixture
def lonely(tmp_path: Path, fsync: bool) -> Iterator[Lonely]:
    """A node that runs alone in the test's process."""
    node = Lonely(tmp_path, fsync)
    yield node
    if not node.store.lock.closed:
        node.store.close()


@pytest.fixture
def machines(monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    """Simulated machines, none of which runs a node yet."""
    found = Machines(monkeypatch, seed=0)
    yield found
    found.close()


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Three simulated machines."""
    found = Cluster(monkeypatch)
    yield found
    found.close()


@pytest.fixture
def sites(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Sites]]:
    """A function that returns simulated machines in zones. It takes a layout and flags."""
    with contextlib.ExitStack() as stack:
        yield lambda *given: stack.enter_context(contextlib.closing(Sites(monkeypatch, *given)))


@pytest.fixture
def copies(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Copies]]:
    """Like `sites`, but the cluster is empty, and quicker to start."""
    with contextlib.ExitStack() as stack:
        yield lambda *given: stack.enter_context(contextlib.closing(Copies(monkeypatch, *given)))


@pytest.fixture
def no_process_stays() -> Iterator[None]:
    """Kill the nodes that the test has started."""
    yield
    while NODES:
        NODES.pop().kill()
