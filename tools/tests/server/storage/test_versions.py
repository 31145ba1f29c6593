"""The files of object versions, and crashes at each step. See also test_versioning.py."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_hex
from support.client import Client
from support.replacements import checked
from support.servers import ACL, HERE, Server, lone_server
from support.signatures import WRITER
from support.stores import KILLING, stored
from support.versions import delete, delete_versions, id_of, set_versioning, state_of, versions
from zs3_tools.program.running_servers import RUNNING
from zs3_tools.server.storage import versions as storage_versions
from zs3_tools.server.storage.store import ServerStore
from zs3_tools.server.storage.versioned_files import VersionedFiles

ENABLED, SUSPENDED = "Enabled", "Suspended"


# --- Who may do what ------------------------------------------------------------------------------


@pytest.mark.parametrize("state", [ENABLED, SUSPENDED])
def test_only_an_admin_deletes_a_version_if_the_bucket_configuration_is_lost(
    disk: Client, state: str
) -> None:
    disk.put("k", b"old").ok()
    set_versioning(disk, state)
    disk.put("k", b"new").ok()
    (disk.folder.parent / ".meta" / disk.bucket / "created").unlink()
    writer = disk.using(WRITER)
    for version in versions(disk):
        assert delete(writer, "k", version.id).error == "AccessDenied"
    writer.close()


def test_a_user_of_another_bucket_can_copy_only_public_versions(folder: Path) -> None:
    flags = "--acl=admin:AKIAADMIN:admin/secret+with=signs,writer@mine:AKIAWRITER:writer-secret"
    with Server(flags, "--bucket=mine,photos", data=folder) as server:
        s3, writer = server.client("photos"), server.client("mine", WRITER)
        set_versioning(s3, ENABLED)
        secret = id_of(s3.put("k", b"secret"))
        public = id_of(s3.put("k", b"public", x_amz_acl="public-read"))
        for version, status in ((secret, 403), (public, 200)):
            source = {"x-amz-copy-source": f"photos/k?versionId={version}"}
            assert writer.on_key("PUT", "copy", headers=source).status == status
            assert writer.request("GET", "/photos/k", f"versionId={version}").status == status
        s3.close()
        writer.close()


# --- Lists ----------------------------------------------------------------------------------------


def test_a_version_that_becomes_current_during_a_listing_is_listed(tmp_path: Path) -> None:
    store: Any = ServerStore(str(tmp_path))
    store.create_bucket("bucket")
    store.change("bucket", "", zs3.VERSIONING, ENABLED)
    ids = [stored(store, body).headers[zs3.VERSION_ID] for body in (b"1", b"22")]
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    found = store.versions.scan("bucket", "", "", "", "")
    assert next(found).id == marker
    view = store.versions.select("bucket", "k", marker)
    view.delete_object("bucket", "k", zs3.NO_CONDITION)
    assert [version.id for version in found] == [ids[1], ids[0]]


# --- Files ----------------------------------------------------------------------------------------


def saved_files(folder: Path) -> list[Path]:
    return sorted(
        path for path in (folder.parent / ".versions" / folder.name).rglob("*") if path.is_file()
    )


def test_only_a_versioned_bucket_has_a_versions_directory(disk: Client) -> None:
    folder = disk.folder.parent / ".versions" / disk.bucket
    disk.put("k", b"x").ok()
    assert not folder.exists()
    set_versioning(disk, ENABLED)
    disk.delete("k").ok()
    assert folder.exists()
    for row in versions(disk):
        delete(disk, row.key, row.id).ok()
    disk.on_bucket("DELETE").ok()
    assert not folder.exists()


def test_the_current_version_is_a_plain_file(disk: Client) -> None:
    """Other applications can write, move or delete that file."""
    path = disk.folder / "k"
    set_versioning(disk, ENABLED)
    first = id_of(disk.put("k", b"1"))
    assert path.read_bytes() == b"1" and saved_files(disk.folder) == []
    with path.open("ab") as file:  # an editor: it stays the same version
        file.write(b"+")
    assert disk.get("k").ok().body == b"1+" and id_of(disk.get("k")) == first
    second = id_of(disk.put("k", b"22"))
    assert disk.get("k", {"versionId": first}).ok().body == b"1+"
    path.unlink()
    assert disk.get("k").error == "NoSuchKey"
    assert [(row.id, row.is_latest) for row in versions(disk)] == [(first, False)]
    assert disk.get("k", {"versionId": second}).error == "NoSuchVersion"
    path.write_bytes(b"copied")
    os.utime(path, (10**9, 10**9))  # older than the saved version
    assert id_of(disk.get("k")) == "null"
    third = id_of(disk.put("k", b"3"))
    rows = versions(disk)
    assert [rows[0].id, rows[2].id] == [third, first] and len(rows) == 3
    assert disk.get("k", {"versionId": rows[1].id}).ok().body == b"copied"
    path.rename(disk.folder / "moved")
    disk.put("moved", b"4").ok()
    assert disk.get("moved", {"versionId": third}).ok().body == b"3"


def test_a_linked_file_is_copied_when_it_becomes_a_noncurrent_version(disk: Client) -> None:
    """Otherwise, an application could change a noncurrent version through the other link."""
    set_versioning(disk, ENABLED)
    version = id_of(disk.put("k", b"old"))
    other = disk.folder / "other"
    os.link(disk.folder / "k", other)
    disk.put("k", b"new").ok()
    with other.open("ab") as file:
        file.write(b" changed")
    assert disk.get("k", {"versionId": version}).ok().body == b"old"
    (disk.folder / "link").symlink_to(other)
    disk.put("link", b"new").ok()
    assert [row.size for row in versions(disk, prefix="link")] == [3, 11]


LIMITED = {
    "another disk": "",
    "no hard links": "import os\ndef link(*_): raise PermissionError(1, 'x')\nos.link = link",
    "no attributes": "import os\ndel os.setxattr, os.getxattr, os.removexattr, os.listxattr",
    "large records": "",
}


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITED)
def test_versioning_works_on_limited_file_systems(
    folder: Path, limit: str, request: pytest.FixtureRequest
) -> None:
    prelude = f"{LIMITED[limit]}\nimport zs3\nsys.exit(zs3.main())"
    if limit == "another disk":
        if not os.access("/dev/shm", os.W_OK):
            pytest.skip("no second file system here")
        other = Path(tempfile.mkdtemp(dir="/dev/shm"))
        request.addfinalizer(lambda: shutil.rmtree(other, ignore_errors=True))
        folder.mkdir()
        (folder / "photos").symlink_to(other)
    with Server(ACL, "--bucket=photos", data=folder, prelude=prelude) as server:
        s3 = server.client("photos")
        headers = {"x-amz-meta-a": "a" * (1900 if limit == "large records" else 1)}
        headers |= {"x-amz-tagging": "&".join(f"{n}{'t' * 120}={'v' * 250}" for n in range(10))}
        set_versioning(s3, ENABLED)
        for key in ("k", "a//b"):
            ids = [id_of(s3.on_key("PUT", key, "", body, headers)) for body in (b"1", b"2", b"3")]
            for _ in range(2):
                for version, body in zip(ids, (b"1", b"2", b"3"), strict=True):
                    answer = s3.get(key, {"versionId": version}).ok()
                    assert answer.body == body and id_of(answer) == version
                    assert answer.headers["x-amz-meta-a"] == headers["x-amz-meta-a"]
                    assert answer.etag == f'"{md5_hex(body)}"'
                marker = s3.delete(key).ok().headers["x-amz-version-id"]
                delete(s3, key, marker).ok()
            s3.on_key("DELETE", key, {"versionId": ids[0], "tagging": ""}).ok()
            counts = [
                s3.head(key, {"versionId": version}).headers.get("x-amz-tagging-count")
                for version in ids
            ]
            assert counts == [None, "10", "10"]
            delete(s3, key, ids[2] or "").ok()
            assert s3.get(key).ok().body == b"2" and id_of(s3.get(key)) == ids[1]
        for row in versions(s3):
            delete(s3, row.key, row.id).ok()
        s3.on_bucket("DELETE").ok()
        s3.close()
    left = [path for path in folder.rglob("*") if path.is_file() and ".locks" not in path.parts]
    assert left == [folder / zs3.PLUS_MARK / "keep"]


@pytest.mark.slow
def test_a_server_without_versioning_refuses_a_versioned_bucket(folder: Path) -> None:
    """It would destroy the current version with each write."""
    with Server(ACL, "--bucket=photos", data=folder) as server:
        s3 = server.client("photos")
        set_versioning(s3, ENABLED)
        old = [id_of(s3.put("k", body)) for body in (b"1", b"22")]
        s3.put("gone", b"1").ok()
        s3.delete("gone").ok()
        s3.close()
    with pytest.raises(AssertionError, match=r"photos has versioning: .* use the bundle"):
        lone_server(ACL, data=folder)
    with Server(ACL, data=folder) as server:
        s3 = server.client("photos")
        assert state_of(s3) == ENABLED
        assert s3.get("k", {"versionId": old[0]}).ok().body == b"1"
        assert [row.size for row in versions(s3)] == [None, 1, 2, 1]
        s3.close()


@pytest.mark.slow
def test_upload_expiry_deletes_incomplete_uploads_but_no_versions(folder: Path) -> None:
    with Server(ACL, "--bucket=photos", "--upload-expiry=1s", data=folder) as server:
        s3 = server.client("photos")
        set_versioning(s3, ENABLED)
        for body in (b"1", b"22"):
            s3.put("k", body).ok()
        upload = s3.create_upload("k")
        deadline = time.monotonic() + 20
        while s3.on_bucket("GET", "uploads").ok().texts("Upload/UploadId") == [upload]:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert [row.size for row in versions(s3)] == [2, 1]
        s3.close()


def test_reset_deletes_versions_and_turns_versioning_off() -> None:
    with zs3.start(bucket="photos") as server:
        client = server.client()
        client.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
        for _ in range(2):
            client.put_object(Bucket="photos", Key="k", Body=b"x")
        client.delete_object(Bucket="photos", Key="k")
        server.reset()
        assert "Versions" not in client.list_object_versions(Bucket="photos")
        assert "Status" not in client.get_bucket_versioning(Bucket="photos")


# --- Kills ----------------------------------------------------------------------------------------

KILLS = (
    KILLING
    + """
import json

folder, KEYS = sys.argv[1], sys.argv[2:]

class Bucket:
    # Notes each change in a file before it begins, and after it has ended.
    def __init__(self):
        self.store, self.note = find_name("ServerStore")(folder), open(folder + ".log", "a")
        self.write = os.write

    def log(self, *row):
        self.write(self.note.fileno(), (json.dumps(row) + chr(10)).encode())

    def put(self, key, text):
        body = zs3.Body(io.BytesIO(text.encode()), len(text))
        self.log("begins", key, "put", text)
        info = self.store.put_object("photos", key, body, {}, zs3.NO_CONDITION)
        self.log("put", key, info.headers.get(zs3.VERSION_ID, "null"), text)
        return info.headers.get(zs3.VERSION_ID)

    def delete(self, key, version=""):
        self.log("begins", key, "delete", version)
        store = self.store.versions.select("photos", key, version) if version else self.store
        found = store.delete_object("photos", key, zs3.NO_CONDITION)
        self.log("forget" if version else "delete", key, (found or {}).get(zs3.VERSION_ID, "null"))
        return (found or {}).get(zs3.VERSION_ID)

def work(last):
    bucket = Bucket()
    bucket.store.create_bucket("photos")
    kill_at(last)
    for key in KEYS:
        bucket.put(key, "null")
    bucket.store.change("photos", "", zs3.VERSIONING, "Enabled")
    for key in KEYS:
        one, marker, two = bucket.put(key, "1"), bucket.delete(key), bucket.put(key, "22")
        three = bucket.put(key, "333")
        bucket.delete(key, two)
        bucket.delete(key, three)
        bucket.delete(key, marker)
    bucket.store.change("photos", "", zs3.VERSIONING, "Suspended")
    for key in KEYS:
        bucket.put(key, "other null")
        bucket.delete(key)
        bucket.put(key, "third null")
        bucket.delete(key, "null")

def read(store, key, version):
    try:
        view = store.versions.select("photos", key, version)
        return b"".join(view.open_object("photos", key)[1].chunks(0, 99)).decode()
    except zs3.S3Error as error:
        return {"NoSuchVersion": None, "MethodNotAllowed": "m"}[error.code]

def latest(kept, key):
    # The content of the current version; "m" or None if there is none.
    return next((text for (k, _), text in reversed(kept.items()) if k == key and text), None)

def check():
    # The versions that must exist: key, id -> content, the newest last. The change that was killed
    # can have ended.
    kept, begun = {}, ()
    with open(folder + ".log") as file:
        for what, key, *row in map(json.loads, file):
            begun = (key, *row) if what == "begins" else ()
            if what != "begins":
                kept.pop((key, row[0]), None)
                kept[key, row[0]] = {"put": row[-1], "delete": "m", "forget": None}[what]
    store = find_name("ServerStore")(folder)
    for (key, version), text in kept.items():
        ended = begun[:1] == (key,) and (version == "null" or begun[1:] == ("delete", version))
        found = read(store, key, version)
        assert found == text or ended, (key, version, text, found)
    for key in KEYS:
        possible = {latest(kept, key)}
        if begun[:2] == (key, "put"):
            possible.add(begun[2])
        elif begun[:1] == (key,):
            possible.add(latest(kept | {(key, begun[2] or key): None if begun[2] else "m"}, key))
        info = zs3.existing(store.stat_object, "photos", key)
        sizes = {len(text) if text not in (None, "m") else None for text in possible}
        assert (info and info.size) in sizes, (key, begun, possible, info)
    bucket = Bucket()
    for key in KEYS:
        version = bucket.put(key, "after")
        assert read(store, key, version or "null") == "after"
    rows = list(store.versions.scan("photos", "", "", "", ""))
    assert len({row[:1] + (row.id,) for row in rows}) == len(rows), rows
    for row in rows:
        bucket.delete(row.key, row.id)
    store.delete_bucket("photos")
    assert not os.path.exists(f"{folder}/.versions/photos")

kill_at_each_call(lambda: open(folder + ".log", "w").close(), work, check)
"""
)


@pytest.mark.heavy
@pytest.mark.parametrize("key", ["k", "a//b"])
def test_a_crash_at_any_step_loses_no_version(folder: Path, key: str) -> None:
    """Nor does a permanently deleted version come back."""
    command = [sys.executable, "-c", checked(KILLS), str(folder), key]
    done = subprocess.run(command, check=False, cwd=HERE, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


# --- Batches --------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", [ENABLED, storage_versions.SUSPENDED])
def test_a_batch_in_the_order_of_a_listing_never_makes_deleted_content_current(
    tmp_path, monkeypatch, state
):
    """While versioning is suspended, the latest marker has the ID that sorts last: "null"."""

    def delete_and_look(*arguments, delete_version=VersionedFiles.delete_version):
        headers = delete_version(*arguments)
        is_current.append((tmp_path / "photos/k").exists())
        return headers

    is_current = []
    monkeypatch.setattr(VersionedFiles, "delete_version", delete_and_look)
    with (
        zs3.start(data_dir=tmp_path, bucket="photos") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        set_versioning(s3, ENABLED)
        s3.put("k", b"deleted").ok()
        set_versioning(s3, state)
        s3.delete("k").ok()
        delete_versions(s3, [(row.key, row.id) for row in versions(s3)])
    assert is_current == [False, False]


# --- Lifecycle passes -----------------------------------------------------------------------------


def test_a_pass_spares_a_version_that_it_chose_before_a_client_deleted_a_newer_version(tmp_path):
    """The rule keeps one noncurrent version, and the oldest version becomes that version."""
    with zs3.start(data_dir=tmp_path, bucket="photos") as server:
        store = RUNNING[server].service.store
        with contextlib.closing(raw_client(server)) as s3:
            set_versioning(s3, ENABLED)
            oldest, middle, current = (id_of(s3.put("k", body)) for body in (b"1", b"2", b"3"))

            def choose(found):
                delete(s3, "k", middle).ok()
                return {each.mark for each in found[2:]}

            store.versions.prune("photos", choose)
            assert [row.id for row in versions(s3)] == [current, oldest]
