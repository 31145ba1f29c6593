""".ci/run and .ci/platforms together run every test, and every step that they define."""

import json
import re
import subprocess
import sys

import pytest

from support.servers import HERE

GROUPS = re.findall(r"groups=\((.*)\)", (HERE / ".ci/platforms").read_text())[0].split()
MARKED_TESTS = """
import pytest

pytestmark = [pytest.mark.heavy_after_first, pytest.mark.parametrize("seed", [0, 1])]

@pytest.mark.slow
def test_one(seed): pass

@pytest.mark.slow
def test_two(seed): pass

def test_quick(seed): pass

@pytest.mark.heavy
def test_long(seed): pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("markers", "cases"),
    [
        ("not slow", ["quick[0]", "quick[1]"]),
        ("slow and not heavy", ["one[0]", "two[0]"]),
        ("heavy", ["one[1]", "two[1]", "long[0]", "long[1]"]),
    ],
)
def test_the_markers_divide_the_tests_and_leave_each_a_short_run(markers, cases, tmp_path):
    (tmp_path / "test_marked.py").write_text(MARKED_TESTS)
    collect = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "--collect-only", "-q"]
    output = subprocess.check_output([*collect, "-m", markers, tmp_path], cwd=HERE, text=True)
    assert re.findall(r"::test_(\S+)", output) == cases


@pytest.mark.parametrize("script", ["run", "platforms"])
def test_a_script_calls_each_of_its_steps(script):
    text = re.sub(r"(?m)^ *#.*", "", (HERE / ".ci" / script).read_text())
    steps = re.findall(r"(?m)^(\w+)\(\)", text)
    assert steps
    unused = [name for name in steps if not re.search(rf"(?m)(^| ){name}( |;|$)", text)]
    assert unused == [f"check_{group}" for group in GROUPS if script == "platforms"]


def test_the_workflow_and_the_guide_have_every_group():
    workflow = (HERE / ".github/workflows/tests.yml").read_text()
    assert json.dumps(["run", *GROUPS]) in workflow
    guide = (HERE / "tools/dev/README.md").read_text()
    assert [group for group in GROUPS if f"\n| `{group}` |" not in guide] == []
