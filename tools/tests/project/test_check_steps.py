"""The groups of .ci/platforms go on after a failure, and pass only if every step has passed."""

import re
import shlex
import shutil
import subprocess
import sys

import pytest

from support.servers import HERE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="does not apply: it needs Linux")

# Each step runs the shell command in the variable that has the step's name.
SCRIPT = f"""
set -euo pipefail
source {shlex.quote(str(HERE / ".ci/steps"))}
check() {{ echo "Began $1"; eval "${{!1:-true}}"; echo "Ended $1"; }}
step check first
step check second
summarize
"""
# With these functions, .ci/platforms runs no command, and misses no program.
ONLY_PRINT = """
run() { echo "+ $*"; [[ $* != *"${FAILING:-no command}"* ]]; }
python() { :; }
skip() { :; }
"""


def bash(*arguments, status=0, **variables):
    """Run a script, and return its output."""
    variables["PATH"] = "/usr/bin:/bin"
    command = ["bash", *arguments]
    done = subprocess.run(command, env=variables, check=False, capture_output=True, text=True)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_a_step_ends_at_its_first_failure_and_the_next_step_runs():
    steps, summary = bash("-c", SCRIPT, status=1, first="run false").split("\nSummary\n")
    assert re.findall("(?:Began|Ended) .*", steps) == [
        "Began first",
        "Began second",
        "Ended second",
    ]
    assert summary.endswith("FAILED with status 1: check first\n")
    assert bash("-c", SCRIPT).endswith("No check that ran has failed.\n")


def test_a_step_that_skipped_a_part_has_not_passed():
    output = bash("-c", SCRIPT, status=1, first="skip a part")
    assert "Ended second" in output and output.endswith("because of a skip: check first\n")


def test_an_interruption_ends_the_script_even_if_the_step_handles_it():
    assert "Began second" not in bash("-c", SCRIPT, status=130, first="kill -INT $$")


def run_pytest(directory, *bodies):
    """Return a shell command that runs a test for each body."""
    tests = "".join(f"def test_{number}(): {body}\n" for number, body in enumerate(bodies))
    (directory / "test_it.py").write_text(f"from pytest import skip\n{tests}")
    options = ["-c", HERE / "pyproject.toml", "-p", "no:cacheprovider", directory]
    return shlex.join(map(str, [sys.executable, "-m", "pytest", *options]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "other_test", "has_passed"),
    [
        ("mc is not installed", "pass", False),
        ("does not apply: only for Windows", "pass", True),
        ("does not apply: only for Windows", "skip('does not apply: only for macOS')", False),
    ],
)
@pytest.mark.heavy_after_first
def test_a_step_passes_only_if_it_ran_every_test_that_applies(
    tmp_path, reason, other_test, has_passed
):
    skip = f"skip({reason!r})"
    command = run_pytest(tmp_path, skip, skip, other_test)
    output = bash("-c", SCRIPT, status=int(not has_passed), first=command)
    assert f" 2 {reason}\n" in output.partition("in all")[2]


@pytest.fixture
def platforms(tmp_path):
    """A copy of .ci/platforms that only prints its commands."""
    shutil.copytree(HERE / ".ci", tmp_path / ".ci")
    with open(tmp_path / ".ci/steps", "a") as steps:
        steps.write(ONLY_PRINT)
    return tmp_path / ".ci/platforms"


def test_a_group_runs_only_its_own_steps_and_goes_on_after_a_failure(platforms):
    output = bash(platforms, "storage", status=1, FAILING="tools/tests/devices")
    assert "check_gluster.py speed" in output and "mutate.py" not in output
    assert re.findall("FAILED with status 1: (\\w+)", output.partition("\nSummary\n")[2]) == [
        "heavy_tests"
    ]


@pytest.mark.parametrize("word", ["--resume", "clust", "cluster storage", ""])
def test_an_unknown_group_runs_nothing(platforms, word):
    assert bash(platforms, "bugs", word, status=2).startswith("Usage: ")


def test_each_test_file_is_in_exactly_one_run_of_heavy_tests(platforms):
    runs = re.findall(r"\+ python3 tools/tests -m (?:heavy)? (.*)", bash(platforms))

    def includes(run, path):
        ignored = re.findall(r"--ignore=(\S+)", run)
        named = [word for word in run.split() if not word.startswith("-")] or ["."]
        return any(map(path.is_relative_to, named)) and not any(map(path.is_relative_to, ignored))

    for path in [HERE / "test_zs3.py", *HERE.glob("tools/tests/**/test_*.py")]:
        assert sum(includes(run, path.relative_to(HERE)) for run in runs) == 1, path
