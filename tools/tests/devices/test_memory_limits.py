"""The default number of workers fits the memory that a container or a service may use."""

import contextlib
import io
import os
import sys
from pathlib import Path

import pytest

from support.client import race
from support.patches import patch_zs3
from support.processes import all_workers_serve, children
from support.servers import wait_until
from tools.tests.devices.devices import Device
from zs3_tools.server.memory import memory_limit_bytes

MB = 10**6
FOUR_CORES = "import os; os.sched_getaffinity = lambda _: {0, 1, 2, 3}"
LITTLE_MEMORY = """
import mmap, os
sysconf = os.sysconf
os.sysconf = lambda name: 25_000_000 // mmap.PAGESIZE if name == "SC_PHYS_PAGES" else sysconf(name)
"""
ENTER = 'echo $$ > "$0/cgroup.procs" && exec "$@"'


@pytest.fixture
def limited(top, remote):
    """A function that returns a device with four cores, in a control group with a memory limit."""
    if Path("/sys/fs/cgroup/memory").is_dir():
        group, limit = Path(f"/sys/fs/cgroup/memory/zs3-{os.getpid()}"), "memory.limit_in_bytes"
    else:
        group, limit = Path(f"/sys/fs/cgroup/zs3-{os.getpid()}"), "memory.max"

    def device_with(memory_bytes):
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            (group / limit).write_text(str(memory_bytes))
        except OSError:
            pytest.skip("memory limits cannot be set here")
        device = Device(top, remote, FOUR_CORES, ["sh", "-c", ENTER, group, sys.executable])
        del device.variables["ZS3_WORKERS"], device.variables["ZS3_FSYNC"]
        return device

    with contextlib.ExitStack() as stack:
        yield device_with


@pytest.mark.slow
@pytest.mark.parametrize(
    ("megabytes", "options", "workers"),
    [(62, [], 1), (64, [], 2), (125, [], 3), (128, [], 4), (64, ["--workers=3"], 3)],
)
def test_the_default_fits_the_limit_and_a_chosen_number_stays(limited, megabytes, options, workers):
    device = limited(megabytes * MB)
    with device.server(*options):
        wait_until(lambda: all_workers_serve(device.pid))
        assert max(len(children(device.pid)), 1) == workers


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has control groups")
@pytest.mark.parametrize(
    ("groups", "file", "applies"),
    [
        ("0::/a/b", "a/b/memory.max", True),
        ("0::/a/b", "a/memory.high", True),
        ("0::/a/b", "c/memory.high", False),
        ("4:memory:/a\n1:cpu:/c", "memory/a/memory.limit_in_bytes", True),
        ("4:blkio,memory:/a:b", "memory/a:b/memory.limit_in_bytes", True),
        ("4:memory:/a\n1:cpu:/c", "memory/c/memory.limit_in_bytes", False),
        ("4:memory:/a\n0::/c", "memory/c/memory.limit_in_bytes", False),
    ],
)
def test_only_the_limits_of_its_own_memory_groups_apply(monkeypatch, groups, file, applies):
    files = {"/proc/self/cgroup": groups, f"/sys/fs/cgroup/{file}": str(48 * MB)}

    def open_file(path, *_):
        if path not in files:
            raise FileNotFoundError(path)
        return io.BytesIO(f"{files[path]}\n".encode())

    with monkeypatch.context() as patched:
        patch_zs3(patched, "open", open_file)
        limit = memory_limit_bytes.__wrapped__()
    assert (limit == 48 * MB) == applies


@pytest.mark.slow
def test_a_machine_with_too_little_memory_still_gets_one_worker(top, remote):
    device = Device(top, remote, LITTLE_MEMORY)
    del device.variables["ZS3_WORKERS"]
    with device.server():
        assert not children(device.pid)


@pytest.mark.heavy
def test_the_bundle_completes_16_parallel_transfers_in_64_MB(limited, top, remote):
    builder = Device(top, remote)
    builder.run("bundle")
    device = limited(64 * MB)
    device.zs3 = [builder.top / "zs3.pyz"]
    content = os.urandom(6 << 20)

    def transfer(number):
        with contextlib.closing(s3.using(s3.credential)) as client:
            client.put(str(number), content).ok()
            return client.get(str(number)).ok()

    with device.serving("--host=127.0.0.1", "--port=0") as s3:
        assert [answer.body == content for answer in race(16, transfer)] == [True] * 16
