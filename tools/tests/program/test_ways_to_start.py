"""The obvious command starts a server, or says what to do instead."""

import contextlib
import os
import re
import subprocess
from pathlib import Path

import pytest

import zs3
from ports import reserve_port
from support.client import Client
from support.commands import ZS3, started
from support.environment import clean_environment
from support.servers import ACL, Server, distributed
from zs3_tools.program.extensions import BUNDLED_EXTENSIONS

pytestmark = pytest.mark.slow

LOCKED = {"x-amz-bucket-object-lock-enabled": "true"}
WHERE = "`python3 zs3.py bundle`"


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(*command):
    options = {"env": clean_environment(), "capture_output": True, "text": True, "timeout": 60}
    return subprocess.run(command, check=False, **options)


def client_of(server, bucket="vault"):
    return contextlib.closing(Client([server.port], bucket))


@pytest.mark.parametrize("command", [[], ["server"]])
@pytest.mark.parametrize("position", [2, 3, 5])
def test_the_directory_can_stand_anywhere_and_buckets_add_up(command, position):
    arguments = ["--port", "0", "--bucket=aaa,bbb", "--bucket", "ccc"]
    arguments.insert(position, "./files")
    with started(*ZS3, *command, *arguments) as server:
        pass
    assert {"aaa", "bbb", "ccc"} <= set(os.listdir("files"))
    assert os.listdir() == ["files"] and "ignored" not in server.log


def test_verify_takes_a_directory_and_repeated_buckets():
    with zs3.start(data_dir="files", bucket="aaa,bbb,ccc") as server:
        for bucket in ("aaa", "bbb", "ccc"):
            server.client().put_object(Bucket=bucket, Key="k", Body=b"meow")
    assert "2 intact" in run(*ZS3, "verify", "--bucket=aaa", "files", "--bucket=bbb").stdout


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ("9001", "--port="),
        ("--port=0 files", "as a path"),
        ("--port=0 status", "must be the first argument"),
        ("--port=0 server", "must be the first argument"),
        ("./a --port=0 ./b", "only one data directory"),
        ("--access-key=me --secret-key hunter2", "--acl="),
        ("verify a --data-dir=b", "only one data directory"),
        ("server a --data-dir=b", "only one data directory"),
        ("server a --address=:1 --port=2", "--address conflicts with --port"),
        ("server a --address=127.0.0.1:0 --host=::1", "--address conflicts with --host"),
        ("server a --console-address=:1 --page-port=2", "conflicts with --page-port"),
        ("server a --json --log-format=text", "--json conflicts with --log-format"),
        ("server a --certs-dir=b --certificate=c", "conflicts with --certificate"),
        ("server a --secret-key=hunter2", "--acl="),
        ("server a --workers=many", "--workers"),
    ],
)
def test_a_mistake_names_its_remedy_and_creates_nothing(arguments, remedy):
    os.mkdir("status")
    done = run(*ZS3, *arguments.split())
    assert done.returncode == 2 and remedy in done.stderr and "hunter2" not in done.stderr
    assert os.listdir() == ["status"] and not os.listdir("status")


def test_zs3_server_knows_the_options_of_every_extension():
    manual = run(*ZS3, f"--extension={','.join(BUNDLED_EXTENSIONS)}", "--help").stdout
    aliases = r"(?:, -[\w-]+)*"  # since Python 3.13, the value's name follows only the last one
    options = dict(re.findall(rf"(?m)^  (--(?!version|extension)[\w-]+){aliases}( \S)?", manual))
    assert options["--mirror-max-rate"] and not options["--mirror-configuration"]
    flags = [f"{name}=1" if value else name for name, value in options.items()]
    assert "the option --last is not" in run(*ZS3, "server", *flags, "--last").stderr


def test_the_options_of_zs3_server_override_minios_variables():
    port = reserve_port()
    flags = ACL, "--host=127.0.0.1", f"--port={port}", "--quota", "vault=1K", "--bucket=vault"
    with started(*ZS3, "server", *flags, MINIO_ADDRESS=":1") as server, client_of(server) as s3:
        s3.put("k", b"meow").ok()
        assert s3.put("large", bytes(2000)).text("Code") == "QuotaExceeded"
    assert server.port == port and Path("data/vault/k").exists()


@pytest.mark.parametrize(
    ("flags", "is_allowed"),
    [
        ([ACL], True),
        ([ACL, "--cors-origin=http://other.test"], False),
        (["--acl=admin:me:minioadmin"], False),
    ],
)
def test_zs3_server_allows_all_origins_only_with_a_secret_password(flags, is_allowed):
    command = *ZS3, "server", "--address=127.0.0.1:0", "--bucket=vault", *flags
    headers = {"origin": "http://page.test", "access-control-request-method": "PUT"}
    with started(*command, MINIO_ROOT_PASSWORD="overridden") as server, client_of(server) as s3:
        assert (s3.unsigned("OPTIONS", "/vault/k", headers).status == 200) == is_allowed


@pytest.mark.heavy
@pytest.mark.parametrize("is_node", [False, True])
def test_only_a_locked_bucket_loads_object_lock(tmp_path, is_node):
    flags = ACL, f"--port={reserve_port()}", *(distributed([]) if is_node else ())
    with Server(*flags, "--bucket=plain", data=tmp_path) as server, client_of(server) as s3:
        assert WHERE not in s3.on_bucket("PUT", headers=LOCKED).body.decode()
    with Server(*flags, data=tmp_path) as server, client_of(server) as s3:
        assert s3.on_bucket("PUT", headers=LOCKED).error == "NotImplemented"
    with (
        Server(*flags, "--extension=object-lock", data=tmp_path) as server,
        client_of(server) as s3,
    ):
        s3.on_bucket("PUT", headers=LOCKED).ok()
        stored = s3.put("k", b"meow", x_amz_object_lock_legal_hold="ON").ok()
    with Server(*flags, data=tmp_path) as server, client_of(server) as s3:
        version = {"versionId": stored.headers["x-amz-version-id"]}
        assert s3.on_key("DELETE", "k", version).error == "AccessDenied"
        assert s3.get("k").body == b"meow"


@pytest.mark.parametrize(
    ("flag", "remedy"),
    [
        ("--bootstrap=nowhere", "HOST:PORT"),
        ("--acl=reader:a:b", "--cluster-secret"),
        (".", "--data-dir"),
    ],
)
def test_a_node_that_cannot_start_prints_only_the_remedy(flag, remedy):
    os.mkdir("photos")
    done = run(*ZS3, "--distributed", "--host=127.0.0.1", "--port=0", flag)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and remedy in line
