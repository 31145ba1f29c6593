"""Damaged metadata permits nothing and is not overwritten. Unusual metadata is not damage."""

import os

import pytest

from support.checksums import md5_base64
from support.client import tagging
from support.corruption import keeping_times
from support.owners import Owner
from support.public_buckets import publish_as_1_21
from support.servers import BUCKET_NUMBERS, wait_until
from support.versions import delete, id_of, set_versioning, versions
from support.writes import LOCKABLE, NO_ATTRIBUTES, configure, deny_reading

TAGS = tagging([("a", "b")])
DAMAGES = {
    "malformed": lambda path: os.setxattr(path, "user.zs3", os.getxattr(path, "user.zs3")[:-9]),
    "empty": lambda path: os.setxattr(path, "user.zs3", b""),
    "unreadable": lambda path: path.chmod(0),
    "touched": lambda path: os.utime(path, (1e9, 1e9)),
}


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with Owner(tmp_path_factory.mktemp("metadata")) as owner:
        owner.start()
        yield owner


@pytest.fixture
def s3(owner):
    client = owner.client(f"bucket-{next(BUCKET_NUMBERS)}-x")
    client.folder = owner.data / client.bucket
    client.on_bucket("PUT", headers=LOCKABLE).ok()
    return client


def put_locked(s3, **headers):
    headers["x_amz_object_lock_mode"] = "COMPLIANCE"
    headers["x_amz_object_lock_retain_until_date"] = "2037-01-01T00:00:00Z"
    return id_of(s3.put("k", b"locked", content_md5=md5_base64(b"locked"), **headers))


def try_to_delete_all_versions(s3, version):
    for each in (version, "null", *(row.id for row in versions(s3))):
        delete(s3, "k", each)


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("is_overwritten", [False, True])
def test_a_locked_version_with_damaged_metadata_is_not_deleted(s3, damage, is_overwritten):
    version = put_locked(s3)
    with open(s3.folder / "k", "rb") as file:
        DAMAGES[damage](s3.folder / "k")
        if is_overwritten:
            s3.put("k", b"newer")
        try_to_delete_all_versions(s3, version)
        assert os.fstat(file.fileno()).st_nlink > 0


@pytest.mark.parametrize("acl", ["private", "bucket-owner-full-control"])
def test_a_touched_file_keeps_the_lock_and_the_acl_in_its_sidecar_file(tmp_path, acl):
    with Owner(tmp_path, change=NO_ATTRIBUTES) as owner:
        owner.start()
        s3 = owner.client("vault")
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        publish_as_1_21(owner.data, "vault")
        version = put_locked(s3, x_amz_acl=acl)
        DAMAGES["touched"](owner.data / "vault/k")
        try_to_delete_all_versions(s3, version)
        assert s3.get("k").ok().body == b"locked"
        assert s3.unsigned("GET", "/vault/k").error == "AccessDenied"


def test_tagging_does_not_overwrite_a_malformed_record(s3):
    put_locked(s3)
    DAMAGES["malformed"](s3.folder / "k")
    record = os.getxattr(s3.folder / "k", "user.zs3")
    assert s3.on_key("PUT", "k", "tagging", TAGS).error == "ObjectCorrupted"
    assert os.getxattr(s3.folder / "k", "user.zs3") == record


@pytest.mark.parametrize("text", [b'{"policy": "', b"[]", b'{"policy": 1}'])
def test_a_bucket_with_a_damaged_configuration_changes_nothing_until_it_is_mended(owner, s3, text):
    version = id_of(s3.put("k", b"content"))
    deny_reading(s3, "secret").ok()
    path = owner.data / ".meta" / s3.bucket / "created"
    intact = path.read_bytes()
    path.write_bytes(text)
    wait_until(lambda: s3.get("secret").status != 403)
    responses = [s3.get("secret"), s3.put("new"), s3.delete("k"), delete(s3, "k", version)]
    responses += [configure(s3, "tagging", TAGS), s3.on_bucket("PUT"), s3.on_bucket("DELETE")]
    assert {response.error for response in responses} == {"ServiceUnavailable"}
    assert path.read_bytes() == text and str(path) in str(owner.problems())
    path.write_bytes(intact)
    assert s3.keys() == ["k"] and s3.get("secret").error == "AccessDenied"
    assert s3.bucket not in str(owner.problems())


def test_a_policy_with_a_damaged_effect_still_denies(owner, s3):
    s3.put("secret").ok()
    deny_reading(s3, "secret").ok()
    owner.shell(f"sed -i s/Deny/Denx/ data/.meta/{s3.bucket}/created")
    assert s3.get("secret").status in (403, 503)


def test_the_empty_configuration_file_of_an_earlier_release_is_valid(owner):
    owner.shell("cd data; mkdir earlier .meta/earlier; touch .meta/earlier/created")
    owner.client("earlier").put("k").ok()
    assert "earlier" not in str(owner.problems())


def test_a_tagged_file_of_another_program_may_grow_and_keep_its_date(s3):
    (s3.folder / "song").write_bytes(b"music")
    s3.on_key("PUT", "song", "tagging", TAGS).ok()
    with keeping_times(s3.folder / "song"):
        (s3.folder / "song").write_bytes(b"music and title")
    assert s3.get("song").ok().body == b"music and title"


def test_tagging_and_copying_keep_metadata_with_an_empty_value(s3):
    s3.put("k", x_amz_meta_caption="").ok()
    s3.on_key("PUT", "k", "tagging", TAGS).ok()
    s3.copy("k", "copy").ok()
    s3.copy("k", "replaced", x_amz_metadata_directive="REPLACE", x_amz_meta_caption="").ok()
    for key in ("k", "copy", "replaced"):
        assert s3.head(key).headers["x-amz-meta-caption"] == ""


def test_a_read_only_copy_without_attributes_serves_its_versions(tmp_path):
    with Owner(tmp_path) as owner:
        owner.start("--bucket=docs")
        s3 = owner.client("docs")
        s3.put("k", b"1").ok()
        set_versioning(s3, "Enabled")
        s3.put("k", b"22").ok()
        owner.close()
        owner.shell("mv data original; cp -r original data")
        owner.start("--read-only")
        s3 = owner.client("docs")
        assert [s3.get("k", {"versionId": row.id}).body for row in versions(s3)] == [b"22", b"1"]
