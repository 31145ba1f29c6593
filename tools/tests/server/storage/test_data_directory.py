"""The data directory: objects of release 1, buckets on other disks, groups and crashed servers.
Also completing, aborting and listing multipart uploads."""

import contextlib
import errno
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.checksums import checksum, multipart_etag
from support.client import Answer, Client, race, signed_put, unchanged
from support.replacements import checked
from support.samples import MIN_PART, PARTS
from support.servers import ACL, CHANGED, HERE, Server, distributed, wait_until, with_mounts
from support.signatures import ADMIN
from support.stores import stored
from zs3_tools.server.storage.store import ServerStore

# --- Release 1 ---

# Data directories that release 1 wrote, with and without extended attributes: {"files": {path:
# [text, mtime in ns, attribute]}, "created": dates of the buckets, "objects": {key:
# ObjectInfo.record()}}.

RELEASE_1 = json.loads((Path(__file__).parent / "release_1.json").read_text(encoding="utf-8"))
UNFINISHED = "18f2633d703315ec8fa03e237f96d93e"


def no_attributes(*_: object) -> None:
    """os.setxattr on a file system without extended attributes."""
    raise OSError(errno.ENOTSUP, "not supported")


@pytest.fixture(params=RELEASE_1)
def release_1(
    request: pytest.FixtureRequest, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Path, Any]]:
    """A data directory of release 1, and its entry in RELEASE_1."""
    found = RELEASE_1[request.param]
    for name, (text, mtime, attribute) in found["files"].items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        if attribute:
            try:
                os.setxattr(path, "user.zs3", attribute.encode())
            except AttributeError, OSError:
                pytest.skip("no extended attributes here")
        os.utime(path, ns=(mtime, mtime))
    (folder / "empty").mkdir()
    if request.param == "side files":
        monkeypatch.setattr(os, "setxattr", no_attributes)
    yield folder, found


def test_objects_of_release_1_are_unchanged(release_1: tuple[Path, Any]) -> None:
    folder, found = release_1
    store = ServerStore(str(folder))
    assert [bucket.created for bucket in store.list_buckets()] == found["created"]
    assert [info.key for info in store.scan("bucket", "", "", "")] == sorted(found["objects"])
    for key, record in found["objects"].items():
        info, content = store.open_object("bucket", key)
        with contextlib.closing(content):
            assert len(b"".join(content.chunks(0, info.size))) == info.size
        expected = zs3.ObjectInfo.from_record(key, record)
        assert info == expected == store.stat_object("bucket", key)


def test_an_upload_that_began_in_release_1_can_be_completed(release_1: tuple[Path, Any]) -> None:
    """The clock says that it is old, but the directory has no recorded time to confirm that."""
    with Server(ACL, data=release_1[0]) as server:
        s3 = server.client("bucket")
        listed = s3.on_key("GET", "unfinished", {"uploadId": UNFINISHED}).ok()
        s3.complete("unfinished", UNFINISHED, [(1, listed.text("Part/ETag"))]).ok()
        got = s3.get("unfinished").ok()
        assert (got.body, got.headers["content-type"]) == (b"one", "text/z")
        s3.close()


def test_objects_of_release_1_are_replaced_and_deleted_with_their_sidecar_files(
    release_1: tuple[Path, Any],
) -> None:
    folder, found = release_1
    store = ServerStore(str(folder))
    for key in found["objects"]:
        info = stored(store, b"new", key, kind="text/new")
        assert store.stat_object("bucket", key) == info and info.headers == {"kind": "text/new"}
    old_form = [json.loads(path.read_text()) for path in (folder / ".meta/bucket").rglob("*-*")]
    assert {record["key"] for record in old_form} <= {"edited"}  # its time and size are unknown
    for key in found["objects"]:
        store.delete_object("bucket", key, zs3.NO_CONDITION)
    store.delete_bucket("bucket")
    left = [path for path in folder.rglob("*") if path.is_file() and ".locks" not in path.parts]
    assert {path.relative_to(folder).parts[0] for path in left} == {".uploads", ".meta"}
    assert all("empty" in path.parts or ".uploads" in path.parts for path in left)


# --- Metadata in sidecar files ---


def test_a_put_that_fails_at_the_rename_leaves_the_previous_object(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without extended attributes, the sidecar file is renamed before the object."""
    monkeypatch.setattr(os, "setxattr", no_attributes)
    store, rename = ServerStore(str(folder)), os.rename
    store.create_bucket("bucket")
    old = stored(store, b"old", kind="text/old")

    def fail(source: str, target: str) -> None:
        if target.endswith("/bucket/k"):
            raise OSError(errno.EIO, "the disk failed")
        rename(source, target)

    for body in (b"new", b"longer"):
        with monkeypatch.context() as patch, pytest.raises(OSError, match="the disk failed"):
            patch.setattr(os, "rename", fail)
            stored(store, body, kind="text/new")
        assert store.stat_object("bucket", "k") == old
    new = stored(store, b"new", kind="text/new")
    assert store.stat_object("bucket", "k") == new


def test_a_failed_put_keeps_the_metadata_of_a_version_that_became_current_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The object and its saved version are then links to one file, with one mtime."""
    monkeypatch.setattr(os, "setxattr", no_attributes)
    rename = os.rename

    def fail(source: str, target: str) -> None:
        if target.endswith("/photos/k"):
            raise OSError(errno.ENOSPC, "the disk is full")
        rename(source, target)

    with zs3.start(bucket="photos") as server:
        s3, place = server.client(), {"Bucket": "photos", "Key": "k"}
        s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
        first = s3.put_object(**place, Body=b"A", Metadata={"m": "1"})
        s3.delete_object(**place, VersionId=s3.put_object(**place, Body=b"B")["VersionId"])
        monkeypatch.setattr(os, "rename", fail)
        with pytest.raises(s3.exceptions.ClientError):
            s3.put_object(**place, Body=b"CC")
        found = s3.head_object(**place)
    assert (found["ETag"], found["VersionId"]) == (first["ETag"], first["VersionId"])
    assert found["Metadata"] == {"m": "1"}


@pytest.mark.slow
def test_metadata_larger_than_an_extended_attribute_is_kept(disk: Client) -> None:
    """An attribute has at most 4 KB in ext4. The list of 300 parts is larger."""
    number = disk.create_upload(
        "k", x_amz_checksum_algorithm="CRC32", x_amz_checksum_type="FULL_OBJECT"
    )
    parts = [b"%05d" % n * MIN_PART for n in range(300)]
    listed = [(n, disk.put_part("k", number, n, part).ok().etag) for n, part in enumerate(parts, 1)]
    disk.complete("k", number, listed).ok()
    assert disk.get("k", {"partNumber": 250}).ok().body == parts[249]
    assert disk.head("k").etag == multipart_etag(parts)
    for size in (1, 5000, 1):
        disk.put("k", b"x", cache_control="a" * size).ok()
        assert disk.head("k").headers["cache-control"] == "a" * size


# --- Buckets ---


def test_a_new_bucket_does_not_inherit_the_configuration_of_a_deleted_bucket(folder: Path) -> None:
    store = ServerStore(str(folder), fsync=True)
    settings = {"location": "eu-west-1", "tags": '{"a": "\u00e9"}'}
    store.create_bucket("bucket", settings)
    store.create_bucket("bucket", {"location": "elsewhere"})
    store.create_bucket("plain")
    (folder / "by-hand").mkdir()
    before = store.list_buckets()
    assert [dict(bucket.settings) for bucket in before] == [settings, {}, {}]
    assert ServerStore(str(folder)).list_buckets() == before
    store.delete_bucket("bucket")
    store.create_bucket("bucket")
    assert store.stat_bucket("bucket").settings == {}


@pytest.fixture
def other_disk(folder: Path) -> Iterator[Path]:
    """A directory on another file system than the data directory."""
    with contextlib.ExitStack() as stack:
        if os.access("/dev/shm", os.W_OK):
            found = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
            if found.stat().st_dev != folder.parent.stat().st_dev:
                yield found
                return
        pytest.skip("no second file system here")


def test_a_bucket_can_be_a_symlink_to_another_disk(folder: Path, other_disk: Path) -> None:
    with Server(ACL, f"--min-part-size={MIN_PART}", data=folder) as server:
        (folder / "photos").symlink_to(other_disk)
        s3 = server.client("photos")
        check_operations(s3)
        assert [path.name for path in other_disk.iterdir() if path.name[:8] != ".zs3-tmp"] == []
        s3.on_bucket("DELETE").ok()
        assert s3.service().ok().texts("Buckets/Bucket/Name") == []
        s3.close()


def test_a_rejected_deletion_of_a_bucket_on_another_disk_changes_nothing(
    folder: Path, other_disk: Path
) -> None:
    store = ServerStore(str(folder))
    (folder / "photos").symlink_to(other_disk)
    (other_disk / ".zs3-tmp").mkdir()
    (other_disk / ".zs3-tmp/upload").write_bytes(b"x")
    os.mkfifo(other_disk / "pipe")
    with pytest.raises(zs3.S3Error, match="not objects"):
        store.delete_bucket("photos")
    assert (folder / "photos/.zs3-tmp/upload").read_bytes() == b"x"
    (other_disk / "pipe").unlink()
    store.delete_bucket("photos")
    assert store.list_buckets() == [] and list(other_disk.iterdir()) == []


def test_uploads_below_a_symlink_to_another_disk_are_NotImplemented(
    disk: Client, other_disk: Path
) -> None:
    (disk.folder / "year").symlink_to(other_disk)
    (other_disk / "k").write_bytes(b"x")
    assert disk.get("year/k").ok().body == b"x" and disk.keys() == ["year/k"]
    assert disk.put("year/k", b"y").error == "NotImplemented"  # clients would repeat it after a 500
    disk.delete("year/k").ok()
    assert disk.keys() == [] and list(other_disk.iterdir()) == []


def check_operations(s3: Client) -> None:
    """Write, read, copy, list and delete objects in an empty bucket on another disk."""
    s3.put("a/b", b"x", x_amz_meta_a="1").ok()
    s3.put("a/b", b"y", x_amz_meta_a="2").ok()
    s3.put("a//b", b"z", x_amz_meta_a="3" * 1500).ok()
    assert s3.head("a//b").headers["x-amz-meta-a"] == "3" * 1500
    s3.copy("a/b", "copy").ok()
    s3.multipart("parts", PARTS).ok()
    assert s3.keys() == ["a//b", "a/b", "copy", "parts"]
    assert s3.get("copy").ok().body == b"y" and s3.head("a/b").headers["x-amz-meta-a"] == "2"
    assert s3.get("parts").ok().body == b"".join(PARTS)
    assert s3.get(".zs3-tmp").error == "NoSuchKey"
    s3.put(".zs3-tmp/k", b"a key like any other").ok()
    assert s3.get(".zs3-tmp/k").ok().body == b"a key like any other"
    s3.delete_objects(s3.keys()).ok()


def test_a_bucket_can_be_a_mount_of_the_same_disk(folder: Path, tmp_path: Path) -> None:
    """As two volumes of Docker: rename() between them fails, although the device is the same."""
    (folder / "photos").mkdir(parents=True)
    (tmp_path / "volume").mkdir()
    prelude = with_mounts(["--bind", str(tmp_path / "volume"), str(folder / "photos")])
    with Server(ACL, f"--min-part-size={MIN_PART}", data=folder, prelude=prelude) as server:
        s3 = server.client("photos")
        check_operations(s3)
        s3.put("k", b"x").ok()
        assert (tmp_path / "volume/k").read_bytes() == b"x"
        s3.delete("k").ok()
        answer = s3.on_bucket("DELETE")
        assert answer.error == "BucketNotEmpty" and "mount" in (answer.text("Message") or "")
        s3.close()


@pytest.mark.skipif(os.getuid() != 0, reason="only root may use any group")
def test_an_object_inherits_the_group_of_a_setgid_directory(disk: Client) -> None:
    shared, below = disk.folder / "shared", disk.folder / "shared/below"
    for folder, group in ((shared, 12345), (below, 23456)):
        folder.mkdir()
        os.chown(folder, -1, group)
        folder.chmod(0o2775)
    for _ in range(2):
        for key in ("plain", "shared/k", "shared/below/k", "shared/new/k"):
            disk.put(key, b"x").ok()
    disk.multipart("shared/parts", PARTS).ok()
    groups = {path.name: path.stat().st_gid for path in shared.iterdir()}
    assert groups == {"k": 12345, "below": 23456, "new": 12345, "parts": 12345}
    assert (below / "k").stat().st_gid == 23456 and (shared / "new/k").stat().st_gid == 12345
    assert (disk.folder / "plain").stat().st_gid == disk.folder.stat().st_gid


# --- Crashed servers ---


def half_written(folder: Path) -> int:
    """The number of files in .tmp that are not empty."""
    files = [path for path in (folder / ".tmp").iterdir() if path.is_file()]
    return sum(path.stat().st_size > 0 for path in files)


@pytest.mark.heavy
def test_startup_removes_only_the_temporary_files_of_crashed_servers(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as alive:
        s3 = alive.client("bucket")
        with s3.connect() as slow:
            slow.send(signed_put(s3, "slow", 2_000_000) + bytes(1_500_000))
            wait_until(lambda: half_written(folder) == 1)
            for _ in range(2):
                with Server(ACL, data=folder) as killed:
                    other = killed.client("bucket")
                    with other.connect() as connection:
                        connection.send(signed_put(other, "lost", 2_000_000) + bytes(1_500_000))
                        wait_until(lambda: half_written(folder) == 2)
                        killed.kill()
                    other.close()
                with Server(ACL, data=folder):
                    wait_until(lambda: half_written(folder) == 1)
            slow.send(bytes(500_000))
            slow.answer().ok()
        assert s3.get("slow").ok().body == bytes(2_000_000) and s3.keys() == ["slow"]
        s3.close()


# Writes, reads, lists and deletes objects until its standard input is closed.
REQUESTS = """
import collections, hashlib, io, os, random, select, sys
import zs3

def refuse(*_):
    raise OSError(95, "not supported")

root, seed, kind = sys.argv[1:]
if kind == "side files":
    os.setxattr = refuse
store, rng, done = find_name("ServerStore")(root), random.Random(int(seed)), collections.Counter()
print("started", flush=True)
while not select.select([sys.stdin], [], [], 0)[0]:
    key = rng.choice(["a", "a/b", "a/b/c", "d//e", "dir/"])
    action = rng.choice(["put", "get", "list", "delete"])
    try:
        if action == "put":
            data = rng.randbytes(rng.choice([8, 8, 100_000]))
            headers = {"md5": hashlib.md5(data).hexdigest()}
            body = zs3.Body(io.BytesIO(data), len(data))
            store.put_object("bucket", key, body, headers, zs3.NO_CONDITION)
        elif action == "get":
            info, content = store.open_object("bucket", key)
            md5 = hashlib.md5(b"".join(content.chunks(0, info.size))).hexdigest()
            content.close()
            assert md5 == info.etag == info.headers["md5"], info
        elif action == "list":
            for info in store.scan("bucket", "", "", rng.choice(["", "/"])):
                assert info.etag == info.headers["md5"], info
        else:
            store.delete_object("bucket", key, zs3.NO_CONDITION)
        done[action] += 1
    except zs3.S3Error as error:
        assert error.code == "NoSuchKey", error
assert len(done) == 4, done
"""


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("kind", RELEASE_1)
def test_body_and_metadata_agree_while_several_processes_write_and_are_killed(
    folder: Path, kind: str
) -> None:
    ServerStore(str(folder)).create_bucket("bucket")

    pipe, processes = subprocess.PIPE, []
    for seed in range(8):
        command = [sys.executable, "-c", checked(REQUESTS), str(folder), str(seed), kind]
        processes.append(subprocess.Popen(command, cwd=HERE, stdin=pipe, stdout=pipe, stderr=pipe))
    for process in processes:
        assert process.stdout and process.stdout.readline() == b"started\n"
    for killed in processes[3:]:
        time.sleep(0.1)
        killed.kill()
        assert killed.communicate()[1] == b""
    for process in processes[:3]:
        errors = process.communicate()[1].decode()
        assert process.returncode == 0, errors


def test_on_a_read_only_file_system_reads_succeed_and_writes_are_AccessDenied(folder: Path) -> None:
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    stored(store, b"x", "a/k")
    mounts = ["--bind", str(folder), str(folder)], ["-o", "remount,bind,ro", str(folder)]
    with Server(ACL, "--bucket=bucket", data=folder, prelude=with_mounts(*mounts)) as server:
        s3 = server.client("bucket")
        assert s3.get("a/k").ok().body == b"x" and s3.keys() == ["a/k"]
        assert s3.put("a/k", b"y").error == s3.delete("a/k").error == "AccessDenied"
        assert s3.get("a/k").ok().body == b"x"
        s3.close()


# --- Uploads: complete and abort ---


def test_aborting_an_upload_again_or_after_complete_succeeds(disk: Client) -> None:
    """S3 responds with 204 for a day. Applications abort in a `finally` block."""
    for ended_by in ("complete", "abort"):
        number = disk.create_upload("k")
        part = disk.put_part("k", number, 1, b"x").ok()
        if ended_by == "complete":
            disk.complete("k", number, [(1, part.etag)]).ok()
        for _ in range(2):
            assert disk.on_key("DELETE", "k", {"uploadId": number}).status == 204
        assert unchanged(disk, "k", b"x")
        for key in ("l", "k/"):
            assert disk.on_key("DELETE", key, {"uploadId": number}).error == "NoSuchUpload"
    made_up = number[:-1] + ("0" if number[-1] != "0" else "1")
    (disk.folder / "00000").write_bytes(b"not of an upload")
    outside = zs3.upload_id_of(disk.bucket, "k", f"../../{disk.bucket}/./././././"[:24])
    for wrong in (made_up, "0" * 32, "", number[:24], outside):
        assert disk.on_key("DELETE", "k", {"uploadId": wrong}).error == "NoSuchUpload"
    disk.delete("00000").ok()
    disk.delete("k").ok()
    assert disk.on_key("DELETE", "k", {"uploadId": number}).status == 204


@pytest.mark.slow
def test_concurrent_complete_and_abort_either_store_the_object_or_not(disk: Client) -> None:
    clients = [disk.using(ADMIN) for _ in range(6)]
    for first in [0, 1, *[None] * 10]:  # the abort wins, the completion wins, and then they race
        number = disk.create_upload("k")
        parts = [(1, disk.put_part("k", number, 1, b"x" * 100_000).ok().etag)]

        def end(client: int, number: str = number, parts: Any = parts) -> Answer:
            if client % 2:
                return clients[client].complete("k", number, parts)
            time.sleep(0.002 * client)
            return clients[client].on_key("DELETE", "k", {"uploadId": number})

        if first is not None:
            end(first).ok()
        answers = race(len(clients), end)
        assert {answer.status for answer in answers[::2]} == {204}
        completed = {answer.status for answer in answers[1::2]}
        assert completed in ({200}, {404})
        assert disk.keys() == (["k"] if completed == {200} else [])
        assert first is None or completed == ({200} if first else {404})
        disk.delete("k").ok()
        uploads = disk.folder.parent / ".uploads" / disk.bucket
        assert not [path for path in uploads.rglob("*") if path.is_file()]
    for client in clients:
        client.close()


def test_complete_checks_a_checksum_of_an_algorithm_that_the_upload_did_not_name(
    disk: Client,
) -> None:
    whole = b"".join(PARTS)
    for algorithm in ("CRC32", "CRC64NVME", "SHA256"):
        name = f"x_amz_checksum_{algorithm.lower()}"
        number = disk.create_upload("k")
        etags = [disk.put_part("k", number, n, part).ok().etag for n, part in enumerate(PARTS, 1)]
        parts = list(enumerate(etags, 1))
        wrong = disk.complete("k", number, parts, **{name: checksum(algorithm, b"other")})
        assert wrong.error == "BadDigest" and disk.keys() == []
        for _ in range(2):  # the second Complete compares the checksum with the object
            disk.complete("k", number, parts, **{name: checksum(algorithm, whole)}).ok()
        wrong = disk.complete("k", number, parts, **{name: checksum(algorithm, b"other")})
        assert wrong.error == "BadDigest"
        disk.delete("k").ok()


# --- Uploads: the elements of their listings (S3 API reference) ---


def elements(answer: Any) -> dict[str, str]:
    """The texts of the children of the root that have no children of their own."""
    return {child.tag: child.text or "" for child in answer.ok().xml if not len(child)}


def test_list_multipart_uploads_returns_all_documented_elements(disk: Client) -> None:
    empty = elements(disk.on_bucket("GET", "uploads"))
    assert empty == {
        "Bucket": disk.bucket,
        "KeyMarker": "",
        "UploadIdMarker": "",
        "NextKeyMarker": "",
        "NextUploadIdMarker": "",
        "MaxUploads": "1000",
        "IsTruncated": "false",
    }
    uploads = sorted((key, disk.create_upload(key)) for key in ("a b", "a b", "c", "d/1", "d/2"))
    place, pages = ("", ""), []
    while True:
        query = {"uploads": "", "max-uploads": 2, "encoding-type": "url", "prefix": ""}
        markers = {"key-marker": place[0], "upload-id-marker": place[1]} if place[0] else {}
        page = disk.on_bucket("GET", query | markers)
        shown = list(zip(page.texts("Upload/Key"), page.texts("Upload/UploadId"), strict=True))
        key, upload_id = shown[-1]
        found = elements(page)
        assert found == {
            "Bucket": disk.bucket,
            "KeyMarker": place[0].replace(" ", "+"),
            "UploadIdMarker": place[1],
            "NextKeyMarker": key,
            "NextUploadIdMarker": upload_id,
            "MaxUploads": "2",
            "EncodingType": "url",
            "IsTruncated": "false" if len(pages) == 4 else "true",
        }
        pages += shown
        place = key.replace("+", " "), upload_id
        if found["IsTruncated"] == "false":
            break
    assert [(key.replace("+", " "), upload_id) for key, upload_id in pages] == uploads
    grouped = disk.on_bucket("GET", "uploads&delimiter=/&key-marker=c")
    assert grouped.texts("CommonPrefixes/Prefix") == ["d/"] and grouped.texts("Upload") == []
    assert elements(grouped)["NextKeyMarker"] == "d/" and elements(grouped)["Delimiter"] == "/"
    after = disk.on_bucket("GET", "uploads&delimiter=/&key-marker=d/&upload-id-marker=")
    assert after.texts("CommonPrefixes") == after.texts("Upload") == []


def test_an_upload_id_marker_needs_a_key_marker_and_may_be_of_an_aborted_upload(
    disk: Client,
) -> None:
    upload_id = disk.create_upload("k")
    alone = disk.on_bucket("GET", "uploads&upload-id-marker=x")
    assert elements(alone)["UploadIdMarker"] == "" and alone.texts("Upload/Key") == ["k"]
    wrong = disk.on_bucket("GET", "uploads&key-marker=k&upload-id-marker=x")
    assert wrong.error == "InvalidArgument" and wrong.text("ArgumentName") == "upload-id-marker"
    disk.on_key("DELETE", "k", {"uploadId": upload_id}).ok()
    again = disk.on_bucket("GET", f"uploads&key-marker=k&upload-id-marker={upload_id}")
    assert again.ok().texts("Upload") == []


def test_list_parts_returns_all_documented_elements(disk: Client) -> None:
    number = disk.create_upload("k", x_amz_checksum_algorithm="SHA256")
    for part in (1, 2, 7):
        disk.put_part("k", number, part, b"%d" % part).ok()
    for marker, shown, truncated in ((0, "1", "true"), (1, "2", "true"), (2, "7", "false")):
        query = {"uploadId": number, "max-parts": 1, "part-number-marker": marker}
        page = disk.on_key("GET", "k", query)
        assert elements(page) == {
            "Bucket": disk.bucket,
            "Key": "k",
            "UploadId": number,
            "StorageClass": "STANDARD",
            "ChecksumAlgorithm": "SHA256",
            "ChecksumType": "COMPOSITE",
            "IsTruncated": truncated,
            "PartNumberMarker": str(marker),
            "NextPartNumberMarker": shown,
            "MaxParts": "1",
        }
        assert page.texts("Part/PartNumber") == [shown]
        assert page.texts("Part/ChecksumSHA256") == [checksum("SHA256", shown.encode())]
        assert page.texts("Owner/ID") == page.texts("Initiator/ID") != []


@pytest.mark.parametrize("flags", [[], distributed([])], ids=["server", "node"])
@pytest.mark.parametrize("exists", [False, True])
def test_only_a_data_directory_that_zs3_creates_becomes_private(folder, exists, flags):
    if exists:
        folder.mkdir()
        folder.chmod(0o755)
    with Server(ACL, *flags, data=folder, prelude=CHANGED.format("os.umask(0o022)"), ready=False):
        assert folder.stat().st_mode & 0o777 == (0o755 if exists else 0o700)
