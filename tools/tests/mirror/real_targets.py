"""Start real S3 servers as targets. A test is skipped if its server is not installed."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import pytest
from botocore.config import Config

from ports import reserve_port
from support.environment import clean_environment
from support.proxies import nginx_command
from support.real_minio import SECRET, running_minio
from support.servers import Server, reachable, running_program, wait_until

DEFAULT = "minioadmin"


class Remote(NamedTuple):
    port: int
    access: str = DEFAULT
    secret: str = DEFAULT
    region: str = "us-east-1"

    @property
    def url(self) -> str:
        return f"http://{self.access}:{self.secret}@127.0.0.1:{self.port}"

    def client(self) -> Any:
        return boto3.client(
            "s3",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            aws_access_key_id=self.access,
            aws_secret_access_key=self.secret,
            region_name=self.region,
            config=Config(proxies={}, request_checksum_calculation="when_required"),
        )


def skip_without(program: str) -> None:
    if not shutil.which(program):
        pytest.skip(f"{program} is not installed")


@contextlib.contextmanager
def minio(folder: Path, **variables: str) -> Iterator[Remote]:
    skip_without("minio")
    with running_minio(folder / "minio", **variables) as server:
        yield Remote(server.port, "root", SECRET)


@contextlib.contextmanager
def garage(folder: Path) -> Iterator[Remote]:
    skip_without("garage")
    remote = Remote(reserve_port(), "GK" + "1" * 24, "2" * 64, "garage")
    address = f"127.0.0.1:{reserve_port()}"
    (folder / "garage.toml").write_text(f"""
metadata_dir = "{folder}/garage-meta"
data_dir = "{folder}/garage-data"
replication_factor = 1
rpc_bind_addr = "{address}"
rpc_public_addr = "{address}"
rpc_secret = "{"3" * 64}"
[s3_api]
s3_region = "garage"
api_bind_addr = "127.0.0.1:{remote.port}"
""")
    command = ["garage", "-c", str(folder / "garage.toml")]

    def run(*arguments: str) -> str:
        return subprocess.run(
            [*command, *arguments], check=True, capture_output=True
        ).stdout.decode()

    with running_program([*command, "server"], stderr=subprocess.DEVNULL):
        wait_until(lambda: reachable("127.0.0.1", remote.port))
        run("layout", "assign", "-z", "a", "-c", "1G", run("node", "id", "-q")[:16])
        run("layout", "apply", "--version", "1")
        run("key", "import", "--yes", remote.access, remote.secret)
        run("key", "allow", "--create-bucket", remote.access)
        yield remote


@contextlib.contextmanager
def other_zs3(folder: Path) -> Iterator[Remote]:
    with Server("--quiet", "--workers=1", data=folder / "target") as server:
        yield Remote(server.port)


@contextlib.contextmanager
def listening(command: list[str], remote: Remote, folder: Path) -> Iterator[Remote]:
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with running_program(command, env=clean_environment(HOME=str(folder)), **quiet):
        wait_until(lambda: reachable("127.0.0.1", remote.port), 120)
        yield remote


def rclone(folder: Path) -> contextlib.AbstractContextManager[Remote]:
    skip_without("rclone")
    (folder / "rclone").mkdir()
    remote = Remote(reserve_port())
    options = [f"--addr=127.0.0.1:{remote.port}", f"--auth-key={DEFAULT},{DEFAULT}"]
    return listening(["rclone", "serve", "s3", *options, f"{folder}/rclone"], remote, folder)


def moto(folder: Path) -> contextlib.AbstractContextManager[Remote]:
    pytest.importorskip("moto.server", reason="moto[server] is not installed")
    remote = Remote(reserve_port())
    command = [sys.executable, "-m", "moto.server", "--host=127.0.0.1", f"--port={remote.port}"]
    return listening(command, remote, folder)


def behind_nginx(folder: Path, remote: Remote) -> contextlib.AbstractContextManager[Remote]:
    skip_without("nginx")
    front = remote._replace(port=reserve_port())
    text = f"""server {{
        listen 127.0.0.1:{front.port};
        client_max_body_size 0;
        location / {{
            proxy_pass http://127.0.0.1:{remote.port};
            proxy_http_version 1.1;
            proxy_set_header Host $http_host;
        }}
    }}"""
    return listening(nginx_command(folder, text), front, folder)
