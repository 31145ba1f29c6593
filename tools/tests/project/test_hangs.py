"""A process of the tests that hangs shows where each of its threads is."""

import subprocess
import sys

import pytest

import hangs
from support.servers import CHANGED, Server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs /proc")

STUCK_THREAD = """
import threading
def wait_forever():
    threading.Event().wait()
threading.Thread(target=wait_forever).start()
"""


@pytest.mark.slow
def test_a_program_that_hangs_at_its_exit_shows_its_stacks(capsys):
    with pytest.raises(subprocess.TimeoutExpired):
        hangs.run([sys.executable, "-Sc", STUCK_THREAD], timeout=3)
    assert "in wait_forever" in capsys.readouterr().err


def test_a_server_shows_its_stacks_if_its_client_times_out(folder, capsys):
    with pytest.raises(TimeoutError), Server(data=folder, prelude=CHANGED.format(STUCK_THREAD)):
        raise TimeoutError
    assert "in wait_forever" in capsys.readouterr().err
