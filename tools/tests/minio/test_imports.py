"""An import from MinIO keeps each version, and `zs3 server` allows no more than MinIO did."""

import contextlib
import json
import sys

import pytest

import zs3
from support.minio_clients import running_zs3
from support.minio_policies import VERSIONING, statement
from support.minio_volumes import DAY, Old
from support.real_minio import SECRET, Session
from tools.tests.minio.minio_accounts import OldAccounts

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="uses signals")

# --- Versions ---


def imported_versions(folder):
    """Return the ID and the content of each version of photos/cat."""
    with zs3.start(data_dir=folder) as server:
        s3 = server.client()
        ids = [each["VersionId"] for each in s3.list_object_versions(Bucket="photos")["Versions"]]
        found = [s3.get_object(Bucket="photos", Key="cat", VersionId=each) for each in ids]
        return [(name, each["Body"].read()) for name, each in zip(ids, found, strict=True)]


def test_a_null_version_replaces_the_null_version_of_an_earlier_import(tmp_path):
    old = Old(tmp_path)
    old.put_settings("photos", VersioningConfigXML=VERSIONING)
    latest = {"date": DAY + 9 * 10**9, "id": b"n" * 16, "parts": [b"latest"], "metadata": {}}
    for second, text in enumerate((b"first", b"second")):
        old.remove("photos/cat")
        null = {"date": DAY + second * 10**9, "parts": [text], "metadata": {}}
        old.put_versions("photos/cat", latest, null)
        assert old.copy(tmp_path / "data") == 0
    (_, current), *noncurrent = imported_versions(tmp_path / "data")
    assert (current, noncurrent) == (b"latest", [("null", b"second")])


@pytest.mark.parametrize("damaged", range(2))
def test_a_version_is_copied_from_the_other_drives_if_one_drive_is_damaged(tmp_path, damaged):
    old = Old(tmp_path, drives=4, parity=2)
    old.put("photos/cat", b"meow" * 100)
    (shard,) = (old.drives[damaged] / "photos/cat").glob("*/part.1")
    shard.write_bytes(bytes(shard.stat().st_size))
    assert old.copy(tmp_path / "data") == 0
    assert (tmp_path / "data/photos/cat").read_bytes() == b"meow" * 100


# --- Imported policies ---

IS_TAGGED = {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}
IS_SECRET = {"StringEquals": {"s3:x-amz-copy-source": "copies/tagged"}}
# A bucket -> its policy. Each bucket has the objects `tagged` and `plain`.
POLICIES = {
    "denied": [statement("Allow", "GetObject", "@/*"), statement("Deny", "GetObject", "@/plain")],
    "by-tag": [statement("Allow", "GetObject", "@/*", Condition=IS_TAGGED)],
    "not-by-tag": [
        statement("Allow", "GetObject", "@/*"),
        statement("Deny", "GetObject", "@/*", Condition=IS_TAGGED),
    ],
    "copies": [
        statement("Allow", "GetObject PutObject", "@/*"),
        statement("Deny", "PutObject", "@/*", Condition=IS_SECRET),
        statement("Deny", "PutObject", "@/closed"),
    ],
}
# A user -> what it may do in all buckets.
USERS = {
    "lister": "ListBucket",
    "reader": "ListBucket GetObject",
    "tag-reader": "ListBucket GetObject GetObjectTagging",
}


@pytest.fixture(scope="module")
def session(tmp_path_factory):
    """A connection to a server that has imported POLICIES and USERS."""
    old = Old(tmp_path_factory.mktemp("imported"))
    for bucket, statements in POLICIES.items():
        text = json.dumps({"Statement": [each | {"Principal": "*"} for each in statements]})
        policy = text.replace("@", bucket).encode()
        old.put(f"{bucket}/plain", b"text")
        old.put(f"{bucket}/tagged", b"text", **{"X-Amz-Tagging": "a=b", "X-Amz-Meta-Color": "red"})
        old.put_settings(bucket, PolicyConfigJSON=policy, VersioningConfigXML=VERSIONING)
    for name, actions in USERS.items():
        OldAccounts(old).policy(name, statement("Allow", actions, "*"))
        OldAccounts(old).user(name, name)
    acl = f"admin:root:{SECRET},writer:writer:{SECRET}"
    with (
        running_zs3(old.drives[0], ZS3_ACL=acl) as server,
        contextlib.closing(Session(server.port)) as connection,
    ):
        yield connection


def readers_of(session, target):
    names = ("", "writer", "lister", "reader", "root")
    return [name for name in names if session.ask(name, "GET", target)[0] == 200]


@pytest.mark.parametrize("target", ["/denied/plain", "/not-by-tag/tagged"])
def test_an_imported_deny_spares_only_admins_and_users_who_have_the_permission(session, target):
    assert readers_of(session, target) == ["reader", "root"]


@pytest.mark.parametrize(("key", "status"), [("tagged", 200), ("plain", 403)])
def test_an_imported_allow_covers_a_version_only_under_its_condition(session, key, status):
    assert session.ask("", "GET", f"/by-tag/{key}?versionId=null")[0] == status


@pytest.mark.parametrize(("key", "status"), [("plain", 200), ("tagged", 403)])
def test_a_leading_slash_in_a_copy_source_does_not_evade_a_deny(session, key, status):
    headers = {"x-amz-copy-source": f"copies//{key}"}
    assert session.ask("writer", "PUT", "/copies/copy", b"", headers)[0] == status


@pytest.mark.parametrize(("key", "status"), [("/open", 204), ("/closed", 403)])
def test_a_leading_slash_in_a_form_does_not_evade_a_deny(session, key, status):
    part = '--b\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
    body = part.format("key", key) + part.format("file", "text") + "--b--\r\n"
    session.request("POST", "/copies", body, {"Content-Type": "multipart/form-data; boundary=b"})
    with contextlib.closing(session):
        assert session.getresponse().status == status


@pytest.mark.parametrize(
    ("user", "shown"), [("lister", []), ("reader", ["red"]), ("tag-reader", ["red", "a=b"])]
)
def test_a_listing_shows_only_the_metadata_that_the_client_may_read(session, user, shown):
    status, body = session.ask(user, "GET", "/denied?list-type=2&metadata=true")
    assert (status, [text for text in ("red", "a=b") if text.encode() in body]) == (200, shown)
