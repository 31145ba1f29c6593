"""A bucket's ACL publishes no object, except in a bucket that 1.21.0 has made public."""

import contextlib

import pytest

from releases import RELEASES
from support.public_buckets import publish_as_1_21
from support.real_minio import released_command
from support.servers import ACL, NODE, Server, distributed
from support.versions import set_versioning

PUBLIC = {"x-amz-acl": "public-read"}


def is_public(s3, key, query=""):
    return s3.unsigned("GET", f"/{s3.bucket}/{key}{query}").status == 200


@pytest.fixture
def old(disk):
    """A client of a bucket that 1.21.0 has made public."""
    publish_as_1_21(disk.folder.parent, disk.bucket)
    disk.put("inherits", b"x").ok()
    return disk


def copy_in_parts(s3, source, key, **headers):
    upload = s3.create_upload(key, **headers)
    part = s3.put_part(key, upload, 1, x_amz_copy_source=f"{s3.bucket}/{source}").ok()
    s3.complete(key, upload, [(1, part.text("ETag"))]).ok()


@pytest.mark.parametrize("query", ["", "acl"])
def test_a_new_public_acl_allows_only_listing(s3, query):
    s3.on_bucket("PUT", query, headers=PUBLIC).ok()
    s3.put("plain", b"x").ok()
    s3.put("open", b"x", **PUBLIC).ok()
    s3.copy("open", "copy").ok()
    assert [is_public(s3, key) for key in ("", "plain", "open", "copy")] == [
        True,
        False,
        True,
        False,
    ]
    assert b"AllUsers" in s3.on_bucket("GET", "acl").ok().body
    assert b"AllUsers" not in s3.on_key("GET", "plain", "acl").ok().body


@pytest.mark.parametrize("query", ["", "acl"])
def test_an_old_public_bucket_publishes_objects_until_it_has_been_private(old, query):
    old.on_bucket("PUT", query, headers=PUBLIC).ok()
    assert is_public(old, "inherits")
    old.on_bucket("PUT", "acl", headers={"x-amz-acl": "private"}).ok()
    old.on_bucket("PUT", query, headers=PUBLIC).ok()
    assert is_public(old, "") and not is_public(old, "inherits")


@pytest.mark.parametrize("acl", ["private", "bucket-owner-full-control"])
def test_a_copy_of_a_private_object_stays_private_in_an_old_public_bucket(old, acl):
    old.put("own", b"x", x_amz_acl=acl).ok()
    for source in "own", "inherits":
        old.copy(source, f"{source}-copy").ok()
        copy_in_parts(old, source, f"{source}-parts")
        old.copy(source, source, x_amz_metadata_directive="REPLACE", content_type="a/b").ok()
        found = {is_public(old, source + suffix) for suffix in ("", "-copy", "-parts")}
        assert found == {source == "inherits"}
    old.copy("own", "wanted", **PUBLIC).ok()
    copy_in_parts(old, "own", "wanted-parts", **PUBLIC)
    assert is_public(old, "wanted") and is_public(old, "wanted-parts")


def test_a_version_inherits_no_acl_by_its_id_but_does_once_it_is_restored(old):
    set_versioning(old, "Enabled")
    version = old.put("k", b"first").ok().headers["x-amz-version-id"]
    old.put("k", b"second").ok()
    assert not is_public(old, "k", f"?versionId={version}")
    old.put("k", x_amz_copy_source=f"{old.bucket}/k?versionId={version}").ok()
    assert is_public(old, "k")


@pytest.mark.heavy
@pytest.mark.parametrize("flags", [[], distributed([])], ids=["server", "node"])
def test_the_acls_of_both_releases_keep_their_meaning_or_less(tmp_path, folder, flags):
    last = {"script": released_command(RELEASES["1.21.0"], tmp_path / "old")[-1]}

    @contextlib.contextmanager
    def serve(**options):
        with (
            Server(ACL, *flags, data=folder, **options) as server,
            contextlib.closing(server.client("old")) as old,
            contextlib.closing(server.client("new")) as new,
        ):
            yield old, new

    with serve(**last) as (old, _):
        old.on_bucket("PUT", headers=PUBLIC).ok()
        old.put("k", b"x").ok()
        old.put("own", b"x", x_amz_acl="private").ok()
    with serve(prelude=NODE) as (old, new):
        copy_in_parts(old, "own", "copy")
        new.on_bucket("PUT", headers=PUBLIC).ok()
        new.put("k", bytes(100_000)).ok()
        assert is_public(old, "k") and not is_public(old, "copy") and not is_public(new, "k")
    with serve(**last) as (old, new):
        assert is_public(old, "k") and not is_public(new, "k")
        assert new.get("k").ok().body == bytes(100_000)
