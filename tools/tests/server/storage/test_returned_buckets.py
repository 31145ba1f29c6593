"""A bucket that was created again while its directory was away keeps its protections."""

import contextlib
import os
import re

import pytest

from support.checksums import md5_base64
from support.client import tagging
from support.owners import Owner
from support.servers import ACL, BUCKET_NUMBERS, lone_server
from support.versions import delete, id_of, set_versioning, versions
from support.writes import LOCKABLE, NO_ATTRIBUTES, configure, deny_reading

BODY = b"the only copy"
BLOCK = (
    b"<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls>"
    b"</PublicAccessBlockConfiguration>"
)
NO_ACLS = (
    b"<OwnershipControls><Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule>"
    b"</OwnershipControls>"
)
DIRECTORY_RETURNS = ["rm -rf $new; mv $old $new", "cp -a $old/. $new"]
FILES_RETURN = ["mv $old/* $new", "cp -r $old/. $new"]


def lock(s3):
    s3.on_bucket("PUT", headers=LOCKABLE).ok()
    s3.put("k", BODY, content_md5=md5_base64(BODY), x_amz_object_lock_legal_hold="ON").ok()


def deny(s3):
    s3.on_bucket("PUT").ok()
    s3.put("k", BODY).ok()
    deny_reading(s3, "k").ok()


def block(s3):
    s3.on_bucket("PUT").ok()
    s3.put("k", BODY, x_amz_acl="public-read").ok()
    configure(s3, "publicAccessBlock", BLOCK).ok()


def disable_acls(s3):
    s3.on_bucket("PUT").ok()
    s3.put("k", BODY, x_amz_acl="public-read").ok()
    configure(s3, "ownershipControls", NO_ACLS).ok()


def keep_versions(s3):
    s3.on_bucket("PUT").ok()
    set_versioning(s3, "Enabled")
    s3.put("k", BODY).ok()


def survives(s3, data):
    s3.delete("k")
    s3.put("k", b"other")
    paths = [*data.glob(f"{s3.bucket}/k"), *data.glob(f".versions/{s3.bucket}/**/*")]
    return any(path.is_file() and path.read_bytes() == BODY for path in paths)


# How a bucket with the object k is created -> whether k is still protected.
HOLDS = {
    lock: survives,
    keep_versions: survives,
    deny: lambda s3, _: s3.get("k").status in (403, 501) and s3.copy("k", "copy").status > 400,
    block: lambda s3, _: s3.unsigned("GET", f"/{s3.bucket}/k").status == 403,
}
RETURNS = [
    *((protect, way) for protect in HOLDS for way in DIRECTORY_RETURNS),
    *((protect, way) for protect in (lock, deny, block) for way in FILES_RETURN),
]


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with Owner(tmp_path_factory.mktemp("returned")) as owner:
        owner.start()
        yield owner


@pytest.fixture
def s3(owner):
    return owner.client(f"bucket-{next(BUCKET_NUMBERS)}-x")


def run(owner, s3, command):
    owner.shell(f"old={s3.bucket} new=data/{s3.bucket}; {command}")


def create_again(owner, s3):
    run(owner, s3, "mv $new $old")
    s3.on_bucket("PUT").ok()


def problems_of(owner, s3):
    return [problem for problem in owner.problems() if s3.bucket in problem]


@pytest.mark.parametrize(("protect", "way"), RETURNS)
def test_what_comes_back_is_protected_at_once(owner, s3, protect, way):
    protect(s3)
    create_again(owner, s3)
    s3.put("meanwhile").ok()
    run(owner, s3, way)
    assert HOLDS[protect](s3, owner.data)
    s3.put("later").ok()
    assert bool(problems_of(owner, s3)) == (way in FILES_RETURN and protect is not block)


def test_a_file_that_comes_back_keeps_its_public_acl_disabled(owner, s3):
    disable_acls(s3)
    create_again(owner, s3)
    s3.put("meanwhile", x_amz_acl="public-read").ok()
    run(owner, s3, FILES_RETURN[0])
    statuses = [s3.unsigned("GET", f"/{s3.bucket}/{key}").status for key in ("k", "meanwhile")]
    assert statuses == [403, 200]


@pytest.mark.parametrize(("protect", "way"), RETURNS)
def test_the_lone_file_serves_nothing_that_comes_back_unprotected(tmp_path, protect, way):
    with Owner(tmp_path) as owner:
        owner.start()
        protect(s3 := owner.client("vault"))
        create_again(owner, s3)
        owner.close()
        with (
            lone_server(ACL, data=owner.data) as lone,
            contextlib.closing(lone.client("vault")) as s3,
        ):
            s3.put("meanwhile").ok()
            s3.delete("meanwhile").ok()
            run(owner, s3, way)
            assert HOLDS[protect](s3, owner.data)


@pytest.mark.parametrize("options", [(), ("--bucket=vault",)])
def test_a_directory_that_was_away_while_the_lone_file_ran_keeps_its_deny(tmp_path, options):
    with Owner(tmp_path) as owner:
        owner.start()
        deny(s3 := owner.client("vault"))
        owner.close()
        run(owner, s3, "mv $new $old")
        with (
            lone_server(ACL, *options, data=owner.data) as lone,
            contextlib.closing(lone.client("vault")) as s3,
        ):
            assert s3.get("k").status == 404
            run(owner, s3, DIRECTORY_RETURNS[0])
            assert s3.get("k").error == "NotImplemented"
        owner.start()
        assert owner.client("vault").get("k").error == "AccessDenied" and owner.problems() == []


def test_the_same_directory_gets_its_versions_back_but_publishes_nothing_new(owner, s3):
    keep_versions(s3)
    first = versions(s3)[0].id
    s3.put("k", b"newer").ok()
    s3.put("a//b").ok()
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    create_again(owner, s3)
    s3.put("meanwhile").ok()
    run(owner, s3, "cp -a $old/. $new")
    assert s3.get("k", {"versionId": first}).body == BODY
    assert s3.keys("") == ["a//b", "k", "meanwhile"]
    assert s3.unsigned("GET", f"/{s3.bucket}").status == 403
    assert not (owner.data / ".removed" / s3.bucket).exists()
    (advice,) = problems_of(owner, s3)
    owner.shell(advice.split("`")[1])
    assert s3.unsigned("GET", f"/{s3.bucket}").ok() and problems_of(owner, s3) == []


@pytest.mark.parametrize("is_earlier_wanted", [True, False])
def test_between_two_configurations_the_owner_chooses(owner, s3, is_earlier_wanted):
    deny(s3)
    create_again(owner, s3)
    deny_reading(s3, "another").ok()
    run(owner, s3, DIRECTORY_RETURNS[0])
    assert s3.get("k").error == "ServiceUnavailable"
    (advice,) = problems_of(owner, s3)
    present, earlier = re.findall(r"move (\S+) out", advice)
    owner.shell(f"mv {present if is_earlier_wanted else earlier} {s3.bucket}.state")
    assert s3.get("k").status == (403 if is_earlier_wanted else 200)
    assert problems_of(owner, s3) == []


def test_a_new_bucket_with_the_same_protections_needs_no_choice(owner, s3):
    deny(s3)
    create_again(owner, s3)
    deny_reading(s3, "k").ok()
    s3.on_bucket("PUT", "tagging", tagging([("a", "b")])).ok()
    run(owner, s3, DIRECTORY_RETURNS[0])
    assert s3.get("k").status == 403 and problems_of(owner, s3) == []


@pytest.mark.parametrize("protect", HOLDS)
def test_a_bucket_that_was_really_removed_restricts_no_new_object(owner, s3, protect):
    protect(s3)
    run(owner, s3, "rm -r $new")
    s3.on_bucket("PUT").ok()
    run(owner, s3, "echo new > $new/copied")
    for _ in range(2):
        s3.put("k", b"new", x_amz_acl="public-read").ok()
    assert s3.unsigned("GET", f"/{s3.bucket}/k").body == b"new"
    assert s3.get("copied").ok() and s3.delete("k").ok()


@pytest.mark.parametrize("protect", [lock, deny])
def test_the_owner_can_give_up_the_protection_of_files_that_came_back(owner, s3, protect):
    protect(s3)
    create_again(owner, s3)
    run(owner, s3, FILES_RETURN[0])
    refused = s3.delete("k") if protect is lock else s3.get("k")
    assert "earlier bucket" in refused.text("Message")
    (advice,) = problems_of(owner, s3)
    owner.shell(f"mv {re.search(r'move ([^,]+)', advice)[1]} {s3.bucket}.state")
    assert s3.get("k").ok() and s3.delete("k").ok()


def test_without_extended_attributes_a_returned_directory_is_protected_too(tmp_path):
    with Owner(tmp_path, change=NO_ATTRIBUTES) as owner:
        owner.start()
        for protect in lock, deny:
            protect(s3 := owner.client(protect.__name__))
            create_again(owner, s3)
            run(owner, s3, DIRECTORY_RETURNS[0])
            assert HOLDS[protect](s3, owner.data)


def test_a_read_only_server_refuses_the_directory_and_a_crash_does_not_strand_it(tmp_path):
    with Owner(tmp_path) as owner:
        owner.start()
        lock(s3 := owner.client("vault"))
        held = versions(s3)[0].id
        newer = id_of(s3.put("k", b"newer"))
        owner.close()
        run(owner, s3, "mv $new $old")
        owner.start("--bucket=vault")
        owner.close()
        run(owner, s3, DIRECTORY_RETURNS[0])
        owner.start("--read-only")
        assert owner.client("vault").get("k").status == 503
        assert "start a server that may write" in owner.problems()[0]
        (saved,) = owner.data.glob(".removed/vault/*/.versions/vault")
        os.rename(saved, owner.data / ".versions/vault")  # as if a server had got this far
        owner.start()
        s3 = owner.client("vault")
        assert [each.id for each in versions(s3)] == [newer, held] and owner.problems() == []
        assert delete(s3, "k", held).error == "AccessDenied"
