"""A test that forks, as multiprocessing does, leaves its server undisturbed."""

import ctypes
import os
import threading
import time

import pytest

import zs3
from support.servers import wait_until

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="the system has no fork()")


def is_idle() -> bool:
    """Return whether this process uses next to no CPU time while this thread sleeps."""
    before = time.process_time()
    time.sleep(0.1)
    return time.process_time() - before < 0.002


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of a fork with threads
def test_a_server_stays_idle_after_its_process_has_forked():
    with zs3.start():
        if not (child := os.fork()):
            os._exit(0)
        os.waitpid(child, 0)
        wait_until(is_idle)


def test_a_server_stays_idle_after_a_c_librarys_fork_has_stopped_its_copy():
    with zs3.start() as server:
        wait_until(is_idle)  # the child would hang if another thread were waiting for the GIL
        if not (child := ctypes.PyDLL(None).fork()):  # this runs none of Python's handlers
            threading.Thread.join = lambda *_: os._exit(0)  # the fork lacks the server's threads
            try:
                server.stop()
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        wait_until(is_idle)
