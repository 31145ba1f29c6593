"""The version ID "null" names the same version before and after versioning is enabled."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.checksums import md5_base64
from support.client import Client, head_bytes, tagging
from support.marks import quick_on_cluster
from support.patches import patch_zs3
from support.servers import ACL
from support.versions import delete, delete_versions, id_of, set_versioning, versions
from zs3_tools.server.storage.store import ServerStore


@contextlib.contextmanager
def waiting_for_its_body(s3, method, query, body):
    """Begin a request for the key `k`, and finish it after the block."""
    path = f"/{s3.bucket}/k"
    given = {"expect": "100-continue", "content-length": str(len(body))}
    headers = s3.signed_head(method, path, query, given | {"content-md5": md5_base64(body)})
    with s3.connect() as connection:
        connection.send(head_bytes(method, f"{path}?{query}", headers))
        assert connection.file.readline() == b"HTTP/1.1 100 Continue\r\n"
        assert connection.file.readline() == b"\r\n"
        yield
        connection.send(body)
        connection.answer().ok()


@quick_on_cluster
def test_deleting_null_while_versioning_is_enabled_spares_a_newer_version(s3):
    s3.put("k", b"null").ok()
    with waiting_for_its_body(s3, "DELETE", "versionId=null", b"ignored"):
        set_versioning(s3, "Enabled")
        newer = id_of(s3.put("k", b"newer"))
    assert [row.id for row in versions(s3)] == [newer]


def test_tagging_null_while_versioning_is_enabled_spares_a_newer_version(s3):
    s3.put("k", b"null").ok()
    with waiting_for_its_body(s3, "PUT", "tagging=&versionId=null", tagging([("a", "b")])):
        set_versioning(s3, "Enabled")
        s3.put("k", b"newer").ok()
    assert s3.get("k", "tagging=&versionId=null").texts("TagSet/Tag/Key") == ["a"]
    assert s3.get("k", "tagging").texts("TagSet/Tag/Key") == []


def test_deleting_null_in_a_batch_while_versioning_is_enabled_adds_no_marker(tmp_path, monkeypatch):
    is_waiting = threading.Event()
    patch_zs3(monkeypatch, "LOCK_WAITS", [lambda *_: is_waiting.set()])
    with (
        contextlib.closing(ServerStore(str(tmp_path))) as store,
        zs3.start(data_dir=tmp_path, acl=ACL.removeprefix("--acl=")) as server,
        contextlib.closing(Client([int(server.url.rpartition(":")[2])], "bucket")) as s3,
        ThreadPoolExecutor(1) as pool,
    ):
        s3.on_bucket("PUT").ok()
        s3.put("k", b"null").ok()
        with store.lock("bucket", "k"):
            is_waiting.clear()
            batch = pool.submit(delete_versions, s3, [("k", "null")])
            assert is_waiting.wait(20)
            store.versions.set_state("bucket", zs3.ENABLED)
        assert batch.result().texts("Deleted/Key") == ["k"]
        assert versions(s3) == []


@contextlib.contextmanager
def client_with_extension(directory, source):
    """Yield a client of a new server that has loaded an extension with this source code."""
    (extension := directory / "own_extension.py").write_text(source)
    options = {"acl": ACL.removeprefix("--acl="), "extension": str(extension)}
    with (
        zs3.start(bucket="bucket", **options) as server,
        contextlib.closing(Client([int(server.url.rpartition(":")[2])], "bucket")) as s3,
    ):
        yield s3


OVERTAKING = """
from zs3 import CHANGING, ENABLED, NO_CONDITION, step

@step(CHANGING)
def overtake(request, change, *arguments):
    result = change(*arguments)
    if request.operation == "CopyObject":  # as another client can, just before the response
        request.store.versions.set_state(request.bucket, ENABLED)
        request.store.delete_object(request.bucket, request.key, NO_CONDITION)
    return result
"""


def test_a_copy_that_became_null_does_not_get_the_id_of_a_later_version(tmp_path):
    with client_with_extension(tmp_path, OVERTAKING) as s3:
        set_versioning(s3, "Suspended")
        s3.put("original", b"1").ok()
        assert s3.copy("original", "k").ok().headers.get(zs3.VERSION_ID, "null") == "null"


@quick_on_cluster
def test_without_versioning_the_deletion_of_null_returns_no_version_id(s3):
    s3.put("k", b"null").ok()
    assert zs3.VERSION_ID not in delete(s3, "k", "null").ok().headers
    assert s3.keys() == []


@quick_on_cluster
def test_with_suspended_versioning_the_deletion_of_null_returns_its_version_id(s3):
    set_versioning(s3, "Suspended")
    s3.put("k", b"null").ok()
    assert id_of(delete(s3, "k", "null")) == "null"


@quick_on_cluster
@pytest.mark.parametrize(("ids", "status"), [(["null", None], 404), ([None, "null"], 200)])
def test_a_batch_that_names_null_and_its_key_follows_the_order_of_its_entries(s3, ids, status):
    set_versioning(s3, zs3.ENABLED)
    s3.put("k", b"first").ok()
    set_versioning(s3, "Suspended")
    s3.put("k", b"null").ok()
    delete_versions(s3, [("k", each) for each in ids])
    assert s3.get("k").status == status


@quick_on_cluster
def test_deleting_null_in_a_missing_bucket_is_NoSuchBucket(s3):
    s3.on_bucket("DELETE").ok()
    assert delete(s3, "k", "null").error == "NoSuchBucket"


@quick_on_cluster
@pytest.mark.parametrize("method", ["GET", "DELETE"])
def test_another_version_in_a_missing_bucket_is_NoSuchBucket(s3, method):
    set_versioning(s3, "Enabled")
    version = id_of(s3.put("k", b"1"))
    delete(s3, "k", version).ok()
    s3.on_bucket("DELETE").ok()
    assert s3.on_key(method, "k", f"versionId={version}").error == "NoSuchBucket"


@pytest.mark.parametrize("path", ["/", "/_zs3/status"])
def test_a_standalone_server_ignores_null_in_a_request_that_needs_no_bucket(disk, path):
    disk.request("GET", path, "versionId=null").ok()


@pytest.mark.skipif(not hasattr(os, "getxattr"), reason="needs extended attributes")
def test_without_versioning_a_version_that_the_owner_has_moved_in_is_null(disk):
    other = Client(disk.ports, f"{disk.bucket}-versioned")
    with contextlib.closing(other):
        other.on_bucket("PUT").ok()
        set_versioning(other, "Enabled")
        other.put("k", b"moved").ok()
    (disk.folder.parent / other.bucket / "k").rename(disk.folder / "k")
    disk.on_key("PUT", "k", "tagging=&versionId=null", tagging([("a", "b")])).ok()
    delete(disk, "k", "null").ok()
    assert disk.keys() == []


def test_a_conditional_deletion_of_null_in_a_missing_bucket_is_NoSuchBucket(disk):
    answer = disk.request("DELETE", "/missing/k", "versionId=null", headers={"if-match": "*"})
    assert answer.error == "NoSuchBucket"
