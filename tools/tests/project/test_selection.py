"""Which tests a command runs, and what they inherit from the shell."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from support import selection
from support.environment import is_inherited
from support.selection import NOTICE, SAMPLES, ShortRun
from support.servers import CHANGED, HERE, program

TESTS = HERE / "tools/tests"
PYTEST = [sys.executable, "-m", "pytest", "-c", HERE / "pyproject.toml", "-p", "no:cacheprovider"]
EXAMPLES = """
import pytest
def test_quick(): pass
def test_quick_too(): pass
@pytest.mark.slow
def test_long(): pass
"""


def collect(*arguments):
    command = [*PYTEST, "--collect-only", "-q", *arguments]
    return subprocess.check_output(command, cwd=HERE, text=True)


def test_the_short_run_has_tests_of_each_subject():
    subjects = {path.parent for path in TESTS.rglob("test_*.py")} - {TESTS / "server"}  # platforms
    assert subjects - {(HERE / file).parent for file in ShortRun().texts} == set()


def test_each_sample_names_a_test():
    for file, texts in SAMPLES.items():
        names = re.findall(r"(?m)^def (test_\w+)", (TESTS / file).read_text(encoding="utf-8"))
        assert [text for text in texts if not any(text in name for name in names)] == [], file


@pytest.mark.heavy
def test_options_that_select_nothing_keep_the_short_run():
    output = collect("-x", "--tb", "short", "--durations", "3")
    assert NOTICE in output
    assert {line.partition("::")[0] for line in output.splitlines() if "::" in line} == set(
        ShortRun().texts
    )
    assert "[three nodes" in output


@pytest.mark.heavy
@pytest.mark.parametrize("options", [["-k", "test_layout"], ["-m", "not slow"], ["-m", ""]])
def test_k_or_m_selects_from_all_tests(options):
    output = collect(*options)
    assert NOTICE not in output and "test_layout.py::" in output


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("suffix", "options", "names"),
    [
        ("", ["--without=FILE"], ["quick_too"]),
        ("", [], ["quick", "quick_too"]),
        ("", ["-m", ""], ["quick", "quick_too", "long"]),
        ("::test_long", [], ["long"]),
    ],
)
def test_a_path_selects_its_quick_tests(suffix, options, names, tmp_path):
    (tmp_path / "test_examples.py").write_text(EXAMPLES)
    (tmp_path / "passed").write_text(json.dumps(["test_examples.py::test_quick"]))
    options = [option.replace("FILE", str(tmp_path / "passed")) for option in options]
    output = collect(f"--rootdir={tmp_path}", f"{tmp_path}/test_examples.py{suffix}", *options)
    assert re.findall(r"::test_(\w+)", output) == names and NOTICE not in output


def test_the_run_after_the_short_run_leaves_out_only_the_cases_that_passed(tmp_path):
    outcomes = "passed", "skipped", "failed", "deselected"
    stats = {name: [SimpleNamespace(nodeid=f"test_a.py::test_a[{name}]")] for name in outcomes}
    passed = tmp_path / "passed"
    config = SimpleNamespace(
        cache=SimpleNamespace(set=lambda _, ids: passed.write_text(json.dumps(ids))),
        option=SimpleNamespace(without=passed),
    )
    ShortRun().pytest_terminal_summary(SimpleNamespace(stats=stats, write_line=print), config)
    items = [case for cases in stats.values() for case in cases]
    selection.pytest_collection_modifyitems(config, items)
    assert items == [stats[name][0] for name in outcomes[1:]]


def test_tests_have_a_temporary_home_directory():
    assert os.environ["HOME"] == os.environ["USERPROFILE"]
    assert Path(os.environ["HOME"]).name.startswith("zs3-home-")


IN_ANY_SHELL = """
import os, signal, subprocess, sys, time
import boto3

def test_surroundings(tmp_path):
    assert boto3.Session().region_name is None and boto3.Session().get_credentials() is None
    assert not {"PYTHONUNBUFFERED", "ZS3_PORT", "HTTP_PROXY"} & set(os.environ)
    assert os.environ["COMPARE_SEED"] == "7"
    assert os.umask(0o022) == 0o022
    hang_up = "import os, signal; os.kill(os.getpid(), signal.SIGHUP)"
    assert subprocess.call([sys.executable, "-c", hang_up]) == -signal.SIGHUP
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="it needs a Unix shell")
def test_tests_inherit_nothing_else_from_an_unusual_shell(tmp_path):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text("[default]\nregion = eu-north-1\n")
    (tmp_path / "test_shell.py").write_text(IN_ANY_SHELL)
    variables = {
        "AWS_DEFAULT_REGION": "eu-west-1",
        "AWS_PROFILE": "missing",
        "COMPARE_SEED": "7",
        "HOME": str(tmp_path),
        "HTTP_PROXY": "http://127.0.0.1:1",
        "PYTHONUNBUFFERED": "1",
        "ZS3_PORT": "1",
    }
    shell = ["sh", "-c", "umask 077; trap '' HUP; exec \"$@\"", "sh"]
    command = [*shell, *PYTEST, f"--basetemp={tmp_path}/inner", tmp_path / "test_shell.py"]
    subprocess.run(command, cwd=HERE, env=os.environ | variables, check=True)


def test_each_variable_that_sizes_a_test_is_inherited():
    setting = re.compile(r'(?:int|float)\(os\.environ\.get\("(\w+)"')
    texts = [path.read_text(encoding="utf-8") for path in TESTS.rglob("*.py")]
    names = {name for text in texts for name in setting.findall(text)}
    assert names and [name for name in names if not is_inherited(name)] == []


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("zs3.SOCKET_SECONDS, zs3.FileStore.scan = 1, None", ""),
        ("zs3.SOCKET_SECONDS, zs3.GONE = 1, 2", "AttributeError"),
        ("if True: zs3.FileStore.gone = None", "AttributeError"),
        ("zs3.OS_ERRORS['gone'] = None", "KeyError"),
    ],
)
def test_a_program_cannot_replace_a_name_that_zs3_lacks(change, error):
    command = [*program(CHANGED.format(change)), "--version"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(error) and error in done.stderr
