"""Run tests in forks of one pytest session, so that a bug costs no imports and no collection."""

import faulthandler
import gc
import itertools
import multiprocessing
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from multiprocessing.connection import Connection

import pytest
from _pytest.runner import runtestprotocol

type Tests = dict[str, pytest.Item]  # by ID
QUICK = ["-qq", "-m", "not slow", "--tb=native", "-p", "no:cacheprovider"]


def with_quick_tests(files: Iterable[str], work: Callable[[Tests], int]) -> int:
    """Collect the quick tests in these files, call `work`, and return its exit status."""

    statuses = []

    class Plugin:
        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            if session.testsfailed:
                raise session.Interrupted("the tests cannot be collected")
            statuses.append(work({item.nodeid: item for item in session.items}))
            return True

    return pytest.main([*QUICK, *sorted(files)], [Plugin()]) or statuses[0]


def first_failure(tests: Sequence[pytest.Item], timeout_seconds: float) -> str:
    """Run tests in a child process. Return the ID of the first that fails or hangs, or ""."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    with receiver, sender, tempfile.TemporaryDirectory() as scratch:
        child = os.fork()
        if not child:
            try:
                gc.freeze()  # a collection would copy all of the parent's memory
                os.environ["TMPDIR"] = tempfile.tempdir = scratch
                run_tests(tests, timeout_seconds, sender)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        return str(receiver.recv()) if receiver.poll() else "(pytest crashes)"


def run_tests(tests: Sequence[pytest.Item], timeout_seconds: float, result: Connection) -> None:
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test hangs"))
    faulthandler.register(signal.SIGALRM, os.dup(2), chain=True)  # pytest redirects descriptor 2
    for test, following in itertools.zip_longest(tests, tests[1:]):
        deadline = time.monotonic() + timeout_seconds
        signal.setitimer(signal.ITIMER_REAL, timeout_seconds, 15)  # its teardown may hang too
        if any(report.failed for report in runtestprotocol(test, log=False, nextitem=following)):
            result.send(test.nodeid + (" (hangs)" if time.monotonic() > deadline else ""))
            test.session._setupstate.teardown_exact(None)  # stops the shared servers
            return
    result.send("")
