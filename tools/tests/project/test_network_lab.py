"""The lines of check_networks.py behave as the scenarios assume, and lead nowhere else."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

if sys.platform != "linux":
    pytest.skip("does not apply: the lab needs Linux", allow_module_level=True)

import isolation

pytestmark = pytest.mark.slow

DEV = Path(isolation.__file__).parent
PREAMBLE = f"""
import json, socket, sys, time
sys.path.insert(0, {str(DEV)!r})
import isolation
from networks_check.relay import Line, address_of
from networks_check.sites import Network

isolation.enter()
network = Network([Line(), Line()])
near, far = network.sites
with far.entered():
    listener = socket.create_server((address_of(1), 0))

def connect():
    with near.entered():
        return socket.create_connection(listener.getsockname(), 30), listener.accept()[0]

def arrives(sender, receiver, seconds):
    sender.sendall(b"x")
    receiver.settimeout(seconds)
    try:
        return bool(receiver.recv(10))
    except TimeoutError:
        return False
"""


def check(*options):
    command = [sys.executable, DEV / "check_networks.py", *options]
    return subprocess.run(command, check=False, capture_output=True, text=True)


@pytest.fixture
def passes_in_lab(tmp_path):
    if (probe := check("--probe")).returncode:
        pytest.skip(probe.stderr.strip())

    def run(program):
        script = tmp_path / "program.py"
        script.write_text(PREAMBLE + textwrap.dedent(program))
        return isolation.run_isolated(str(script), []) == 0

    return run


def test_the_lab_refuses_to_run_outside_its_namespaces():
    done = check("--inside=mirror-resync")
    assert done.returncode == 1
    assert "must run in its own namespaces" in done.stderr


def test_the_only_device_and_route_of_a_site_lead_to_the_relay(passes_in_lab):
    assert passes_in_lab("""
        def devices():
            rows = json.loads(isolation.run("ip", "-j", "link", "show", "up"))
            return [row["ifname"] for row in rows]

        assert devices() == ["lo"]
        with near.entered():
            assert devices() == ["lo", "wan"]
            routes = json.loads(isolation.run("ip", "-j", "route"))
        assert [(row["dst"], row["dev"]) for row in routes] == [("10.77.0.0/24", "wan")]
    """)


def test_a_line_delays_the_handshake_limits_the_rate_and_counts_the_bytes(passes_in_lab):
    assert passes_in_lab("""
        network.change(near, delay_seconds=0.2)
        began = time.monotonic()
        sender, receiver = connect()
        assert time.monotonic() - began >= 0.4
        network.change(near, delay_seconds=0, bits_per_second=400_000)
        began = time.monotonic()
        sender.sendall(bytes(20_000))
        receiver.recv(20_000, socket.MSG_WAITALL)
        assert time.monotonic() - began >= 0.4
        assert network.sent_bytes()[0] > 20_000
    """)


def test_connections_survive_an_outage_but_not_a_new_address(passes_in_lab):
    assert passes_in_lab("""
        ends = connect()
        network.change(near, is_up=False)
        assert not arrives(*ends, 0.3)
        network.change(near, is_up=True)
        assert arrives(*ends, 30)
        ends = connect()
        network.change(near, lease=1)
        assert not arrives(*ends, 0.3)
        assert arrives(*connect(), 30)
    """)
