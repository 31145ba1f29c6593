"""Real sync and backup tools find or heal an object whose file has been emptied."""

import os
import subprocess

import pytest

from support.corruption import keeping_times
from support.environment import clean_environment
from support.owners import need
from support.servers import Server

pytestmark = pytest.mark.slow

CONTENT = os.urandom(50_000)


@pytest.fixture
def run(tmp_path):
    """A function that runs a command in tmp_path, where `files` has one file."""
    (tmp_path / "files").mkdir()
    (tmp_path / "files/file").write_bytes(CONTENT)
    os.utime(tmp_path / "files/file", (1e9, 1e9))
    with Server("--workers=1", "--bucket=bucket", data=tmp_path / "data") as server:
        address = f"127.0.0.1:{server.port}"
        environment = clean_environment(
            HOME=str(tmp_path),
            AWS_ACCESS_KEY_ID="minioadmin",
            AWS_SECRET_ACCESS_KEY="minioadmin",
            MC_HOST_zs3=f"http://minioadmin:minioadmin@{address}",
            RCLONE_S3_ACCESS_KEY_ID="minioadmin",
            RCLONE_S3_SECRET_ACCESS_KEY="minioadmin",
            RCLONE_S3_ENDPOINT=f"http://{address}",
            RCLONE_S3_PROVIDER="Minio",
            RCLONE_RETRIES="1",
            RCLONE_LOW_LEVEL_RETRIES="1",
            RESTIC_REPOSITORY=f"s3:http://{address}/bucket",
            RESTIC_PASSWORD="password",
        )

        def run(command, is_success=True):
            words = command.split()
            need(words[0])
            result = subprocess.run(
                words, check=False, cwd=tmp_path, env=environment, capture_output=True, text=True
            )
            assert (result.returncode == 0) == is_success, result
            return result.stdout + result.stderr

        yield run


def empty(path):
    with keeping_times(path):
        path.write_bytes(b"")


@pytest.mark.parametrize(
    "command",
    [
        "rclone copy files :s3:bucket",
        "rclone sync --checksum files :s3:bucket",
        "rclone move files :s3:bucket",
        "mc mirror --overwrite files zs3/bucket",
    ],
)
def test_a_sync_uploads_an_emptied_object_again(run, tmp_path, command):
    run(command.replace("move", "copy"))
    empty(tmp_path / "data/bucket/file")
    run(command)
    assert (tmp_path / "data/bucket/file").read_bytes() == CONTENT


def test_rclone_reports_and_deletes_an_emptied_object_but_does_not_download_it(run, tmp_path):
    run("rclone copy files :s3:bucket")
    empty(tmp_path / "data/bucket/file")
    assert "sizes differ" in run("rclone check files :s3:bucket", is_success=False).lower()
    assert "ObjectCorrupted" in run("rclone sync :s3:bucket files", is_success=False)
    assert (tmp_path / "files/file").read_bytes() == CONTENT
    run("rclone deletefile :s3:bucket/file")
    assert not (tmp_path / "data/bucket/file").exists()


@pytest.mark.heavy
def test_restic_finds_an_emptied_pack_and_heals_the_repository(run, tmp_path):
    run("restic init")
    run("restic backup files")
    pack = max(tmp_path.glob("data/bucket/data/*/*"), key=os.path.getsize)
    empty(pack)
    assert pack.name[:8] in run("restic check", is_success=False)
    run("restic repair index")
    run("restic backup --force files")
    run("restic restore latest --target=restored")
    assert (tmp_path / "restored/files/file").read_bytes() == CONTENT
