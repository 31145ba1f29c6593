"""Versioning, with each store. server/storage/test_versions.py tests the files of versions."""

import random
from collections.abc import Callable
from typing import Any

import boto3
import pytest

import zs3
from support.checksums import md5_base64
from support.client import Answer, Client, race
from support.forms import BOUNDARY, post_form, signed_form
from support.marks import quick_on_cluster, seeds
from support.samples import AWKWARD_KEYS
from support.signatures import ADMIN, READER, WRITER
from support.versions import Row, delete, id_of, set_versioning, state_of, version_pages, versions
from zs3_tools.server.storage.versions import SUSPENDED


class Model:
    """The versions that S3 would have: key -> (version id, body), the newest first. The body of a
    delete marker is None."""

    def __init__(self) -> None:
        self.keys: dict[str, list[tuple[str, bytes | None]]] = {}
        self.state = ""

    def add(self, key: str, version: str | None, content: bytes | None) -> None:
        if version is None or version == "null":  # PUT without an id in the response
            self.remove(key, "null")
        self.keys.setdefault(key, []).insert(0, (version or "null", content))

    def remove(self, key: str, version: str) -> None:
        self.keys[key] = [row for row in self.keys.get(key, []) if row[0] != version]

    def rows(self) -> list[Row]:
        return [
            Row(key, version, at == 0, None if content is None else len(content))
            for key in sorted(self.keys)
            for at, (version, content) in enumerate(self.keys[key])
        ]


@pytest.fixture(params=["Enabled", "Suspended"])
def vs3(request: pytest.FixtureRequest, s3: Client) -> Client:
    """A bucket with versioning, and an object `k` that is older than the versioning."""
    s3.put("k", b"old").ok()
    set_versioning(s3, request.param)
    return s3


def form(s3: Client, key: str, body: bytes) -> Answer:
    fields = signed_form(s3.bucket, {"key": key})
    data = b'--{}\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\n%b\r\n'
    return post_form(s3, fields, data.replace(b"{}", BOUNDARY.encode()) % body)


WRITES: dict[str, Callable[[Client, str, bytes], Answer]] = {
    "PutObject": lambda s3, key, body: s3.put(key, body),
    "CopyObject": lambda s3, key, body: s3.put("source", body) and s3.copy("source", key),
    "a form": form,
    "CompleteMultipartUpload": lambda s3, key, body: s3.multipart(key, [body]),
}


@pytest.mark.parametrize("way", WRITES)
def test_a_write_adds_a_version(vs3: Client, way: str) -> None:
    """If suspended, it replaces the version null."""
    ids = [id_of(WRITES[way](vs3, "k", body)) for body in (b"1", b"22")]
    if state_of(vs3) == SUSPENDED:
        assert ids == (["null"] * 2 if way == "CopyObject" else [None, None])
        assert versions(vs3, prefix="k") == [Row("k", "null", True, 2)]
    else:
        assert versions(vs3, prefix="k") == [
            Row("k", ids[1] or "", True, 2),
            Row("k", ids[0] or "", False, 1),
            Row("k", "null", False, 3),
        ]
        assert vs3.get("k", {"versionId": ids[0]}).ok().body == b"1"
    assert vs3.get("k").ok().body == b"22"
    assert vs3.get("k").headers["x-amz-version-id"] == (ids[1] or "null")


def test_an_unversioned_bucket_has_no_version_ids(s3: Client) -> None:
    for answer in (
        s3.put("k", b"x"),
        s3.get("k"),
        s3.copy("k", "l"),
        s3.delete("k"),
        s3.get("l", {"versionId": "null"}),
    ):
        assert "x-amz-version-id" not in answer.ok().headers
        assert "x-amz-delete-marker" not in answer.headers
    assert state_of(s3) == ""


@quick_on_cluster
def test_a_deletion_leaves_a_delete_marker(vs3: Client) -> None:
    """If suspended, the marker replaces the version null. The key need not exist."""
    for key in ("k", "missing"):
        answer = vs3.delete(key).ok()
        marker = answer.headers["x-amz-version-id"]
        assert answer.headers["x-amz-delete-marker"] == "true"
        assert (marker == "null") == (state_of(vs3) == SUSPENDED)
        old = [Row("k", "null", False, 3)] if key == "k" and state_of(vs3) == zs3.ENABLED else []
        assert versions(vs3, prefix=key) == [Row(key, marker, True, None), *old]
        for read in (vs3.get, vs3.head):
            answer = read(key)
            assert answer.status == 404 and answer.headers["x-amz-delete-marker"] == "true"
            assert answer.headers["x-amz-version-id"] == marker
            answer = read(key, {"versionId": marker})
            assert answer.status == 405 and answer.headers["x-amz-delete-marker"] == "true"
            assert answer.headers["allow"] == "DELETE" and "last-modified" in answer.headers
    assert vs3.keys() == []


def test_aborting_an_upload_with_a_version_id_is_InvalidArgument(vs3: Client) -> None:
    version = vs3.put("k").ok().headers.get("x-amz-version-id", "null")
    query = {"uploadId": vs3.create_upload("k"), "versionId": version}
    assert vs3.on_key("DELETE", "k", query).error == "InvalidArgument"
    vs3.get("k", {"versionId": version}).ok()


@quick_on_cluster
def test_a_delete_marker_is_deleted_once(vs3: Client) -> None:
    marker = vs3.delete("k").ok().headers["x-amz-version-id"]
    for is_marker in ("true", None):
        headers = vs3.on_key("DELETE", "k", {"versionId": marker}).ok().headers
        assert headers["x-amz-version-id"] == marker
        assert headers.get("x-amz-delete-marker") == is_marker


@quick_on_cluster
def test_a_deletion_with_a_version_id_deletes_that_version(vs3: Client) -> None:
    """If it was the latest one, the previous version is the current one again."""
    set_versioning(vs3, zs3.ENABLED)
    first, second = (id_of(vs3.put("k", body)) or "" for body in (b"1", b"22"))
    marker = vs3.delete("k").ok().headers["x-amz-version-id"]
    answer = delete(vs3, "k", marker).ok()
    assert answer.headers["x-amz-delete-marker"] == "true"
    assert answer.headers["x-amz-version-id"] == marker
    assert vs3.get("k").ok().body == b"22" and id_of(vs3.get("k")) == second
    answer = delete(vs3, "k", second).ok()
    assert "x-amz-delete-marker" not in answer.headers
    assert answer.headers["x-amz-version-id"] == second
    assert vs3.get("k").ok().body == b"1" and id_of(vs3.get("k")) == first
    delete(vs3, "k", "null").ok()
    assert versions(vs3) == [Row("k", first, True, 1)]
    delete(vs3, "k", first).ok()
    assert versions(vs3) == [] and vs3.get("k").error == "NoSuchKey"
    assert delete(vs3, "k", first).status == 204


def test_a_missing_version_is_NoSuchVersion(vs3: Client) -> None:
    known = "f" * 24
    for query in ({"versionId": known}, {"versionId": known, "tagging": ""}):
        assert vs3.on_key("GET", "k", query).error == "NoSuchVersion"
        assert vs3.on_key("GET", "missing", query).error == "NoSuchVersion"
    copy = {"x-amz-copy-source": f"{vs3.bucket}/k?versionId={known}"}
    assert vs3.on_key("PUT", "l", headers=copy).error == "NoSuchVersion"
    for version in ("x", "NULL", "F" * 24, "../x"):
        answer = vs3.get("k", {"versionId": version})
        assert answer.error == "InvalidArgument"
        assert answer.text("Message") == "Invalid version id specified"
    answer = vs3.on_key("PUT", "k", {"versionId": "null"}, b"new")
    assert answer.text("Message") == "This operation does not accept a version-id."
    assert vs3.get("k").body == b"old"


def test_an_empty_version_id_is_InvalidArgument(vs3: Client) -> None:
    """For example from `--version-id "$ID"` without this variable."""
    for method in ("GET", "HEAD", "DELETE"):
        assert vs3.on_key(method, "k", {"versionId": ""}).status == 400
    source = {"x-amz-copy-source": f"{vs3.bucket}/k?versionId="}
    assert vs3.on_key("PUT", "l", headers=source).error == "InvalidArgument"
    body = b"<Delete><Object><Key>k</Key><VersionId/></Object></Delete>"
    answer = vs3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)})
    assert answer.ok().text("Error/Code") == "NoSuchVersion"
    assert vs3.get("k").ok().body == b"old"


@quick_on_cluster
def test_a_delete_marker_is_not_copied(vs3: Client) -> None:
    marker = vs3.delete("k").ok().headers["x-amz-version-id"]
    source = {"x-amz-copy-source": f"{vs3.bucket}/k?versionId={marker}"}
    assert vs3.on_key("PUT", "k", headers=source).error == "InvalidRequest"


@quick_on_cluster
def test_delete_objects_deletes_versions_and_adds_delete_markers(vs3: Client) -> None:
    set_versioning(vs3, zs3.ENABLED)
    version = id_of(vs3.put("v", b"x"))
    old = vs3.delete("m").ok().headers["x-amz-version-id"]
    items = [("k", ""), ("new", ""), ("v", version), ("m", old), ("k", "x"), ("k", "f" * 24)]
    document = "".join(
        f"<Object><Key>{key}</Key>{f'<VersionId>{name}</VersionId>' if name else ''}</Object>"
        for key, name in items
    )
    body = f"<Delete>{document}</Delete>".encode()
    answer = vs3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)}).ok()
    rows = [{child.tag: child.text for child in item} for item in answer.xml]
    markers = [row.pop("DeleteMarkerVersionId") for row in rows[:2]]
    assert rows[:2] == [{"Key": key, "DeleteMarker": "true"} for key in ("k", "new")]
    assert rows[2] == {"Key": "v", "VersionId": version}
    assert rows[3] == {
        "Key": "m",
        "VersionId": old,
        "DeleteMarker": "true",
        "DeleteMarkerVersionId": old,
    }
    assert (answer.xml[4].tag, rows[4]["Code"]) == ("Error", "NoSuchVersion")
    assert rows[5] == {"Key": "k", "VersionId": "f" * 24}
    assert [(row.key, row.id) for row in versions(vs3)] == [
        ("k", markers[0]),
        ("k", "null"),
        ("new", markers[1]),
    ]


@quick_on_cluster
def test_write_conditions_are_checked_against_the_current_version(vs3: Client) -> None:
    """A delete marker counts as no object."""
    etag = vs3.head("k").etag
    assert vs3.put("k", b"x", if_none_match="*").error == "PreconditionFailed"
    assert vs3.put("k", b"x", if_match='"other"').error == "PreconditionFailed"
    new = vs3.put("k", b"new", if_match=etag).ok().etag
    assert vs3.put("k", b"x", if_match=etag).error == "PreconditionFailed"
    assert vs3.delete("k", if_match=etag).error == "PreconditionFailed"
    count = len(versions(vs3))
    assert count == (1 if state_of(vs3) == SUSPENDED else 2), "a refused write saves nothing"
    vs3.delete("k", if_match=new).ok()
    assert vs3.put("k", b"x", if_match=new).error == "NoSuchKey"
    vs3.put("k", b"again", if_none_match="*").ok()
    assert vs3.get("k").ok().body == b"again"


def test_every_operation_accepts_a_version_id(vs3: Client) -> None:
    """Tags, ACL, attributes, ranges and copies."""
    set_versioning(vs3, zs3.ENABLED)
    first = id_of(vs3.multipart("k", [b"a" * 64, b"bc"])) or ""
    second = id_of(vs3.put("k", b"two", content_type="text/x")) or ""
    tagging = "<Tagging><TagSet><Tag><Key>{}</Key><Value/></Tag></TagSet></Tagging>"
    for version in (first, second, "null"):
        query = {"versionId": version, "tagging": ""}
        text = tagging.format(f"t{version}").encode()
        assert id_of(vs3.on_key("PUT", "k", query, text)) == version
        answer = vs3.on_key(
            "PUT",
            "k",
            {"versionId": version, "acl": ""},
            headers={"x-amz-acl": "public-read" if version == first else "private"},
        )
        answer.ok()
    for version in (first, second, "null"):
        answer = vs3.on_key("GET", "k", {"versionId": version, "tagging": ""}).ok()
        assert answer.texts("TagSet/Tag/Key") == [f"t{version}"] and id_of(answer) == version
        assert vs3.head("k", {"versionId": version}).headers["x-amz-tagging-count"] == "1"
        answer = vs3.on_key("GET", "k", {"versionId": version, "acl": ""}).ok()
        assert (b"AllUsers" in answer.body) == (version == first)
        headers = {"x-amz-object-attributes": "ObjectSize"}
        answer = vs3.on_key("GET", "k", {"versionId": version, "attributes": ""}, headers=headers)
        size = {first: "66", second: "3", "null": "3"}[version]
        assert answer.ok().text("ObjectSize") == size and id_of(answer) == version
    assert id_of(vs3.on_key("GET", "k", "tagging")) == second
    assert vs3.get("k", {"versionId": first, "partNumber": 2}).ok().body == b"bc"
    assert vs3.get("k", {"versionId": first}, range="bytes=63-64").ok().body == b"ab"
    assert vs3.get("k", {"versionId": second}).headers["content-type"] == "text/x"
    source = f"{vs3.bucket}/k?versionId={first}"
    answer = vs3.on_key("PUT", "k", headers={"x-amz-copy-source": source})  # the usual way back
    assert answer.ok().headers["x-amz-copy-source-version-id"] == first != id_of(answer)
    assert vs3.get("k").ok().body == b"a" * 64 + b"bc" and len(versions(vs3)) == 4
    upload = vs3.create_upload("p")
    part = {"partNumber": 1, "uploadId": upload}
    answer = vs3.on_key("PUT", "p", part, headers={"x-amz-copy-source": source}).ok()
    assert answer.headers["x-amz-copy-source-version-id"] == first
    vs3.complete("p", upload, [(1, answer.text("ETag") or "")]).ok()
    assert vs3.get("p").ok().body == b"a" * 64 + b"bc"
    other = vs3.using(ADMIN)
    other.bucket = "public-bucket"  # unversioned
    other.on_key("PUT", "copy", headers={"x-amz-copy-source": source}).ok()
    assert "x-amz-version-id" not in other.get("copy").ok().headers
    other.delete("copy").ok()
    other.close()


def test_concurrent_writes_add_a_version_each(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    answers = race(12, lambda number: s3.using(ADMIN).put("k", b"%d" % number))
    assert {row.id for row in versions(s3)} == set(map(id_of, answers))
    assert [row.is_latest for row in versions(s3)] == [True] + [False] * 11


def test_a_bucket_with_noncurrent_versions_is_BucketNotEmpty(vs3: Client) -> None:
    vs3.delete("k").ok()
    answer = vs3.on_bucket("DELETE")
    assert vs3.keys() == [] and answer.error == "BucketNotEmpty"
    assert "You must delete all versions in the bucket" in (answer.text("Message") or "")
    for row in versions(vs3):
        assert vs3.on_bucket("DELETE").error == "BucketNotEmpty"
        delete(vs3, row.key, row.id).ok()
    vs3.on_bucket("DELETE").ok()
    vs3.on_bucket("PUT").ok()
    assert state_of(vs3) == ""


def test_versioning_can_be_enabled_and_suspended_and_invalid_changes_are_rejected(
    s3: Client,
) -> None:
    assert list(s3.on_bucket("GET", "versioning").ok().xml) == []
    for state in (SUSPENDED, zs3.ENABLED, SUSPENDED):
        set_versioning(s3, state)
        assert state_of(s3) == state
    text = "<VersioningConfiguration>{}</VersioningConfiguration>"
    both = "<Status>Suspended</Status><MfaDelete>Disabled</MfaDelete>"
    s3.on_bucket("PUT", "versioning", text.format(both).encode()).ok()
    assert s3.on_bucket("GET", "versioning").ok().text("MfaDelete") == "Disabled"
    mfa = "<Status>Enabled</Status><MfaDelete>Enabled</MfaDelete>"
    for inner, code in (
        ("", "IllegalVersioningConfigurationException"),
        ("<Status>on</Status>", "MalformedXML"),
        (mfa, "NotImplemented"),
    ):
        answer = s3.on_bucket("PUT", "versioning", text.format(inner).encode())
        assert answer.error == code
    body = text.format("<Status>Enabled</Status>").encode()
    assert s3.on_bucket("PUT", "versioning", body, {"x-amz-mfa": "1 2"}).error == "NotImplemented"
    assert s3.using(WRITER).on_bucket("PUT", "versioning", body).error == "AccessDenied"
    assert s3.on_bucket("PUT", "versioning", body, bucket="missing").error == "NoSuchBucket"
    assert state_of(s3) == SUSPENDED


def test_only_an_admin_can_delete_a_version(vs3: Client) -> None:
    writer, reader = vs3.using(WRITER), vs3.using(READER)
    assert delete(writer, "k", "null").error == "AccessDenied"
    body = b"<Delete><Object><Key>k</Key><VersionId>null</VersionId></Object></Delete>"
    answer = writer.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)})
    assert answer.ok().text("Error/Code") == "AccessDenied"
    assert reader.get("k", {"versionId": "null"}).ok().body == b"old"
    query = {"versionId": "null", "tagging": ""}
    writer.on_key("DELETE", "k", query).ok()
    writer.delete("k").ok()
    writer.close()
    reader.close()


def test_each_version_has_its_own_acl(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    secret = id_of(s3.put("k", b"secret"))
    public = id_of(s3.put("k", b"public", x_amz_acl="public-read"))
    path = f"/{s3.bucket}/k"
    assert s3.unsigned("GET", path).ok().body == b"public"
    assert s3.unsigned("GET", f"{path}?versionId={public}").ok().body == b"public"
    assert s3.unsigned("GET", f"{path}?versionId={secret}").error == "AccessDenied"
    for change in (lambda: s3.put("k", b"private"), lambda: s3.delete("k")):
        change().ok()
        assert s3.unsigned("GET", f"{path}?versionId={public}").ok().body == b"public"
        assert s3.unsigned("GET", path).error == "AccessDenied"
    assert s3.unsigned("GET", f"/{s3.bucket}?versions").error == "AccessDenied"
    assert s3.unsigned("DELETE", f"{path}?versionId={secret}").error == "AccessDenied"
    policy = (
        '{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "%s",'
        ' "Resource": "arn:aws:s3:::' + s3.bucket + '/*"}}'
    )
    s3.on_bucket("PUT", "policy", (policy % "s3:GetObject").encode()).ok()
    assert s3.unsigned("GET", f"{path}?versionId={secret}").error == "AccessDenied"
    s3.on_bucket("PUT", "policy", (policy % "s3:GetObjectVersion").encode()).ok()
    assert s3.unsigned("GET", f"{path}?versionId={secret}").ok().body == b"secret"


def test_a_client_deletes_each_page_before_it_asks_for_the_next(s3: Client) -> None:
    """The version before the deleted ones is the current one at the next request."""
    s3.put("a", b"null").ok()
    set_versioning(s3, zs3.ENABLED)
    for key in ("a", "b"):
        for size in range(7):
            (s3.delete(key) if size == 3 else s3.put(key, b"x" * size)).ok()
    for page in version_pages(s3, 2):
        for row in page:
            delete(s3, row.key, row.id).ok()
    assert versions(s3) == []
    s3.on_bucket("DELETE").ok()


def test_versions_are_grouped_by_common_prefixes(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    for key in ("a", "b/1", "b/1", "b/2", "c", "d/1"):
        s3.put(key, b"x").ok()
    s3.delete("d/1").ok()  # it has no current version
    for size in (1, 2, 3, 10):
        found, marker = [], {}
        while True:
            query = {"versions": "", "delimiter": "/", "max-keys": size} | marker
            page = s3.on_bucket("GET", query).ok()
            found += page.texts("Version/Key") + page.texts("CommonPrefixes/Prefix")
            if page.text("IsTruncated") == "false":
                break
            marker = {"key-marker": page.text("NextKeyMarker")}
            if mark := page.text("NextVersionIdMarker"):
                marker["version-id-marker"] = mark
        assert sorted(found) == ["a", "b/", "c", "d/"], size


def test_versions_after_a_marker_before_the_prefix(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    found = [id_of(s3.put(key, b"x")) for key in ("a", "b", "b", "b/c")]
    query = {"versions": "", "prefix": "b", "key-marker": "a", "version-id-marker": found[0]}
    page = s3.on_bucket("GET", query).ok()
    assert page.texts("Version/VersionId") == [found[2], found[1], found[3]]


def test_a_listing_continues_after_the_null_version(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    oldest = id_of(s3.put("k", b"1"))
    set_versioning(s3, SUSPENDED)
    s3.put("k", b"2").ok()
    set_versioning(s3, zs3.ENABLED)
    s3.put("k", b"3").ok()
    page = s3.on_bucket("GET", {"versions": "", "key-marker": "k", "version-id-marker": "null"})
    assert page.ok().texts("Version/VersionId") == [oldest]


def test_every_node_shows_versions_as_soon_as_a_bucket_has_them(s3: Client) -> None:
    s3.put("key", b"old").ok()
    for _ in s3.ports:  # each node has looked at the bucket
        assert zs3.VERSION_ID not in s3.get("key").ok().headers
    set_versioning(s3, zs3.ENABLED)
    version = id_of(s3.delete("key"))
    for _ in s3.ports:
        assert s3.get("key", {"versionId": version}).headers[zs3.MARKER] == "true"


KEYS = ["a", "a/b", "a/b/c", "a-b", "dir/", "dir/x", "b//x", "b/x", "/c", "é", "n" * 300]


@pytest.mark.parametrize("seed", seeds(3))
def test_random_requests_have_the_results_of_the_model(s3: Client, seed: int) -> None:
    dice, model = random.Random(seed), Model()
    for number in range(100):
        key, body = dice.choice(KEYS), b"x" * dice.choice([1, number])
        known = [(key, version) for key in model.keys for version, _ in model.keys[key]]
        act = dice.random()
        if act < 0.06:
            model.state = dice.choice([zs3.ENABLED, zs3.ENABLED, SUSPENDED])
            set_versioning(s3, model.state)
        elif act < 0.5:
            version = id_of(s3.put(key, body))
            assert (version is not None) == (model.state == zs3.ENABLED)
            model.add(key, version, body)
        elif act < 0.7:
            answer = s3.delete(key).ok()
            if model.state:
                assert answer.headers["x-amz-delete-marker"] == "true"
                model.add(key, answer.headers["x-amz-version-id"], None)
            else:
                model.remove(key, "null")
        elif act < 0.9 and known:
            key, version = dice.choice(known)
            s3.on_key("DELETE", key, {"versionId": version}).ok()
            model.remove(key, version)
        else:
            assert versions(s3, dice.choice([1, 2, 3, 7, 1000])) == model.rows()
        if model.keys.get(key) and model.keys[key][0][1] is not None:
            assert s3.get(key).ok().body == model.keys[key][0][1]
        else:
            assert s3.get(key).error == "NoSuchKey"
    assert versions(s3) == versions(s3, 1) == versions(s3, 5) == model.rows()
    current = {key: rows[0][1] for key, rows in model.keys.items() if rows}
    assert s3.keys() == sorted(key for key, body in current.items() if body is not None)
    for key, rows in model.keys.items():
        for version, content in rows:
            answer = s3.get(key, {"versionId": version})
            if content is None:
                assert answer.error == "MethodNotAllowed"
                assert answer.headers["x-amz-delete-marker"] == "true"
            else:
                assert answer.ok().body == content
                assert answer.headers.get("x-amz-version-id", "null") == version
        for prefix in (key, key[:1]):
            assert versions(s3, 2, prefix=prefix) == [
                row for row in model.rows() if row.key.startswith(prefix)
            ]
    for key, version in [(row.key, row.id) for row in model.rows()]:
        if model.state:
            assert s3.on_bucket("DELETE").error == "BucketNotEmpty"
        s3.on_key("DELETE", key, {"versionId": version}).ok()
    assert versions(s3) == []
    s3.on_bucket("DELETE").ok()


@pytest.mark.heavy
def test_awkward_keys_have_versions(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    keys = sorted({"a", *AWKWARD_KEYS}, key=lambda key: key.encode())
    for key in keys:
        ids = [id_of(s3.put(key, body)) for body in (b"1", b"22")]
        assert s3.get(key, {"versionId": ids[0]}).ok().body == b"1", key
        marker = s3.delete(key).ok().headers["x-amz-version-id"]
        delete(s3, key, marker).ok()
        assert s3.get(key).ok().body == b"22", key
    assert [(row.key, row.size) for row in versions(s3, 50)] == [
        (key, size) for key in keys for size in (2, 1)
    ]
    for row in versions(s3):
        delete(s3, row.key, row.id).ok()
    s3.on_bucket("DELETE").ok()


def resource(s3: Client) -> Any:
    return boto3.resource(
        "s3",
        endpoint_url=f"http://{s3.host}",
        aws_access_key_id=ADMIN[1],
        aws_secret_access_key=ADMIN[2],
        region_name="us-east-1",
    ).Bucket(s3.bucket)


def test_boto3_empties_a_bucket(s3: Client) -> None:
    set_versioning(s3, zs3.ENABLED)
    for number in range(30):
        s3.put(f"k{number % 7}", b"x").ok()
        s3.delete(f"k{number % 5}").ok()
    bucket = resource(s3)
    bucket.object_versions.delete()
    bucket.delete()


def test_terraforms_requests_for_a_versioned_state_bucket_succeed(s3: Client) -> None:
    """Terraform enables versioning, waits until GetBucketVersioning confirms it, and sets the
    lifecycle rule from its documentation. Its lock is an object written with If-None-Match."""
    bucket = resource(s3)
    bucket.Versioning().enable()
    assert bucket.Versioning().status == zs3.ENABLED
    disk_rule = {
        "ID": "old",
        "Status": "Enabled",
        "Filter": {},
        "Expiration": {"ExpiredObjectDeleteMarker": True},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 30, "NewerNoncurrentVersions": 3},
    }
    bucket.LifecycleConfiguration().put(LifecycleConfiguration={"Rules": [disk_rule]})
    assert bucket.LifecycleConfiguration().rules == [disk_rule]
    for number in range(3):
        lock = bucket.put_object(Key="state.tflock", Body=b"1", IfNoneMatch="*")
        with pytest.raises(bucket.meta.client.exceptions.ClientError, match="PreconditionFailed"):
            bucket.put_object(Key="state.tflock", Body=b"2", IfNoneMatch="*")
        bucket.put_object(Key="state", Body=b"%d" % number)
        lock.delete()
    old = list(bucket.object_versions.filter(Prefix="state"))[1]
    assert old.get()["Body"].read() == b"1"
    copy = {"Bucket": bucket.name, "Key": "state", "VersionId": old.id}
    bucket.Object("state").copy_from(CopySource=copy)
    assert bucket.Object("state").get()["Body"].read() == b"1"
