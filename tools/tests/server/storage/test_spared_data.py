"""Whatever deletes a server's data deletes only what it should."""

import contextlib
import os
import sys
import time

import pytest

import zs3
from support.boto import raw_client
from support.guards import request_by
from support.stores import body_of, raises, stored
from zs3_tools.program.serving import delete_uploads
from zs3_tools.server.storage import versioned_files
from zs3_tools.server.storage.store import ServerStore
from zs3_tools.server.storage.versions import SUSPENDED

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs symbolic links")


def keys(store, bucket="bucket"):
    return [info.key for info in store.scan(bucket, "", "", "")]


def begin_upload(store, upload_id, bucket="bucket"):
    """Store an upload's record and one part, and return their keys."""
    names = [zs3.part_key(bucket, upload_id, number) for number in (0, 1)]
    for name in names:
        store.put_object(zs3.UPLOADS, name, body_of(b"part"), {}, zs3.NO_CONDITION)
    return names


@pytest.mark.parametrize("kind", [zs3.FileStore, ServerStore], ids=["lone", "full"])
def test_a_deletion_spares_its_neighbors_and_its_bucket(tmp_path, kind):
    with contextlib.closing(kind(str(tmp_path))) as store:
        store.create_bucket("bucket")
        for key in "a/k", "a/other":
            stored(store, b"", key)
        for key in "a", "a/k":
            store.delete_object("bucket", key, zs3.NO_CONDITION)
        assert keys(store) == ["a/other"]
        store.delete_object("bucket", "a/other", zs3.NO_CONDITION)
        assert os.listdir(tmp_path / "bucket") == []


@pytest.mark.parametrize("kind", [zs3.FileStore, ServerStore], ids=["lone", "full"])
def test_DeleteBucket_spares_files_that_are_not_objects_and_the_configuration(tmp_path, kind):
    with contextlib.closing(kind(str(tmp_path))) as store:
        store.create_bucket("bucket", {zs3.ACL: "private"})
        (tmp_path / "bucket/a").mkdir()
        (tmp_path / "bucket/a/link").symlink_to("a disk that is not mounted")
        before = set(tmp_path.glob(".meta/bucket/*"))
        with raises("BucketNotEmpty"):
            store.delete_bucket("bucket")
        assert (tmp_path / "bucket/a/link").is_symlink()
        assert set(tmp_path.glob(".meta/bucket/*")) == before


def test_DeleteBucket_spares_an_encoded_key_that_arrives_at_the_last_moment(store, tmp_path):
    stored(store, b"late", "a//b")
    with pytest.raises(OSError, match="not empty"):
        store.files.delete_bucket("bucket")
    assert keys(store) == ["a//b"]


def test_a_rejected_DeleteBucket_spares_the_uploads(store):
    stored(store, b"")
    upload = begin_upload(store, "0" * 32)
    with raises("BucketNotEmpty"):
        zs3.delete_bucket(store, request_by("admin"))
    assert keys(store, zs3.UPLOADS) == upload


def test_discarding_an_upload_spares_other_uploads(store):
    begin_upload(store, "0" * 32)
    other = begin_upload(store, "1" * 32)
    zs3.discard_upload(store, "bucket", "0" * 32)
    assert keys(store, zs3.UPLOADS) == other


def test_an_upload_expires_only_if_its_latest_part_is_old(store):
    upload = begin_upload(store, "0" * 32)
    store.files.now = lambda: 10**9
    store.put_object(zs3.UPLOADS, upload[0], body_of(b""), {}, zs3.NO_CONDITION)
    begin_upload(store, "1" * 32)
    delete_uploads(store, before=time.time() - zs3.DAY_SECONDS)
    assert keys(store, zs3.UPLOADS) == upload


def test_the_temporary_files_of_a_running_server_are_no_leftovers(store, tmp_path):
    temporary = tmp_path / ".tmp" / f"{store.token}-1"
    temporary.touch()
    zs3.delete_leftovers(str(tmp_path))
    assert temporary.exists()


def test_an_abort_or_a_failed_completion_needs_the_right_key_and_parts():
    with zs3.start(bucket="photos") as server, contextlib.closing(raw_client(server)) as s3:
        upload = s3.create_upload("k")
        part = s3.put_part("k", upload, 1, b"part").ok()
        assert s3.on_key("DELETE", "other", {"uploadId": upload}).error == "NoSuchUpload"
        assert s3.complete("k", upload, [(2, part.etag)]).error == "InvalidPart"
        s3.complete("k", upload, [(1, part.etag)]).ok()


@pytest.mark.parametrize("change", ["upload", "deletion"])
def test_a_change_while_versioning_is_suspended_spares_all_versions_but_null(store, change):
    for state, body in (zs3.ENABLED, b"1"), (SUSPENDED, b"22"), (zs3.ENABLED, b"333"):
        store.versions.set_state("bucket", state)
        stored(store, body)
    store.versions.set_state("bucket", SUSPENDED)
    if change == "upload":
        stored(store, b"")
    else:
        store.delete_object("bucket", "k", zs3.NO_CONDITION)
    assert [each.info.size for each in store.versions.scan("bucket", "", "", "", "")] == [0, 3, 1]


def test_a_reset_spares_other_buckets_and_the_targets_of_links(folder, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere/k").touch()
    with zs3.start(data_dir=folder, bucket="photos,other") as server:
        (folder / "other/k").touch()
        (folder / "photos/link").symlink_to(tmp_path / "elsewhere")
        server.reset("photos")
        assert (folder / "other/k").exists() and (tmp_path / "elsewhere/k").exists()


def test_a_batch_that_deletes_nothing_spares_all_versions(store, monkeypatch):
    monkeypatch.setattr(versioned_files, "PREPARE_SECONDS", 3600)
    store.versions.set_state("bucket", zs3.ENABLED)
    for body in b"1", b"22":
        stored(store, body)
    with store.deleting("bucket", [("k", "", zs3.NO_CONDITION)]):
        pass  # as if the key's condition had failed
    assert [each.info.size for each in store.versions.scan("bucket", "", "", "", "")] == [2, 1]
