"""Existing directories behave as their owners expect: permissions, links and --read-only."""

import contextlib
import errno
import os
import stat
import sys

import pytest

import zs3
from support.servers import ACL, CHANGED, Server, run_zs3, wait_until
from support.versions import id_of, set_versioning, versions
from tools.tests.server.storage.posix_acls import (
    ANY_ID,
    GROUP,
    MASK,
    OTHERS,
    OWNER,
    USER,
    encode_acl,
)
from zs3_tools.server.storage.files import probe_disks
from zs3_tools.server.storage.permissions import (
    DEFAULT_ACL,
    excluded_from_key,
    read_acl,
    set_permissions,
)
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs POSIX ACLs")

SHARED = (OWNER, 7, ANY_ID), (USER, 7, 1234), (GROUP, 5, ANY_ID), (MASK, 7, ANY_ID)
SHARED += ((OTHERS, 0, ANY_ID),)


def set_acl(path, name, entries=SHARED):
    try:
        os.setxattr(path, name, encode_acl(entries))
    except OSError:
        pytest.skip("this disk has no ACLs")


def permissions(path):
    return (
        stat.filemode(path.stat().st_mode),
        path.stat().st_gid,
        read_acl(path, zs3.ACCESS_ACL),
    )


def test_every_kind_of_upload_gets_the_default_acl(disk):
    shared = disk.folder / "shared"
    shared.mkdir()
    set_acl(shared, DEFAULT_ACL)
    (shared / "by-hand").touch()
    disk.put("shared/put", b"x").ok()
    disk.copy("shared/put", "shared/new/copied").ok()
    disk.multipart("shared/joined", [b"x"]).ok()
    for name in ("put", "new/copied", "joined"):
        assert permissions(shared / name) == permissions(shared / "by-hand")


def test_an_upload_does_not_get_the_default_acl_of_the_data_directory(tmp_path):
    (tmp_path / "data/photos").mkdir(parents=True)
    (tmp_path / "data/photos/by-hand").touch()
    set_acl(tmp_path / "data", DEFAULT_ACL)
    with zs3.start(data_dir=tmp_path / "data") as server:
        server.client().put_object(Bucket="photos", Key="put", Body=b"x")
    assert permissions(tmp_path / "data/photos/put") == permissions(
        tmp_path / "data/photos/by-hand"
    )


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o660, "acl"])
@pytest.mark.parametrize("state", ["", "Enabled"])
def test_replacing_a_private_file_keeps_it_private(disk, mode, state):
    if state:
        set_versioning(disk, state)
    first = id_of(disk.put("k", b"secret"))
    path = disk.folder / "k"
    if os.geteuid() == 0:
        os.chown(path, 1234, 4321)
    set_acl(path, zs3.ACCESS_ACL) if mode == "acl" else path.chmod(mode)
    path.chmod(path.stat().st_mode & 0o666)
    before = permissions(path), path.stat().st_uid
    second = id_of(disk.put("k", b"new secret"))
    assert (permissions(path), path.stat().st_uid) == before
    if state:
        disk.on_key("DELETE", "k", {"versionId": second}).ok()
        assert id_of(disk.get("k")) == first and permissions(path) == before[0]


@pytest.mark.slow
@pytest.mark.parametrize("target", [".", "..", "../..", "../../.."])
@pytest.mark.parametrize("delimiter", ["", "/"])
def test_a_listing_does_not_enter_a_directory_that_it_is_in(tmp_path, target, delimiter):
    bucket = tmp_path / "data/share"
    for name in ("letters", "music"):
        (bucket / name).mkdir(parents=True)
        (bucket / name / "up").symlink_to(target)
    (bucket / "letters/a").touch()
    (bucket / "same").symlink_to("letters")  # a second way to a directory is not a loop
    with zs3.start(data_dir=tmp_path / "data") as server:
        s3 = server.client()
        for prefix, keys in (("", ["letters/a", "same/a"]), ("music/up/", [])):
            page = s3.list_objects_v2(Bucket="share", Prefix=prefix, Delimiter=delimiter)
            found = [each["Key"] for each in page.get("Contents", ())]
            found += [each["Prefix"] + "a" for each in page.get("CommonPrefixes", ())]
            assert found == keys
    assert run_zs3("verify", f"--data-dir={tmp_path}/data").returncode == 0


def others_can_read(top, content):
    """Return whether a user without any group can reach and read a file with this content."""
    for path in top.rglob("*"):
        if path.is_file() and path.read_bytes() == content and path.stat().st_mode & 0o004:
            above = [top / parent for parent in path.relative_to(top).parents[:-1]]
            if all(directory.stat().st_mode & 0o001 for directory in above):
                return True
    return False


def test_the_versions_of_a_file_in_a_private_directory_are_private(disk):
    set_versioning(disk, "Enabled")
    (disk.folder / "private").mkdir(0o700)
    for key in ("public/file", "private/deep/file"):
        disk.put(key, key.encode()).ok()
        disk.put(key, b"newer").ok()
    assert others_can_read(disk.folder.parent, b"public/file")
    assert not others_can_read(disk.folder.parent, b"private/deep/file")


@pytest.mark.parametrize("private", [".", "a"])
def test_an_encoded_key_in_a_private_directory_is_private(disk, private):
    (disk.folder / "a").mkdir()
    (disk.folder / private).chmod(0o700)
    disk.put("a//b", b"in a private directory").ok()
    assert not others_can_read(disk.folder.parent, b"in a private directory")


def test_a_private_directory_above_a_linked_bucket_counts_too(tmp_path):
    (tmp_path / "home").mkdir(0o700)
    (tmp_path / "home/photos").mkdir()
    with contextlib.closing(ServerStore(str(tmp_path / "data"))) as store:
        (tmp_path / "data/photos").symlink_to(tmp_path / "home/photos")
        assert excluded_from_key(store.files, "photos", "a/b") == 0o077


def test_a_group_that_cannot_be_set_gets_no_permissions(tmp_path, monkeypatch):
    def chown(*_):
        raise OSError(errno.EINVAL, "the group is not mapped in this user namespace")

    (tmp_path / "file").touch()
    monkeypatch.setattr(os, "chown", chown)
    set_permissions(str(tmp_path / "file"), 1234, b"", 0o640)
    assert stat.filemode((tmp_path / "file").stat().st_mode) == "-rw-------"


def state_of(top):
    return {path: path.stat().st_ctime_ns for path in (top, *top.rglob("*"))}


@pytest.mark.parametrize("is_used", [False, True])
def test_read_only_serves_everything_and_changes_nothing(tmp_path, is_used):
    data = tmp_path / "data"
    (data / "maps/north").mkdir(parents=True)
    (data / "maps/north/a.txt").write_text("north")
    if is_used:
        with Server(ACL, data=data) as server:
            s3 = server.client("maps")
            set_versioning(s3, "Enabled")
            s3.put("a//b", b"old").ok()
            s3.put("a//b", b"new").ok()
            s3.create_upload("k")
            s3.close()
    before = state_of(data)
    flags = ACL, "--read-only", "--extension=metrics,object-lock,watch", "--upload-expiry=0.001"
    with Server(*flags, data=data) as server:
        s3 = server.client("maps")
        assert s3.get("north/a.txt").ok().body == b"north"
        assert s3.keys("north/") == ["north/a.txt"]
        assert len(versions(s3)) == (3 if is_used else 1)
        for row in versions(s3):
            s3.get(row.key, {"versionId": row.id}).ok()
        s3.on_bucket("GET", "uploads").ok()
        writes = s3.put("k"), s3.delete("north/a.txt"), s3.on_bucket("PUT"), s3.delete_objects("k")
        assert all("--read-only" in response.text("Message") for response in writes)
        s3.close()
        shown = run_zs3("status", ACL, f"--port={server.port}")
        assert shown.returncode == 0 and "read-only" in shown.stdout
    assert state_of(data) == before


@pytest.mark.parametrize("flag", ["--distributed", "--bucket=new", "--data-dir=missing"])
def test_read_only_rejects_what_would_need_a_write(tmp_path, flag, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run_zs3("--read-only", "--port=0", "--data-dir=.", flag).returncode in (1, 2)
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
def test_the_first_read_of_a_bucket_writes_nothing(tmp_path):
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos/cat").touch()
    with contextlib.closing(ServerStore(str(tmp_path))) as store:
        probe_disks(zs3.Service(store, zs3.Settings({}, zs3.API)))
        before = state_of(tmp_path)
        assert store.stat_object("photos", "cat").size == 0
        assert state_of(tmp_path) == before


@pytest.mark.slow
def test_an_idle_server_writes_nothing(tmp_path):
    """Every pause of the server is a hundred times shorter, so this covers about 10 minutes."""
    fast = CHANGED.format("import time; time.sleep = lambda s, sleep=time.sleep: sleep(s / 100)")
    flags = ACL, "--bucket=photos", "--extension=object-lock,metrics,usage,events", "--workers=2"
    with Server(*flags, data=tmp_path / "data", prelude=fast) as server:
        s3 = server.client("photos")
        s3.put("k", b"x").ok()
        for _ in range(4):
            s3.request("GET", "/_zs3/status").ok()
        wait_until(lambda: '"objects":1' in (server.data / ".usage/photos").read_text())
        before = state_of(server.data)
        for _ in range(6):
            s3.request("GET", "/_zs3/status").ok()
            zs3.time.sleep(1)
        assert state_of(server.data) == before
        s3.close()
