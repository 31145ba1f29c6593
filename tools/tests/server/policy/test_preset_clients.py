"""Real clients do what each preset promises, with the keys that `zs3 users add` prints."""

import io
import shutil
import subprocess

import pytest
from botocore.exceptions import ClientError
from minio import Minio, S3Error

import zs3
from support.boto import raw_client
from support.environment import clean_environment
from support.presets import add_key
from support.public_buckets import publish_as_1_21

pytestmark = pytest.mark.slow

LARGE = b"x" * (9 * 2**20)  # needs a multipart upload
SCOPES = [
    (preset, folder)
    for preset in ("read-write", "read-only", "append-only")
    for folder in ("", "team/")
]


@pytest.fixture
def server():
    with zs3.start(extension="users") as running:
        yield running


def new_keys(server, preset, folder):
    """Return an access key and a secret key. The folder has the object `cat`."""
    root = raw_client(server)
    app = add_key(root, "app", preset=preset, prefix=folder or None)
    root.put(f"{folder}cat", b"meow").ok()
    return app.credential[1:]


def runner(directory, *program, **variables):
    """Return a function that runs a client, and returns its output, or None if it fails."""
    if not shutil.which(program[0]):
        pytest.skip(f"{program[0]} is not installed")
    environment = clean_environment(HOME=str(directory), **variables)

    def run(line):
        command = [*program, *line.split()]
        done = subprocess.run(
            command, env=environment, cwd=directory, capture_output=True, text=True, check=False
        )
        print(line, done.stderr)
        return None if done.returncode else done.stdout

    return run


@pytest.mark.parametrize(("preset", "folder"), SCOPES)
@pytest.mark.heavy_after_first
def test_boto3(server, preset, folder):
    access, secret = new_keys(server, preset, folder)
    s3 = server.client(aws_access_key_id=access, aws_secret_access_key=secret)
    assert s3.list_objects_v2(Bucket="photos", Prefix=folder)["KeyCount"] == 1
    assert s3.get_object(Bucket="photos", Key=f"{folder}cat")["Body"].read() == b"meow"
    if preset == "read-only":
        with pytest.raises(ClientError, match="AccessDenied"):
            s3.put_object(Bucket="photos", Key=f"{folder}film")
        return
    s3.upload_fileobj(io.BytesIO(LARGE), "photos", f"{folder}film")
    s3.copy({"Bucket": "photos", "Key": f"{folder}film"}, "photos", f"{folder}copy")
    s3.delete_objects(Bucket="photos", Delete={"Objects": [{"Key": f"{folder}cat"}]})
    assert raw_client(server).keys() == [f"{folder}copy", f"{folder}film"]


@pytest.mark.parametrize(("preset", "folder"), SCOPES)
def test_minio_py(server, preset, folder):
    access, secret = new_keys(server, preset, folder)
    endpoint = server.url.removeprefix("http://")
    s3 = Minio(endpoint=endpoint, access_key=access, secret_key=secret, secure=False)
    cat = {"bucket_name": "photos", "object_name": f"{folder}cat"}
    assert len([*s3.list_objects(bucket_name="photos", prefix=folder)]) == 1
    assert s3.get_object(**cat).read() == b"meow"
    if preset == "read-only":
        with pytest.raises(S3Error, match="AccessDenied"):
            s3.remove_object(**cat)
        return
    s3.put_object(**cat, data=io.BytesIO(LARGE), length=len(LARGE))
    assert s3.stat_object(**cat).size == len(LARGE)
    s3.remove_object(**cat)
    assert raw_client(server).keys() == []


def use_command(server, run, place, preset, folder, copy, remove):
    assert "cat" in run(f"ls {place}")
    assert run(f"cat {place}cat") == "meow"
    for line in (f"{copy} dog {place}dog", f"{remove} {place}cat"):
        assert (run(line) is None) == (preset == "read-only")
    assert raw_client(server).keys() == [folder + ("cat" if preset == "read-only" else "dog")]


@pytest.mark.parametrize(("preset", "folder"), SCOPES)
@pytest.mark.heavy_after_first
def test_mc(server, preset, folder, tmp_path):
    access, secret = new_keys(server, preset, folder)
    run = runner(tmp_path, "mc")
    (tmp_path / "dog").write_text("woof")
    assert run(f"alias set app {server.url} {access} {secret}")
    use_command(server, run, f"app/photos/{folder}", preset, folder, "cp", "rm")


@pytest.mark.parametrize(("preset", "folder"), SCOPES)
@pytest.mark.heavy_after_first
def test_rclone(server, preset, folder, tmp_path):
    access, secret = new_keys(server, preset, folder)
    run = runner(tmp_path, "rclone", "--config=rclone.conf", "--retries=1")
    (tmp_path / "dog").write_text("woof")
    (tmp_path / "rclone.conf").write_text(
        f"[app]\ntype = s3\nprovider = Other\nendpoint = {server.url}\naccess_key_id = {access}\n"
        f"secret_access_key = {secret}\n"
    )
    use_command(server, run, f"app:photos/{folder}", preset, folder, "copyto", "deletefile")


def printed_settings(server, folder, capsys):
    """Run `zs3 users add`, and return the variables that it prints."""
    options = [f"--port={server.url.rpartition(':')[2]}", *[f"--prefix={folder}"] * bool(folder)]
    assert zs3.main(["users", "add", "app", "--bucket=photos", *options]) == 0
    return dict(line.split("=") for line in capsys.readouterr().out.splitlines())


@pytest.mark.parametrize("folder", ["", "team/"])
def test_rclone_with_the_printed_settings(server, folder, tmp_path, capsys):
    settings = printed_settings(server, folder, capsys)
    run = runner(tmp_path, "rclone", "--retries=1", **settings)
    (tmp_path / "dog").write_text("woof")
    endpoint = settings["AWS_ENDPOINT_URL"]
    assert run(f"config create app s3 provider=Other env_auth=true endpoint={endpoint}")
    place = f"app:photos/{folder}"
    for line in (f"copy dog {place}", f"copyto {place}dog {place}a", f"moveto {place}a {place}b"):
        assert run(line) is not None
    assert run(f"cat {place}b") == "woof"
    assert run(f"lsf {place.rstrip('/')}") == "b\ndog\n"
    raw_client(server).create_upload(f"{folder}film")
    assert run(f"backend cleanup -o max-age=0s {place}") is not None
    assert raw_client(server).on_bucket("GET", "uploads").ok().texts("Upload/Key") == []
    assert raw_client(server).keys() == [f"{folder}b", f"{folder}dog"]


@pytest.mark.heavy
@pytest.mark.parametrize("folder", ["", "team/"])
def test_s3cmd_with_the_printed_settings(server, folder, tmp_path, capsys):
    settings = printed_settings(server, folder, capsys)
    host = settings["AWS_ENDPOINT_URL"].removeprefix("http://")
    options = (f"--host={host}", f"--host-bucket={host}", "--no-ssl")  # it has no variable for them
    run = runner(tmp_path, "s3cmd", *options, **settings)
    (tmp_path / "dog").write_text("woof")
    publish_as_1_21(server.data_dir, "photos")
    place = f"s3://photos/{folder}"
    for line in (f"put dog {place}", f"cp {place}dog {place}a", f"mv {place}a {place}b"):
        assert run(line) is not None
    assert run(f"get {place}b -") == "woof"
    assert "*anon*: READ" in run(f"info {place}b")
    assert raw_client(server).keys() == [f"{folder}b", f"{folder}dog"]


@pytest.mark.parametrize("folder", ["", "team/"])
@pytest.mark.heavy_after_first
def test_restic_backs_up_and_restores_with_an_append_only_key(server, folder, tmp_path):
    access, secret = new_keys(server, "append-only", folder)
    variables = {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret}
    repository = f"--repo=s3:{server.url}/photos/{folder}"
    run = runner(tmp_path, "restic", repository, RESTIC_PASSWORD="password", **variables)
    (tmp_path / "notes").write_text("important")
    for line in ("init", "backup notes", "restore latest --target=restored"):
        assert run(line) is not None
    assert (tmp_path / "restored" / "notes").read_text() == "important"
    assert raw_client(server).keys(f"{folder}locks/") == []
