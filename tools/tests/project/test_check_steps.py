"""`.ci/platforms --resume` leaves out only the steps that have passed for the same commit."""

import shlex
import shutil
import subprocess
import sys

import pytest

from support.servers import HERE

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("git"), reason="needs Linux and git"
)

# Each step runs the shell command in the variable that has the step's name.
SCRIPT = """
set -euo pipefail
source steps
check() { echo "Began $1"; eval "${!1:-true}"; echo "Ended $1"; }
step check first
step check second
summarize
"""


class Clone:
    def __init__(self, top):
        self.top = top
        shutil.copy(HERE / ".ci/steps", top)
        (top / ".gitignore").write_text("build/\n")
        self.git("init")
        self.commit()

    def git(self, *arguments):
        author = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *author, *arguments], cwd=self.top, check=True, capture_output=True)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--allow-empty", "--message=Change")

    def check(self, status=0, **variables):
        """Run the script, and return the steps that began."""
        variables["PATH"] = "/usr/bin:/bin"
        done = subprocess.run(
            ["bash", "-c", SCRIPT],
            cwd=self.top,
            env=variables,
            check=False,
            capture_output=True,
            text=True,
        )
        assert done.returncode == status, done.stderr
        self.output = done.stdout
        return [line.split()[1] for line in self.output.splitlines() if line.startswith("Began")]


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


def test_a_run_resumes_at_the_step_that_failed_and_lists_the_earlier_steps(clone):
    assert clone.check(status=1, second="false") == ["first", "second"]
    assert "Ended second" not in clone.output
    assert clone.check(resumes="yes") == ["second"]
    assert "Passed earlier for this commit: check first" in clone.output.partition("in all")[2]
    assert clone.check(resumes="yes") == []


def test_without_a_request_all_steps_run_and_a_failure_replaces_a_success(clone):
    clone.check()
    assert clone.check(status=1, second="false") == ["first", "second"]
    assert clone.check(resumes="yes") == ["second"]


def test_a_step_that_skipped_a_part_runs_again(clone):
    clone.check(status=1, first="skip a part")
    assert clone.check(resumes="yes") == ["first"]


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
    clone, tmp_path_factory, reason, other_test, has_passed
):
    skip = f"skip({reason!r})"
    command = run_pytest(tmp_path_factory.mktemp("tests"), skip, skip, other_test)
    assert clone.check(status=int(not has_passed), first=command) == ["first", "second"]
    assert f" 2 {reason}\n" in clone.output.partition("in all")[2]
    assert clone.check(resumes="yes") == ([] if has_passed else ["first"])


def test_another_commit_runs_all_steps(clone):
    clone.check()
    clone.commit()
    assert clone.check(resumes="yes") == ["first", "second"]


def test_changed_files_neither_use_nor_add_results(clone):
    clone.check(second="touch new")
    assert clone.check(resumes="yes") == ["first", "second"]
    (clone.top / "new").unlink()
    assert clone.check(resumes="yes") == ["second"]
