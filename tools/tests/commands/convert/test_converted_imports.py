"""On a node, the buckets of a converted import keep their object keys and their access."""

import pytest

from support.forms import post_form, signed_form


@pytest.fixture
def converted(move):
    """A cluster from data that has the mark of a served MinIO volume."""
    move.service.store.change("photos", "", "zs3-own-access", "1")
    move.stop()
    (move.old / ".minio.volume").touch()
    assert move.convert() == 0, move.output
    return move


def test_only_converted_buckets_drop_leading_slashes(converted):
    converted.start_node(extension="minio-policies,users", bucket="new")
    old = converted.client("photos")
    new = converted.client("new")
    for s3 in (old, new):
        post_form(s3, signed_form(s3.bucket, {"key": "/form"})).ok()
    assert old.keys() == ["cat", "form", "pets/dog"]
    assert new.keys() == ["/form"]

    # The source's bucket decides which object is copied.
    new.put("form", x_amz_copy_source="photos//cat").ok()
    old.put("copy", x_amz_copy_source="new//form").ok()
    assert new.get("form").body == b"meow"
    assert old.get("copy").body == b"data"

    for s3 in (old, new):
        s3.delete_objects(["/form"]).ok()
    assert old.keys() == ["cat", "copy", "pets/dog"]
    assert new.keys() == ["form"]


@pytest.mark.parametrize("public_read", [None, "photos"])
def test_only_the_option_publishes_a_converted_bucket(converted, public_read):
    converted.patch.setenv("MINIO_DEFAULT_BUCKETS", "photos:download,new:download")
    converted.start_node(extension="minio-policies,users,aws", public_read=public_read)
    grant = {"x-amz-grant-read": f"id={'a' * 64}"}  # only the aws extension shows such an ACL
    for bucket, is_public in (("photos", bool(public_read)), ("new", True)):
        s3 = converted.client(bucket)
        assert s3.unsigned("GET", f"/{bucket}").status == (200 if is_public else 403)
        assert (b"AllUsers" in s3.on_bucket("GET", "acl").ok().body) == is_public
        s3.on_bucket("PUT", "acl", headers=grant).ok()
        assert (b"AllUsers" in s3.on_bucket("GET", "acl").ok().body) == is_public
