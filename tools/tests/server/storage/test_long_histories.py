"""A request that names a version costs the same, however many versions its key has.

A standalone server's cost is the files that it looks at, and the names that it reads. A node's
cost is the number of SQLite's instructions.
"""

import contextlib
import os
import random
import sqlite3
import sys
import threading
from collections import Counter

import pytest

import zs3
import zs3_dist
from support.boto import raw_client
from support.checksums import md5_base64
from support.client import tagging
from support.versions import delete, delete_versions, id_of, set_versioning
from support.writes import LOCKABLE, configure, set_legal_hold

pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="does not apply: it needs exact file times"
)
SHORT, LONG = 60, 260
TAGS = tagging([("a", "b")])


def read(method, *names, **headers):
    def send(s3, key, ids):
        query = dict.fromkeys(names, "") | {"versionId": ids[0]}
        return s3.on_key(method, key, query, headers=headers)

    return send


def put_tags(s3, key, ids):
    query = {"tagging": "", "versionId": ids[0]}
    return s3.on_key("PUT", key, query, TAGS, {"content-md5": md5_base64(TAGS)})


def copy(s3, key, ids):
    return s3.put("copy", b"", x_amz_copy_source=f"{s3.bucket}/{key}?versionId={ids[0]}")


def of_marker(operation):
    return lambda s3, key, ids: operation(s3, key, ids[1:])


def delete_old(is_marker):
    def send(s3, key, ids):
        version, marker = ids.pop(2), ids.pop(2)
        return delete(s3, key, marker if is_marker else version)

    return send


def delete_oldest(s3, key, ids):
    return delete_versions(s3, [(key, ids.pop(2)) for _ in range(10)])


# An operation -> its status. `ids` has a key's versions and markers in turn, the oldest first.
OPERATIONS = {
    "GET": (read("GET"), 200),
    "HEAD": (read("HEAD"), 200),
    "HEAD for the console": (read("HEAD", **{"x-zs3-permissions": "1"}), 200),
    "GET with a false condition": (read("GET", **{"if-match": "other"}), 412),
    "GetObjectTagging": (read("GET", "tagging"), 200),
    "GetObjectAcl": (read("GET", "acl"), 200),
    "GetObjectAttributes": (read("GET", "attributes", **{"x-amz-object-attributes": "ETag"}), 200),
    "PutObjectTagging": (put_tags, 200),
    "DeleteObjectTagging": (read("DELETE", "tagging"), 204),
    "PutObjectLegalHold": (lambda s3, key, ids: set_legal_hold(s3, key, ids[0], "OFF"), 200),
    "CopyObject": (copy, 200),
    "GET of a marker": (of_marker(read("GET")), 405),
    "tags of a marker": (of_marker(read("GET", "tagging")), 405),
    "GET of an unknown version": (lambda s3, key, _: read("GET")(s3, key, ["f" * 24]), 404),
    "DELETE": (delete_old(is_marker=False), 204),
    "DELETE of a marker": (delete_old(is_marker=True), 204),
    "DeleteObjects": (delete_oldest, 200),
}


@pytest.fixture(scope="module")
def costs():
    """Counts what the servers of this module do for their requests."""
    counts = Counter()

    def counting(call):
        def counted(path, *arguments, **options):
            counts["files"] += ".versions" in str(path)
            return call(path, *arguments, **options)

        return counted

    def listdir(path=".", listdir=os.listdir):
        names = listdir(path)
        counts["names"] += len(names) * (".versions" in str(path))
        return names

    def count_instruction():
        counts["instructions"] += not threading.current_thread().name.startswith("zs3-")

    def connect(*arguments, connect=sqlite3.connect, **options):
        db = connect(*arguments, **options)
        db.set_progress_handler(count_instruction, 1)
        return db

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "listdir", listdir)
        for name in ("open", "stat"):
            patch.setattr(os, name, counting(getattr(os, name)))
        patch.setattr(sqlite3, "connect", connect)
        patch.setattr(zs3_dist, "KEY_ROUNDS", 1)
        yield counts


@pytest.fixture(
    scope="module", params=["standalone", pytest.param("node", marks=pytest.mark.heavy)]
)
def server(request, costs):
    with zs3.start(extension="object-lock", distributed=request.param == "node") as server:
        yield server


def add_history(s3, key, length):
    return [id_of(send(key)) for _ in range(length // 2) for send in (s3.put, s3.delete)]


@pytest.fixture(
    scope="module",
    params=[
        "deleted",
        pytest.param("current", marks=pytest.mark.slow),
        pytest.param("suspended", marks=pytest.mark.slow),
    ],
)
def histories(request, server):
    """A client, and the IDs of a key with a short history and of a key with a long history."""
    with contextlib.closing(raw_client(server, request.param)) as s3:
        s3.on_bucket("PUT", headers={} if request.param == "suspended" else LOCKABLE).ok()
        set_versioning(s3, "Enabled")
        ids = {"short": add_history(s3, "short", SHORT), "long": add_history(s3, "long", LONG)}
        if request.param == "suspended":
            set_versioning(s3, "Suspended")
        for key in ids if request.param != "deleted" else ():
            s3.put(key).ok()
        yield s3, ids


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_old_version_costs_the_same_with_a_short_and_a_long_history(histories, costs, name):
    s3, ids = histories
    operation, status = OPERATIONS[name]
    if name == "PutObjectLegalHold" and s3.bucket == "suspended":
        status = 400  # such a bucket cannot have Object Lock
    spent = {}
    for key in ids:
        for _ in range(2):  # the first request for a key may read its names once
            costs.clear()
            assert operation(s3, key, ids[key]).status == status
        spent[key] = costs.copy()
    if name == "DeleteObjects":  # and so may each batch
        spent["long"]["names"] -= len(ids["long"]) - len(ids["short"])
    assert spent["short"].total() or status == 400
    for kind, cost in spent["long"].items():
        assert cost < spent["short"][kind] + (LONG - SHORT) / 4, spent


def test_a_request_for_a_missing_null_version_reads_no_other_version(server, costs):
    with contextlib.closing(raw_client(server, "nulls")) as s3:
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        add_history(s3, "k", SHORT)
        costs.clear()
        assert s3.get("k", {"versionId": "null"}).error == "NoSuchVersion"
    assert costs["files"] < SHORT / 2


def test_a_head_of_a_deleted_key_reads_its_names_once(server, costs):
    with contextlib.closing(raw_client(server, "heads")) as s3:
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        add_history(s3, "k", SHORT)
        costs.clear()
        assert s3.head("k").headers["x-amz-delete-marker"] == "true"
    assert costs["names"] <= SHORT and costs["files"] < SHORT / 2


@pytest.mark.parametrize("order", ["oldest first", "newest first", "shuffled"])
def test_a_batch_of_all_versions_reads_their_names_only_a_few_times(server, costs, order):
    with contextlib.closing(raw_client(server, order.replace(" ", "-"))) as s3:
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        ids = add_history(s3, "k", SHORT)[:: -1 if order == "newest first" else 1]
        if order == "shuffled":
            random.Random(0).shuffle(ids)
        costs.clear()
        answer = delete_versions(s3, [("other", "null"), *(("k", each) for each in ids)])
        assert costs["names"] < 2 * SHORT
        assert answer.texts("Deleted/VersionId") == ["null", *ids]
        s3.on_bucket("DELETE").ok()


def test_deleting_the_latest_marker_restores_the_object_after_a_request_for_another_key(server):
    with contextlib.closing(raw_client(server, "undeleted")) as s3:
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        version, marker = add_history(s3, "k", 2)
        newer_ids = add_history(s3, "other", 4)
        assert s3.head("other", {"versionId": newer_ids[1]}).status == 405
        delete(s3, "k", marker).ok()
        assert id_of(s3.get("k")) == version


def test_a_mirror_reads_no_names_when_an_old_version_of_an_object_is_deleted(costs):
    with zs3.start() as target:
        url = target.url.replace("//", "//minioadmin:minioadmin@")
        with (
            zs3.start(extension="mirror", mirror=url, bucket="photos") as source,
            contextlib.closing(raw_client(source)) as s3,
        ):
            set_versioning(s3, "Enabled")
            oldest = add_history(s3, "k", 4)[0]
            s3.put("k").ok()
            costs.clear()
            delete(s3, "k", oldest).ok()
            assert costs["files"] and not costs["names"]


def test_a_lifecycle_pass_that_expires_nothing_writes_nothing(tmp_path):
    rule = (
        b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>"
        b"<NoncurrentVersionExpiration><NoncurrentDays>30</NoncurrentDays>"
        b"</NoncurrentVersionExpiration></Rule></LifecycleConfiguration>"
    )

    def changes():
        paths = [*tmp_path.glob("photos/**/*"), *tmp_path.glob(".versions/**/*")]
        return {path: path.stat().st_ctime_ns for path in paths}

    with (
        zs3.start(data_dir=tmp_path, bucket="photos") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        set_versioning(s3, "Enabled")
        add_history(s3, "deleted", 4)
        add_history(s3, "current", 4)
        s3.put("current").ok()
        configure(s3, "lifecycle", rule).ok()
        server.advance(days=1)  # the first pass notes since when a marker has been noncurrent
        before = changes()
        server.advance(days=10)
        assert changes() == before
        server.advance(days=30)
        assert [*changes()] != [*before]
