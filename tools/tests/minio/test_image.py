"""The container image, started in the ways in which projects start MinIO's, Bitnami's and mc's."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import time
from types import SimpleNamespace
from typing import NamedTuple

import boto3
import pytest

import zs3
from ports import reserve_port
from support.boto import client, error_of
from support.containers import built_image, run
from support.environment import clean_environment
from support.minio_volumes import Old
from support.real_minio import running_minio
from support.visits import visit

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(900)]  # the first test builds the image

NEW = "ROOT_USER=app ROOT_PASSWORD=app-password"
OLD = "ACCESS_KEY=app SECRET_KEY=app-password"
BITNAMI = "/bitnami/minio/data"
CONSOLE = "server /data --console-address :9001"
CURL = "curl -f http://localhost:9000/minio/health/live"
READY = "mc ready local"
PUBLIC = "mc mb s3/files; mc anonymous set download s3/files"
DOWNLOAD = "curl -f localhost:9000/files/note"
METRICS = "curl -f localhost:9000/minio/v2/metrics/cluster"
VIRTUAL_HOST = "curl -f -H 'Host: files.minio:9000' localhost:9000/note"
NO_CONSOLE = "curl -H 'Accept: text/html' localhost:9000 | grep AccessDenied"
PREFLIGHT = (
    "curl -f -X OPTIONS -H 'Origin: http://app.test' -H 'Access-Control-Request-Method: PUT'"
    " localhost:{}/files/note"
)


class Setup(NamedTuple):
    command: str = ""
    variables: str = NEW  # without MINIO_
    health: str = "true"
    init: str = "mc mb s3/files"  # runs in a second container, which then uploads files/note
    check: str = "true"  # runs after that
    volume: str = "/data"
    port: int = 9000
    entrypoint: list[str] | None = None
    options: str = ""


SETUPS = {
    "leading minio, old variables": Setup("minio server /store", OLD, CURL, volume="/store"),
    "shell with mkdir as the command": Setup(
        "-c 'mkdir -p /data/files && minio server --address :9000 --console-address :9001 /data'",
        entrypoint=["sh"],
        health=READY,
        init="true",
    ),
    "shell with mkdir as the entrypoint": Setup(
        entrypoint=["sh", "-euc", "mkdir -p /data/files /data/rules && minio server /data"],
        variables=f"{OLD} PROMETHEUS_AUTH_TYPE=public UPDATE=off",
        health=CURL,
        init="true",
        check=METRICS,
    ),
    "domain": Setup(
        CONSOLE,
        f"{NEW} DOMAIN=minio",
        init="mc rm -r --force s3/files || true; mc mb s3/files; mc anonymous set public s3/files",
        check=VIRTUAL_HOST,
    ),
    "volume below /data": Setup(
        "minio server /data/minio --console-address :8900",
        health=CURL,
        volume="/data/minio",
        check="curl -f localhost:8900",
    ),
    "bucket created if missing": Setup(
        CONSOLE, health=CURL, init="mc ls s3/files || mc mb s3/files"
    ),
    "public bucket, browser uploads": Setup(
        "server /export --console-address :9090",
        volume="/export",
        init=PUBLIC,
        check=f"{DOWNLOAD}; {PREFLIGHT.format(9000)}",
    ),
    "option before the directory": Setup("server --console-address :9001 /data", health=READY),
    "public bucket, no console": Setup(
        "minio server /store",
        f"{OLD} BROWSER=off",
        volume="/store",
        init=PUBLIC,
        check=f"{DOWNLOAD}; {NO_CONSOLE}",
    ),
    "metrics": Setup(
        "server /data --console-address :9009",
        f"{NEW} PROMETHEUS_URL=http://localhost:9090 PROMETHEUS_AUTH_TYPE=public",
        check=METRICS,
    ),
    "the application's variables": Setup(
        CONSOLE, f"{NEW} PORT=9100 CONSOLE_PORT=9101 USER=other PASSWORD=other", CURL
    ),
    "other ports": Setup(
        "server /data --address :3200 --console-address :3201",
        port=3200,
        check=PREFLIGHT.format(3200),
    ),
    "no console": Setup("server /data", f"{OLD} BROWSER=off", CURL, check=NO_CONSOLE),
    "server in the background": Setup(
        entrypoint=[
            "/bin/sh",
            "-c",
            f"minio server /etc/minio/data --address :9000 & until {CURL}; do sleep 1; done;"
            " mc alias set own http://localhost:9000 app app-password; mc mb own/files; wait",
        ],
        variables=f"{NEW} API_CORS_ALLOW_ORIGIN=*",
        volume="/etc/minio/data",
        health="mc ls own/files",
        init="true",
        check=PREFLIGHT.format(9000),
    ),
    "config directory": Setup("server /storage --config-dir=/config", OLD, volume="/storage"),
    "empty entrypoint": Setup(
        f"minio {CONSOLE}",
        entrypoint=[],
        health=READY,
        init="mc mb s3/files; mc version enable s3/files",
    ),
    "Bitnami with a volume": Setup(
        "",
        f"{NEW} DEFAULT_BUCKETS=files BROWSER=on",
        CURL,
        volume=BITNAMI,
        init="true",
        check="curl -f localhost:9001",
    ),
    "Bitnami in CI": Setup(volume=""),
    "Bitnami in CI with buckets": Setup("", f"{NEW} DEFAULT_BUCKETS=files", volume="", init="true"),
    "mc admin": Setup(
        CONSOLE,
        f"{NEW} {OLD} REGION_NAME=eu-west-1 DOMAIN=minio",
        init=PUBLIC,
        check=f"{VIRTUAL_HOST}; mc share download s3/files/note;"
        " mc admin user add s3 web web-password",
    ),
    "the variables of MinIO's image": Setup(
        "server /data",
        f"{NEW} ACCESS_KEY_FILE=access_key SECRET_KEY_FILE=secret_key ROOT_USER_FILE=access_key"
        " ROOT_PASSWORD_FILE=secret_key CONFIG_ENV_FILE=config.env",
    ),
    "no arguments, with /data": Setup(),
    "encryption is rejected": Setup(
        "server /data",
        f"{NEW} KMS_SECRET_KEY=name:value",
        check="mc cp --enc-s3 s3/files /etc/passwd s3/files 2>&1 | grep 'not supported'",
    ),
    "Helm chart, any user, read-only root": Setup(
        entrypoint=[
            "/bin/sh",
            "-ce",
            "/usr/bin/docker-entrypoint.sh minio server /export -S /certs",
        ],
        volume="/export",
        options="--user=4321 --read-only --read-only-tmpfs=false --cap-drop=all",
        health=READY,
        init="mc mb --with-lock s3/files",
    ),
    "Bitnami's scripts": Setup(
        "/opt/bitnami/scripts/minio/run.sh",
        f"{NEW} API_PORT_NUMBER=9500",
        entrypoint=["/opt/bitnami/scripts/minio/entrypoint.sh"],
        volume=BITNAMI,
        port=9500,
        options="--user=1001",
        health="mc mb local/files",
        init="true",
    ),
    "mc's old command for aliases": Setup(
        "server /data",
        init="mc config host rm s3; mc --quiet config host add --api s3v4 s3 http://localhost:9000"
        " app app-password; mc config host ls s3; mc mb s3/files",
    ),
    "the bundle as the entrypoint": Setup("server /data", entrypoint=["python", "/zs3.pyz"]),
    "the Docker guide's Compose file": Setup(
        "python /zs3.pyz --host=0.0.0.0 --data-dir=/data --bucket=files",
        health="python /zs3.pyz --check",
        init="true",
    ),
    "zs3's own options": Setup(
        "--bucket=files --port=9100",
        port=9100,
        health="zs3 --check && zs3 verify && python -c 'import awscrt, blake3'",
        init="true",
    ),
}


@pytest.fixture(scope="session")
def podman():
    with built_image() as podman:
        yield podman


def environment(variables=NEW):
    return [f"--env=MINIO_{each}" for each in variables.split()]


@pytest.mark.parametrize("name", SETUPS)
def test_a_setup_starts_and_stores_objects_in_its_volume(podman, tmp_path, name):
    setup = SETUPS[name]
    tmp_path.chmod(0o777)
    options = [*environment(setup.variables), *setup.options.split()]
    if setup.volume:
        options.append(f"--volume={tmp_path}:{setup.volume}")
    if setup.entrypoint is not None:
        options.append(f"--entrypoint={json.dumps(setup.entrypoint) if setup.entrypoint else ''}")
    with podman.container(options, shlex.split(setup.command)) as server:
        server.wait_for(f"zs3-healthcheck && {setup.health}")
        script = (
            f"mc alias set s3 http://localhost:{setup.port} app app-password; {setup.init};"
            f" echo text > /note; mc cp /note s3/files; {setup.check}; zs3-healthcheck"
        )
        network = f"container:{server.name}"
        with podman.container(["--entrypoint=/bin/sh"], ["-exc", script], network) as init:
            assert init.exit_status() == 0, init.log
        log = server.log
        assert ("Mount a volume" in log) == (not setup.volume)
        assert "Traceback" not in log and "app-password" not in log
        if name != "server in the background":  # its shell ignores signals, also with MinIO
            assert server.stop() == 0
    assert not setup.volume or (tmp_path / "files/note").read_text() == "text\n"


def test_default_secrets_apply_and_mc_needs_no_entrypoint(podman, tmp_path):
    (tmp_path / "access_key").write_text("app\n")
    (tmp_path / "secret_key").write_text("app-password\n")
    options = [f"--volume={tmp_path}:/run/secrets", "--user=4321"]
    with podman.container(options, ["server", "/data"]) as server:
        assert server.exit_status() == 2 and "cannot read /run/secrets" in server.log
    tmp_path.chmod(0o755)
    with podman.container(options, ["server", "/data"]) as server:
        server.wait_for()
        for user, status in ("app:app-password", 0), ("minioadmin:minioadmin", 1):
            alias = f"--env=MC_HOST_s3=http://{user}@localhost:9000"
            command = ["--quiet", "mb", "s3/files"]
            with podman.container([alias], command, f"container:{server.name}") as init:
                assert init.exit_status() == status, init.log
        assert "/data" in server.shell("zs3 status", check=False).stdout


def test_a_container_stops_while_it_is_still_starting(podman):
    with podman.container([], ["server", "/data"]) as server:
        assert server.stop() in (0, 143)


def test_a_container_is_not_healthy_before_its_import_has_finished(podman, tmp_path):
    old = Old(tmp_path)
    old.put("photos/cat", b"meow")
    old.put_settings(
        "photos",
        ObjectLockConfigXML=b"<ObjectLockConfiguration/>",
        QuotaConfigJSON=b'{"quota": 1000, "quotatype": "hard"}',
    )
    options = [f"--volume={old.drives[0]}:/data", *environment()]
    with contextlib.ExitStack() as stack:
        with zs3.flocked(f"{old.drives[0]}/.zs3.lock"):
            server = stack.enter_context(podman.container(options, ["--public-read=photos"]))
            server.wait_for("zs3-healthcheck | grep importing")
            server.wait_for(CURL)
            assert server.shell("zs3-healthcheck", check=False).returncode == 1
        server.wait_for()
        assert server.shell("curl -f localhost:9000/photos/cat").stdout == "meow"
        assert "1 intact" in server.shell("zs3 verify").stdout


def test_bitnamis_anonymous_volume_is_served_if_it_has_data(podman, tmp_path):
    old = Old(tmp_path)
    old.put("photos/cat", b"meow")
    (tmp_path / "data").mkdir()
    options = [f"--volume={tmp_path}/data:/data", f"--volume={old.drives[0]}:/old", *environment()]
    with podman.container(options, ["sh", "-ec", f"cp -r /old/. {BITNAMI}; exec minio"]) as server:
        server.wait_for()
        assert server.shell("mc cat local/photos/cat").stdout == "meow"
        assert f"{BITNAMI} is not on a named volume" in server.log


def test_a_volume_that_the_anonymous_volume_hides_stops_the_server(podman, tmp_path):
    with podman.container([f"--volume={tmp_path}:/bitnami"]) as server:
        assert server.exit_status() == 2 and "MINIO_DATA_DIR=/mnt/minio/data" in server.log


# --- Users ---

ALIAS = "mc alias set s3 http://localhost:$PORT app app-password"
# What the default hook of MinIO's Helm chart does at each installation and upgrade.
HELM_HOOK = """
    mc admin user info s3 console || printf 'console\\nconsole-secret\\n' | mc admin user add s3
    mc admin policy attach s3 consoleAdmin --user=console
"""
USER_FOR_A_BUCKET = """
    echo '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": ["s3:*"],
           "Resource": ["arn:aws:s3:::wiki/*"]}]}' > /tmp/wiki.json
    mc mb --ignore-existing s3/wiki s3/private
    mc admin policy create s3 wiki /tmp/wiki.json
    mc admin user add s3 wiki wiki-secret
    mc admin policy attach s3 wiki --user wiki
"""
SERVICE_ACCOUNT = """
    mc admin user svcacct info s3 {key} ||
        mc admin user svcacct add s3 {parent} --access-key {key} --secret-key {key}-secret
"""


def test_setup_scripts_work_twice_and_a_removed_user_stays_removed(podman, tmp_path):
    port = reserve_port()
    options = [f"--volume={tmp_path}:/data", f"--env=PORT={port}", "--env=ZS3_WORKERS=2"]
    start = ([*options, *environment()], ["server", "/data", f"--address=127.0.0.1:{port}"], "host")
    keys = {name: (name, f"{name}-secret") for name in ("console", "backup", "wiki", "job")}

    def connect(service, name):
        return boto3.Session(*keys[name], region_name="us-east-1").client(
            service, endpoint_url=f"http://127.0.0.1:{port}"
        )

    def writers(bucket):
        errors = {x: error_of(connect("s3", x).put_object, Bucket=bucket, Key="a") for x in keys}
        return {name for name, error in errors.items() if not error}

    with podman.container(*start) as server:
        server.wait_for()
        for _ in range(2):
            server.shell(ALIAS + HELM_HOOK + USER_FOR_A_BUCKET)
            server.shell(SERVICE_ACCOUNT.format(key="backup", parent="app"))
            server.shell(SERVICE_ACCOUNT.format(key="job", parent="wiki"))
        role = {"RoleArn": "arn:aws:iam::123456789012:role/any", "RoleSessionName": "test"}
        given = connect("sts", "wiki").assume_role(**role)["Credentials"]
        keys["temporary"] = (given["AccessKeyId"], given["SecretAccessKey"], given["SessionToken"])
        assert writers("wiki") == set(keys) and writers("private") == {"console", "backup"}
        server.shell("mc admin user remove s3 wiki")
        assert writers("wiki") == {"console", "backup"}
        podman("kill", "--signal=KILL", server.name)
        assert server.exit_status() == 137 and "-secret" not in server.log
    with podman.container(*start) as server:
        server.wait_for()
        assert writers("wiki") == {"console", "backup"}


# --- A volume that the real MinIO has filled ---


def minio(volume, address):
    root = {"MINIO_ROOT_USER": "app", "MINIO_ROOT_PASSWORD": "app-password"}
    return running_minio(volume, address.port, **root)


def contents(s3):
    """Return what clients can see of all buckets, apart from version IDs."""
    found = []
    for bucket in [each["Name"] for each in s3.list_buckets()["Buckets"]]:
        listing = s3.list_object_versions(Bucket=bucket)
        found.append((bucket, s3.get_bucket_versioning(Bucket=bucket).get("Status")))
        found += [(each["Key"], each["IsLatest"]) for each in listing.get("DeleteMarkers", ())]
        for each in listing.get("Versions", ()):
            got = s3.get_object(Bucket=bucket, Key=each["Key"], VersionId=each["VersionId"])
            facts = [got[name] for name in ("ETag", "ContentType", "LastModified", "Metadata")]
            found.append((each["Key"], each["IsLatest"], facts, hash(got["Body"].read())))
    return found


def minio_files(volume):
    paths = [path for path in volume.rglob("*") if "/.zs3" not in str(path) and path.is_file()]
    return {path: (path.stat().st_mtime_ns, hash(path.read_bytes())) for path in paths}


def fill(s3):
    s3.create_bucket(Bucket="photos")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    for number in range(150):
        s3.put_object(
            Bucket="photos",
            Key=f"/public/{number % 50}",
            Body=os.urandom(number * 2000),
            ContentType="image/png",
            Metadata={"number": str(number)},
        )
    s3.delete_object(Bucket="photos", Key="public/0")
    allow = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    policy = {
        "Version": "2012-10-17",
        "Statement": [allow | {"Resource": "arn:aws:s3:::photos/public/1"}],
    }
    s3.put_bucket_policy(Bucket="photos", Policy=json.dumps(policy))


def kill_during_import(server, volume):
    first = server.podman("inspect", "--format={{.State.Pid}}", server.name).stdout
    assert int(first), server.log
    while not (volume / ".zs3-import/backup/data").exists():
        assert os.path.exists(f"/proc/{int(first)}") and not (volume / ".zs3").exists(), server.log
        time.sleep(0.002)
    os.kill(int(first), signal.SIGKILL)
    assert server.exit_status() == 137 and not (volume / ".zs3").exists()


@pytest.mark.skipif(
    not all(map(shutil.which, ["minio", "restic"])), reason="needs MinIO and restic"
)
def test_a_volume_survives_the_swap_a_kill_and_the_swap_back(podman, tmp_path):
    volume = tmp_path / "volume"
    port = reserve_port()
    address = SimpleNamespace(port=port, url=f"http://127.0.0.1:{port}")
    s3 = client(address, ("admin", "app", "app-password"))
    keys = {"AWS_ACCESS_KEY_ID": "app", "AWS_SECRET_ACCESS_KEY": "app-password"}
    variables = clean_environment(RESTIC_PASSWORD="secret", **keys)

    def restic(*arguments):
        run("restic", "--no-cache", f"--repo=s3:{address.url}/backup", *arguments, env=variables)

    def image():
        command = ["server", "/data", f"--address=127.0.0.1:{port}"]
        return podman.container([f"--volume={volume}:/data", *environment()], command, "host")

    (tmp_path / "file").write_bytes(os.urandom(40_000_000))
    with minio(volume, address):
        fill(s3)
        restic("init")
        restic("backup", tmp_path / "file")
        expected = contents(s3)
    files = minio_files(volume)

    with image() as server:
        kill_during_import(server, volume)
    with image() as server:
        server.wait_for()
        assert "continuing" in server.log and contents(s3) == expected
        assert [visit(address, f"/photos//public/{n}").status for n in (1, 2)] == [200, 403]
        restic("check", "--read-data")
        s3.delete_object(Bucket="photos", Key="/public/1")
    assert minio_files(volume) == files

    with minio(volume, address):
        assert contents(s3) == expected
        restic("check", "--read-data", "--no-lock")
    with image() as server:  # MinIO has only read
        server.wait_for()
        assert error_of(s3.get_object, Bucket="photos", Key="public/1") == "NoSuchKey"

    with minio(volume, address):
        s3.put_object(Bucket="photos", Key="later")
    with image() as server:
        assert server.exit_status() == 1 and "lacks these changes: photos." in server.log


@pytest.mark.parametrize("options", ["--host=0.0.0.0 --port=4566", "--host=0.0.0.0"])
def test_the_health_check_follows_the_port_of_zs3_run(podman, options):
    with podman.container(["--env=ZS3_PORT=1234"], ["run", *options.split()]) as server:
        server.wait_for()
