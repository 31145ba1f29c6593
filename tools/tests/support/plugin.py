"""Runs pytest in another directory, with this copy of zs3 and of its pytest plugin."""

import re
import sys
from pathlib import Path

from support.environment import clean_environment
from support.servers import HERE
from support.sources import copy_sources
from tools.dev import hangs


def run_pytest(directory: Path, *options: str) -> str:
    """Run pytest as a user would, with the files of the wheel. Return its output."""
    copy_sources(directory, "zs3.py")
    if (HERE / "__pycache__").exists():
        copy_sources(directory, "__pycache__")
    parts = "_minio", "_remote", "extensions", "program", "server", "testing", "zs3-version"
    copy_sources(directory / "zs3_tools", *parts, below="tools")
    (directory / "zs3_tools/__init__.py").touch()  # takes precedence over an installed copy
    environment = clean_environment(AWS_EC2_METADATA_DISABLED="true")
    plugins = ["-p", "no:cacheprovider", "-p", "no:zs3", "-p", "zs3_tools.testing.plugin"]
    plugins += ["-pno:asyncio", "-pno:randomly", "-pno:rerunfailures"]  # only for generated suites
    # Without its own directory, pytest would delete the old directories of other runs as it exits.
    temporary = f"--basetemp={directory / 'temporary'}"
    command = [sys.executable, "-m", "pytest", "-q", temporary, *plugins, *options]
    done = hangs.run(command, cwd=directory, env=environment)
    return done.stdout + done.stderr


def assert_passes(
    directory: Path, count: int, *options: str, ini: str = "", **modules: str
) -> None:
    """Write a test suite, run it, and assert that it consists of `count` tests that pass."""
    (directory / "pytest.ini").write_text(f"[pytest]\n{ini}\n")
    for name, text in modules.items():
        (directory / f"{name}.py").write_text(text)
    output = run_pytest(directory, "--tb=short", *options)
    assert re.search(rf"(?m)^{count} passed(, \d+ warnings?)? in", output), output
