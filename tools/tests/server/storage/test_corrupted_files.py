"""A corrupted file is never served as a whole object, and never gets a new checksum."""

import os
from types import SimpleNamespace

import pytest

import zs3
from support.corruption import flip_bit, keeping_times
from support.samples import MIN_PART
from support.servers import CHANGED, FLAGS, Server
from support.versions import set_versioning

TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"


@pytest.fixture(scope="module", params=["extended attributes", "sidecar files"])
def server(request, tmp_path_factory):
    change = "vars(os).pop('setxattr', None)" if request.param == "sidecar files" else ""
    data = tmp_path_factory.mktemp("corrupted") / "data"
    with Server(*FLAGS, "--workers=1", data=data, prelude=CHANGED.format(change)) as started:
        yield started


@pytest.fixture
def s3(server):
    client = server.client(f"bucket-{os.urandom(4).hex()}")
    client.folder = server.data / client.bucket
    client.on_bucket("PUT").ok()
    yield client
    client.close()


def resize(path, size):
    with keeping_times(path):
        os.truncate(path, size)


def copy_part(s3, source, **headers):
    upload = s3.create_upload("joined")
    return s3.put_part("joined", upload, 1, x_amz_copy_source=f"{s3.bucket}/{source}", **headers)


@pytest.mark.parametrize("size", [0, 4])
@pytest.mark.parametrize("headers", [{}, {"content_type": "text/plain"}])
def test_a_truncated_file_is_an_error_until_it_is_touched(s3, size, headers):
    etag = s3.put("k", b"12345", **headers).ok().etag
    resize(s3.folder / "k", size)
    s3.on_key("PUT", "k", "tagging", TAGS).ok()  # must not replace the metadata
    response = s3.get("k")
    assert (response.status, response.error) == (500, "ObjectCorrupted")
    assert f"{size} bytes instead of 5" in response.text("Message")
    assert "touch" in response.text("Message")
    head = s3.head("k", x_amz_checksum_mode="ENABLED").ok()
    assert head.headers["content-length"] == str(size) and head.etag != etag
    assert s3.get("k", range="bytes=0-1").error == "ObjectCorrupted"
    assert s3.get("k", "attributes", x_amz_object_attributes="ETag").text("ETag") in head.etag
    assert s3.copy("k", "copy").error == copy_part(s3, "k").error == "ObjectCorrupted"
    listing = s3.list().ok()
    assert listing.texts("Contents/Size") == [str(size)]
    assert listing.texts("Contents/ETag") == [head.etag]

    os.utime(s3.folder / "k", (1e9, 1e9))
    assert s3.get("k").ok().body == b"12345"[:size]


def test_a_file_that_grew_and_kept_its_date_was_edited(s3):
    etag = s3.put("k", b"12345", content_type="text/plain").ok().etag
    resize(s3.folder / "k", 6)
    response = s3.get("k").ok()
    assert (response.body, response.headers["content-type"]) == (b"12345\0", "text/plain")
    assert response.etag != etag


def test_a_corrupted_object_can_be_replaced_and_deleted(s3):
    for key in ("replaced", "deleted"):
        s3.put(key, b"12345").ok()
        resize(s3.folder / key, 2)
    s3.put("replaced", b"new").ok()
    s3.delete("deleted").ok()
    assert s3.keys() == ["replaced"] and s3.get("replaced").body == b"new"


def test_a_version_stays_corrupted_when_it_is_replaced_and_restored(s3):
    set_versioning(s3, "Enabled")
    first = s3.put("k", b"12345").ok().headers["x-amz-version-id"]
    resize(s3.folder / "k", 2)
    second = s3.put("k", b"new").ok().headers["x-amz-version-id"]
    assert s3.get("k", {"versionId": first}).error == "ObjectCorrupted"
    s3.on_key("DELETE", "k", {"versionId": second}).ok()
    assert s3.get("k").error == "ObjectCorrupted"


def test_a_truncated_part_is_InvalidPart(s3, server):
    upload = s3.create_upload("k")
    etag = s3.put_part("k", upload, 1, b"12345").ok().etag
    resize(server.data / ".uploads" / s3.bucket / upload / "00001", 2)
    assert s3.complete("k", upload, [(1, etag)]).error == "InvalidPart"


@pytest.mark.parametrize("parts", [0, 1, 2])
def test_no_kind_of_copy_accepts_a_source_with_a_flipped_bit(s3, parts):
    data = b"x" * MIN_PART
    (s3.multipart("k", [data] * parts) if parts else s3.put("k", data)).ok()
    copy_part(s3, "k").ok()
    flip_bit(s3.folder / "k", 7)
    for response in (
        s3.copy("k", "copy"),
        s3.copy("k", "copy", x_amz_checksum_algorithm="SHA256"),
        s3.copy("k", "k", x_amz_metadata_directive="REPLACE"),
        copy_part(s3, "k"),
        copy_part(s3, "k", x_amz_copy_source_range="bytes=5-9"),
    ):
        assert response.error == "ObjectCorrupted"
    assert s3.keys() == ["k"]
    flip_bit(s3.folder / "k", 7)
    s3.copy("k", "copy").ok()


@pytest.mark.parametrize(
    ("changed_ns", "is_edit"),
    [(0, True), (2 * 10**9, True), (3 * 10**9, False), (12345, False)],
)
def test_only_coarse_timestamps_excuse_a_size_that_changed_right_after_the_upload(
    changed_ns, is_edit
):
    mtime = 1_800_000_000 * 10**9
    record = zs3.record_text(zs3.ObjectInfo("k", 5, "0" * 32, 0.0), mtime)
    status = SimpleNamespace(st_size=3, st_mtime_ns=mtime, st_ctime_ns=mtime + changed_ns)
    status.st_mtime = status.st_mtime_ns / 1e9
    status.st_ctime = status.st_ctime_ns / 1e9
    info = zs3.parse_record("k", status, record)
    assert (info.size, info.wrong_size) == ((3, None) if is_edit else (5, 3))
