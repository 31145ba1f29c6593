"""Runs pytest in another directory, with this copy of zs3 and of its pytest plugin."""

from __future__ import annotations

import re
import shutil
import sys
from functools import partial
from pathlib import Path

from support.environment import clean_environment
from support.servers import HERE
from tools.dev import hangs


def run_pytest(directory: Path, *options: str) -> str:
    """Run pytest as a user would, with the files of the wheel. Return its output."""
    shutil.copy2(HERE / "zs3.py", directory)  # with its date, so that its bytecode stays valid
    unfinished = shutil.ignore_patterns("*.pyc.*")  # files that other tests are still writing
    copy = partial(shutil.copytree, ignore=unfinished, dirs_exist_ok=True)
    if (HERE / "__pycache__").exists():
        copy(HERE / "__pycache__", directory / "__pycache__")
    for name in ("_minio", "_shared", "extensions", "program", "server", "testing"):
        copy(HERE / "tools" / name, directory / "zs3_tools" / name)
    shutil.copy(HERE / "tools/zs3-version", directory / "zs3_tools")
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
