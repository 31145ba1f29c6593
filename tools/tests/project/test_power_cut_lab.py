"""check_cuts.py notices lost writes, keeps the evidence, and stays inside its namespaces."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

if sys.platform != "linux":
    pytest.skip("does not apply: the lab needs Linux", allow_module_level=True)

CHECKOUT = Path(__file__).resolve().parents[3]
SCRATCH = (CHECKOUT / "build/lab").resolve()
COMMAND = [sys.executable, CHECKOUT / "tools/dev/check_cuts.py"]


def check(*options):
    return subprocess.run([*COMMAND, *options], check=False, capture_output=True, text=True)


@pytest.mark.slow
def test_the_lab_refuses_to_run_outside_its_namespaces():
    done = check("--inside", "--setup=server", "--file-system=ext4")
    assert done.returncode == 1
    assert "must run in its own namespaces" in done.stderr


@pytest.fixture
def machine_with_loop_devices():
    if (probe := check("--probe")).returncode:
        pytest.skip(probe.stderr.strip())


def nodes_disks():
    """Return the loop devices of this checkout's cluster."""
    devices = subprocess.check_output(["losetup"], text=True).splitlines()
    return [line for line in devices if f"{SCRATCH}/images/node" in line]


@pytest.mark.heavy
@pytest.mark.usefixtures("machine_with_loop_devices")
def test_a_killed_lab_leaves_no_loop_device(tmp_path):
    options = "--setup=cluster", "--file-system=ext4", f"--evidence={tmp_path}"
    with subprocess.Popen([*COMMAND, *options], stdout=subprocess.PIPE) as lab:
        while not nodes_disks():
            assert lab.poll() is None
            time.sleep(0.05)
        lab.kill()
    deadline = time.monotonic() + 30
    while nodes_disks():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.heavy
@pytest.mark.usefixtures("machine_with_loop_devices")
@pytest.mark.parametrize("file_system", ["ext4", "xfs", "btrfs"])
def test_a_server_without_flushes_fails_and_leaves_its_image(file_system, tmp_path):
    options = f"--file-system={file_system}", f"--evidence={tmp_path}"
    done = check("--setup=server", "--no-fsync", "--cuts=5", *options)
    assert done.returncode == 1
    assert f"FAILED  server on {file_system}" in done.stdout
    names = {file.name for file in next(tmp_path.iterdir()).iterdir()}
    assert {"findings.txt", "kernel.txt", "main-last-cut.img", "server.log"} <= names
