"""FileStore: objects as files, files that other programs change, crashes, flushes to the disk."""

import base64
import contextlib
import errno
import hashlib
import itertools
import json
import os
import random
import shutil
import signal
import socket
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.checksums import checksum, checksum_of_checksums, md5_hex, multipart_etag
from support.client import (
    Answer,
    Client,
    race,
    signed_get,
    signed_put,
    unchanged,
    upload_with_checksums,
)
from support.samples import AWKWARD_KEYS, DATA, DAY, MIN_PART, PARTS
from support.servers import ACL, CHANGED, HERE, Server, wait_until
from support.signatures import ADMIN
from support.stores import body_of, flushes, part_of_an_upload, raises, stored
from zs3_tools.server.storage import listing_caches
from zs3_tools.server.storage.store import ServerStore


def test_a_removed_data_directory_is_created_again_by_create_bucket(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        folder.rename(folder.parent / "removed")  # the server could write during rmtree()
        shutil.rmtree(folder.parent / "removed")
        assert s3.put("k", b"x").error == s3.get("k").error == "NoSuchBucket"
        assert s3.service().ok().texts("Buckets/Bucket/Name") == []
        s3.on_bucket("PUT").ok()
        s3.put("k", b"new").ok()
        assert s3.get("k").ok().body == b"new" and s3.keys() == ["k"]
        s3.close()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["/dev/shm", ""])
def test_a_listing_has_the_keys_that_are_overwritten_meanwhile(place: str, folder: Path) -> None:
    """On tmpfs, readdir() can miss a file that replaces another one."""
    if place and not os.access(place, os.W_OK):
        pytest.skip("no tmpfs here")
    with (
        tempfile.TemporaryDirectory(dir=place or folder.parent) as data,
        Server(ACL, "--bucket=bucket", data=Path(data) / "data") as server,
    ):
        s3, bucket = server.client("bucket"), Path(data) / "data/bucket"
        keys = [f"k{number:04}" for number in range(3000)]
        for key in keys:
            (bucket / key).touch()
        ended = threading.Event()

        def overwrite() -> None:
            for number in itertools.count():
                if ended.wait(0.002):
                    break
                (bucket.parent / "new").touch()
                (bucket.parent / "new").rename(bucket / keys[number * 7 % 3000])

        thread = threading.Thread(target=overwrite)
        thread.start()
        try:
            for at in range(0, 3000, 100):
                assert s3.keys(f"k{at // 100:02}") == keys[at : at + 100]
        finally:
            ended.set()
            thread.join()
        s3.close()


# Python that runs before the server, and removes or changes a function of the system.
BEFORE = "{}\nimport zs3\nsys.exit(zs3.main())"
PRELUDES = {
    "no xattr functions": """
import os
del os.getxattr, os.setxattr, os.listxattr, os.removexattr
""",
    "a file system without xattrs": """
import errno, os
def refuse(*args, **kwargs):
    raise OSError(errno.ENOTSUP, "not supported")
os.getxattr = os.setxattr = os.listxattr = os.removexattr = refuse
""",
    "full xattrs": """
import errno, os
def refuse(*args, **kwargs):
    raise OSError(errno.ENOSPC, "no space left")
os.setxattr = refuse
""",
    "no copy_file_range": """
import os
os.copy_file_range = lambda *given: 0
""",
    "no sendfile": """
import os
del os.sendfile
""",
}


def test_an_object_is_a_file_at_its_literal_path(disk: Client) -> None:
    disk.put("folder/file.txt", b"hello").ok()
    assert (disk.folder / "folder" / "file.txt").read_bytes() == b"hello"
    for key in ("a b", "é", "日本語/キー", "+%&;?", ".hidden", "a/.b", "n" * 255):
        disk.put(key, key.encode()).ok()
        assert (disk.folder / key).read_bytes() == key.encode()


def test_a_file_that_another_program_creates_is_an_object_at_once(disk: Client) -> None:
    disk.put("there", b"x").ok()
    assert disk.keys() == ["there"]
    (disk.folder / "new/sub").mkdir(parents=True)
    (disk.folder / "new/sub/file.txt").write_bytes(b"copied in")
    (disk.folder / ".dot").write_bytes(b"")
    assert disk.keys() == [".dot", "new/sub/file.txt", "there"]
    got = disk.get("new/sub/file.txt").ok()
    assert got.body == b"copied in"
    assert "-" in got.etag, "clients would compare an ETag without a dash with the MD5"
    assert disk.list(prefix="new/").texts("Contents/ETag") == [got.etag]
    assert disk.head("new/sub/file.txt").etag == got.etag
    assert disk.get("new/sub/file.txt", range="bytes=0-5").ok().body == b"copied"
    assert disk.get("new/sub/file.txt", if_none_match=got.etag).status == 304
    disk.copy("new/sub/file.txt", "copy").ok()
    assert disk.get("copy").ok().body == b"copied in"
    disk.delete("new/sub/file.txt").ok()
    assert not (disk.folder / "new/sub/file.txt").exists()


def test_files_whose_names_are_not_utf_8_are_objects(disk: Client) -> None:
    """In keys, an invalid byte is \u201bXX, as rclone writes it."""
    folder, names = (
        os.fsencode(disk.folder),
        {
            "M\u201bFCnchen.jpg": b"M\xfcnchen.jpg",
            "\u201bC6" * 60: b"\xc6" * 60,
            "f\u201bFCr Oma/\u00f6": b"f\xfcr Oma/\xc3\xb6",  # this part is UTF-8
            "f\u201bFCr Oma/\u201bF6": b"f\xfcr Oma/\xf6",
        },
    )
    os.mkdir(folder + b"/f\xfcr Oma")
    for name in names.values():
        with open(folder + b"/" + name, "wb") as file:
            file.write(name)
    assert disk.keys() == sorted(names) and disk.keys("f\u201bFCr") == sorted(names)[1:3]
    assert disk.list(delimiter="/").texts("CommonPrefixes/Prefix") == ["f\u201bFCr Oma/"]
    for key, name in names.items():
        assert disk.get(key).ok().body == name
        disk.on_key("PUT", key, "tagging", b"<Tagging><TagSet/></Tagging>").ok()
        disk.put(key, b"new").ok()
        with open(folder + b"/" + name, "rb") as file:
            assert file.read() == b"new"
    disk.put("f\u201bFCr Oma/new", b"x").ok()  # in the same directory
    disk.put("new\u201bFC", b"x").ok()  # literal, as from rclone
    assert os.path.isfile(folder + b"/f\xfcr Oma/new") and (disk.folder / "new\u201bFC").is_file()
    for key in list(disk.keys()):
        disk.delete(key).ok()
    assert os.listdir(disk.folder) == []


@pytest.mark.slow
def test_the_log_names_files_that_cannot_be_objects(folder: Path) -> None:
    """Otherwise, a backup through S3 would silently lose them."""
    with Server(ACL, "--bucket=photos", data=folder) as server:
        s3 = server.client("photos")
        (folder / "loose").write_bytes(b"x")
        longest = "/".join(["d" * 200] * 5)  # 1,004 bytes
        here = os.open(folder / "photos", os.O_RDONLY)
        for name in longest.split("/"):
            os.mkdir(name, dir_fd=here)
            here = os.open(name, os.O_RDONLY, dir_fd=here)
        for length in (19, 20):
            os.close(os.open("f" * length, os.O_CREAT, 0o666, dir_fd=here))
        for _ in range(2):
            assert s3.keys() == [f"{longest}/{'f' * 19}"]
        s3.close()
        server.wait_for_line(f"omitting .*/{'f' * 20}' from listings")
        assert sum("from listings" in line for line in server.lines) == 1
    with Server(ACL, data=folder) as server:
        assert "loose" in server.wait_for_line("a bucket is a directory")


def test_a_file_without_metadata_gets_its_content_type_from_its_extension(disk: Client) -> None:
    (disk.folder / "site").mkdir()
    (disk.folder / "data:a").mkdir()
    unknown = "binary/octet-stream"
    for name, kind in (("site/index.html", "text/html"), ("site/a.PNG", "image/png"),
                       ("site/a", unknown), ("site/a.zzz", unknown), ("site/a.html.gz", unknown),
                       ("cat.webp", "image/webp"), ("a.md", "text/markdown"),  # from Python 3.13
                       ("a.xhtml", "application/xhtml+xml"), ("a.rss", "application/rss+xml"),
                       ("a.ics", "text/calendar"),
                       ("a.woff2", "font/woff2"), ("a.mkv", "video/matroska"),  # from 3.14
                       ("a.js", "text/javascript"), ("a.wav", "audio/vnd.wave"),  # another before
                       ("data:a/日,z", unknown), ("data:a/b\r\nx-evil: y,z", unknown)):  # fmt: skip
        (disk.folder / name).write_bytes(b"x")
        answer = disk.get(name).ok()
        assert answer.headers["content-type"] == kind and "x-evil" not in answer.headers
        disk.copy(name, "copy").ok()
        assert disk.head(name).headers["content-type"] == kind
        assert disk.head("copy").headers["content-type"] == kind
    disk.put("put.html", b"x").ok()
    assert disk.head("put.html").headers["content-type"] == "binary/octet-stream"
    disk.put("typed.html", b"x", content_type="text/plain").ok()
    (disk.folder / "typed.html").write_bytes(b"edited")
    assert disk.head("typed.html").headers["content-type"] == "text/plain"


def test_the_etag_of_a_copy_of_a_file_without_metadata_is_the_md5(disk: Client) -> None:
    for body in (b"one", b"two", b""):
        (disk.folder / "file").write_bytes(body)
        os.utime(disk.folder / "file", (1e9, 1e9))  # the first two have equal size and time
        etag = disk.copy("file", "copy").ok().text("ETag")
        assert etag == disk.head("copy").etag == f'"{md5_hex(body)}"'
        assert disk.get("copy").ok().body == body
    disk.copy("file", "file", x_amz_metadata_directive="REPLACE").ok()
    assert disk.head("file").etag == f'"{md5_hex(b"")}"'


def test_temporary_files_are_removed_also_after_the_data_directory_was_removed(
    folder: Path,
) -> None:
    run = CHANGED.format("patch_names(SWEEP_SECONDS=0.05, TEMP_SECONDS=-1.0)")
    with Server(ACL, data=folder, prelude=run):
        folder.rename(folder.parent / "removed")
        shutil.rmtree(folder.parent / "removed")
        wait_until((folder / ".tmp").is_dir)
        (folder / ".tmp/left-behind").touch()
        wait_until(lambda: not (folder / ".tmp/left-behind").exists())


@pytest.mark.parametrize("tick", ["", "\nimport zs3\nzs3.Files.now = lambda _: 17 * 10**17"])
def test_without_xattrs_body_and_metadata_agree_after_concurrent_writes(
    folder: Path, tick: str
) -> None:
    """They are two files then. With `tick`, all writes have the same time."""
    prelude = BEFORE.format(PRELUDES["a file system without xattrs"] + tick)
    with Server(ACL, "--bucket=bucket", data=folder, prelude=prelude) as server:
        s3 = server.client("bucket")
        clients = [s3.using(ADMIN) for _ in range(8)]

        def check(answer: Answer) -> None:
            assert answer.ok().etag == f'"{md5_hex(answer.body)}"'
            assert answer.headers["content-type"] == f"text/{len(answer.body)}"

        def act(number: int, key: str, **condition: str) -> Answer:
            body = bytes(number + 1)
            return clients[number].put(key, body, content_type=f"text/{len(body)}", **condition)

        def write_and_read(number: int) -> Answer:
            for _ in range(20):
                act(number, "k").ok()
                check(clients[number].get("k"))
            return clients[number].get("k")

        for key in map(str, range(10)):
            won = race(8, lambda n, key=key: act(n, key, if_none_match="*"))
            assert sorted(answer.status for answer in won) == [200] + [412] * 7
            check(s3.get(key))
        for answer in race(8, write_and_read):
            check(answer)
        assert os.listdir(folder / ".tmp") == []
        for client in (s3, *clients):
            client.close()


def test_a_file_below_keys_whose_name_encodes_no_key_is_not_listed(disk: Client) -> None:
    keys = disk.folder.parent / ".keys" / disk.bucket
    disk.put("a//b", b"x").ok()
    disk.put("k", b"y").ok()
    for name in ("~FF", ".DS_Store", "+2", "a+61", "%61", "\u00e9", "~C3~28", "x" * 201):
        (keys / name).write_bytes(b"stray")
    assert disk.keys() == ["a//b", "k"]
    assert disk.list(delimiter="/").texts("CommonPrefixes/Prefix") == ["a/"]
    assert disk.get("a//b").ok().body == b"x"


def test_an_upload_without_its_metadata_is_not_listed_and_can_be_aborted(disk: Client) -> None:
    """A copy of the data directory may lack the extended attributes."""
    upload_id = disk.create_upload("k")
    record = disk.folder.parent / ".uploads" / disk.bucket / upload_id / "00000"
    os.removexattr(record, "user.zs3")
    other = disk.create_upload("k")
    assert disk.on_bucket("GET", "uploads").ok().texts("Upload/UploadId") == [other]
    disk.on_key("DELETE", "k", f"uploadId={upload_id}").ok()
    assert not record.exists()


@pytest.mark.parametrize("left", [["00000"], ["00000", "00001"]])
def test_completing_again_removes_the_upload_files_that_a_crash_left(
    disk: Client, tmp_path: Path, left: list[str]
) -> None:
    number = disk.create_upload("k")
    listed = [(1, disk.put_part("k", number, 1, b"x").ok().etag)]
    upload = disk.folder.parent / ".uploads" / disk.bucket / number
    shutil.copytree(upload, tmp_path / "upload")
    first = disk.complete("k", number, listed, if_none_match="*").ok()
    upload.mkdir(parents=True)
    for name in left:
        os.rename(tmp_path / "upload" / name, upload / name)
    second = disk.complete("k", number, listed, if_none_match="*").ok()
    assert second.text("ETag") == first.text("ETag")
    assert disk.on_bucket("GET", "uploads").ok().texts("Upload") == [] and not upload.exists()


def test_concatenating_a_part_that_was_replaced_or_deleted_is_InvalidPart(folder: Path) -> None:
    store = ServerStore(str(folder))
    part, whole = part_of_an_upload(store)
    body = body_of(b"new")
    store.put_object(zs3.UPLOADS, part.key, body, {}, zs3.NO_CONDITION)
    with raises("InvalidPart"):
        store.concatenate("bucket", [part], whole, zs3.NO_CONDITION)
    store.delete_object(zs3.UPLOADS, part.key, zs3.NO_CONDITION)
    with raises("InvalidPart"):
        store.concatenate("bucket", [part], whole, zs3.NO_CONDITION)
    assert list(store.scan("bucket", "", "", "")) == []


def test_a_key_that_was_a_directory_is_a_file_at_its_path_after_a_deletion(disk: Client) -> None:
    disk.put("a/b", b"x").ok()
    disk.put("a", b"1").ok()
    disk.delete("a/b").ok()
    disk.put("a", b"2").ok()
    assert disk.get("a").body == b"2" and not (disk.folder / "a").exists()
    disk.delete("a").ok()
    disk.put("a", b"3").ok()
    assert (disk.folder / "a").read_bytes() == b"3"


def test_a_file_at_the_path_of_a_key_hides_the_file_below_keys(disk: Client) -> None:
    """DELETE deletes both, and PUT replaces both."""
    disk.put("a/b", b"x").ok()
    disk.put("a", b"1").ok()
    disk.delete("a/b").ok()
    (disk.folder / "a").write_bytes(b"copied in")
    disk.delete("a").ok()
    assert disk.get("a").error == "NoSuchKey" and disk.keys() == []
    disk.put("a/b", b"x").ok()
    disk.put("a", b"1").ok()
    disk.delete("a/b").ok()
    (disk.folder / "a").write_bytes(b"copied in")
    assert disk.get("a").body == b"copied in" and disk.keys() == ["a"]
    disk.put("a", b"2").ok()
    assert (disk.folder / "a").read_bytes() == b"2"
    (disk.folder / "a").unlink()
    assert disk.get("a").error == "NoSuchKey" and disk.keys() == []


def test_a_listing_has_an_encoded_key_that_is_overwritten_meanwhile(folder: Path) -> None:
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    long = "x" * 201  # its directory below .keys is read after the first keys were returned
    for key in ("a//b", "c", f"{long}/beside", long):
        stored(store, b"x", key)
    listing = store.scan("bucket", "", "", "")
    assert next(listing).key == "a//b"  # the names in the directory of "c" have been read
    store.delete_object("bucket", f"{long}/beside", zs3.NO_CONDITION)
    stored(store, b"y", long)
    assert [info.key for info in listing] == ["c", long]


def test_an_object_whose_metadata_cannot_be_read_is_an_error(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a copy would not have the metadata."""
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    stored(store, b"x", kind="text/x")

    def refuse(*_: object) -> None:
        raise OSError(errno.EIO, "a sector cannot be read")

    monkeypatch.setattr(os, "getxattr", refuse)
    for read in (store.stat_object, store.open_object):
        with pytest.raises(OSError, match="a sector cannot be read"):
            read("bucket", "k")


# As on NFS, a file that is deleted while this process has it open has another name until it is
# closed.
NFS = """
import errno, os
unlink, rmdir, hidden = os.unlink, os.rmdir, {}

def is_open(status):
    for number in os.listdir("/proc/self/fd"):
        try:
            if os.path.samestat(os.fstat(int(number)), status):
                return True
        except OSError:
            pass  # it was closed meanwhile
    return False

def rename_or_unlink(path, **given):
    status = os.stat(path, **given)
    if not is_open(status):
        unlink(path, **given)
    elif ".nfs" in path:
        raise OSError(errno.EBUSY, "Device or resource busy", path)
    else:
        name = f"{os.path.dirname(path)}/.nfs{status.st_ino:016x}{len(hidden):08x}"
        os.rename(path, name)
        hidden[name] = status

def forget_and_rmdir(path, **given):
    for name in [name for name, status in hidden.items() if not is_open(status)]:
        del hidden[name]
        unlink(name)
    rmdir(path, **given)

os.unlink = os.remove = rename_or_unlink
os.rmdir = forget_and_rmdir
"""


def test_on_nfs_an_object_that_is_deleted_while_it_is_read_is_not_listed(folder: Path) -> None:
    run = BEFORE.replace("{}", NFS)  # finds the open files of one process only
    with Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        body = bytes(32 << 20)
        s3.put("folder/k", body).ok()
        with s3.connect() as connection:
            connection.send(signed_get(s3, "folder/k", connection="close"))
            assert connection.file.read(12) == b"HTTP/1.1 200"
            s3.delete("folder/k").ok()
            assert [path.name[:4] for path in (folder / "bucket/folder").iterdir()] == [".nfs"]
            assert s3.keys() == [] and s3.list(delimiter="/").texts("CommonPrefixes/Prefix") == []
            assert connection.file.read().endswith(b"\r\n\r\n" + body)
        s3.close()


def test_on_nfs_complete_and_abort_remove_all_files_of_an_upload(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder, prelude=BEFORE.replace("{}", NFS)) as server:
        s3 = server.client("bucket")
        s3.multipart("k", [b"x"]).ok()
        upload_id = s3.create_upload("k")
        s3.put_part("k", upload_id, 1, b"x").ok()
        s3.on_key("DELETE", "k", f"uploadId={upload_id}").ok()
        assert s3.get("k").ok().body == b"x"
        assert s3.on_bucket("GET", "uploads").ok().texts("Upload") == []
        assert not [path for path in (folder / ".uploads").rglob("*") if path.is_file()]
        s3.close()


@pytest.mark.parametrize("name", [f".nfs{'0a' * 12}", f".fuse_hidden{'0a' * 8}"])
@pytest.mark.parametrize("key", ["{}", "a/{}", "{}/a"])
def test_a_key_like_the_name_of_a_deleted_open_file_is_stored_below_keys(
    folder: Path, key: str, name: str
) -> None:
    store, other, key = ServerStore(str(folder)), key.format(f"{name}x"), key.format(name)
    store.create_bucket("bucket")
    for stored_key in (key, other):
        stored(store, b"x", stored_key)
    assert [info.key for info in store.scan("bucket", "", "", "")] == sorted([key, other])
    assert (folder / "bucket" / other).exists() and not (folder / "bucket" / key).exists()
    store.delete_object("bucket", key, zs3.NO_CONDITION)
    with raises("NoSuchKey"):
        store.stat_object("bucket", key)


def test_a_name_that_is_too_long_for_the_file_system_is_KeyTooLongError(folder: Path) -> None:
    """eCryptfs has at most 143 bytes in a name."""
    change = """
import errno, os
def limit(real, which):
    def call(*given, **more):
        if max(map(len, os.fspath(given[which]).split("/"))) > 143:
            raise OSError(errno.ENAMETOOLONG, "File name too long", given[which])
        return real(*given, **more)
    return call
os.mkdir, os.rename, os.replace = limit(os.mkdir, 0), limit(os.rename, 1), limit(os.replace, 1)
"""
    run = BEFORE.replace("{}", change)
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        for key in ("x" * 143, "y" * 143 + "/z"):
            s3.put(key, b"x").ok()
            assert s3.get(key).ok().body == b"x"
            assert s3.put("x" + key, b"x").error == "KeyTooLongError"
        assert os.listdir(folder / ".tmp") == []
        s3.close()


def test_a_file_whose_name_is_no_part_number_is_no_part(disk: Client) -> None:
    upload_id = disk.create_upload("k")
    listed = [(n, disk.put_part("k", upload_id, n, DATA).ok().etag) for n in (1, 10_000)]
    upload = disk.folder.parent / ".uploads" / disk.bucket / upload_id
    for name in ("Thumbs.db", "00002.bak", "0003", "sub/00004"):
        (upload / name).parent.mkdir(exist_ok=True)
        (upload / name).write_bytes(b"x")
    parts = disk.on_key("GET", "k", f"uploadId={upload_id}").ok()
    assert parts.texts("Part/PartNumber") == ["1", "10000"]
    disk.complete("k", upload_id, listed).ok()
    assert disk.get("k").ok().body == DATA * 2 and not upload.exists()


@pytest.mark.parametrize("by_kernel", [True, False])
@pytest.mark.parametrize(
    ("edited", "size"), [(b"12", 6), (b"12345!", 6), (b"1234567", 6), (None, 7)]
)
def test_a_copy_whose_source_is_edited_meanwhile_is_SlowDown(
    edited: bytes | None, size: int, by_kernel: bool, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the ETag would not match the copied bytes."""
    if not by_kernel:
        monkeypatch.delattr(os, "copy_file_range", raising=False)
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    stored(store, b"123456")
    info, content = store.open_object("bucket", "k")
    if edited is not None:
        (folder / "bucket" / "k").write_bytes(edited)  # in place
    copy = zs3.replace(info, key="copy", size=size)
    with contextlib.closing(content), raises("SlowDown"):
        store.copy_object("bucket", "copy", content, lambda: copy, zs3.NO_CONDITION)
    assert [found.key for found in store.scan("bucket", "", "", "")] == ["k"]
    assert os.listdir(folder / ".tmp") == []


def test_without_xattrs_two_writes_at_the_same_time_leave_the_second(folder: Path) -> None:
    tick = "\nimport zs3\nzs3.Files.now = lambda _: 1_700_000_000_000_000_000"
    prelude = BEFORE.format(PRELUDES["a file system without xattrs"] + tick)
    with Server(ACL, "--bucket=bucket", data=folder, prelude=prelude) as server:
        s3 = server.client("bucket")
        for body in (b"old", b"new"):
            etag = s3.put("k", body, content_type=f"text/{body.decode()}").ok().etag
        got = s3.get("k").ok()
        assert (got.body, got.etag) == (b"new", etag)
        assert got.headers["content-type"] == "text/new"
        s3.close()


def test_an_edited_file_has_a_new_etag_at_once(disk: Client) -> None:
    sha1 = checksum("SHA1", b"hello")
    old = disk.put("k", b"hello", content_type="text/x", x_amz_checksum_sha1=sha1).ok().etag
    seen = {old}
    for body in (b"jello", b"a longer one", b""):  # the first has the same size
        (disk.folder / "k").write_bytes(body)
        got = disk.get("k", x_amz_checksum_mode="ENABLED").ok()
        assert got.body == body and got.headers["content-length"] == str(len(body))
        assert got.etag not in seen and "-" in got.etag
        assert disk.list().texts("Contents/ETag") == [got.etag]
        assert disk.list().texts("Contents/Size") == [str(len(body))]
        assert "x-amz-checksum-sha1" not in got.headers
        seen.add(got.etag)
    with open(disk.folder / "k", "ab") as file:
        file.write(b"appended")
    assert disk.get("k").ok().body == b"appended" and disk.head("k").etag not in seen
    assert disk.put("k", b"x", if_match=old).error == "PreconditionFailed"


# Seconds since the epoch, in a header, in XML. Both formats have four digits for the year.
DATES = [
    (784111777, "Sun, 06 Nov 1994 08:49:37 GMT", "1994-11-06T08:49:37.000Z"),
    (253_402_300_799, "Fri, 31 Dec 9999 23:59:59 GMT", "9999-12-31T23:59:59.000Z"),
    (253_402_300_800, "Fri, 31 Dec 9999 23:59:59 GMT", "9999-12-31T23:59:59.000Z"),
    (2**62, "Fri, 31 Dec 9999 23:59:59 GMT", "9999-12-31T23:59:59.000Z"),
    (-30_610_224_001, "Wed, 01 Jan 1000 00:00:00 GMT", "1000-01-01T00:00:00.000Z"),
    (-(2**62), "Wed, 01 Jan 1000 00:00:00 GMT", "1000-01-01T00:00:00.000Z"),
]


@pytest.mark.parametrize(("seconds", "header", "xml"), DATES)
def test_a_date_outside_the_years_1000_to_9999_is_the_nearest_one_within(
    seconds: int, header: str, xml: str
) -> None:
    assert zs3.http_date(seconds) == header
    assert zs3.iso_date(seconds) == xml


def test_a_file_with_a_date_outside_these_years_can_be_read(disk: Client) -> None:
    for seconds in (2**38, -(2**37)):  # the years 10680 and -2386
        (disk.folder / "k").write_bytes(b"x")
        os.utime(disk.folder / "k", (seconds, seconds))
        if os.stat(disk.folder / "k").st_mtime != seconds:
            pytest.skip("does not apply: this file system has no such dates")
        assert disk.get("k").ok().body == b"x" and disk.keys() == ["k"]
        disk.head("k").ok()


def test_a_removed_or_renamed_file_is_NoSuchKey_at_once(disk: Client) -> None:
    disk.put("dir/a", b"x").ok()
    disk.put("b", b"y").ok()
    assert disk.keys() == ["b", "dir/a"]
    (disk.folder / "b").unlink()
    assert disk.keys() == ["dir/a"] and disk.get("b").error == "NoSuchKey"
    (disk.folder / "dir").rename(disk.folder / "moved")
    assert disk.keys() == ["moved/a"] and disk.get("moved/a").ok().body == b"x"
    shutil.rmtree(disk.folder / "moved")
    assert disk.keys() == []
    disk.on_bucket("DELETE").ok()


def test_a_directory_with_a_valid_name_is_a_bucket(disk: Client) -> None:
    by_hand = disk.folder.parent / f"{disk.bucket}-by-hand"
    by_hand.mkdir()
    (by_hand / "k").write_bytes(b"x")
    (disk.folder.parent / f"{disk.bucket}-file").write_bytes(b"not a bucket")
    (disk.folder.parent / f"{disk.bucket}_bad").mkdir()
    names = disk.service().texts("Buckets/Bucket/Name")
    assert by_hand.name in names
    assert f"{disk.bucket}-file" not in names and f"{disk.bucket}_bad" not in names
    client = Client(disk.ports, by_hand.name)
    assert client.get("k").ok().body == b"x"
    client.delete("k").ok()
    client.on_bucket("DELETE").ok()
    client.close()
    assert not by_hand.exists()


def test_pipes_sockets_and_dangling_symlinks_are_not_objects(disk: Client) -> None:
    os.mkfifo(disk.folder / "pipe")
    (disk.folder / "loop").symlink_to("loop")
    (disk.folder / "dangling").symlink_to("nowhere")
    (disk.folder / "round").symlink_to(".")
    with socket.socket(socket.AF_UNIX) as listener:
        os.chdir(disk.folder)  # a socket's path is short
        try:
            listener.bind("socket")
        finally:
            os.chdir(HERE)
    disk.put("k", b"x").ok()
    assert disk.keys("p") == [] and disk.keys("k") == ["k"] and disk.keys("s") == []
    for key in ("pipe", "loop", "dangling", "socket"):
        assert disk.get(key).error == "NoSuchKey"


def test_a_symlink_loop_is_followed_only_up_to_the_longest_key(disk: Client) -> None:
    for name in ("x" * 99, "y" * 99):
        (disk.folder / name).symlink_to(".")
    began = time.monotonic()
    assert disk.keys() == []
    disk.on_bucket("DELETE")
    assert time.monotonic() - began < 10


def test_a_deletion_removes_the_directories_that_are_empty_after_it(disk: Client) -> None:
    for key in ("a/b/c/d", "a/b/e"):
        disk.put(key, b"x").ok()
    disk.delete("a/b/c/d").ok()
    assert not (disk.folder / "a/b/c").exists() and (disk.folder / "a/b/e").exists()
    disk.delete("a/b/e").ok()
    assert disk.folder.is_dir() and list(disk.folder.iterdir()) == []
    disk.put("a", b"now a file").ok()
    assert (disk.folder / "a").read_bytes() == b"now a file"


def test_a_listing_shows_the_changes_of_other_programs_at_once(folder: Path) -> None:
    """With this constant, the server caches the names of a directory that was changed just now."""
    run = CHANGED.format("patch_names(RACY_SECONDS=-1.0)")
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3, bucket = server.client("bucket"), folder / "bucket"
        for key in ("a", "b"):
            (bucket / key).write_bytes(b"x")
        for _ in range(3):
            assert s3.keys() == ["a", "b"]
        (bucket / "c").write_bytes(b"x")
        (bucket / "a").unlink()
        assert s3.keys() == ["b", "c"]
        before = bucket.stat().st_mtime_ns
        (bucket / "d").write_bytes(b"x")
        os.utime(bucket, ns=(before, before))  # as rsync, cp and tar do
        assert s3.keys() == ["b", "c", "d"]
        s3.close()


@pytest.mark.parametrize("path", ["//key", "//newbucket/key", "//.uploads/x", "//.meta/x"])
def test_no_request_reaches_outside_a_bucket(disk: Client, path: str) -> None:
    before = sorted(entry.name for entry in disk.folder.parent.iterdir())
    for method in ("PUT", "GET", "DELETE"):
        answer = disk.request(method, path)
        assert answer.status in (400, 404, 405)
    assert sorted(entry.name for entry in disk.folder.parent.iterdir()) == before


def test_a_symlink_to_a_directory_is_not_replaced_by_an_object(
    disk: Client, tmp_path: Path
) -> None:
    (tmp_path / "album").mkdir()
    (tmp_path / "album/one").write_bytes(b"1")
    (disk.folder / "photos").symlink_to(tmp_path / "album")
    disk.put("photos", b"beside").ok()
    assert disk.get("photos/one").body == b"1" and disk.get("photos").body == b"beside"


def test_a_key_at_or_below_a_dangling_symlink_can_be_stored(disk: Client) -> None:
    (disk.folder / "dang").symlink_to(disk.folder / "nothing")
    (disk.folder / "loop").symlink_to(disk.folder / "loop")
    for key in ("dang/x", "loop/x", "loop"):
        disk.put(key, b"x").ok()
        assert disk.get(key).body == b"x"
    assert disk.keys() == ["dang/x", "loop", "loop/x"]


def test_a_listing_follows_a_symlink_whose_target_appears_later(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, on a disk that is mounted later. The symlink's directory keeps its date."""
    monkeypatch.setattr(listing_caches, "RACY_SECONDS", -1.0)  # cache the names of all directories
    store, disk = ServerStore(str(folder)), folder.parent / "disk"
    store.create_bucket("bucket")
    for link in ("bucket/file", "bucket/folder", "other-bucket"):
        (folder / link).symlink_to(disk / link.replace("/", "-"))

    def found() -> tuple[list[str], list[str], list[str]]:
        keys, groups = ([info.key for info in store.scan("bucket", "", "", d)] for d in ("", "/"))
        return keys, groups, [bucket.name for bucket in store.list_buckets()]

    assert found() == ([], [], ["bucket", "other-bucket"])  # a bucket without its disk exists
    (disk / "bucket-folder").mkdir(parents=True)
    (disk / "other-bucket").mkdir()
    for path in ("bucket-file", "bucket-folder/x"):
        (disk / path).write_bytes(b"x")
    keys = ["file", "folder/x"]
    assert found() == (keys, keys, ["bucket", "other-bucket"])
    shutil.rmtree(disk)
    assert found() == ([], [], ["bucket", "other-bucket"])


def test_listing_a_bucket_without_permission_to_read_it_is_an_error(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an empty listing, `aws s3 sync --delete` would delete the local files."""
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(PermissionError):
        next(store.scan("bucket", "", "", ""), None)


def test_a_new_bucket_does_not_have_the_uploads_of_a_deleted_one(folder: Path) -> None:
    """A server that crashes during DeleteBucket leaves them behind."""
    store = ServerStore(str(folder))
    part_of_an_upload(store)
    (folder / "bucket").rmdir()
    store.create_bucket("bucket")
    assert list(store.scan(zs3.UPLOADS, "", "", "")) == []


def test_a_bucket_with_only_empty_directories_can_be_deleted(disk: Client) -> None:
    (disk.folder / "left/over").mkdir(parents=True)
    assert disk.keys() == [] and disk.list(delimiter="/").texts("CommonPrefixes/Prefix") == []
    disk.on_bucket("DELETE").ok()
    assert not disk.folder.exists()


def test_deleting_a_bucket_without_permission_to_read_it_is_BucketNotEmpty(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    stored(store, b"x")

    def refuse(path: str) -> Any:
        raise PermissionError(errno.EACCES, "on purpose")

    with monkeypatch.context() as patched:
        patched.setattr(os, "scandir", refuse)
        patched.setattr(os, "listdir", refuse)
        with raises("BucketNotEmpty"):
            store.delete_bucket("bucket")
    assert store.stat_object("bucket", "k").size == 1
    (folder / "bucket" / "k").unlink()
    store.delete_bucket("bucket")
    assert not (folder / "bucket").exists()


def test_concurrent_puts_and_deletions_in_one_directory_succeed(disk: Client) -> None:
    clients = [disk.using(ADMIN) for _ in range(8)]

    def act(number: int) -> Answer:
        for _ in range(40):
            clients[number].put(f"dir/sub/{number}", b"x").ok()
            assert clients[number].get(f"dir/sub/{number}").ok().body == b"x"
            clients[number].delete(f"dir/sub/{number}").ok()
        return clients[number].put(f"dir/{number}", b"x").ok()

    race(8, act)
    for client in clients:
        client.close()
    assert disk.keys() == [f"dir/{number}" for number in range(8)]


def test_a_key_and_its_own_prefix_are_stored_in_either_order(disk: Client) -> None:
    for first, second in (("a", "a/b"), ("x/y/z", "x/y"), ("p/", "p"), ("q", "q/")):
        disk.put(first, b"1").ok()
        disk.put(second, b"2").ok()
        assert disk.get(first).ok().body == b"1" and disk.get(second).ok().body == b"2"
        disk.delete(first).ok()
        assert disk.get(first).error == "NoSuchKey" and disk.get(second).ok().body == b"2"
        disk.put(first, b"3").ok()
        disk.delete(second).ok()
        assert disk.get(first).ok().body == b"3" and disk.get(second).error == "NoSuchKey"
        disk.delete(first).ok()
    assert disk.keys() == []
    disk.on_bucket("DELETE").ok()


def test_the_extended_attribute_keeps_its_released_format(disk: Client) -> None:
    """Later releases read it. Fields may be added, but not changed."""
    disk.put(
        "k",
        DATA,
        content_type="text/x",
        x_amz_meta_a="1",
        x_amz_checksum_sha1=checksum("SHA1", DATA),
    ).ok()
    upload_with_checksums(disk, "parts", PARTS, "CRC32", "COMPOSITE").ok()
    disk.put("plain", DATA).ok()
    disk.put("summed", DATA, x_amz_checksum_crc32=checksum("CRC32", DATA)).ok()
    keys = ("k", "parts", "plain", "summed")
    try:
        texts = [os.getxattr(disk.folder / key, "user.zs3").decode() for key in keys]
    except AttributeError, OSError:
        pytest.skip("no extended attributes here")
    times = [(disk.folder / key).stat().st_mtime_ns for key in keys]
    md5 = base64.b64encode(hashlib.md5(DATA).digest()).decode()
    assert texts[2:] == [
        f"{times[2]} 3500 {md5}", f"{times[3]} 3500 {md5} CRC32={checksum('CRC32', DATA)}",
    ]  # fmt: skip
    assert max(map(len, texts[2:])) <= 68, "longer ones do not fit into an inode of 256 bytes"
    records = [json.loads(text) for text in texts[:2]]
    assert [record.pop("mtime") for record in records] == times[:2]
    assert len(records[1].pop("upload_id")) >= 16
    assert records == [
        {
            "size": 3500, "etag": md5_hex(DATA), "headers": {"content-type": "text/x",
            "x-amz-meta-a": "1"},
            "checksums": {"SHA1": checksum("SHA1", DATA)}, "checksum_type": "FULL_OBJECT",
        },
        {
            "size": sum(map(len, PARTS)), "etag": multipart_etag(PARTS).strip('"'),
            "checksums": {"CRC32": checksum_of_checksums("CRC32", PARTS)},
            "checksum_type": "COMPOSITE",
            "parts": [[len(part), checksum("CRC32", part)] for part in PARTS],
        },
    ]  # fmt: skip


def test_an_extended_attribute_of_an_older_version_is_read(disk: Client) -> None:
    """Earlier releases wrote JSON for all objects."""
    (disk.folder / "k").write_bytes(DATA)
    etag, crc = md5_hex(DATA), checksum("CRC32", DATA)
    record = {
        "mtime": (disk.folder / "k").stat().st_mtime_ns, "size": len(DATA), "etag": etag,
        "checksums": {"CRC32": crc}, "checksum_type": "FULL_OBJECT",
    }  # fmt: skip
    try:
        os.setxattr(disk.folder / "k", "user.zs3", json.dumps(record).encode())
    except AttributeError, OSError:
        pytest.skip("no extended attributes here")
    answer = disk.get("k", x_amz_checksum_mode="ENABLED").ok()
    assert answer.etag == f'"{etag}"' and answer.headers["x-amz-checksum-crc32"] == crc


@pytest.mark.parametrize("text", [b"", b"1 2", b"1 x ==", b"a b c d", b"\xff", b"[1]", b"{}", b"1"])
def test_an_attribute_of_another_program_is_ignored(disk: Client, text: bytes) -> None:
    disk.put("k", DATA).ok()
    try:
        os.setxattr(disk.folder / "k", "user.zs3", text)
    except AttributeError, OSError:
        pytest.skip("no extended attributes here")
    answer = disk.get("k").ok()
    assert answer.body == DATA and answer.etag.endswith('-0"')


@pytest.mark.parametrize("prelude", PRELUDES)
def test_objects_keep_their_metadata_where_system_calls_are_missing(
    folder: Path, prelude: str
) -> None:
    run = BEFORE.format(PRELUDES[prelude])
    with Server(
        ACL, "--bucket=bucket", f"--min-part-size={MIN_PART}", data=folder, prelude=run
    ) as server:
        s3 = server.client("bucket")
        headers = {
            "content_type": "text/x",
            "x_amz_meta_a": "1",
            "x_amz_checksum_sha1": checksum("SHA1", DATA),
        }
        etag = s3.put("dir/k", DATA, **headers).ok().etag
        s3.put("dir/k/beside", b"x", content_type="text/y").ok()
        s3.multipart("big", PARTS).ok()
        for answer in (s3.get("dir/k").ok(), s3.copy("dir/k", "copy") and s3.get("copy").ok()):
            assert answer.body == DATA and answer.etag == etag
            assert (
                answer.headers["content-type"] == "text/x" and answer.headers["x-amz-meta-a"] == "1"
            )
        assert s3.get("big", {"partNumber": 2}).ok().body == PARTS[1]
        assert s3.keys() == ["big", "copy", "dir/k", "dir/k/beside"]
        (folder / "bucket/dir/k").write_bytes(b"edited")
        edited = s3.get("dir/k").ok()
        assert edited.etag != etag and "-" in edited.etag
        s3.put("dir/k", b"plain").ok()
        assert s3.head("dir/k").headers["content-type"] == "binary/octet-stream"
        (folder / "bucket/copy").unlink()
        (folder / "bucket/copy").write_bytes(b"another")
        assert "x-amz-meta-a" not in s3.get("copy").ok().headers
        keys = s3.keys()
        assert all(s3.delete(key).ok() for key in keys)
        s3.on_bucket("DELETE").ok()
        assert s3.service().texts("Buckets/Bucket/Name") == []
        s3.close()
    files = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    assert [path for path in files if path.parts[0] != ".locks"] == [Path(zs3.PLUS_MARK, "keep")]


@pytest.mark.heavy
def test_objects_survive_a_restart(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        for key in AWKWARD_KEYS:
            s3.put(key, key.encode(), x_amz_meta_a="1").ok()
        number = s3.create_upload("upload")
        part = s3.put_part("upload", number, 1, b"part").ok()
        listed = s3.list(encoding_type="url").body
        s3.close()
        assert server.stop() == 0
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        assert s3.list(encoding_type="url").body == listed
        for key in AWKWARD_KEYS:
            got = s3.get(key).ok()
            assert got.body == key.encode() and got.headers["x-amz-meta-a"] == "1"
        s3.complete("upload", number, [(1, part.etag)]).ok()
        s3.close()


def test_kill_9_during_a_put_leaves_the_previous_object(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"old", x_amz_meta_a="1").ok()
        for key in ("k", "new", "new/er"):
            connection = s3.connect()
            connection.send(signed_put(s3, key, 2_000_000) + bytes(1_500_000))
        done = s3.put("answered", DATA, content_type="text/x").ok()
        server.kill()
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        assert s3.keys() == ["answered", "k"]
        got = s3.get("k").ok()
        assert got.body == b"old" and got.headers["x-amz-meta-a"] == "1"
        got = s3.get("answered").ok()
        assert (
            got.body == DATA and got.etag == done.etag and got.headers["content-type"] == "text/x"
        )
        s3.close()


@pytest.mark.slow
def test_kill_9_at_any_moment_leaves_the_previous_or_the_new_object(folder: Path) -> None:
    rng, is_killed = random.Random(13), threading.Event()
    possible: dict[str, set[bytes | None]] = {f"dir/{number}": {None} for number in range(5)}
    for _ in range(5):
        with Server(ACL, "--bucket=bucket", f"--min-part-size={MIN_PART}", data=folder) as server:
            s3 = server.client("bucket")
            for key, bodies in possible.items():
                answer = s3.get(key)
                body = answer.body if answer.status == 200 else None
                assert body in bodies
                possible[key] = {body}

            def kill(server: Server = server) -> None:
                is_killed.set()
                server.kill()

            is_killed.clear()
            timer = threading.Timer(rng.uniform(0.02, 0.15), kill)
            timer.start()
            try:
                while True:
                    key = rng.choice([*possible])
                    parts = [rng.randbytes(MIN_PART), rng.randbytes(rng.randrange(200_000))]
                    possible[key].add(b"".join(parts))
                    if rng.random() < 0.3:
                        s3.multipart(key, parts).ok()
                    else:
                        s3.put(key, b"".join(parts)).ok()
                    possible[key] = {b"".join(parts)}
            except OSError, AssertionError:
                assert is_killed.is_set()
            timer.join()
            s3.close()


def age(path: Path, seconds: float) -> None:
    """Backdate a directory and everything in it."""
    for item in [*path.rglob("*"), path]:
        then = item.lstat().st_mtime - seconds
        os.utime(item, (then, then), follow_symlinks=False)


def test_expired_uploads_and_temporary_files_are_removed_at_startup(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        s3.put_part("stale", s3.create_upload("stale"), 1, b"x").ok()
        s3.put("k", b"x").ok()
        s3.close()
        # Without this file, the next start doesn't trust the clock, and keeps the upload.
        wait_until((folder / ".locks/time").exists)
        server.stop()
    (folder / ".tmp/left-behind").write_bytes(b"half an object")
    age(folder, 8 * DAY)
    later = CHANGED.format("zs3.TEMP_SECONDS = -1.0")
    with Server(ACL, data=folder, prelude=later) as server:
        s3 = server.client("bucket")
        wait_until(lambda: s3.on_bucket("GET", "uploads").ok().texts("Upload") == [])
        wait_until(lambda: not (folder / ".tmp/left-behind").exists())
        assert s3.get("k").ok().body == b"x"
        s3.close()


def test_without_xattrs_an_object_that_is_moved_away_and_back_keeps_its_metadata(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """tar and rsync restore the sidecar file below .meta before the object."""

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "not supported")

    monkeypatch.setattr(os, "setxattr", refuse)
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    info = stored(store, b"x", kind="text/x")
    (folder / "bucket/k").rename(folder / "away")
    store = ServerStore(str(folder))
    assert list(store.scan("bucket", "", "", "")) == []
    (folder / "away").rename(folder / "bucket/k")
    assert store.stat_object("bucket", "k") == info


@pytest.mark.heavy
def test_an_upload_is_removed_after_upload_expiry(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        number = s3.create_upload("k")
        s3.put_part("k", number, 1, b"x").ok()
        s3.close()
        wait_until((folder / ".locks/time").exists)  # so that later starts trust the clock
        server.stop()
    age(folder, 6 * DAY)
    for flags in ([], ["--upload-expiry=0"]):
        with Server(ACL, *flags, data=folder) as server:
            s3 = server.client("bucket")
            s3.get("k")
            assert s3.on_bucket("GET", "uploads").ok().texts("Upload/UploadId") == [number]
            s3.close()
    with Server(ACL, "--upload-expiry=5d", data=folder) as server:
        s3 = server.client("bucket")
        wait_until(lambda: s3.on_bucket("GET", "uploads").ok().texts("Upload") == [])
        s3.close()


def test_a_file_is_not_locked_when_it_becomes_an_object(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On an SMB share, others could not read it (flock(2), "CIFS details")."""
    store, rename, renamed = ServerStore(str(folder)), os.rename, []

    def check(source: str, target: str) -> None:
        if os.path.isfile(source):
            with open(source, "r+b") as file:
                zs3.fcntl.flock(file, zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB)
            renamed.append(target)
        rename(source, target)

    monkeypatch.setattr(os, "rename", check)
    store.create_bucket("bucket")
    for key in ("k", "k", "dir/"):
        stored(store, b"x", key)
    store.close()
    assert len(renamed) >= 3 and not list((folder / ".locks").glob("temp-*"))


@pytest.mark.skipif(not hasattr(os, "fork"), reason="the system has no fork()")
def test_a_process_that_is_forked_during_a_write_does_not_keep_the_lock(folder: Path) -> None:
    """It has copies of the open files, and with them the locks."""
    forks: list[int] = []

    class Forking(zs3.Condition):
        def check(self, current: zs3.ObjectInfo | None) -> None:
            if not (pid := os.fork()):
                time.sleep(60)
                os._exit(0)
            forks.append(pid)

    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    try:
        store.put_object("bucket", "k", body_of(b"old"), {}, Forking("*"))
        writer = threading.Thread(target=stored, args=(store, b"new", "k"), daemon=True)
        writer.start()
        writer.join(20)
        assert forks and not writer.is_alive()
        assert store.stat_object("bucket", "k").etag == md5_hex(b"new")
    finally:
        for pid in forks:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def test_a_put_that_the_disk_rejects_leaves_the_previous_object(folder: Path) -> None:
    limit = "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))"
    with Server(ACL, "--bucket=bucket", data=folder, prelude=BEFORE.format(limit)) as server:
        s3 = server.client("bucket")
        s3.put("k", b"old").ok()
        answer = s3.put("k", bytes(300_000))
        assert answer.error in ("InsufficientStorage", "InternalError")
        assert unchanged(s3, "k", b"old")
        s3.put("k", bytes(90_000)).ok()
        assert not list((folder / ".tmp").glob("*")), "no temporary file is left"
        s3.close()


@pytest.mark.parametrize("flags", [["--fsync"], []])
def test_only_with_fsync_the_server_flushes_objects(folder: Path, flags: list[str]) -> None:
    log_paths = """
def log_and_fsync(file, fsync=os.fsync):
    os.write(2, f"flush {os.readlink(f'/proc/self/fd/{file}')}\\n".encode())
    fsync(file)
os.fsync = log_and_fsync
"""
    run = CHANGED.replace("{}", log_paths)
    with Server(ACL, "--bucket=bucket", *flags, data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        s3.put("dir/k", b"x").ok()
        s3.close()
        server.wait_for_line("PUT /bucket/dir/k")
        assert bool(flags) == (f"flush {folder}/bucket/dir" in server.lines)


def test_with_fsync_a_new_or_deleted_bucket_flushes_the_data_directory(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, paths = ServerStore(str(folder), fsync=True), flushes(monkeypatch)
    store.create_bucket("bucket")
    assert paths[-1] == str(folder)
    paths.clear()
    store.delete_bucket("bucket")
    assert paths == [str(folder)]


def test_with_fsync_a_put_flushes_the_file_before_its_rename_and_the_directories_after_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, bucket = ServerStore(str(folder), fsync=True), folder / "bucket"
    store.create_bucket("bucket")
    paths = flushes(monkeypatch)
    stored(store, b"x", "a/b/c")
    assert Path(paths[0]).parent == folder / ".tmp"
    assert paths[1:] == [str(bucket), str(bucket / "a"), str(bucket / "a/b")]


def test_the_acl_of_a_file_of_another_user_changes_only_if_it_has_no_attribute(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its extended attribute can be read but not written, and a sidecar file would have no
    effect."""
    store = ServerStore(str(folder))
    store.create_bucket("bucket")
    stored(store, b"x", "k")
    (folder / "bucket/copied").write_bytes(b"x")  # without an attribute

    def refuse(path: str, *_: object) -> None:
        raise PermissionError(errno.EACCES, "no permission", path)

    monkeypatch.setattr(os, "setxattr", refuse)
    monkeypatch.setattr(os, "removexattr", refuse)
    try:
        os.getxattr(folder / "bucket/k", "user.zs3")
    except AttributeError, OSError:
        pytest.skip("no extended attributes here")
    with pytest.raises(PermissionError):
        store.change("bucket", "k", "x-amz-acl", "public-read")
    assert store.stat_object("bucket", "k").headers == {}
    store.change("bucket", "copied", "x-amz-acl", "public-read")
    assert store.stat_object("bucket", "copied").headers == {"x-amz-acl": "public-read"}


def test_with_fsync_a_put_flushes_the_sidecar_file_before_the_object(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError("this file system has no attributes")

    monkeypatch.setattr(os, "setxattr", refuse)
    store = ServerStore(str(folder), fsync=True)
    store.create_bucket("bucket")
    paths = flushes(monkeypatch)
    stored(store, b"x")
    (side,) = (path for path in (folder / ".meta/bucket").glob("*/*") if path.is_file())
    assert {f"{side}.new", str(side.parent)} <= set(paths[: paths.index(str(folder / "bucket"))])


def test_changing_the_tags_of_a_file_that_is_edited_meanwhile_is_SlowDown(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the new content would have the old ETag."""
    store, getxattr = ServerStore(str(folder)), os.getxattr
    store.create_bucket("bucket")
    info = stored(store, b"old")

    def edit_and_getxattr(*given: Any) -> bytes:
        (folder / "bucket/k").write_bytes(b"new")
        return getxattr(*given)

    with monkeypatch.context() as patch, raises("SlowDown"):
        patch.setattr(os, "getxattr", edit_and_getxattr)
        store.change("bucket", "k", "x-amz-tagging", "a=b")
    assert store.stat_object("bucket", "k").etag != info.etag
