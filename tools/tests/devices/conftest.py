import sys

import pytest

from tools.tests.devices.devices import remote_server

collect_ignore_glob = [] if sys.platform == "linux" else ["*"]


@pytest.fixture(scope="session")
def top(tmp_path_factory):
    """The directory of all devices."""
    return tmp_path_factory.mktemp("devices")


@pytest.fixture(scope="session")
def remote(top):
    with remote_server(top) as server:
        yield server
