"""A request's flushes don't multiply with its keys, and a batch flushes in the right order."""

import contextlib
import errno
import http.client
import json
import sys

import pytest

import zs3
from ports import reserve_port
from support.checksums import md5_base64
from support.client import tagging
from support.flushes import WHOLE_DISK, Disk, replace_syncfs
from support.servers import ACL
from support.versions import delete_versions, id_of, set_versioning, versions
from support.writes import configure, deny_reading
from zs3_tools.extensions._queues.durable_queue import DurableQueue
from zs3_tools.server.storage.flushes import FEW_FLUSHES
from zs3_tools.server.storage.parts_in_place import EMPTY_MD5

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

KEYS = [f"many/{number}" for number in range(FEW_FLUSHES + 4)]
SETUPS = ["plain", "versioning", "mirror", "events", "all"]
# The most flushes in each of the SETUPS. The other extensions add none.
MOST_FLUSHES = {
    "put":                 (2, 2, 2, 5, 5),
    "overwrite":           (2, 4, 4, 5, 9),
    "put a deep key":      (4, 4, 4, 7, 7),
    "overwrite it":        (2, 5, 4, 5, 10),
    "put an encoded key":  (6, 6, 6, 9, 9),
    "copy":                (2, 3, 4, 5, 8),
    "tag":                 (1, 1, 3, 4, 6),
    "delete":              (1, 2, 3, 4, 7),
    "create an upload":    (4, 4, 4, 4, 4),
    "put a part":          (2, 2, 2, 2, 2),
    "complete":            (3, 4, 3, 6, 7),
    "abort":               (1, 1, 1, 1, 1),
    "delete many":         (1, 3, 6, 7, 14),
    "undelete many":       (2, 2, 6, 7, 11),
    "delete all versions": (2, 4, 6, 7, 13),
    "configure":           (2, 2, 2, 2, 2),
    "deny reading":        (2, 2, 4, 2, 4),
    "create a bucket":     (4, 4, 4, 4, 4),
    "delete a bucket":     (1, 1, 7, 1, 7),  # the mirror also removes three saved protections
}  # fmt: skip


@pytest.fixture
def disk(folder):
    with Disk(folder) as disk:
        yield disk


def start(disk, setup):
    """Return a client of a bucket with KEYS. Nothing leaves the server's queues."""
    closed = f"127.0.0.1:{reserve_port()}"
    urls = {"mirror": f"http://a:b@{closed}", "events": f"http://{closed}"}
    options = {name: url for name, url in urls.items() if setup in (name, "all")}
    others = ["metrics", "object-lock", "temporary-keys", "usage", "users", "watch"]
    extensions = [*options, *(others if setup == "all" else [])]
    disk.start(fsync=True, bucket="bucket", extension=extensions, **options)
    s3 = disk.client("bucket")
    if setup in ("versioning", "all"):
        set_versioning(s3, "Enabled")
    for key in [KEYS[0], *KEYS]:
        s3.put(key, b"old").ok()
    for _ in range(3 if setup == "all" else 0):
        listener = disk.enter_context(contextlib.closing(http.client.HTTPConnection(s3.host)))
        query = "events=s3%3AObjectCreated%3A%2A&events=s3%3AObjectRemoved%3A%2A"
        listener.request("GET", f"/bucket?{query}", headers=s3.signed_head("GET", "/bucket", query))
        assert disk.enter_context(listener.getresponse()).status == 200
    return s3


def writes(s3):
    """Yield a request for each row of MOST_FLUSHES."""
    for key in "k", "k", "a/" * 40 + "k", "a/" * 40 + "k", "b//k":
        yield lambda key=key: s3.put(key)
    yield lambda: s3.copy("k", "copy")
    yield lambda: s3.on_key("PUT", "k", "tagging", tagging([("a", "b")]))
    yield lambda: s3.delete("k")
    yield lambda: s3.on_key("POST", "parts", "uploads")
    upload, other = s3.create_upload("parts"), s3.create_upload("parts")
    yield lambda: s3.put_part("parts", upload, 1, b"")
    yield lambda: s3.complete("parts", upload, [(1, EMPTY_MD5)])
    yield lambda: s3.on_key("DELETE", "parts", {"uploadId": other})
    yield lambda: s3.delete_objects(KEYS)
    for is_marker in True, False:
        rows = [row for row in versions(s3, prefix="many/") if (row.size is None) == is_marker]
        pairs = [(row.key, row.id) for row in rows] or [(key, "null") for key in KEYS]
        yield lambda pairs=pairs: delete_versions(s3, pairs)
    yield lambda: configure(s3, "tagging", tagging([("a", "b")]))
    yield lambda: deny_reading(s3, "k")
    yield lambda: s3.on_bucket("PUT", bucket="other")
    yield lambda: s3.on_bucket("DELETE", bucket="other")


@pytest.mark.parametrize("setup", SETUPS)
def test_each_write_takes_few_flushes(disk, setup):
    unexpected = {}
    for (name, limits), write in zip(MOST_FLUSHES.items(), writes(start(disk, setup)), strict=True):
        flushed = disk.flushes_of(write)
        if not 0 < len(flushed) <= limits[SETUPS.index(setup)]:
            unexpected[name] = flushed
    assert not unexpected, json.dumps(unexpected, indent=1)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_a_versioned_write_flushes_nothing_before_it_has_saved_all_that_it_needs(disk, method):
    """So a file system with a journal commits once before the change, and once after it."""
    s3 = start(disk, "versioning")
    states = []
    disk.on_flush = lambda _: states.append(sorted(disk.data.glob(".versions/**/*")))
    s3.on_key(method, KEYS[1]).ok()
    assert len(states) > 1 and states == [states[-1]] * len(states)


def test_a_batch_takes_few_flushes_for_undeleted_keys_whose_paths_are_taken(disk):
    s3 = start(disk, "versioning")
    keys = [f"{key}/below" for key in KEYS]
    pairs = [(key, id_of(s3.put(key))) for key in keys]
    delete_versions(s3, [(key, id_of(s3.delete(key))) for key in keys]).ok()
    assert len(disk.flushes_of(lambda: delete_versions(s3, pairs))) < len(keys)
    assert s3.keys() == sorted(KEYS)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("null_at", [0, 15, 30])
@pytest.mark.parametrize("adds_marker", [False, True])
def test_a_batch_with_a_null_version_takes_few_flushes(disk, order, null_at, adds_marker):
    s3 = start(disk, "versioning")
    pairs = []
    for number in range(31):
        if number in (null_at, null_at + 1):
            set_versioning(s3, "Suspended" if number == null_at else "Enabled")
        pairs.append(("k", id_of(s3.put("k")) or "null"))
    set_versioning(s3, "Enabled")
    pairs += [("k", None)] if adds_marker else []
    assert len(disk.flushes_of(lambda: delete_versions(s3, pairs[::order]))) <= 8
    assert [row.size for row in versions(s3, prefix="k")] == [None] * adds_marker


def test_emptying_a_bucket_takes_few_flushes_for_deleted_objects_from_before_versioning(disk):
    s3 = start(disk, "plain")
    set_versioning(s3, "Enabled")
    s3.delete_objects(KEYS).ok()
    pairs = sorted(((row.key, row.id) for row in versions(s3)), key=lambda pair: pair[1] != "null")
    assert len(disk.flushes_of(lambda: delete_versions(s3, pairs))) <= 8
    assert versions(s3) == []


@pytest.mark.parametrize("has_syncfs", [True, False])
def test_a_batch_flushes_the_saved_versions_before_it_removes_a_file(disk, has_syncfs):
    s3 = start(disk, "versioning")
    remaining = {}
    disk.on_flush = lambda path: remaining.update({path: len(remaining_files(disk))})
    with pytest.MonkeyPatch.context() as patch:
        if not has_syncfs:
            replace_syncfs(patch, lambda _: False)
        s3.delete_objects(KEYS).ok()
    saved = [str(path.relative_to(disk.data)) for path in disk.data.glob(".versions/**/*!!")]
    assert {remaining[path] for path in ([WHOLE_DISK] if has_syncfs else saved)} == {len(KEYS)}
    assert remaining["bucket"] == 0


def remaining_files(disk):
    return [*disk.data.glob("bucket/many/*")]


def test_an_upload_between_the_steps_of_a_batch_is_saved_and_flushed_too(disk):
    s3 = start(disk, "versioning")
    key = KEYS[1]
    written = []

    def overwrite(path):
        if path == WHOLE_DISK:
            written.append(id_of(disk.client("bucket").put(key, b"newer")))
        elif written and (disk.data / path / written[0]).exists():
            written.append((disk.data / "bucket" / key).exists())

    disk.on_flush = overwrite
    s3.delete_objects(KEYS).ok()
    assert [row.size for row in versions(s3) if row.key == key] == [None, 5, 3]
    assert written[1] is True


def test_no_deletion_of_a_batch_is_sent_before_it_is_flushed(disk):
    s3 = start(disk, "mirror")
    settings = zs3.Settings({}, zs3.API, options={"data_dir": str(disk.data), "fsync": False})
    queue = DurableQueue(settings, "mirror/notes")
    sent = set()
    disk.on_flush = lambda path: sent.update(message["kind"] for message, _ in queue)
    s3.delete_objects(KEYS).ok()
    assert sent == {"write"}
    assert [message["kind"] for message, _ in queue] == ["deletion"] * len(KEYS)


def test_the_mirrors_entry_for_versioning_that_a_new_user_needs_is_flushed(disk):
    target = f"http://a:b@127.0.0.1:{reserve_port()}"
    options = {"extension": "mirror,users", "mirror": target, "mirror_configuration": True}
    disk.start(fsync=True, bucket="bucket", **options)
    server = f"--port={disk.client().ports[0]}", ACL
    disk.paths = []
    assert zs3.main(["users", "add", "app", "--bucket=bucket", "--append-only", *server]) == 0
    assert any(path.startswith(".mirror/notes/") for path in disk.paths)


def test_a_batch_whose_first_flush_fails_changes_nothing(disk):
    s3 = start(disk, "versioning")
    before = versions(s3)
    assert disk.with_failure(lambda: s3.delete_objects(KEYS), 2).error == "InternalError"
    assert versions(s3) == before
    s3.delete_objects(KEYS).ok()
    assert len(versions(s3)) == len(before) + len(KEYS) and s3.keys() == []


def test_a_batch_that_is_interrupted_loses_no_message(disk, tmp_path):
    s3 = start(disk, "mirror")
    survivors = tmp_path / "after the power failure"

    def keep_flushed_files(path):
        if not remaining_files(disk):
            raise OSError(errno.EIO, "the power has failed")
        if (disk.data / path).is_file():
            (survivors / path).parent.mkdir(parents=True, exist_ok=True)
            (survivors / path).write_bytes((disk.data / path).read_bytes())

    disk.on_flush = keep_flushed_files
    assert s3.delete_objects(KEYS).status == 500
    disk.on_flush = lambda path: None
    settings = zs3.Settings({}, zs3.API, options={"data_dir": str(survivors), "fsync": False})
    queue = DurableQueue(settings, "mirror/notes")
    found = [(message["key"], message["kind"], is_confirmed) for message, is_confirmed in queue]
    assert found == [(key, "deletion", False) for key in KEYS]
    assert [*queue] == []


def test_a_key_that_a_batch_does_not_delete_keeps_no_delete_marker(disk):
    s3 = start(disk, "versioning")
    key = KEYS[1]
    body = f"<Delete><Object><Key>{key}</Key><ETag>00</ETag></Object></Delete>".encode()
    response = s3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)})
    assert response.texts("Error/Code") == ["PreconditionFailed"]
    (disk.data / "bucket" / key).unlink()
    assert None not in [row.size for row in versions(s3)]
