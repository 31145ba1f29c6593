"""Fixtures for the tests of zs3.py, copied alone."""

import contextlib
import shutil
import sys

import pytest

from support.environment import clean_environment
from support.servers import HERE, LONE_PYTHON
from tools.dev import hangs

collect_ignore_glob = ["*"] if sys.platform == "win32" else []  # Windows needs the bundle


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def closing():
    """Close clients at the end of the test: `s3 = closing(server.client())`."""
    with contextlib.ExitStack() as stack:
        yield lambda client: stack.enter_context(contextlib.closing(client))


@pytest.fixture
def script(tmp_path):
    """A copy of zs3.py, alone in an application's directory."""
    (tmp_path / "app").mkdir()
    return tmp_path / shutil.copy(HERE / "zs3.py", tmp_path / "app")


@pytest.fixture
def run(script, data):
    """Run the copy with arguments and variables with which it exits by itself."""

    def run(*arguments, python=LONE_PYTHON, **variables):
        command = [python, "-S", script, "--port=0", f"--data-dir={data}", *arguments]
        return hangs.run(command, timeout=30, env=clean_environment(**variables), cwd=data.parent)

    return run
