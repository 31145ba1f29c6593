"""The backup guide's commands produce a copy that is complete without the original."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import zs3
from support.backup_site import served_by, served_from
from support.commands import ZS3, started
from support.docs import code_blocks, read
from support.owners import need
from support.signatures import ADMIN
from support.users import Admin
from support.walkthroughs import steps_of

pytest.importorskip("boto3", reason="the objects are written and compared with boto3")

GUIDE = "docs/guides/backup.md"
COMMANDS = {"tar": ("tar --create", "tar --extract"), "rsync": ("rsync --archive",)}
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
            subprocess.run(["sh", "-ec", command.splitlines()[0]], cwd=tmp_path, check=True)
    shutil.rmtree(data)
    shutil.rmtree(other_disk)

    assert len(expected) == 2 * len(KEYS) * 2
    with zs3.start(data_dir=tmp_path / "data-2") as server:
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


def masked(text):
    return re.sub(r"\d{4}-\d\d-\d\d[-\d :T]+|\(.* ago\)", "", text)


@pytest.mark.heavy
def test_the_guide_backs_up_copies_off_the_machine_and_brings_everything_back(home):
    need("rclone", "restic")
    home.patch.undo()  # the commands are other processes, with the real time
    home.data = home.top / "data"
    home.lose_data()
    home.start(bucket="photos")
    home.s3.put("cat.txt", b"meow\n", x_amz_meta_a="b", content_type="text/cat").ok()
    home.s3.put("dog.txt", b"woof\n", x_amz_acl="public-read").ok()
    Admin(home.s3).add_user("photo-app")
    expected = served_by(home.s3)
    (home.top / "etc").mkdir()
    (home.top / "etc/credentials").write_text(":".join(ADMIN))
    remote = {"TYPE": "s3", "PROVIDER": "Other", "ENDPOINT": home.server.url}
    remote |= {"ACCESS_KEY_ID": ADMIN[1], "SECRET_ACCESS_KEY": ADMIN[2]}
    variables = {f"RCLONE_CONFIG_ZS3_{name}": value for name, value in remote.items()}
    variables |= {"RESTIC_REPOSITORY": "repository", "RESTIC_PASSWORD": "drill"}
    variables |= {"PATH": os.environ["PATH"], "HOME": str(home.top)}

    def local(text):
        for path, own in ("/mnt/backups", "/backups"), ("/etc/zs3", "/etc"), ("/home/ann", ""):
            text = text.replace(path, f"{home.top}{own}")
        return re.sub(
            r"000001-\w+-\w+-\w+", lambda old: (home.backups() or [Path(old[0])])[0].name, text
        )

    def shell(command):
        script = f'zs3() {{ {shlex.join(ZS3)} "$@"; }}\n{local(command)}'
        return subprocess.check_output(
            ["sh", "-ec", script], cwd=home.top, env=variables, text=True
        )

    back_up, restore, *_ = steps_of(read(GUIDE).replace("\n   ", "\n"))
    for step in (back_up, restore):
        assert masked(shell(step.command)) == masked(local(step.shown))
    assert served_from(home.top / "data-2") == expected

    [serve] = code_blocks(GUIDE, "sh", "--read-only")
    variable, _, *arguments = local(serve).replace("9001", "0").split()
    with started(*ZS3, *arguments, **dict([variable.split("=")])) as server:
        [copies] = code_blocks(GUIDE, "sh", "rclone copyto")
        for command, keys in zip(
            copies.splitlines(), (["cat.txt"], ["cat.txt", "dog.txt"]), strict=True
        ):
            home.s3.delete_objects(["cat.txt", "dog.txt"]).ok()
            shell(command.replace("9001", str(server.port)))
            got = home.s3.get("cat.txt")
            assert (got.body, got.headers["x-amz-meta-a"]) == (b"meow\n", "b")
            assert got.headers["content-type"] == "text/cat" and home.s3.keys() == keys

    shell("restic init\n" + code_blocks(GUIDE, "sh", "restic backup")[0])
    shutil.rmtree(home.destination)
    shell(code_blocks(GUIDE, "sh", "restic restore")[0])
    [recovered] = (home.top / f"recovered{home.destination}").iterdir()
    assert home.restore(source=recovered, into=home.top / "data-3") == 0
    assert served_from(home.restored) == expected


@pytest.mark.heavy
def test_restic_forget_expires_only_the_snapshots_of_zs3(tmp_path):
    need("restic")
    variables = os.environ | {"RESTIC_REPOSITORY": "repository", "RESTIC_PASSWORD": "drill"}
    variables["RESTIC_CACHE_DIR"] = str(tmp_path / "cache")

    def shell(command):
        return subprocess.check_output(["sh", "-ec", command], cwd=tmp_path, env=variables)

    shell("restic init")
    for hour, name in enumerate(["documents", "music", "pictures", "000001", "000002", "000003"]):
        (tmp_path / name).touch()
        tag = "--tag=zs3" if name.isdigit() else ""
        shell(f"restic backup {name} {tag} --time='2026-12-01 0{hour}:00:00'")
    shell(code_blocks(GUIDE, "sh", "restic forget")[0])
    left = {Path(each["paths"][0]).name for each in json.loads(shell("restic snapshots --json"))}
    # Newer releases of restic also keep the oldest snapshot.
    assert left - {"000001"} == {"documents", "music", "pictures", "000003"}
