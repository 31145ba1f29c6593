"""zs3 works in images that differ from Debian."""

import compileall
import shutil
import subprocess
import sys

import pytest

from support.servers import HERE
from tools.tests.devices import devices
from tools.tests.devices.devices import FEATURES, Device, Stopped

# Gives new threads the default stack of musl, without touching Python's own setting.
SMALL_STACKS = """
import ctypes
libc = ctypes.CDLL(None)
attributes = ctypes.create_string_buffer(128)
libc.pthread_attr_init(attributes)
libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(128 * 1024))
assert libc.pthread_setattr_default_np(attributes) == 0
"""
READ_ONLY = """
mount --bind "$0" "$0"
for path in / /tmp /var/tmp /dev/shm "$0/.."; do
    mount -o remount,bind,ro "$(findmnt --noheadings --first-only --output=TARGET --target="$path")"
done
cd "$PWD" && exec "$@"
"""


def each_feature(*short, without=()):
    """Run a test with each feature. All but the `short` features are marked heavy."""
    cases = [
        pytest.param(feature, marks=pytest.mark.slow if feature in short else pytest.mark.heavy)
        for feature in FEATURES
        if feature not in without
    ]
    return pytest.mark.parametrize("feature", cases)


def unshare(*options):
    if subprocess.run(["unshare", *options, "true"], check=False, capture_output=True).returncode:
        pytest.skip("namespaces are not allowed here")
    return shutil.which("unshare"), *options


@each_feature(devices.lone_file, devices.start)
@pytest.mark.heavy_after_first
def test_a_key_with_500_folders_needs_no_large_default_stack(feature, top, remote):
    device = Device(top, remote, SMALL_STACKS)
    device.key = "d/" * 500 + "f"
    feature(device)


@each_feature(devices.start, devices.health_check)
def test_python_need_not_know_its_own_path(feature, top, remote):
    """That is the result if `env python3` starts Python without PATH."""
    device = Device(top, remote, "import sys; sys.executable = ''")
    del device.variables["PATH"]
    feature(device)


@pytest.mark.heavy
@pytest.mark.parametrize("program", ["zs3.py", "zs3.pyz"])
def test_a_script_starts_without_any_variables(program, top, remote):
    if not shutil.which("python3", path="/bin:/usr/bin"):
        pytest.skip("needs the system's Python")
    device = Device(top, remote)
    path = HERE / program
    if program == "zs3.pyz":  # the system's Python may be too old for it
        device.run("bundle", "--extension=")
        path = device.top / program
    else:
        device.python = ("/usr/bin/env", "python3")
    device.variables = {"LC_ALL": "C", "PYTHONUTF8": "0"}
    assert device.run_python(path, "--version").startswith("zs3 ")


@each_feature(devices.server)
def test_process_1_needs_only_one_writable_directory(feature, top, remote):
    enter = unshare("--pid", "--fork", "--mount-proc")
    feature(Device(top, remote, python=[*enter, "sh", "-ec", READ_ONLY, top, sys.executable]))


@pytest.fixture(scope="session")
def bytecode(top):
    """The installed package, as Buildroot leaves it: with .pyc files in place of the sources."""
    site = top / "site-packages"
    ignore = shutil.ignore_patterns("__pycache__", "dev", "tests")
    shutil.copytree(HERE / "tools", site / "zs3_tools", ignore=ignore)
    for name in "zs3.py", "zs3_dist.py":
        shutil.copy(HERE / name, site)
    assert compileall.compile_dir(site, quiet=1, legacy=True)
    for source in site.rglob("*.py"):
        source.unlink()
    return site


@each_feature(devices.status, devices.webhooks, devices.help_text, without=[devices.bundle])
def test_bytecode_needs_no_sources(feature, top, remote, bytecode):
    device = Device(top, remote)
    device.variables["PYTHONPATH"] = str(bytecode)
    feature(device)


@pytest.mark.slow
def test_an_extension_finds_its_neighbor_without_sources(top, remote, bytecode):
    device = Device(top, remote)
    device.variables["PYTHONPATH"] = str(bytecode)
    load = (
        "import zs3; from zs3_tools.program.extensions import find_extension;"
        " zs3.load_extension(find_extension('events')); print(*zs3.API.extensions)"
    )
    assert "watch" in device.run_python("-c", load).split()


@pytest.mark.slow
def test_a_bundle_cannot_be_built_without_sources(top, remote, bytecode):
    device = Device(top, remote)
    device.variables["PYTHONPATH"] = str(bytecode)
    with pytest.raises(Stopped, match="has only bytecode"):
        device.run("bundle")
    assert not list(device.top.glob("*.pyz*"))
