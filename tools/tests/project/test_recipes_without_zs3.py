"""If zs3 is missing or broken, the manual's recipes stop before a suite can reach the real S3."""

import re
import socket
import subprocess
import sys

import pytest

from support.commands import ZS3
from support.docs import CODE_BLOCK, PAGES, code_blocks, read
from support.environment import clean_environment
from support.servers import HERE

GUIDE = "docs/guides/testing.md"
USE_S3 = 'open("used", "w").close()\n'  # stands for any code of the suite
PYTEST = (sys.executable, "-m", "pytest")


def run_suite(directory, *command, **variables):
    """Run a command, and return its exit status and whether the suite's own code has run."""
    environment = clean_environment(**variables)
    done = subprocess.run(command, cwd=directory, env=environment, check=False)
    return done.returncode, (directory / "used").exists()


def test_all_pytest_settings_in_the_manual_require_the_plugin():
    blocks = [code for page in PAGES for _, code in CODE_BLOCK.findall(read(page))]
    settings = [code for code in blocks if re.search(r"zs3_(autostart|options|reset) =", code)]
    assert settings
    assert [code for code in settings if 'required_plugins = ["zs3"]' not in code] == []


@pytest.fixture
def project(tmp_path):
    """Return a suite with the guide's settings, in whose directory zs3 counts as installed."""
    (tmp_path / "pyproject.toml").write_text(code_blocks(GUIDE, "toml")[0])
    (tmp_path / "conftest.py").write_text(USE_S3)
    (tmp_path / "test_suite.py").write_text("def test_nothing(): pass")
    package = tmp_path / "zs3-1.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: zs3\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[pytest11]\nzs3 = zs3_tools.testing.plugin\n")
    (tmp_path / "zs3_tools").symlink_to(HERE / "tools")
    (tmp_path / "zs3.py").symlink_to(HERE / "zs3.py")
    return tmp_path


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    ("options", "outcome"),
    [
        ([], (pytest.ExitCode.USAGE_ERROR, False)),
        (["-pzs3", "-ozs3_options=bucket=_"], (pytest.ExitCode.USAGE_ERROR, False)),
        (["-pzs3"], (pytest.ExitCode.OK, True)),
    ],
    ids=["no plugin", "no server", "both"],
)
def test_pytest_imports_a_suite_only_with_the_plugin_and_its_server(project, options, outcome):
    command = *PYTEST, "test_suite.py", *options
    assert run_suite(project, *command, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1") == outcome


@pytest.mark.heavy
def test_pytest_stops_if_zs3_cannot_be_imported(project):
    (project / "zs3.py").unlink()
    (project / "zs3.py").write_text("raise ImportError")
    assert run_suite(project, *PYTEST, "test_suite.py") == (1, False)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["class S3TestCase", "@use_zs3", "zs3.start("])
def test_a_python_recipe_fails_at_import_time_without_zs3(text, tmp_path):
    (recipe,) = code_blocks(GUIDE, "python", text)
    (tmp_path / "boto3.py").touch()  # -S hides all installed packages
    assert run_suite(tmp_path, sys.executable, "-ESc", recipe + USE_S3) == (1, False)


@pytest.mark.slow
def test_zs3_run_does_not_run_the_suite_if_its_server_cannot_start(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = f"--port={other.getsockname()[1]}"
        status, has_run = run_suite(tmp_path, *ZS3, "run", port, "--", sys.executable, "-c", USE_S3)
    assert status != 0
    assert not has_run
