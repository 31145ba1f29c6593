"""What a converted node serves, also after changes by hand and with a wrong clock."""

import base64
import json
import os
import shutil
import time
import zlib

import pytest

import zs3
from support.client import upload_with_checksums
from support.public_buckets import publish_as_1_21
from support.signatures import ADMIN
from tools.tests.commands.convert.answers import answers, differences, essence
from tools.tests.commands.convert.moving import (
    DAY,
    erase,
    expiration,
    locked_bucket,
    noncurrent_expiration,
    put_version,
    retention,
    set_rules,
    set_versioning,
    versions_of,
    write_by_hand,
)


def check_same_after_switch(move):
    before = answers(move.port, credentials=[ADMIN])
    move.switch()
    assert not differences(before, answers(move.port, credentials=[ADMIN]))
    assert not move.lines("Changed")


def ids_of(s3, key):
    return [version for name, version, _ in versions_of(s3) if name == key]


def test_objects_of_any_size_and_name_keep_their_content_and_metadata(move):
    for size in (0, 4096, 4097, 2**20 + 1):
        move.s3.put(f"size//{size}", os.urandom(size), x_amz_tagging="a=b").ok()
    move.s3.put("same blocks", b"woof" * 2000).ok()
    write_by_hand(move.old / "photos/index.html", b"<p>", days_old=100)
    keys = move.s3.keys()
    before = [essence(move.s3.get(key)) for key in keys]
    move.switch()
    assert [essence(move.s3.get(key)) for key in keys] == before and move.s3.keys() == keys


def test_a_multipart_object_keeps_its_parts_and_checksums(move):
    upload_with_checksums(move.s3, "parts", [b"one" * 2000, b"two"], "CRC32", "COMPOSITE").ok()
    check_same_after_switch(move)


def test_versions_and_markers_keep_their_ids_dates_and_order(move):
    for state in ("Enabled", "Suspended", "Enabled"):
        set_versioning(move.s3, state).ok()
        move.s3.put("cat", state.encode()).ok()
        move.s3.delete("pets/dog").ok()
    check_same_after_switch(move)
    assert "photos: 1 object, 2 noncurrent versions, 3 delete markers" in move.output


def test_a_policy_and_a_lock_still_protect_their_objects(move):
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject"}
    policy = {"Statement": [deny | {"Resource": "arn:aws:s3:::photos/cat"}]}
    move.s3.on_bucket("PUT", "policy", json.dumps(policy).encode()).ok()
    version = put_version(locked_bucket(move), "deed", **retention(1))
    move.switch()
    assert move.s3.delete("cat").error == "AccessDenied"
    assert erase(move.client("locked"), "deed", version).error == "AccessDenied"
    assert "--distributed --extension=object-lock --data-dir=" in move.output


@pytest.mark.parametrize("body", [b"", b"imported"])
def test_a_small_object_whose_etag_is_no_md5_can_be_read(move, body):
    path = move.old / "photos/imported"
    path.write_bytes(body)
    crc = base64.b64encode(zlib.crc32(body).to_bytes(4, "big")).decode()
    info = zs3.ObjectInfo("", len(body), "ab" * 16, 0, {}, {"CRC32": crc}, "FULL_OBJECT")
    move.service.store.files.write(str(path), info, path.stat().st_mtime_ns)
    move.switch()
    answer = move.s3.get("imported").ok()
    assert (answer.body, answer.etag) == (body, f'"{info.etag}"')


def test_a_linked_bucket_and_a_linked_file_are_copied_and_a_dangling_link_is_named(move):
    write_by_hand(move.top / "disk/file", b"far")
    (move.old / "linked").symlink_to(move.top / "disk")
    (move.old / "photos/link").symlink_to(move.top / "disk/file")
    (move.old / "photos/dangling").symlink_to(move.top / "unmounted")
    move.switch()
    assert move.client("linked").get("file").body == move.s3.get("link").body == b"far"
    assert move.lines("Not copied") == [
        f"Not copied: {move.old}/photos/dangling, a link whose target is missing."
    ]


def test_a_bucket_whose_configuration_was_deleted_keeps_its_versions(move):
    set_versioning(move.s3).ok()
    newer = put_version(move.s3, "cat", b"purr")
    (move.old / ".meta/photos/created").unlink()
    move.switch()
    assert ids_of(move.s3, "cat") == [newer, "null"]
    assert move.s3.keys() == ["cat", "pets/dog"]


def test_an_undeleted_object_in_a_public_bucket_is_public_again(move):
    s3 = move.client("public")
    s3.on_bucket("PUT").ok()
    publish_as_1_21(move.old, "public")
    set_versioning(s3).ok()
    s3.put("logo", b"logo").ok()
    marker = s3.delete("logo").ok().headers["x-amz-version-id"]
    move.switch()
    erase(move.client("public"), "logo", marker).ok()
    assert move.s3.unsigned("GET", "/public/logo").status == 200


def test_a_replaced_directory_does_not_get_the_public_acl_of_the_earlier_bucket(move):
    publish_as_1_21(move.old, "photos")
    shutil.rmtree(move.old / "photos")
    move.s3.service().ok()
    write_by_hand(move.old / "photos/private", b"private")
    move.switch()
    assert move.s3.unsigned("GET", "/photos/private").status == 403
    assert "turned off" in move.lines("Not copied")[0]


# --- Changes by hand ---


def test_a_file_that_was_removed_by_hand_stays_deleted(move):
    set_versioning(move.s3).ok()
    move.s3.put("cat", b"purr").ok()
    (move.old / "photos/cat").unlink()
    move.switch()
    assert move.s3.get("cat").error == "NoSuchKey"
    assert move.s3.get("cat", {"versionId": "null"}).body == b"meow"
    assert "photos/cat gets a delete marker" in move.lines("Changed")[0]


def test_an_earlier_file_that_was_put_back_stays_current_and_its_new_id_is_named(move):
    set_versioning(move.s3).ok()
    first = put_version(move.s3, "k", b"first")
    shutil.copy2(move.old / "photos/k", move.top / "copy")
    second = put_version(move.s3, "k", b"second")
    move.s3.put("k", b"third").ok()
    (move.top / "copy").replace(move.old / "photos/k")
    move.switch()
    new, *older = ids_of(move.s3, "k")
    assert move.s3.get("k").body == b"first" and older == [second]
    assert f"photos/k gets the ID {new} instead of {first}" in move.lines("Changed")[0]


@pytest.mark.parametrize("key", ["cat", "new"], ids=["with a made-up ID", "as null"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_an_old_file_that_was_copied_in_does_not_age_the_older_version(move, key, is_replaced):
    set_versioning(move.s3).ok()
    older = put_version(move.s3, key, b"older")
    move.wait(100)
    move.s3.put(key, b"overwritten by hand").ok()
    write_by_hand(move.old / "photos" / key, b"by hand", days_old=200)
    if is_replaced:
        move.s3.put(key, b"newest").ok()
    set_rules(move.s3, old=noncurrent_expiration(30))
    move.switch()
    assert bool(move.lines("Changed")) == (key == "cat")
    assert ("lifecycle rule" in move.output) == (key == "cat" and is_replaced)
    move.wait(29)
    move.sweep()
    assert older in ids_of(move.s3, key)
    move.wait(3)
    move.sweep()
    assert older not in ids_of(move.s3, key)


# --- A wrong clock ---


@pytest.mark.parametrize("mode", ["COMPLIANCE", "GOVERNANCE"])
def test_a_lock_lasts_as_long_as_after_a_clock_jump_on_the_old_server(move, mode):
    s3 = locked_bucket(move)
    expired = put_version(s3, "expired", **retention(1))
    move.wait(2)
    version = put_version(s3, "deed", **retention(10, mode))
    move.jump(50)
    assert erase(s3, "deed", version).error == "AccessDenied"
    move.switch()
    assert "the retention of 1 version shows a date up to" in move.lines("Changed")[0]
    s3 = move.client("locked")
    assert s3.head("deed").headers["x-amz-object-lock-mode"] == mode
    erase(s3, "expired", expired).ok()
    move.wait(9.9)
    assert erase(s3, "deed", version).error == "AccessDenied"
    move.wait(0.2)
    erase(s3, "deed", version).ok()


def test_the_extension_of_a_lock_is_rounded_up_to_a_second(move):
    lock = retention(1) | {"x_amz_object_lock_retain_until_date": "2090-01-01T00:00:00Z"}
    locked_bucket(move).put("deed", **lock).ok()
    move.jump(10 + 0.5 / DAY)
    move.switch()
    headers = move.client("locked").head("deed").headers
    assert headers["x-amz-object-lock-retain-until-date"].startswith("2090-01-11T00:00:01")


@pytest.mark.parametrize("kind", ["Days", "Date", "NoncurrentDays"])
def test_a_lifecycle_rule_waits_as_long_as_after_a_clock_jump_on_the_old_server(move, kind):
    date = zs3.iso_date((time.time() // DAY + 11) * DAY)
    actions = {
        "Days": expiration(10),
        "Date": f"<Expiration><Date>{date}</Date></Expiration>",
        "NoncurrentDays": noncurrent_expiration(10),
    }
    if kind == "NoncurrentDays":
        set_versioning(move.s3).ok()
        move.s3.put("cat", b"purr").ok()
    set_rules(move.s3, tidy=actions[kind])
    move.jump(49.5)
    move.switch()
    assert "the lifecycle rule 'tidy' gets 50 days more" in move.lines("Changed")[0]
    move.wait(10)
    move.sweep()
    assert "null" in ids_of(move.s3, "cat")
    move.wait(2)
    move.sweep()
    assert "null" not in ids_of(move.s3, "cat")


def test_a_clock_jump_extends_each_rule_that_it_delays_and_keeps_the_other_rules(move):
    rules = [("other/", 5), ("cat", 10), ("", 20), ("pets/", 30)]
    body = "".join(
        f"<Rule><Status>Enabled</Status><Prefix>{prefix}</Prefix>{expiration(days)}</Rule>"
        for prefix, days in rules
    )
    document = f"<LifecycleConfiguration>{body}</LifecycleConfiguration>"
    move.s3.on_bucket("PUT", "lifecycle", document.encode()).ok()
    move.jump(49.2)
    move.switch()
    days = move.s3.on_bucket("GET", "lifecycle").ok().texts("Rule/Expiration/Days")
    assert days == ["5", "60", "70", "80"]


def test_a_clock_jump_also_delays_the_expiration_of_an_old_file_that_was_copied_in(move):
    move.s3.delete_objects(move.s3.keys()).ok()
    write_by_hand(move.old / "photos/copied", b"old", days_old=100)
    set_rules(move.s3, tidy=expiration(10))
    move.sweep()  # the file's age counts from now
    move.jump(49.5)
    move.switch()
    move.sweep()
    assert move.s3.get("copied").body == b"old"


@pytest.mark.parametrize("newer", ["ant", "zebra"])
def test_after_two_clock_jumps_a_rule_waits_for_the_object_with_the_longest_delay(move, newer):
    set_rules(move.s3, tidy=expiration(10))
    move.jump(49.5)
    move.wait(1)
    move.s3.put(newer).ok()
    move.jump(20)
    move.switch()
    move.sweep()
    assert move.s3.get("cat").body == b"meow"


@pytest.mark.parametrize(("days", "extended"), [(3650, 3700), (2**31 - 2, 2**31 - 1)])
def test_a_long_lifecycle_rule_is_extended_up_to_the_limit_of_s3(move, days, extended):
    set_rules(move.s3, tidy=expiration(days))
    move.jump(49.5)
    move.switch()
    assert move.s3.on_bucket("GET", "lifecycle").ok().text("Rule/Expiration/Days") == str(extended)


def test_a_version_from_before_a_clock_jump_does_not_expire_when_it_becomes_current_again(move):
    set_versioning(move.s3).ok()
    move.s3.delete("pets/dog").ok()  # so that no current version is from before the jump
    set_rules(move.s3, tidy=expiration(10))
    move.jump(49.5)
    newer = put_version(move.s3, "cat", b"purr")
    move.switch()
    erase(move.s3, "cat", newer).ok()
    move.sweep()
    assert move.s3.get("cat").body == b"meow"


@pytest.mark.parametrize("history", ["corrected", "before the uploads", "long ago"])
def test_a_clock_jump_that_delays_nothing_changes_nothing(move, history):
    if history == "before the uploads":
        move.jump(50)
        move.wait(1)
    s3 = locked_bucket(move)
    s3.put("deed", **retention(10)).ok()
    set_rules(s3, tidy=expiration(10))
    if history != "before the uploads":
        move.jump(50)
    if history == "long ago":
        move.wait(20)
    move.stop()
    move.ahead -= 50 * DAY if history == "corrected" else 0
    assert move.convert() == 0 and not move.lines("Changed")


@pytest.mark.parametrize(("days", "is_named"), [(29, False), (31, True)])
def test_a_long_stop_extends_no_lock_but_the_clock_is_questioned(move, days, is_named):
    locked_bucket(move).put("deed", **retention(100)).ok()
    move.stop()
    move.ahead += days * DAY
    assert move.convert() == 0 and not move.lines("Changed")
    assert bool(move.lines("Check: by this machine's clock")) == is_named
