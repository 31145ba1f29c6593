"""A reader who types the commands of docs/reading.md into a new clone sees what the page shows."""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys

import pytest

from planted_bugs.sources import copy_project
from ports import reserve_port
from support.docs import CODE_BLOCK, read

TOUR = "docs/reading.md"
COMMAND_AND_OUTPUT = re.compile(r"^\$ ((?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", re.MULTILINE)


def has_the_programs() -> bool:
    """Return whether there is a Bash, and a curl that knows --write-out %header{NAME}."""
    if sys.platform == "win32" or not (shutil.which("bash") and shutil.which("curl")):
        return False
    version = subprocess.check_output(["curl", "--version"], text=True).split()[1]
    return [int(number) for number in version.split(".")[:2]] >= [7, 84]


def files_in(clone):
    """Return a clone's files, including those that Git ignores, except for Python's bytecode."""
    return {path for path in clone.rglob("*") if "__pycache__" not in path.parts}


def bare_environment(directory):
    """Return variables with only the system's programs, and a Python that sees no packages."""
    directory.mkdir()
    (directory / "python3").write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -S "$@"\n')
    (directory / "python3").chmod(0o755)
    (directory / "curl").symlink_to(shutil.which("curl"))
    return {"PATH": f"{directory}:/usr/bin:/bin", "HOME": str(directory), "TMPDIR": str(directory)}


def type_commands(commands, clone, environment):
    """Run commands in one shell, and return what each printed. Fails if a server stays behind."""
    script = "".join(f"{command}printf '\\036'\n" for command in commands) + "wait\n"
    with subprocess.Popen(
        [shutil.which("bash"), "-ec", script], cwd=clone, env=environment, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
    ) as shell:  # fmt: skip
        try:
            output = shell.communicate(timeout=90)[0]
        finally:
            with contextlib.suppress(ProcessLookupError):  # the page has stopped its servers
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, output
    return output.split("\x1e")[:-1]


@pytest.mark.slow
@pytest.mark.skipif(not has_the_programs(), reason="the tour needs Bash and curl 7.84")
def test_each_command_prints_what_the_tour_shows_and_the_clone_stays_clean(tmp_path):
    page = read(TOUR)
    for port in ("9000", "9001"):
        page = re.sub(rf"\b{port}\b", str(reserve_port()), page)
    blocks = CODE_BLOCK.findall(page)
    assert "sh" not in dict(blocks), "only the commands of `console` blocks are run"
    transcript = "".join(code for language, code in blocks if language == "console")
    commands, shown = zip(*COMMAND_AND_OUTPUT.findall(transcript), strict=True)
    clone = tmp_path / "zs3"
    copy_project(clone)
    before = files_in(clone)

    printed = type_commands(commands, clone, bare_environment(tmp_path / "home"))

    for command, expected, output in zip(commands, shown, printed, strict=True):
        pattern = ".*".join(map(re.escape, expected.split("...")))
        assert re.fullmatch(pattern, output), f"$ {command}{output}"
    assert files_in(clone) == before
