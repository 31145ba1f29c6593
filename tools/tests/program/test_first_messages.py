"""What the command line tells a new user: the help, hints and the banner."""

import socket
import subprocess
import sys

import pytest
import trustme

import zs3
from support.commands import ZS3, started
from support.environment import clean_environment
from support.servers import CHANGED, HERE, Server

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(*command, typed=""):
    options = {"env": clean_environment(), "capture_output": True, "text": True, "timeout": 60}
    return subprocess.run(command, input=typed, check=False, **options)


def test_the_help_begins_with_examples_and_commands():
    text = run(*ZS3, "--help").stdout
    assert text.index("examples:") < text.index("commands (") < text.index("--port")


def test_a_mistyped_command_gets_a_suggestion_and_creates_nothing(tmp_path):
    done = run(*ZS3, "verfy")
    assert done.returncode == 2 and "did you mean `zs3 verify`?" in done.stderr
    assert not list(tmp_path.iterdir())


def test_a_busy_port_names_the_option():
    with socket.create_server(("127.0.0.1", 0)) as other:
        done = run(*ZS3, f"--port={other.getsockname()[1]}")
    assert done.returncode and "Choose another port with --port" in done.stderr


@pytest.mark.parametrize(
    ("flags", "text"),
    [([], "Only this machine"), (["--acl=admin:app:app-password"], "Other machines can connect")],
)
def test_the_banner_says_who_can_connect(flags, text):
    with started(*ZS3, "--port=0", *flags) as server:
        pass
    assert text in server.log


@pytest.mark.heavy
def test_the_script_runs_under_the_debugger():
    done = run(sys.executable, "-m", "pdb", HERE / "zs3.py", "--version", typed="continue\nquit\n")
    assert f"zs3 {zs3.VERSION}" in done.stdout and "The program exited" in done.stdout


@pytest.mark.parametrize("path", ["./files", "new/files", "existing"])
@pytest.mark.heavy_after_first
def test_a_path_as_the_first_argument_is_the_data_directory(tmp_path, path):
    (tmp_path / "existing").mkdir()
    with started(*ZS3, path, "--port=0", "--bucket=photos"):
        pass
    assert (tmp_path / path / "photos").is_dir()
    assert run(*ZS3, path, "--data-dir=other").returncode == 2


def test_a_certificate_turns_on_https_and_its_address_is_on_the_second_line():
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path("tls.pem")
    with started(*ZS3, "--port=0", ZS3_CERTIFICATE="tls.pem") as server:
        pass
    first, second, *_ = server.log.splitlines()
    assert first == f"zs3 {zs3.VERSION} at {server.url}"
    assert second.startswith(f"HTTPS at https://127.0.0.1:{server.port}")


def test_the_first_node_creates_its_bucket_without_a_warning(tmp_path):
    with Server("--distributed", "--bucket=photos", data=tmp_path / "data") as node:
        node.stop()
    assert not any("cannot" in line for line in node.lines)


def test_a_node_that_finds_no_cluster_says_that_its_bucket_is_missing(tmp_path):
    options = "--distributed", "--bootstrap=127.0.0.1:1", "--bucket=photos"
    prelude = CHANGED.format("patch_names(NODE_START_SECONDS=0.5)")
    with Server(*options, data=tmp_path / "data", prelude=prelude, ready=False) as node:
        node.wait_for_line("cannot create the bucket photos")
