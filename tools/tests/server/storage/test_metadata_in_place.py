"""A large object that is copied onto itself gets new metadata and a new date, but no new file."""

import contextlib
import os
import sys

import pytest

import zs3
from support import eviction
from support.checksums import md5_base64
from support.client import tagging
from support.flushes import Disk
from support.releases import RELEASES, unpack
from support.servers import ACL, Server, run_zs3, wait_until
from support.versions import set_versioning, versions
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

BODY = bytes(range(256)) * 400
LONG = "x" * 5000  # on ext4, this needs a sidecar file


@pytest.fixture
def disk(folder):
    with Disk(folder) as disk:
        disk.start(fsync=True, bucket="bucket")
        yield disk


@pytest.fixture
def client(disk):
    client = disk.client("bucket")
    client.put("k", BODY, x_amz_meta_mtime="old").ok()
    return client


@pytest.fixture
def path(disk):
    return disk.data / "bucket/k"


def touch(s3, key="k", **headers):
    return s3.copy(key, key, x_amz_metadata_directive="REPLACE", x_amz_meta_mtime="new", **headers)


def date(s3):
    return s3.list().text("Contents/LastModified")


def file_of(path):
    return path.stat().st_ino, path.stat().st_mtime_ns


def stored(disk):
    return zs3.FileStore(str(disk.data), read_only=True).stat_object("bucket", "k")


@pytest.mark.parametrize("sizes", [("a", "b"), (LONG, "a", LONG, LONG + "b")], ids=len)
def test_the_file_and_etag_stay_while_the_metadata_and_date_change(disk, client, path, sizes):
    before = file_of(path), client.head("k").headers["etag"]
    for text in sizes:
        earlier = stored(disk).modified
        response = touch(client, content_disposition=text).ok()
        got = client.get("k").ok()
        assert (file_of(path), got.headers["etag"]) == before
        assert (got.headers["x-amz-meta-mtime"], got.headers["content-disposition"]) == (
            "new",
            text,
        )
        assert got.body == BODY and zs3.OWN_DATE not in got.headers
        assert stored(disk).modified > earlier and date(client) == response.text("LastModified")


def test_it_flushes_the_file_and_its_directory(disk, client):
    assert disk.flushes_of(lambda: touch(client)) == ["bucket/k", "bucket"]
    assert disk.with_failure(lambda: touch(client), 1).error == "InternalError"


def test_a_sidecar_file_stays_until_the_attribute_is_flushed(disk, client):
    touch(client, content_disposition=LONG).ok()
    if not (sidecars := [*disk.data.glob(".meta/bucket/*/*")]):
        pytest.skip("this disk has room for large attributes")
    disk.with_failure(lambda: touch(client), 1)
    assert sidecars[0].exists()


def test_the_date_survives_tags_and_versioning(disk, client):
    touch(client).ok()
    modified = stored(disk).modified
    client.on_key("PUT", "k", "tagging", tagging([("a", "b")])).ok()
    set_versioning(client, "Enabled")
    assert stored(disk).modified == modified
    client.put("k", b"newer").ok()
    assert client.get("k", {"versionId": "null"}).ok().body == BODY


@pytest.mark.parametrize("keeps_mtime", [False, True])
def test_a_file_that_is_edited_afterward_can_be_tagged(disk, client, path, keeps_mtime):
    touch(client).ok()
    mtime = path.stat().st_mtime_ns if keeps_mtime else 10**18
    path.write_bytes(BODY + b"more")
    os.utime(path, ns=(mtime, mtime))
    client.on_key("PUT", "k", "tagging", tagging([("a", "b")])).ok()
    assert keeps_mtime or stored(disk).modified == 10**9


def test_bit_rot_is_still_found_afterward(client, path):
    status = path.stat()
    path.write_bytes(b"!" + BODY[1:])
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    touch(client).ok()
    assert client.get("k").error == "ObjectCorrupted"
    assert touch(client, x_amz_checksum_algorithm="SHA256").error == "ObjectCorrupted"


def test_a_file_that_has_to_be_copied_is_verified(client, path):
    status = path.stat()
    path.write_bytes(b"!" + BODY[1:])
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    os.link(path, path.with_name("other"))
    assert touch(client).error == "ObjectCorrupted"


def test_a_multipart_object_keeps_its_etag_unless_the_copy_names_a_checksum(client):
    upload = client.create_upload("k")
    part = client.put_part("k", upload, 1, BODY).ok().headers["etag"]
    etag = client.complete("k", upload, [(1, part)]).ok().text("ETag")
    assert touch(client).ok().text("ETag") == etag
    response = touch(client, x_amz_checksum_algorithm="SHA256").ok()
    assert response.text("ETag") == part and response.text("ChecksumSHA256")
    assert client.get("k").ok().body == BODY


def test_a_multipart_object_gets_its_md5_under_the_same_key_in_another_bucket(disk, client):
    etag = client.head("k").headers["etag"]
    other = disk.client("other")
    other.on_bucket("PUT").ok()
    other.multipart("k", [BODY]).ok()
    assert client.put("k", x_amz_copy_source="other/k").ok().text("ETag") == etag


def test_conditions_apply(client):
    assert touch(client, if_none_match="*").error == "PreconditionFailed"
    assert touch(client, if_match='"00"').error == "PreconditionFailed"
    assert client.head("k").headers["x-amz-meta-mtime"] == "old"
    touch(client, if_match=client.head("k").headers["etag"]).ok()


@pytest.mark.parametrize("kind", ["hard link", "symlink"])
def test_another_name_of_the_file_keeps_its_metadata(client, path, kind):
    other = path.with_name("other")
    path.rename(other)
    (os.link if kind == "hard link" else os.symlink)(other, path)
    touch(client).ok()
    assert [client.head(key).headers["x-amz-meta-mtime"] for key in ("k", "other")] == [
        "new",
        "old",
    ]


def test_a_file_from_another_program_gets_its_md5(client, path):
    etag = client.head("k").headers["etag"]
    path.unlink()
    path.write_bytes(BODY)
    assert touch(client).ok().text("ETag") == etag


def test_with_versioning_it_makes_a_version(client):
    set_versioning(client, "Enabled")
    touch(client).ok()
    found = [client.head("k", {"versionId": row.id}) for row in versions(client)]
    assert [each.headers["x-amz-meta-mtime"] for each in found] == ["new", "old"]


def touch_during(disk, event, condition=zs3.NO_CONDITION):
    """Copy the object onto itself, and call event() just before the copy locks its key."""

    def describe():
        event()
        return info

    store = ServerStore(str(disk.data))
    info, content = store.open_object("bucket", "k")
    with contextlib.closing(store), contextlib.closing(content):
        store.copy_object("bucket", "k", content, describe, condition)


def test_an_upload_in_between_does_not_get_the_old_digests(disk, client):
    touch_during(disk, lambda: client.put("k", BODY[::-1]).ok())
    assert client.get("k").ok().body == BODY


def test_an_edit_in_between_does_not_get_the_old_digests(disk, client, path):
    def edit():
        path.write_bytes(BODY[::-1])
        os.utime(path, (10**9, 10**9))

    with pytest.raises(zs3.S3Error) as raised:
        touch_during(disk, edit)
    assert raised.value.code == "SlowDown" and client.get("k").ok().body == BODY[::-1]


def test_a_condition_is_checked_again_under_the_lock(disk, client):
    def refuse_tagged(current):
        if zs3.TAGS in current.headers:
            raise zs3.S3Error("PreconditionFailed")

    def tag():
        client.on_key("PUT", "k", "tagging", tagging([("a", "b")])).ok()

    with pytest.raises(zs3.S3Error):
        touch_during(disk, tag, zs3.Condition(guards=(refuse_tagged,)))
    assert stored(disk).headers[zs3.TAGS] == "a=b"


def test_versioning_that_is_enabled_in_between_keeps_the_earlier_version(disk, client):
    touch_during(disk, lambda: set_versioning(client, "Enabled"))
    assert len(versions(client)) == 2


def test_lifecycle_rules_count_from_the_new_date(disk, client):
    rule = "<Status>Enabled</Status><Filter/><Expiration><Days>10</Days></Expiration>"
    body = f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>".encode()
    client.on_bucket("PUT", "lifecycle", body, {"content-md5": md5_base64(body)}).ok()
    client.put("untouched", BODY).ok()
    disk.server.advance(days=8)
    touch(client).ok()
    disk.server.advance(days=8)
    assert client.keys() == ["k"]


@pytest.mark.slow
def test_eviction_counts_it_as_a_use(tmp_path):
    with eviction.serving(tmp_path) as s3:
        first, second, *_ = eviction.upload(s3, "old", 5)
        touch(s3, first).ok()
        for number in range(20):
            if not s3.keys(second):
                break
            s3.put(f"new{number}", eviction.CLIP).ok()
        assert s3.keys(first) and not s3.keys(second)


def test_eviction_spares_the_object_before_the_change_has_finished(folder):
    def fill_bucket(path):
        if path == f"clips/{first}":
            eviction.upload(other, "new", 1)
            wait_until(lambda: not other.keys(second))

    with Disk(folder) as disk:
        disk.start(fsync=True, bucket="clips", evict="clips=1M")
        s3, other = disk.client("clips"), disk.client("clips")
        first, second, *_ = eviction.upload(s3, "old", 9)
        disk.on_flush = fill_bucket
        assert touch(s3, first).ok().text("ETag")
        assert s3.keys(first) and not s3.keys(second)


@pytest.mark.slow
def test_the_next_backup_has_the_change_and_the_earlier_backup_does_not(disk, client, tmp_path):
    (tmp_path / "to").mkdir()
    expected = []
    for _ in range(2):
        expected.append(stored(disk))
        done = run_zs3("backup", f"--data-dir={disk.data}", str(tmp_path / "to"))
        assert done.returncode == 0, done.stderr
        touch(client).ok()
    backups = [each.parent for each in tmp_path.glob("to/*/bucket") if not each.parent.is_symlink()]
    stores = [zs3.FileStore(str(each), read_only=True) for each in backups]
    found = [store.stat_object("bucket", "k") for store in stores]
    assert sorted(found, key=lambda info: info.modified) == expected


@pytest.mark.slow
def test_release_2_0_0_serves_the_object(disk, client, tmp_path):
    touch(client).ok()
    unpack(RELEASES["2.0.0"], tmp_path, "zs3.py")
    with (
        Server(ACL, data=disk.data, script=tmp_path / "zs3.py") as server,
        contextlib.closing(server.client("bucket")) as old,
    ):
        got = old.get("k").ok()
    assert (got.body, got.headers["etag"]) == (BODY, client.head("k").headers["etag"])
    assert got.headers["x-amz-meta-mtime"] == "new" and zs3.OWN_DATE not in got.headers
