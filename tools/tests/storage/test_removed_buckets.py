"""A new bucket inherits nothing from a removed bucket, and a restored bucket loses nothing."""

import re

import pytest

from support.mirrors import EXPIRED
from support.owners import Owner
from support.servers import BUCKET_NUMBERS, wait_until
from support.versions import set_versioning, state_of, versions
from support.writes import NO_ATTRIBUTES, configure, deny_reading

BLOCK = (
    b"<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls>"
    b"</PublicAccessBlockConfiguration>"
)
LOCK = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    b"</ObjectLockConfiguration>"
)


def add_version(s3):
    set_versioning(s3, "Enabled")
    s3.put("k", b"newer").ok()


def enable_object_lock(s3):
    set_versioning(s3, "Enabled")
    configure(s3, "object-lock", LOCK).ok()


# How a bucket gets something that it must not lose, and how to tell that it still has it.
VALUABLES = {
    "a Deny": (lambda s3: deny_reading(s3, "k").ok(), lambda s3: s3.get("k").status == 403),
    "versioning": (lambda s3: set_versioning(s3, "Enabled"), state_of),
    "versions": (add_version, lambda s3: len(versions(s3)) == 2),
    "Object Lock": (enable_object_lock, lambda s3: s3.on_bucket("GET", "object-lock").status < 300),
    "Block Public Access": (
        lambda s3: configure(s3, "publicAccessBlock", BLOCK).ok(),
        lambda s3: s3.on_bucket("GET", "publicAccessBlock").status == 200,
    ),
    "an encoded key": (lambda s3: s3.put("a//b").ok(), lambda s3: "a//b" in s3.keys("")),
}


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with Owner(tmp_path_factory.mktemp("removed")) as owner:
        owner.start()
        yield owner


@pytest.fixture
def s3(owner):
    client = owner.client(f"bucket-{next(BUCKET_NUMBERS)}-x")
    client.on_bucket("PUT").ok()
    client.put("k", b"content").ok()
    return client


@pytest.fixture(params=VALUABLES)
def is_kept(request, s3):
    add, has = VALUABLES[request.param]
    add(s3)
    assert has(s3)
    return lambda: has(s3)


def replace_directory(owner, s3, command=""):
    """Move the bucket's directory to $old, let the server notice, and run a command."""
    names = f"old={s3.bucket} new=data/{s3.bucket}"
    owner.shell(f"{names}; mv $new $old")
    assert s3.bucket not in s3.service().texts("Buckets/Bucket/Name")
    owner.shell(f"{names}; {command}")


def problems_of(owner, s3):
    return [problem for problem in owner.problems() if s3.bucket in problem]


def make_public(s3):
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()


def is_public(s3):
    return s3.unsigned("GET", f"/{s3.bucket}").status == 200


@pytest.mark.parametrize("command", ["mkdir $new", "mkdir $old.2; ln -s ../$old.2 $new", ""])
def test_a_new_bucket_inherits_no_acl_lifecycle_rule_or_upload(owner, s3, command):
    make_public(s3)
    configure(s3, "lifecycle", EXPIRED).ok()
    s3.create_upload("k")
    assert is_public(s3)
    replace_directory(owner, s3, command)
    if not command:
        s3.on_bucket("PUT").ok()
    assert not is_public(s3)
    assert s3.on_bucket("GET", "lifecycle").error == "NoSuchLifecycleConfiguration"
    assert s3.on_bucket("GET", "uploads").ok().texts("Upload") == []
    (kept,) = owner.data.glob(f".removed/{s3.bucket}/**/created")
    assert "public-read" in kept.read_text() and problems_of(owner, s3) == []
    owner.server.wait_for_line(f".removed/{s3.bucket}")


@pytest.mark.parametrize("command", ["mv $old $new", "cp -a $old $new", "ln -s ../$old $new"])
def test_a_directory_that_returns_keeps_its_state(owner, s3, is_kept, command):
    replace_directory(owner, s3, command)
    assert is_kept() and problems_of(owner, s3) == []


def test_a_request_during_a_restore_costs_the_bucket_nothing(owner, s3, is_kept):
    replace_directory(owner, s3, "mkdir $new")  # cp sets a directory's attributes last
    assert s3.on_bucket("GET").status == 503
    owner.shell(f"cp -a {s3.bucket}/. data/{s3.bucket}")
    assert is_kept() and problems_of(owner, s3) == []


@pytest.mark.parametrize("is_same_bucket", [True, False])
def test_an_unknown_directory_waits_until_the_operator_decides(owner, s3, is_kept, is_same_bucket):
    replace_directory(owner, s3, "cp -r $old $new")
    responses = s3.get("k"), s3.put("k"), s3.delete("k"), s3.on_bucket("PUT")
    assert {response.error for response in responses} == {"ServiceUnavailable"}
    assert str(owner.data).encode() not in responses[0].body
    (advice,) = problems_of(owner, s3)
    gone, *hidden = re.findall(rf"{re.escape(str(owner.data))}\S*\w", advice)
    owner.shell(f"rm {gone}" if is_same_bucket else f"rm -r {' '.join(hidden)}")
    s3.on_bucket("HEAD").ok()
    assert bool(is_kept()) == is_same_bucket and problems_of(owner, s3) == []


def test_the_status_says_how_to_get_back_what_CreateBucket_has_set_aside(owner, s3, is_kept):
    replace_directory(owner, s3)
    s3.on_bucket("PUT").ok()
    owner.shell(f"cp -a {s3.bucket}/. data/{s3.bucket}")
    assert not is_kept()
    (advice,) = problems_of(owner, s3)
    owner.shell(f"{advice.split('`')[1]}; rm -r data/.removed/{s3.bucket}/*")
    wait_until(is_kept)
    assert problems_of(owner, s3) == []


def test_DeleteBucket_leaves_nothing_to_set_aside(owner, s3):
    deny_reading(s3, "k").ok()
    s3.delete("k").ok()
    s3.on_bucket("DELETE").ok()
    s3.service().ok()
    owner.shell(f"mkdir data/{s3.bucket}")
    assert s3.get("k").error == "NoSuchKey"
    assert not (owner.data / ".removed" / s3.bucket).exists()


def test_a_directory_that_returns_is_recognized_without_extended_attributes(tmp_path):
    with Owner(tmp_path, change=NO_ATTRIBUTES) as owner:
        owner.start("--bucket=bucket")
        s3 = owner.client("bucket")
        etag = s3.put("k", b"content").ok().etag
        make_public(s3)
        replace_directory(owner, s3, "mv $old $new")
        assert is_public(s3) and s3.head("k").etag == etag
        replace_directory(owner, s3, "mkdir $new; echo private > $new/k")
        assert not is_public(s3)


def test_a_bucket_made_with_mkdir_keeps_its_encoded_keys_when_it_is_moved_back(owner):
    s3 = owner.client("made-with-mkdir")
    owner.shell(f"mkdir data/{s3.bucket}")
    s3.put("folder/").ok()
    replace_directory(owner, s3, "mv $old $new")
    assert s3.keys("") == ["folder/"]
