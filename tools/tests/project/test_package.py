"""The sdist, the wheel, the installed command and the types. Without a network."""

from __future__ import annotations

import email
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from support.servers import ACL, HERE, Server

for package in ("hatchling", "pip"):
    pytest.importorskip(package, reason=f"{package} is not installed")


def run(*command: str | Path, folder: Path, status: int = 0) -> str:
    """Run a command, which must exit with `status`. Returns its standard output."""
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=90, check=False
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout


def build(kind: str, source: Path, folder: Path) -> Path:
    """Build an sdist, a wheel or an editable wheel with the backend that pip would use."""
    folder.mkdir()
    code = f"from hatchling import build; build.build_{kind}({str(folder)!r})"
    run(sys.executable, "-c", code, folder=source)
    (built,) = folder.iterdir()
    return built


def install(package: Path, folder: Path) -> Path:
    """Install a package in a new virtual environment. Returns the directory of its commands."""
    run(sys.executable, "-m", "venv", "--without-pip", folder, folder=folder.parent)
    pip = [sys.executable, "-m", "pip", "--python", str(folder / "bin" / "python"), "install"]
    run(*pip, "--no-index", "--no-deps", "--no-compile", package, folder=folder.parent)
    return folder / "bin"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked sdist. The wheel is built from it, so a missing file would be an error."""
    folder = tmp_path_factory.mktemp("sdist")
    run("tar", "--extract", "--file", build("sdist", HERE, folder / "built"), folder=folder)
    (unpacked,) = folder.glob("zs3-*")
    return unpacked


@pytest.fixture(scope="module")
def wheel(source: Path) -> Path:
    return build("wheel", source, source.parent / "wheel")


@pytest.fixture(scope="module")
def commands(wheel: Path) -> Path:
    return install(wheel, wheel.parent / "environment")


@pytest.mark.slow
def test_the_sdist_has_the_documentation_the_tests_and_the_tools(source: Path) -> None:
    names = {".ci/run", "CHANGELOG.md", "LICENSE", "README.md", "pyproject.toml"}
    names |= {"benchmark.py", "test_zs3.py", "zs3.py", "zs3_dist.py", "docs/benchmark.svg"}
    names |= {str(path.relative_to(HERE)) for path in HERE.glob("tools/**/*.py")}
    assert names <= {str(path.relative_to(source)) for path in source.rglob("*")}


@pytest.mark.slow
def test_the_wheel_has_the_modules_their_stubs_and_the_licence(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    (info,) = {name.split("/")[0] for name in files if ".dist-info/" in name}
    for module in ("zs3", "zs3_dist"):
        text = (HERE / f"{module}.py").read_bytes()
        assert files.pop(f"{module}.py") == files.pop(f"{module}-stubs/__init__.pyi") == text
    tools = HERE / "tools"
    packages = ("_minio", "_shared", "cluster", "commands", "extensions", "testing")
    for pattern in (
        *(f"{name}/**/*.py" for name in packages),
        "__init__.py",
        "extensions/alerts.yml",
        "from_minio.py",
        "zs3-version",
    ):
        for path in tools.glob(pattern):
            name = path.relative_to(tools).as_posix()
            assert files.pop(f"zs3_tools/{name}") == path.read_bytes()
    assert files.pop("zs3_tools/testing/py.typed") == b""
    assert all(name.startswith(f"{info}/") for name in files)
    assert files[f"{info}/licenses/LICENSE"] == (HERE / "LICENSE").read_bytes()
    metadata = email.message_from_bytes(files[f"{info}/METADATA"])
    assert metadata["License-Expression"] == "WTFPL"
    needs = metadata.get_all("Requires-Dist", [])
    assert "blake3; extra == 'distributed'" in needs
    assert all("extra ==" in need for need in needs)  # the server has no dependencies


@pytest.mark.heavy
def test_the_installed_command_and_module_start_a_server(commands: Path, tmp_path: Path) -> None:
    for start in ([commands / "zs3"], [commands / "python", "-m", "zs3"]):
        command = f"import os; os.execv({str(start[0])!r}, {[*map(str, start)]} + sys.argv[1:])"
        with Server(ACL, "--bucket=bucket", prelude=command, data=tmp_path / "data") as server:
            s3 = server.client("bucket")
            s3.put("k", b"x").ok()
            assert s3.get("k").ok().body == b"x"
            s3.close()
            assert server.stop() == 0


@pytest.mark.heavy
def test_extensions_are_found_by_name(
    wheel: Path, commands: Path, source: Path, tmp_path: Path
) -> None:
    """After pip install, in a clone, and next to a copy of zs3.py."""
    shutil.copy(source / "zs3.py", tmp_path)
    shutil.copytree(source / "tools", tmp_path / "tools")
    for start in (
        [commands / "zs3"],
        [sys.executable, source / "zs3.py"],
        [sys.executable, tmp_path / "zs3.py"],
    ):
        assert "--events URL" in run(*start, "--extension=events", "--help", folder=wheel.parent)
        assert "--events URL" not in run(*start, "--help", folder=wheel.parent)


@pytest.mark.heavy
def test_mypy_checks_a_program_that_imports_the_installed_zs3(
    commands: Path, tmp_path: Path
) -> None:
    pytest.importorskip("mypy", reason="mypy is not installed")
    (tmp_path / "program.py").write_text("""
import zs3

zs3.main(["--version"])
zs3.main(5)
zs3.start(bucket=["photos"], quiet=False, data_dir=None).stop()
zs3.start(buckets="photos")
""")
    mypy = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={os.devnull}"]
    mypy += ["--python-executable", str(commands / "python"), "program.py"]
    output = run(*mypy, folder=tmp_path, status=1).splitlines()
    errors = [line for line in output if ": error: " in line]
    assert len(errors) == 2
    assert errors[0].startswith('program.py:5: error: Argument 1 to "main" has incompatible type')
    assert 'program.py:7: error: Unexpected keyword argument "buckets" for "start"' in errors[1]


@pytest.mark.heavy
def test_an_editable_installation_follows_the_sources(source: Path, tmp_path: Path) -> None:
    clone = shutil.copytree(source, tmp_path / "clone")
    commands = install(build("editable", clone, tmp_path / "built"), tmp_path / "environment")
    module = clone / "zs3.py"
    module.write_text(re.sub("(?m)^VERSION = .*", 'VERSION = "changed"', module.read_text()))
    for start in ([commands / "zs3"], [commands / "python", "-m", "zs3"]):
        assert run(*start, "--version", folder=tmp_path) == "zs3 changed\n"
    run(commands / "python", "-c", "import zs3_tools.testing", folder=tmp_path)  # as pytest does


@pytest.mark.heavy
def test_pytest_finds_the_installed_plugin(commands: Path, tmp_path: Path, monkeypatch) -> None:
    """The test file has no conftest.py and does not import zs3."""
    (packages,) = commands.parent.glob("lib/*/site-packages")
    monkeypatch.setenv("PYTHONPATH", str(packages))  # pytest and boto3 are not installed there
    (tmp_path / "test_a.py").write_text(f"""
import sys

def test_a(zs3_client):
    assert zs3_client.list_buckets()["Buckets"] == []
    assert sys.modules["zs3"].__file__.startswith({str(packages)!r})
""")
    assert "1 passed" in run(sys.executable, "-m", "pytest", "-q", folder=tmp_path)
