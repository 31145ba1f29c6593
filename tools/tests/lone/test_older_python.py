"""On a Python before 3.15, a clone runs the lone server, and all else says how to get 3.15."""

import contextlib
import sys

import pytest

from support.environment import clean_environment
from support.servers import ACL, HERE, LONE_PYTHON, Server, is_lone_python_old
from support.versions import set_versioning
from tools.dev import hangs

pytestmark = pytest.mark.skipif(
    not is_lone_python_old(), reason="does not apply: LONE_PYTHON names no older Python"
)

CLONE = HERE / "zs3.py"
ADVICE = "`uv run --no-project --python 3.15 "


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def bundle(tmp_path_factory):
    path = tmp_path_factory.mktemp("bundle") / "zs3.pyz"
    hangs.run([sys.executable, CLONE, "bundle", "--extension=", f"--output={path}"])
    return path


def refusal(*arguments, **variables):
    """Return the last line of a Python that must fail because of its version."""
    done = hangs.run([LONE_PYTHON, *arguments], timeout=60, env=clean_environment(**variables))
    last = done.stderr.splitlines()[-1]
    assert done.returncode and "Python 3.15" in last and "zs3.py bundle" not in last, done.stderr
    return last


def test_a_clone_serves_the_full_servers_data_and_refuses_its_features(data):
    with (
        Server(ACL, "--bucket=photos", data=data) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.put("cat", b"meow").ok()
    with (
        Server(ACL, data=data, script=CLONE, python=LONE_PYTHON) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        assert ADVICE in server.wait_for_line("^lone file")
        assert s3.get("cat").body == b"meow"
        s3.put("dog", b"woof").ok()
        assert ADVICE in s3.on_bucket("PUT", "cors", b"<CORSConfiguration/>").text("Message")
    with Server(ACL, data=data) as server, contextlib.closing(server.client("photos")) as s3:
        assert s3.get("dog").body == b"woof"
        set_versioning(s3, "Enabled")
    assert ADVICE in refusal(CLONE, "--port=0", f"--data-dir={data}")


@pytest.mark.parametrize(
    "arguments",
    ["bundle", "status", "server ./data", "run -- true", "--distributed", "--extension=users"],
)
def test_a_command_or_an_option_of_the_full_server_changes_nothing(arguments, tmp_path):
    assert ADVICE in refusal(CLONE, *arguments.split(), "--port=0")
    assert not any(tmp_path.iterdir())


def test_zs3_start_and_the_tests_name_the_remedy():
    assert ADVICE in refusal("-c", "import zs3; zs3.start()", PYTHONPATH=str(HERE))
    assert ADVICE in refusal(HERE / "tools/tests")


@pytest.mark.slow
def test_the_bundle_stops_instead_of_running_the_lone_server(bundle, tmp_path):
    assert f"{ADVICE}python {bundle}`" in refusal(bundle, "--port=0")
    assert ADVICE in refusal("-c", "import zs3; zs3.start()", PYTHONPATH=str(bundle))
    assert "`uvx " in refusal("-c", "import zs3_tools.testing.plugin", PYTHONPATH=str(bundle))
    assert not any(tmp_path.iterdir())
