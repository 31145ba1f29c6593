"""`zs3 bundle` builds one reproducible file that has the server, commands and extensions."""

import os
import shutil
import subprocess
import sys
import zipfile

import pytest

from support.servers import ACL, HERE, Server
from support.signatures import ADMIN
from zs3_tools.program.extensions import BUNDLED_EXTENSIONS

IMPORTED = "import sys; sys.path.insert(0, {!r}); import zs3; zs3.main(['--version'])"


def run(program, *arguments, **variables):
    inherited = {name: text for name, text in os.environ.items() if name != "PYTHONPATH"}
    command = [sys.executable, "-S", program, *arguments]  # -S: without an installed zs3
    options = {"cwd": program.parent, "env": inherited | variables, "timeout": 100}
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def build(output, *flags, source=HERE, **variables):
    done = run(source / "zs3.py", "bundle", f"--output={output}", *flags, **variables)
    assert done.returncode == 0, done.stderr
    return output


@pytest.fixture(scope="module")
def bundle(tmp_path_factory):
    return build(tmp_path_factory.mktemp("bundle") / "zs3.pyz")


def serve(program, data, *flags, **variables):
    options = {"data": data, "script": program, "flags": ["-S"], "environment": variables}
    return Server(ACL, "--bucket=photos", *flags, **options)


@pytest.mark.heavy
def test_it_serves_with_every_extension_and_runs_the_commands(bundle, tmp_path):
    extensions = ",".join(BUNDLED_EXTENSIONS)
    ascii_locale = {"LC_ALL": "POSIX", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    with serve(bundle, tmp_path / "data", f"--extension={extensions}", **ascii_locale) as server:
        s3 = server.client("photos")
        s3.put("caf\xe9", b"x").ok()
        s3.close()
        assert "metrics" in run(bundle, "status", ACL, f"--port={server.port}").stdout
        assert run(bundle, "verify", f"--data-dir={server.data}").returncode == 0
        url = f"http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{server.port}"
        assert run(bundle, "restore", url, f"--data-dir={tmp_path}/copy").returncode == 0
    assert (tmp_path / "copy/photos/caf\xe9").read_bytes() == b"x"
    assert "import-minio" in run(bundle, "--help").stdout
    assert os.listdir(bundle.parent) == ["zs3.pyz"]


@pytest.mark.heavy
def test_another_copy_of_the_sources_gives_the_same_bytes(bundle, tmp_path):
    for name in ("zs3.py", "zs3_dist.py"):
        shutil.copy(HERE / name, tmp_path)
    unshipped = shutil.ignore_patterns("__pycache__", "dev", "tests")
    shutil.copytree(HERE / "tools", tmp_path / "tools", ignore=unshipped, copy_function=shutil.copy)
    (tmp_path / "tools/commands/._status.py").write_bytes(b"\0\5")
    again = build(tmp_path / "again.pyz", source=tmp_path, PYTHONHASHSEED="7", TZ="Asia/Tokyo")
    assert again.read_bytes() == bundle.read_bytes()


@pytest.mark.heavy
def test_chosen_extensions_bring_what_they_need(tmp_path):
    small = build(tmp_path / "small.pyz", "--extension=metrics")
    assert run(small, "--extension=metrics", "--version").returncode == 0
    missing = run(small, "--extension=https", "--version")
    assert missing.returncode == 2 and "zs3.py bundle" in missing.stderr
    assert "zs3.py bundle" in run(small, "run", "--", "true").stderr
    assert run(small, "restore", "--help").returncode == 0


@pytest.mark.heavy
def test_another_version_of_python_compiles_the_sources(bundle, tmp_path):
    with zipfile.ZipFile(bundle) as old, zipfile.ZipFile(tmp_path / "other.pyz", "w") as new:
        for name in old.namelist():
            content = old.read(name)
            new.writestr(name, b"\0\0" + content[2:] if name.endswith(".pyc") else content)
    assert run(tmp_path / "other.pyz", "--extension=mirror", "--version").returncode == 0


@pytest.mark.slow
def test_an_unknown_extension_writes_nothing(tmp_path):
    done = run(HERE / "zs3.py", "bundle", "--extension=prometheus", f"--output={tmp_path}/z")
    assert done.returncode == 2 and "prometheus" in done.stderr and not os.listdir(tmp_path)


@pytest.mark.heavy
def test_it_is_the_full_server_however_its_path_is_written(bundle, tmp_path):
    (tmp_path / "link").symlink_to(bundle)
    for path in "link", f"../{tmp_path.name}/./link", os.path.relpath(bundle, tmp_path):
        for arguments in [path, "--version"], ["-c", IMPORTED.format(path)]:
            command = [sys.executable, "-S", *arguments]
            assert b"(full server)" in subprocess.check_output(command, cwd=tmp_path)
