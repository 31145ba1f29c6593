"""The sdist, the wheel, a git URL, the bundle as a module, and the types. Without a network."""

import contextlib
import email
import filecmp
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from layers import LAYERS
from style import documented_names
from support.servers import ACL, HERE, Server, distributed
from support.sources import copy_sources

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


def lend_packages(commands: Path) -> None:
    """Let an environment import the tests' packages, but not run their .pth files or their zs3."""
    (packages,) = commands.parent.glob("lib/*/site-packages")
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "zs3" not in path.name and not path.name.endswith((".pth", "__pycache__")):
            (packages / path.name).symlink_to(path)


def check_installation(start: list[str | Path], folder: Path) -> None:
    """Run a server with its console and an extension, a command, and a cluster node."""
    words = [*map(str, start)]
    command = f"import os; os.execv({words[0]!r}, {words} + sys.argv[1:])"
    for name, options in ("node", distributed([])), ("data", ["--extension=metrics"]):
        with (
            Server(ACL, *options, prelude=command, data=folder / name) as server,
            contextlib.closing(server.client("bucket")) as s3,
        ):
            s3.on_bucket("PUT").ok()
            s3.put("k", b"x").ok()
            assert s3.get("k").ok().body == b"x"
            assert b"function endSession" in s3.unsigned("GET", "/", {"accept": "text/html"}).body
            assert server.stop() == 0
    run(*start, "verify", folder / "data", folder=folder)


PLUGIN_TEST = """
import sys

def test_a(zs3_client):
    assert zs3_client.list_buckets()["Buckets"] == []
    for name in "zs3", "zs3_tools.testing":
        assert sys.modules[name].__file__.startswith({!r})
"""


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


@pytest.mark.heavy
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
        assert files.pop(f"{module}.py") == (HERE / f"{module}.py").read_bytes()
        assert files.pop(f"{module}-stubs/__init__.pyi")
    tools = HERE / "tools"
    for pattern in (
        *(f"{name}/**/*.py" for name in LAYERS),
        *(f"console/**/*.{kind}" for kind in ("html", "css", "js")),
        "__init__.py",
        "extensions/alerts.yml",
        "py.typed",
        "zs3-version",
    ):
        for path in tools.glob(pattern):
            name = path.relative_to(tools).as_posix()
            assert files.pop(f"zs3_tools/{name}") == path.read_bytes()
    assert [name for name in files if not name.startswith(f"{info}/")] == []
    assert files[f"{info}/licenses/LICENSE"] == (HERE / "LICENSE").read_bytes()
    metadata = email.message_from_bytes(files[f"{info}/METADATA"])
    assert metadata["License-Expression"] == "WTFPL"
    needs = metadata.get_all("Requires-Dist", [])
    assert "blake3; extra == 'distributed'" in needs
    assert all("extra ==" in need for need in needs)  # the server has no dependencies


@pytest.mark.heavy
def test_the_installed_command_and_module_start_a_server(commands: Path, tmp_path: Path) -> None:
    """No other package is installed."""
    for start in ([commands / "zs3"], [commands / "python", "-m", "zs3"]):
        command = f"import os; os.execv({str(start[0])!r}, {[*map(str, start)]} + sys.argv[1:])"
        with Server(ACL, "--bucket=bucket", prelude=command, data=tmp_path / "data") as server:
            s3 = server.client("bucket")
            s3.put("k", b"x").ok()
            assert s3.get("k").ok().body == b"x"
            s3.close()
            assert server.stop() == 0


@pytest.fixture
def from_git(source: Path, tmp_path: Path) -> Path:
    """The wheel that pip builds from a git URL."""
    clone = shutil.copytree(source, tmp_path / "clone")
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for arguments in ["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message=Test"]:
        run(*git, *arguments, folder=clone)
    pip = [sys.executable, "-m", "pip", "wheel", "--no-index", "--no-deps", "--no-build-isolation"]
    run(*pip, "--no-cache-dir", f"git+{clone.as_uri()}", folder=tmp_path)
    shutil.rmtree(clone)
    (built,) = tmp_path.glob("*.whl")
    return built


@pytest.mark.heavy
@pytest.mark.parametrize("origin", ["wheel", "from_git"])
def test_an_installation_runs_servers_commands_and_the_plugin(origin, request, tmp_path) -> None:
    """The test file has no conftest.py and does not import zs3."""
    commands = install(request.getfixturevalue(origin), tmp_path / "environment")
    lend_packages(commands)
    check_installation([commands / "zs3"], tmp_path)
    (tmp_path / "test_a.py").write_text(PLUGIN_TEST.format(str(commands.parent)))
    assert "1 passed" in run(commands / "python", "-m", "pytest", "test_a.py", folder=tmp_path)


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bundle, built from only the files that the image's build can see."""
    context = tmp_path_factory.mktemp("context")
    ignored = (HERE / "tools/image/Dockerfile.dockerignore").read_text("utf-8")
    copy_sources(context, *re.findall(r"(?m)^!(.*)", ignored))
    output = tmp_path_factory.mktemp("bundle") / "zs3.pyz"
    run(sys.executable, "-S", "zs3.py", "bundle", f"--output={output}", folder=context)
    shutil.rmtree(context)
    return output


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Python with the tests' packages, but without zs3."""
    folder = tmp_path_factory.mktemp("environment")
    run(sys.executable, "-m", "venv", "--without-pip", folder, folder=folder)
    lend_packages(folder / "bin")
    return folder / "bin/python"


@pytest.mark.heavy
def test_the_images_context_gives_the_same_bundle_as_a_clone(bundle: Path, tmp_path: Path) -> None:
    run(sys.executable, HERE / "zs3.py", "bundle", folder=tmp_path)
    assert filecmp.cmp(tmp_path / "zs3.pyz", bundle, shallow=False)


@pytest.mark.heavy
@pytest.mark.parametrize("name", ["zs3.pyz", "zs3.py"])
def test_the_bundle_works_under_either_name(bundle, python, name, tmp_path, monkeypatch) -> None:
    (tmp_path / "opt").mkdir()
    copy = shutil.copy(bundle, tmp_path / "opt" / name)
    check_installation([python, copy], tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(copy))
    run(python, "-c", "import zs3; zs3.start().stop(); import zs3_tools.testing", folder=tmp_path)
    (tmp_path / "test_a.py").write_text(PLUGIN_TEST.format(str(copy)))
    plugin = "-p", "zs3_tools.testing.plugin"
    assert "1 passed" in run(python, "-m", "pytest", *plugin, "test_a.py", folder=tmp_path)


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

@zs3.step(zs3.STARTED)
def right(service: zs3.Service) -> None: ...

@zs3.step(zs3.STARTED)
def wrong(request: zs3.Request) -> None: ...

zs3.parse_arguments([])  # not documented
""")
    names = sorted(documented_names())
    uses = "".join(f"reveal_type(zs3.{name})\n" for name in names)
    (tmp_path / "names.py").write_text(f"import zs3\nfrom zs3 import {', '.join(names)}\n{uses}")
    mypy = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={os.devnull}"]
    mypy += ["--python-executable", str(commands / "python"), "program.py", "names.py"]
    output = run(*mypy, folder=tmp_path, status=1).splitlines()
    errors = [line for line in output if ": error: " in line]
    assert len(errors) == 4, errors
    assert errors[0].startswith('program.py:5: error: Argument 1 to "main" has incompatible type')
    assert 'program.py:7: error: Unexpected keyword argument "buckets" for "start"' in errors[1]
    assert errors[2].startswith("program.py:12: error: Argument 1 has incompatible type")
    assert 'has no attribute "parse_arguments"' in errors[3]
    assert [line for line in output if line.endswith('Revealed type is "Any"')] == []


@pytest.mark.heavy
def test_an_editable_installation_follows_the_sources(source: Path, tmp_path: Path) -> None:
    clone = shutil.copytree(source, tmp_path / "clone")
    commands = install(build("editable", clone, tmp_path / "built"), tmp_path / "environment")
    module = clone / "zs3.py"
    module.write_text(re.sub("(?m)^VERSION = .*", 'VERSION = "changed"', module.read_text()))
    (clone / "tools/zs3-version").write_text("changed")
    for start in ([commands / "zs3"], [commands / "python", "-m", "zs3"]):
        assert run(*start, "--version", folder=tmp_path).startswith("zs3 changed")
    program = "import zs3_tools.testing, zs3; zs3.start().stop()"  # in this order, as pytest does
    run(commands / "python", "-c", program, folder=tmp_path)
