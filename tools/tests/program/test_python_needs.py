"""What zs3 needs from Python: its version, and optional packages only for their features.

These tests pretend to run on Python 3.14. lone/test_older_python.py uses a real older Python."""

import inspect
import sys

import pytest

import zs3
from support.environment import clean_environment
from support.servers import HERE
from tools.dev import hangs
from zs3_tools import testing
from zs3_tools.commands import bundle

SCRIPT = "import runpy; runpy.run_path({!r}, run_name='__main__')"
STARTS = {
    "a command": "import zs3; sys.exit(zs3.main(['bundle', '--help']))",
    "the bundle": bundle.MAIN,
    "the package": "import tools",
    "the tests": SCRIPT.format(str(HERE / "tools/tests")),
    "the benchmark": SCRIPT.format(str(HERE / "benchmark.py")),
}


def run(source, *arguments):
    """Run a program that can import only the standard library and this clone."""
    command = [sys.executable, "-S", "-c", f"import sys\n{source}", *arguments]
    return hangs.run(command, timeout=60, env=clean_environment(), cwd=HERE)


@pytest.mark.parametrize("name", STARTS)
def test_python_3_14_is_told_how_to_get_3_15(name):
    done = run(f"sys.version_info = (3, 14, 9, 'final', 0)\n{STARTS[name]}", "--help")
    assert "--python 3.15" in done.stdout + done.stderr
    assert done.returncode or name == "a command"  # the lone server prints its help


def test_a_standalone_server_is_backed_up_and_restored_without_blake3(tmp_path):
    data, backups, new = (tmp_path / name for name in ("data", "backups", "new"))
    backups.mkdir()
    with zs3.start(data_dir=data, bucket="photos"):
        (data / "photos/cat").write_text("meow")
    command = "import zs3; sys.exit(zs3.main())"
    done = run(command, "backup", f"--data-dir={data}", backups)
    assert done.returncode == 0, done.stderr
    (backup,) = backups.glob("*Z")
    done = run(command, "restore-backup", backup, f"--data-dir={new}")
    assert done.returncode == 0, done.stderr
    assert (new / "photos/cat").read_text() == "meow"


def test_without_cryptography_an_encrypted_admin_response_says_what_to_install():
    done = run("import zs3, zs3_tools.extensions._users.encryption as e; e.encrypt('secret', b'')")
    assert "NotImplemented: This admin request needs the package cryptography" in done.stderr


@pytest.mark.parametrize("name", testing.__all__)
def test_the_test_helpers_have_signatures(name):
    """Python evaluates the annotations for that, including names that only type checkers import."""
    helper = getattr(testing, name)
    assert inspect.signature(helper.__init__ if inspect.isclass(helper) else helper) is not None
