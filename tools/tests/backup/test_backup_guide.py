"""The backup guide's commands produce a copy that is complete without the original."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile

import pytest

import zs3
from support.docs import code_blocks

pytest.importorskip("boto3", reason="the objects are written and compared with boto3")

GUIDE = "docs/guides/backup.md"
COMMANDS = {"tar": ("tar --create", "tar --extract"), "rsync": ("rsync --archive", "cp --archive")}
KEYS = ("a", "a/b", "dir/", ".tmp/x", "é & b")


def contents(client):
    """Return every version of every object, with its ETag, content and metadata."""
    found = {}
    for bucket in [each["Name"] for each in client.list_buckets()["Buckets"]]:
        for version in client.list_object_versions(Bucket=bucket).get("Versions", ()):
            key, version_id = version["Key"], version["VersionId"]
            got = client.get_object(Bucket=bucket, Key=key, VersionId=version_id)
            found[bucket, key, version_id] = (got["ETag"], got["Body"].read(), got["Metadata"])
    return found


@pytest.mark.skipif(sys.platform != "linux", reason="the guide uses GNU tar and rsync 3")
@pytest.mark.parametrize("program", COMMANDS)
def test_a_backup_includes_versions_metadata_and_buckets_that_are_symbolic_links(tmp_path, program):
    if not shutil.which(program):
        pytest.skip(f"{program} is not installed")
    data, other_disk = tmp_path / "data", tmp_path / "other-disk"
    data.mkdir()
    other_disk.mkdir()
    (data / "linked").symlink_to(other_disk)
    with zs3.start(data_dir=data, bucket="plain") as server:
        client = server.client()
        for bucket in ("plain", "linked"):
            client.put_bucket_versioning(
                Bucket=bucket, VersioningConfiguration={"Status": "Enabled"}
            )
            for key in KEYS:
                for body in (b"old", b"new"):
                    client.put_object(Bucket=bucket, Key=key, Body=body, Metadata={"by": "ann"})
        expected = contents(client)
        for text in COMMANDS[program]:
            [command] = code_blocks(GUIDE, "sh", text)
            subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True)
    shutil.rmtree(data)
    shutil.rmtree(other_disk)

    assert len(expected) == 2 * len(KEYS) * 2
    with zs3.start(data_dir=tmp_path / "restored") as server:
        assert contents(server.client()) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="the guide uses GNU tar")
def test_tar_does_not_take_files_with_the_same_inode_number_for_the_same_object(tmp_path):
    # On a running server, an upload can get the number of a file that tar has already read.
    bucket = tmp_path / "data/photos"
    bucket.mkdir(parents=True)
    (bucket / "a").write_bytes(b"content")
    (bucket / "b").hardlink_to(bucket / "a")
    [command] = code_blocks(GUIDE, "sh", "tar --create")
    subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True)
    with tarfile.open(tmp_path / "backup.tar") as archive:
        files = {member.name for member in archive if member.isfile()}
    assert files == {"./photos/a", "./photos/b"}


@pytest.mark.skipif(sys.platform != "linux", reason="the guide uses GNU tar")
def test_one_file_comes_back_from_an_archive(tmp_path):
    (tmp_path / "data/photos").mkdir(parents=True)
    (tmp_path / "data/photos/ledger").write_bytes(b"Monday")
    commands = code_blocks(GUIDE, "sh", "tar --create") + code_blocks(GUIDE, "sh", "--to-stdout")
    subprocess.run(["sh", "-ec", "".join(commands)], cwd=tmp_path, check=True)
    assert (tmp_path / "ledger").read_bytes() == b"Monday"
