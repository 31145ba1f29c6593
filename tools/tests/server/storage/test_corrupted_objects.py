"""The status names each corrupted object until it is replaced, deleted or intact again."""

import contextlib
import http.client
import os
import re
import shutil

import pytest

from support.checksums import md5_base64
from support.corruption import find_file, flip_bit, keeping_times
from support.owners import Owner
from support.servers import BUCKET_NUMBERS, wait_until
from support.signatures import presign
from support.versions import delete, id_of, set_versioning
from support.writes import LOCKABLE

BODY = b"the content of the object"


def truncate(path):
    with keeping_times(path):
        os.truncate(path, 3)


DAMAGES = {
    "bit rot": flip_bit,
    "truncated": truncate,
    "metadata": lambda path: os.setxattr(path, "user.zs3", b"{"),
}


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with Owner(tmp_path_factory.mktemp("corrupted")) as owner:
        owner.start()
        yield owner


@pytest.fixture
def s3(owner):
    client = owner.client(f"bucket-{next(BUCKET_NUMBERS)}-x")
    client.on_bucket("PUT").ok()
    return client


def told(owner, bucket):
    """Return the problems that mention a bucket, as one text."""
    return " ".join(each for each in owner.problems() if f" {bucket}/" in each)


def corrupt(owner, s3, key="k", damage=flip_bit):
    """Store an object, corrupt it, and let the server notice."""
    s3.put(key, BODY).ok()
    damage(owner.data / s3.bucket / key)
    s3.get(key)


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("remedy", ["upload", "delete", "restore", "restore in place"])
def test_an_object_is_named_until_a_remedy(owner, s3, damage, remedy):
    path = owner.data / s3.bucket / "k"
    backup = owner.top / s3.bucket
    corrupt(owner, s3, damage=lambda _: (shutil.copy2(path, backup), DAMAGES[damage](path)))
    assert f"{s3.bucket}/k." in told(owner, s3.bucket)
    if remedy == "upload":
        s3.put("k", BODY).ok()
    elif remedy == "delete":
        s3.delete("k").ok()
    else:
        (shutil.move if remedy == "restore" else shutil.copy2)(backup, path)
    assert not told(owner, s3.bucket)


def test_a_change_that_repairs_nothing_keeps_the_object_in_the_status(owner, s3):
    corrupt(owner, s3)
    for command in "chmod 640 $k", f"ln $k {s3.bucket}", "cp -a $k copy; mv copy $k":
        owner.shell(f"k=data/{s3.bucket}/k; {command}")
        assert told(owner, s3.bucket)
    owner.shell(f"mv data/{s3.bucket} away")
    assert not told(owner, s3.bucket)
    owner.shell(f"mv away data/{s3.bucket}")
    assert told(owner, s3.bucket)


@pytest.mark.parametrize("key", ["k", "Dir/a b=~é!!", "con", "x" * 250])
@pytest.mark.parametrize("is_found_first", [False, True])
def test_a_version_is_named_as_by_verify_until_it_is_deleted(owner, s3, key, is_found_first):
    set_versioning(s3, "Enabled")
    version = id_of(s3.put(key, BODY))
    flip_bit(owner.data / s3.bucket / key)
    if is_found_first:
        assert s3.get(key).error == "ObjectCorrupted"
    s3.put(key, b"newer").ok()
    if not is_found_first:
        assert s3.get(key, {"versionId": version}).error == "ObjectCorrupted"
    advice = told(owner, s3.bucket)
    assert f"{s3.bucket}/{key} (version {version})." in advice and "delete the version" in advice
    assert not re.search("upload|--repair|touch|Object Lock", advice)
    delete(s3, key, version).ok()
    assert not told(owner, s3.bucket)


@pytest.mark.slow
def test_verify_uses_the_same_name_and_clears_a_large_file_that_was_restored(tmp_path):
    body = bytes(65 << 20)
    with Owner(tmp_path) as owner:
        owner.start()
        s3 = owner.client("vault")
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        version = id_of(s3.put("k", body, content_md5=md5_base64(body)))
        s3.put("k", b"newer").ok()
        flip_bit(path := find_file(owner.data / ".versions", body))
        with contextlib.closing(http.client.HTTPConnection(s3.host)) as connection:
            connection.request("GET", presign("GET", s3.host, "/vault/k", {"versionId": version}))
            with pytest.raises(http.client.IncompleteRead):
                connection.getresponse().read()
        advice = told(owner, "vault")
        assert "if Object Lock allows it" in advice
        assert re.findall("corrupted: (.*?): ", owner.verify()[1])[0] in advice
        flip_bit(path)
        assert owner.verify()[0] == 0 and owner.problems() == []


@pytest.mark.slow
def test_all_workers_name_hundreds_of_objects_after_a_restart(tmp_path):
    keys = [f"k{number}" for number in range(200)]
    with Owner(tmp_path) as owner:
        owner.start("--bucket=photos", "--workers=3")
        for key in keys:
            corrupt(owner, owner.client("photos"), key)
        owner.server.kill()
        owner.start("--workers=3")
        for _ in range(6):
            assert sorted(re.findall(r"photos/(k\d+)", told(owner, "photos"))) == sorted(keys)


def test_a_restart_keeps_only_the_notes_of_objects_that_are_still_corrupted(tmp_path):
    with Owner(tmp_path) as owner:
        owner.start("--bucket=photos")
        s3 = owner.client("photos")
        for key in "kept", "deleted":
            corrupt(owner, s3, key)
        s3.delete("deleted").ok()
        owner.shell("touch -d yesterday data/.verify/found/empty")
        owner.start()
        wait_until(lambda: len(os.listdir(owner.data / ".verify/found")) == 1)
        assert "photos/kept." in told(owner, "photos")


def test_a_read_only_server_names_what_it_finds_and_writes_nothing(tmp_path):
    keys = [f"k{number}" for number in range(70)]
    with Owner(tmp_path) as owner:
        owner.start("--bucket=photos")
        for key in keys:
            owner.client("photos").put(key, BODY).ok()
            flip_bit(owner.data / "photos" / key)
        owner.start("--read-only", "--workers=2")
        for key in keys:
            assert owner.client("photos").get(key).error == "ObjectCorrupted"
        flip_bit(owner.data / "photos" / keys.pop())
        advice = told(owner, "photos")
        assert sorted(re.findall(r"photos/(k\d+)", advice)) == sorted(keys)
        assert "upload" not in advice and not (owner.data / ".verify").exists()


def test_rot_that_a_copy_finds_is_named_too(owner, s3):
    s3.put("k", BODY).ok()
    flip_bit(owner.data / s3.bucket / "k")
    assert s3.copy("k", "copy").error == "ObjectCorrupted"
    assert f"{s3.bucket}/k." in told(owner, s3.bucket)
