"""zs3.py runs only zs3's own files, and says which server it is."""

import shutil
import subprocess
import sys

import pytest

import zs3
from support.servers import LONE_PYTHON, Server, way_to_full_server
from support.sources import copy_sources

TRAP = "open('ran', 'w').close()"


def copy_tools(script):
    """Copy what the full server needs, and return its directory."""
    tools = script.with_name("tools")
    parts = "__init__.py", "_remote", "extensions", "program", "server", "zs3-version"
    copy_sources(tools, *parts, below="tools")
    return tools


def test_the_version_and_the_banner_say_which_server_runs(script, run, data):
    for kind in "lone file", "full server":
        assert run("--version", python=sys.executable).stdout == f"zs3 {zs3.VERSION} ({kind})\n"
        with Server(data=data, script=script) as server:
            server.wait_for_line(f"^{kind}")
        if kind == "lone file":
            copy_tools(script)


def test_an_applications_files_do_not_run(script, data):
    names = "__init__", "server/__init__", "server/interface", "program/command_line"
    paths = [f"{top}/{name}.py" for top in ("tools", "zs3_tools") for name in names]
    for path in (*paths, "sitecustomize.py", "usercustomize.py", "zs3/__init__.py"):
        (script.parent / path).parent.mkdir(parents=True, exist_ok=True)
        (script.parent / path).write_text(TRAP)
    (data.parent / "secrets.py").write_text(TRAP)  # in the working directory
    with Server(data=data, script=script, python=LONE_PYTHON) as server:
        server.wait_for_line("^lone file")
    assert not (data.parent / "ran").exists()


@pytest.mark.parametrize(
    "lost", ["zs3-version", "__init__.py", "server", "program/banner.py", "server/assembly.py"]
)
def test_a_damaged_copy_is_an_error_and_no_lone_server(lost, script, run, data):
    path = copy_tools(script) / lost
    (shutil.rmtree if path.is_dir() else type(path).unlink)(path)
    done = run(python=sys.executable)
    assert done.returncode == 1 and done.stderr.startswith("zs3: ") and not data.exists()
    assert "damaged" in done.stderr and "Traceback" not in done.stderr


def test_the_files_of_another_version_do_not_run(script, run, data):
    tools = copy_tools(script)
    (tools / "zs3-version").write_text("2.99.0\n")
    (tools / "__init__.py").write_text(TRAP)
    assert "another version" in run().stderr and not (data.parent / "ran").exists()


def test_a_missing_name_of_the_full_server_names_the_way_to_it(script):
    command = [LONE_PYTHON, "-S", "-c", "import zs3; zs3.start()"]
    done = subprocess.run(command, cwd=script.parent, capture_output=True, text=True, check=False)
    assert way_to_full_server() in done.stderr.splitlines()[-1]


def test_it_runs_under_another_name_through_a_link_and_as_bytecode(script, data, tmp_path):
    (tmp_path / "link").symlink_to(script)
    subprocess.run([LONE_PYTHON, "-m", "compileall", "-q", "-b", script], check=True)
    bytecode = script.with_suffix(".pyc").rename(tmp_path / "zs3.pyc")
    for path in tmp_path / "link", shutil.copy(script, tmp_path / "s3d"), bytecode:
        with Server(data=data, script=path, flags=["-S"], python=LONE_PYTHON) as server:
            server.wait_for_line("^lone file")


def test_it_starts_after_a_double_dash(script):
    done = subprocess.run(
        [sys.executable, "--", script, "--version"], capture_output=True, check=True
    )
    assert b"lone file" in done.stdout
