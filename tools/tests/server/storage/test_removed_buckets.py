"""A new bucket inherits nothing from a removed bucket, and a restored bucket loses nothing."""

import contextlib
import json
import os
import re
import shutil

import pytest

import zs3
from support.checksums import md5_base64
from support.mirrors import EXPIRED
from support.mounts import private_mounts
from support.owners import Owner
from support.servers import ACL, BUCKET_NUMBERS, Server, wait_until
from support.versions import set_versioning, state_of, versions
from support.writes import NO_ATTRIBUTES, configure, deny_reading

BLOCK = (
    b"<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls>"
    b"</PublicAccessBlockConfiguration>"
)
RECREATE = "rm -r $new; mkdir $new; echo secret > $new/k"  # ext4 reuses the inode number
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


def set_policy(s3):
    common = {"Principal": "*", "Action": "s3:GetObject"}
    allow = common | {"Effect": "Allow", "Resource": f"arn:aws:s3:::{s3.bucket}/*"}
    deny = common | {"Effect": "Deny", "Resource": f"arn:aws:s3:::{s3.bucket}/secret"}
    configure(s3, "policy", json.dumps({"Statement": [allow, deny]}).encode()).ok()


# How a bucket gets something that could publish or delete files, and how to tell that it applies.
RISKS = {
    "acl": (make_public, is_public),
    "policy": (set_policy, lambda s3: s3.unsigned("GET", f"/{s3.bucket}/k").status == 200),
    "lifecycle": (
        lambda s3: configure(s3, "lifecycle", EXPIRED).ok(),
        lambda s3: s3.on_bucket("GET", "lifecycle").status == 200,
    ),
}


def test_CreateBucket_inherits_no_acl_lifecycle_rule_or_upload(owner, s3):
    make_public(s3)
    configure(s3, "lifecycle", EXPIRED).ok()
    s3.create_upload("k")
    replace_directory(owner, s3)
    s3.on_bucket("PUT").ok()
    assert not is_public(s3)
    assert s3.on_bucket("GET", "lifecycle").error == "NoSuchLifecycleConfiguration"
    assert s3.on_bucket("GET", "uploads").ok().texts("Upload") == []
    (kept,) = owner.data.glob(f".removed/{s3.bucket}/**/created")
    assert "public-list" in kept.read_text() and problems_of(owner, s3) == []
    owner.server.wait_for_line(f".removed/{s3.bucket}")


@pytest.mark.parametrize("command", ["mv $old $new", "cp -r $old $new"])
def test_a_directory_that_returns_keeps_its_state(owner, s3, is_kept, command):
    replace_directory(owner, s3, command)
    assert is_kept() and problems_of(owner, s3) == []


@pytest.mark.parametrize("command", ["mv $old $new", "cp -a $old $new", "ln -s ../$old $new"])
def test_the_same_directory_stays_public(owner, s3, command):
    make_public(s3)
    replace_directory(owner, s3, command)
    assert is_public(s3) and problems_of(owner, s3) == []


def test_a_request_during_a_restore_costs_the_bucket_nothing(owner, s3):
    make_public(s3)
    replace_directory(owner, s3, "mkdir $new")  # cp sets a directory's attributes last
    assert not is_public(s3)
    owner.shell(f"cp -a {s3.bucket}/. data/{s3.bucket}")
    assert is_public(s3) and problems_of(owner, s3) == []


@pytest.mark.parametrize("name", RISKS)
@pytest.mark.parametrize("remedy", ["the command", "set it again", "delete it"])
def test_what_could_harm_an_unknown_directory_is_held_back_until_a_remedy(owner, s3, name, remedy):
    add, applies = RISKS[name]
    add(s3)
    replace_directory(owner, s3, "cp -r $old $new")
    set_versioning(s3, "Enabled")  # other changes neither release nor drop the setting
    s3.put("a//b").ok()
    assert not applies(s3)
    (advice,) = problems_of(owner, s3)
    if remedy == "the command":
        owner.shell(advice.split("`")[1])
    elif remedy == "set it again":
        add(s3)
    elif name == "acl":
        s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "private"}).ok()
    else:
        s3.on_bucket("DELETE", name).ok()
    assert applies(s3) == (remedy != "delete it") and problems_of(owner, s3) == []
    assert s3.keys("") == ["a//b", "k"] and state_of(s3) == "Enabled"


def test_setting_one_thing_again_releases_nothing_else_and_no_later_directory(owner, s3):
    make_public(s3)
    set_policy(s3)
    is_readable = RISKS["policy"][1]
    replace_directory(owner, s3, "cp -r $old $new; rm -r $old")
    assert s3.get("secret").status == 403 and not is_readable(s3)
    set_policy(s3)
    assert is_readable(s3) and not is_public(s3)
    replace_directory(owner, s3, "cp -r $old $new")
    assert not is_readable(s3)


@pytest.mark.parametrize("name", VALUABLES)
@pytest.mark.parametrize("sets_again", [True, False])
def test_after_CreateBucket_only_a_lost_deny_or_lock_needs_attention(owner, s3, name, sets_again):
    add, _ = VALUABLES[name]
    add(s3)
    replace_directory(owner, s3)
    s3.on_bucket("PUT").ok()
    if name in ("a Deny", "Object Lock"):
        (advice,) = problems_of(owner, s3)
        if sets_again:
            add(s3)
        else:
            owner.shell(f"mv {re.search(r'move ([^,]+)', advice)[1]} {s3.bucket}.removed")
    assert problems_of(owner, s3) == [] and not is_public(s3)


def test_what_was_set_aside_can_be_served_as_a_data_directory(owner, s3):
    add_version(s3)
    s3.put("a//b", b"encoded").ok()
    replace_directory(owner, s3)
    s3.on_bucket("PUT").ok()
    (kept,) = owner.data.glob(f".removed/{s3.bucket}/*")
    (kept / s3.bucket).mkdir()
    with (
        Server(ACL, "--read-only", "--workers=1", data=kept) as server,
        contextlib.closing(server.client(s3.bucket)) as earlier,
    ):
        assert earlier.get("a//b").body == b"encoded"
        assert earlier.get("k", {"versionId": "null"}).body == b"content"


def test_DeleteBucket_leaves_nothing_to_set_aside(owner, s3):
    deny_reading(s3, "k").ok()
    s3.delete("k").ok()
    s3.on_bucket("DELETE").ok()
    s3.service().ok()
    owner.shell(f"mkdir data/{s3.bucket}")
    assert s3.get("k").error == "NoSuchKey"
    assert not (owner.data / ".removed" / s3.bucket).exists()


def test_without_extended_attributes_no_directory_is_taken_for_the_same(tmp_path):
    with Owner(tmp_path, change=NO_ATTRIBUTES) as owner:
        owner.start("--bucket=bucket")
        s3 = owner.client("bucket")
        etag = s3.put("k", b"content").ok().etag
        make_public(s3)
        replace_directory(owner, s3, "mv $old $new")
        assert not is_public(s3) and s3.head("k").etag == etag
        owner.shell(owner.problems()[0].split("`")[1])
        assert is_public(s3)


def test_a_bucket_made_with_mkdir_keeps_its_encoded_keys_when_it_is_moved_back(owner):
    s3 = owner.client("made-with-mkdir")
    owner.shell(f"mkdir data/{s3.bucket}")
    s3.put("folder/").ok()
    replace_directory(owner, s3, "mv $old $new")
    assert s3.keys("") == ["folder/"]


ALLOW = {"Effect": "Allow"}
DENY = {"Effect": "Deny"}


@pytest.mark.parametrize(
    ("name", "text", "kept"),
    [
        ("policy", json.dumps({"Statement": ALLOW}), ""),
        ("policy", json.dumps({"Statement": [ALLOW, DENY]}), zs3.json_text({"Statement": [DENY]})),
        ("policy", json.dumps({"Statement": DENY}), json.dumps({"Statement": DENY})),
        ("lifecycle", "<Expiration>", ""),
        ("lifecycle", "<AbortIncompleteMultipartUpload>", "<AbortIncompleteMultipartUpload>"),
        (zs3.ACL, "private", "private"),
        (zs3.TAGS, "public=Expiration>", "public=Expiration>"),
    ],
)
def test_an_unknown_directory_gets_only_what_neither_publishes_nor_deletes(
    store, tmp_path, name, text, kept
):
    store.change("bucket", "", name, text)
    (tmp_path / "bucket").rename(tmp_path / ".moved")
    store.files.stamps.note_if_gone("bucket")
    (tmp_path / "bucket").mkdir()
    assert store.stat_bucket("bucket").settings.get(name, "") == kept


UNSEEN = {
    "mkdir": "rm -r $new; mkdir $new; echo secret > $new/k",
    "a link": "mv $new $old; mkdir $old-2; echo secret > $old-2/k; ln -s ../$old-2 $new",
    "another bucket": "rm -r $new; mv $new-2 $new",
}


@pytest.mark.parametrize("name", RISKS)
@pytest.mark.parametrize("command", UNSEEN)
def test_a_replacement_that_no_request_has_seen_is_held_back_each_time(owner, s3, name, command):
    add, applies = RISKS[name]
    other = owner.client(f"{s3.bucket}-2")
    other.on_bucket("PUT").ok()
    other.put("k", b"secret").ok()
    add(other)
    add(s3)
    for script in UNSEEN[command], UNSEEN["mkdir"]:
        with owner.paused():
            owner.shell(f"old={s3.bucket} new=data/{s3.bucket}; {script}")
        assert not applies(s3)
        [problem] = [text for text in problems_of(owner, s3) if other.bucket not in text]
        owner.shell(re.findall("`(.*?)`", problem)[0])
        assert applies(s3)


@pytest.mark.parametrize("option", ["-a", "-R"])
def test_a_copy_of_the_whole_data_directory_raises_no_alarm(owner, s3, tmp_path, option):
    set_policy(s3)
    enable_object_lock(s3)
    with Owner(tmp_path) as heir:
        heir.shell(f"mkdir -p data/.meta; cp {option} {owner.data}/{s3.bucket} data")
        heir.shell(f"cp {option} {owner.data}/.meta/{s3.bucket} data/.meta")
        heir.start()
        assert heir.client().unsigned("GET", f"/{s3.bucket}/k").ok() and heir.problems() == []


@pytest.mark.parametrize("way", ["mv", "mv, and the name is used again", "a second link"])
def test_a_locked_directory_is_not_served_under_another_name(owner, s3, way):
    enable_object_lock(s3)
    moved = owner.client(f"moved-{s3.bucket}")
    owner.shell(f"cd data; {'ln -s' if 'link' in way else 'mv'} {s3.bucket} {moved.bucket}")
    if "again" in way:
        s3.on_bucket("PUT").ok()
    assert moved.delete("k").error == "ServiceUnavailable"
    assert any(f"Name that directory {s3.bucket} again" in each for each in owner.problems())
    os.removexattr(owner.data / moved.bucket, f"user.zs3.{s3.bucket}")  # as the status advises
    assert moved.keys() == ["k"]


@pytest.mark.parametrize(
    "script",
    [
        "cp -a $old $new",
        "for at in . .meta .versions; do [ ! -e $at/$old ] || mv $at/$old $at/$new; done",
    ],
)
def test_a_locked_bucket_can_be_copied_or_renamed_with_its_hidden_state(owner, s3, script):
    enable_object_lock(s3)
    with owner.paused():
        owner.shell(f"cd data; old={s3.bucket} new=moved-{s3.bucket}; {script}")
    assert owner.client(f"moved-{s3.bucket}").keys() == ["k"] and problems_of(owner, s3) == []


@pytest.mark.parametrize("mode", ["755", "555"])
def test_a_renewed_setting_does_not_pass_to_an_unseen_second_replacement(owner, s3, mode):
    set_policy(s3)
    make_public(s3)  # which stays held back
    is_readable = RISKS["policy"][1]
    for _ in range(2):
        with owner.paused():
            owner.shell(f"new=data/{s3.bucket}; chmod 755 $new; {RECREATE}; chmod {mode} $new")
        assert not is_readable(s3)
        set_policy(s3)
        assert is_readable(s3) and not is_public(s3)


def test_a_directory_that_zs3_may_not_write_is_recognized_until_it_is_replaced(tmp_path):
    is_readable = RISKS["policy"][1]
    with Owner(tmp_path) as owner:
        owner.shell("mkdir -p data/share; echo text > data/share/k; chmod 555 data/share")
        owner.start()
        set_policy(owner.client("share"))
        for script in "", "mv data old; cp -a old data":
            owner.close()
            owner.shell(script)
            owner.start()
            assert is_readable(owner.client("share")) and owner.problems() == []
        states = [tmp_path / name / ".meta/share" for name in ("old", "data")]
        # A copy has other inodes, which a background job notes after the start.
        wait_until(lambda: len({os.getxattr(state, "user.zs3.share") for state in states}) == 2)
        for _ in range(2):
            with owner.paused():
                owner.shell(f"new=data/share; chmod 755 $new; {RECREATE}; chmod 555 $new")
            assert not is_readable(owner.client("share"))
            owner.shell(owner.problems()[0].split("`")[1])
            assert is_readable(owner.client("share"))


@pytest.mark.parametrize("mode", ["755", "555"])
def test_a_copy_of_the_data_directory_keeps_what_was_renewed_and_what_was_not(tmp_path, mode):
    is_readable = RISKS["policy"][1]
    with Owner(tmp_path) as owner:
        owner.start("--bucket=share")
        s3 = owner.client("share")
        set_policy(s3)
        make_public(s3)  # which stays held back
        with owner.paused():
            owner.shell(f"new=data/share; {RECREATE}; chmod {mode} $new")
        assert not is_readable(s3)
        set_policy(s3)
        owner.close()
        owner.shell("mv data old; cp -a old data; chmod 755 data/share")
        owner.start()
        s3 = owner.client("share")
        assert is_readable(s3) and not is_public(s3)
        make_public(s3)
        assert is_readable(s3) and is_public(s3) and owner.problems() == []


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("mkfs.ext4"), reason="mkfs.ext4 is not installed")
def test_a_link_to_the_root_of_another_disk_is_not_public(tmp_path):
    """The roots of all ext4 disks have the same inode, and zs3 cannot stamp a read-only root."""
    is_readable = RISKS["policy"][1]
    with private_mounts() as mounts, Owner(tmp_path, mounts) as owner:
        owner.shell("""for d in public private; do
            truncate -s 8M $d.img; mkfs.ext4 -q $d.img; mkdir $d; mount -o loop $d.img $d
            echo $d > $d/k; chmod 555 $d; done; mkdir data; ln -s ../public data/share""")
        owner.start()
        set_policy(owner.client("share"))
        assert is_readable(owner.client("share"))
        owner.close()
        owner.shell("ln -sfn ../private data/share")
        owner.start()
        assert owner.client("share").get("k").body == b"private\n"
        assert not is_readable(owner.client("share"))


def test_a_directory_that_was_unwritable_at_first_keeps_its_locks_when_renamed(tmp_path):
    with Owner(tmp_path) as owner:
        owner.shell("mkdir -p data/vault; chmod 555 data/vault")  # as after `sudo mkdir`
        owner.start()
        enable_object_lock(owner.client("vault"))
        owner.shell("chmod 755 data/vault")
        owner.start()
        hold = {"x_amz_object_lock_legal_hold": "ON", "content_md5": md5_base64(b"held")}
        owner.client("vault").put("k", b"held", **hold).ok()
        owner.shell("mv data/vault data/moved")
        assert owner.client("moved").delete("k").status == 503
        assert (owner.data / "moved/k").exists()
