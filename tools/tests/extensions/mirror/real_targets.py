"""Start real S3 servers as targets. A test is skipped if its server is not installed."""

import contextlib
import json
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
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}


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
    with running_program(command, env=clean_environment(HOME=str(folder)), **QUIET):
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


def seaweedfs(folder: Path) -> contextlib.AbstractContextManager[Remote]:
    skip_without("weed")
    remote = Remote(reserve_port())
    keys = [{"accessKey": remote.access, "secretKey": remote.secret}]
    identity = {"name": "owner", "credentials": keys, "actions": ["Admin"]}
    (folder / "seaweed").mkdir()
    (folder / "seaweed.json").write_text(json.dumps({"identities": [identity]}))
    ports = [
        f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")
    ]
    command = [
        *("weed", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={folder}/seaweed"),
        *("-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.preStopSeconds=0"),
        *("-s3", f"-s3.port={remote.port}", f"-s3.config={folder}/seaweed.json"),
        *(
            "-master.telemetry=false",
            "-s3.port.iceberg=0",
        ),
        *(f"-{part}.localSocket={folder}/{part}" for part in ("filer", "s3")),
        *(f"-{name}={reserve_port()}" for name in (*ports, "s3.port.grpc")),
    ]
    return listening(command, remote, folder)


CEPH_ID = "11111111-1111-1111-1111-111111111111"
CEPH_CONFIGURATION = """[global]
fsid = {fsid}
mon host = {monitor}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
auth cluster required = none
auth service required = none
auth client required = none
ms mon client mode = crc
run dir = {top}
crash dir = {top}
admin socket =
log file = {top}/$name.log
mon cluster log file = {top}/cluster.log
mon data = {top}/mon
mon data avail crit = 0
plugin dir = {libraries}/ceph
erasure code dir = {libraries}/ceph/erasure-code
osd class dir = {libraries}/rados-classes
osd data = {top}/osd
osd objectstore = memstore
osd crush chooseleaf type = 0
osd pool default size = 1
osd pool default pg num = 1
osd pool default pg autoscale mode = off
rgw data = {top}
rgw frontends = beast endpoint=127.0.0.1:{port}
"""


@contextlib.contextmanager
def ceph(folder: Path) -> Iterator[Remote]:
    """Start a monitor, a disk in memory, and the RADOS Gateway. They may be only unpacked."""
    skip_without("radosgw")
    remote = Remote(reserve_port())
    prefix = Path(shutil.which("radosgw")).parent.parent
    libraries = next(prefix.glob("lib/*/rados-classes")).parent
    searched = [libraries, libraries / "ceph", prefix.parent / "lib" / libraries.name]
    top = folder / "ceph"
    (top / "osd").mkdir(parents=True)
    monitor = f"[v2:127.0.0.1:{reserve_port()}]"
    places = {"top": top, "libraries": libraries, "monitor": monitor, "port": remote.port}
    (top / "ceph.conf").write_text(CEPH_CONFIGURATION.format(fsid=CEPH_ID, **places))
    environment = clean_environment(
        CEPH_CONF=str(top / "ceph.conf"), LD_LIBRARY_PATH=":".join(map(str, searched))
    )

    def run(*command: str) -> None:
        subprocess.run(command, env=environment, check=True, capture_output=True, timeout=120)

    def running(*command: str) -> contextlib.AbstractContextManager[object]:
        return running_program([*command, "-f"], env=environment, **QUIET)

    run("monmaptool", "--create", "--addv", "a", monitor, "--fsid", CEPH_ID, f"{top}/map")
    run("ceph-mon", "--mkfs", "--id=a", f"--monmap={top}/map")
    with running("ceph-mon", "--id=a"):
        run("ceph-osd", "--mkfs", "--id=0")
        with running("ceph-osd", "--id=0"):
            keys = f"--access-key={remote.access}", f"--secret={remote.secret}"
            run("radosgw-admin", "user", "create", "--uid=owner", "--display-name=owner", *keys)
            with running("radosgw"):
                wait_until(lambda: reachable("127.0.0.1", remote.port), 120)
                yield remote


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
