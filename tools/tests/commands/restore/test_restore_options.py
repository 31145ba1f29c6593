"""`zs3 restore`: rehearsals, selections, existing buckets, configuration and locks."""

import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import zs3
from support.checksums import md5_base64
from support.client import Client
from support.corruption import flip_bit
from support.mirror_scenarios import files_in, histories
from support.mirrors import (
    ENABLED,
    EXPIRED,
    OFTEN,
    Answered,
    Asked,
    Pair,
    error,
    history,
    next_second,
    objects,
    restore,
    tag,
)
from support.servers import wait_until

LOCKING = "--extension=object-lock"
TAG_VARIABLE = "${s3:ExistingObjectTag/t}"
UNTIL = "2099-01-01T00:00:00.000Z"
LOCKED = {"x_amz_object_lock_mode": "COMPLIANCE", "x_amz_object_lock_retain_until_date": UNTIL}
DENY = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject"}
DOCUMENTS = {
    "policy": json.dumps({"Statement": [DENY | {"Resource": "arn:aws:s3:::photos/secret"}]}),
    "cors": "<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin>"
    "<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>",
    "lifecycle": "<LifecycleConfiguration><Rule><ID>r</ID><Status>Enabled</Status><Prefix>tmp/"
    "</Prefix><Expiration><Days>3</Days></Expiration></Rule></LifecycleConfiguration>",
}


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with Pair(tmp_path) as pair:
        pair.there.on_bucket("PUT").ok()
        yield pair


def restored(pair: Pair, *options: str, url: str = "", status: int = 0, into: str = "first") -> str:
    done = restore(url or pair.line.url, pair.folder / into, *options)
    assert done.returncode == status and "Traceback" not in done.stderr, done
    return done.stdout + done.stderr


def set_aside(pair: Pair, output: str) -> list[bytes]:
    """Return the content of the files in .replaced, each of which the output must name."""
    files = files_in(pair.folder / "first", ".replaced")
    assert all(str(path) in output for path in files)
    return sorted(files.values())


@pytest.mark.heavy
def test_a_dry_run_and_a_check_change_nothing(pair: Pair) -> None:
    pair.start_alone()
    pair.here.put("differs", b"local").ok()
    pair.first.stop()
    next_second()
    for key in ("differs", "new"):
        pair.there.put(key, b"remote").ok()
    before = files_in(pair.folder, "first")
    output = restored(pair, "--dry-run", "--overwrite")
    assert "would replace: 'photos/differs'" in output and "would copy: 'photos/new'" in output
    assert "--overwrite replaces it" in restored(pair, "--dry-run", status=1)
    assert "Checked 2 objects" in restored(pair, "--check")
    assert files_in(pair.folder, "first") == before
    flip_bit(pair.folder / "second/photos/new")
    assert "not restorable: 'photos/new'" in restored(pair, "--check", status=1, into="none")
    restored(pair, "--dry-run", into="none")
    assert not (pair.folder / "none").exists()


@pytest.mark.heavy
def test_current_only_and_as_of_select_one_version_of_each_key(pair: Pair) -> None:
    s3 = pair.there
    assert "needs a bucket with versioning" in restored(pair, "--as-of=2030-01-01", status=1)
    assert "such as" in restored(pair, "--as-of=yesterday", status=2)
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    for key in ("changed", "deleted later", "deleted before"):
        s3.put(key, b"1").ok()
    s3.delete("deleted before").ok()
    moment = time.strftime("%Y-%m-%dT%H:%M:%S.999+01:00", time.gmtime(time.time() + 3600))
    next_second()
    s3.put("changed", b"2").ok()
    s3.put("created", b"2").ok()
    s3.delete("deleted later").ok()
    restored(pair, f"--as-of={moment}")
    pair.start_alone()
    assert {key: found[0] for key, found in objects(pair.here).items()} == {
        "changed": b"1",
        "deleted later": b"1",
    }
    assert "Noncurrent versions and delete markers were left out" in restored(
        pair, "--current-only"
    )
    assert objects(pair.here) == objects(s3)
    assert pair.here.on_bucket("GET", "versioning").text("Status") is None


@pytest.mark.parametrize("state", [None, "Suspended"])
@pytest.mark.heavy
def test_an_existing_bucket_keeps_its_versioning_state(pair: Pair, state: str | None) -> None:
    pair.start_alone()
    if state:
        pair.here.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()
    pair.here.put("k", b"local").ok()
    next_second()
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"1", b"2"):
        pair.there.put("k", body).ok()
    output = restored(pair, "--overwrite")
    assert set_aside(pair, output) == [b"local"]
    assert ("1 noncurrent version was not restored" in output) == (not state)
    assert "Restored 0 objects" in restored(pair, "--overwrite")
    assert history(pair.here, "k") == ([b"1", b"2"] if state else [b"2"])
    assert pair.here.on_bucket("GET", "versioning").text("Status") == state


@pytest.mark.heavy
def test_a_second_run_removes_copies_only_from_an_unused_bucket(pair: Pair) -> None:
    for key in ("deleted", "deleted later", "rotten", "tagged"):
        pair.there.put(key, key.encode()).ok()
    restored(pair)
    pair.there.delete("deleted").ok()
    tag(pair.there, "tagged", "new").ok()
    flip_bit(pair.folder / "first/photos/rotten")
    assert set_aside(pair, restored(pair)) == [b"deleted", b"sotten"]
    pair.start_alone()
    assert objects(pair.here) == objects(pair.there)
    pair.here.put("by a client").ok()
    pair.there.delete("deleted later").ok()
    assert "2 objects were found only in the data directory" in restored(pair)
    pair.here.head("deleted later").ok()


@pytest.mark.heavy
def test_without_permission_to_list_versions_the_current_objects_come_back(pair: Pair) -> None:
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(403, "AccessDenied") if "?version" in asked.target else provider.forward(asked)
    )
    pair.there.put("k", b"1").ok()
    assert "did not allow listing the versions" in restored(pair, url=provider.url)
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("k", b"2").ok()
    for _ in range(2):
        assert "s3:ListBucketVersions" in restored(pair, url=provider.url, status=1)
    assert (pair.folder / "first/photos/k").read_bytes() == b"2"
    restored(pair, "--current-only", url=provider.url)


@pytest.mark.heavy
def test_a_run_with_permission_to_list_versions_completes_the_restore(pair: Pair) -> None:
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(403, "AccessDenied") if "?versions" in asked.target else provider.forward(asked)
    )
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    for key, body in (("k", b"1"), ("k", b"2"), ("gone", b"3")):
        pair.there.put(key, body).ok()
    pair.there.delete("gone").ok()
    assert "s3:ListBucketVersions" in restored(pair, url=provider.url, status=1)
    provider.answer = provider.forward
    restored(pair, url=provider.url)
    pair.start_alone()
    assert history(pair.here, "k") == [b"1", b"2"]
    assert history(pair.here, "gone") == [b"3", None]


def in_one_second(answered: Answered) -> Answered:
    """Give all versions in a listing the same date."""
    body = re.sub(rb"(?<=<LastModified>)[^<]+", b"2020-01-01T00:00:00.000Z", answered.body)
    return answered._replace(body=body)


@pytest.mark.heavy
def test_the_copy_of_a_current_object_stands_for_the_latest_equal_version(pair: Pair) -> None:
    provider = pair.provider()
    provider.answer = lambda asked: in_one_second(provider.forward(asked))
    pair.start_alone()
    for s3 in (pair.here, pair.there):
        s3.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"a", b"b", b"a"):
        pair.there.put("k", body).ok()
    restored(pair, "--current-only", url=provider.url)
    pair.here.put("k", b"c").ok()
    restored(pair, url=provider.url)
    assert history(pair.here, "k") == [b"a", b"b", b"a", b"c"]


@pytest.mark.heavy
@pytest.mark.parametrize("state", [None, b"Enabled", b"Suspended"])
def test_a_second_run_adds_the_history_below_current_objects(
    pair: Pair, state: bytes | None
) -> None:
    provider = pair.provider()
    if state:
        pair.start_alone()
        pair.here.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", state)).ok()
    s3 = pair.there
    s3.put("was null", b"same", x_amz_meta_n="0").ok()
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    for number in "12":
        s3.delete("deleted").ok()
        s3.put("deleted", number.encode()).ok()
        for key in ("metadata", "was null"):
            s3.put(key, b"same", x_amz_meta_n=number).ok()
    provider.answer = lambda asked: (
        error(403, "AccessDenied")
        if "?versions" in asked.target
        else in_one_second(provider.forward(asked))
    )
    restored(pair, url=provider.url, status=1)
    provider.answer = lambda asked: in_one_second(provider.forward(asked))
    s3.put("later", b"1").ok()
    s3.delete("later").ok()
    s3.put("later", b"2").ok()
    before = histories(pair.folder / "first")
    assert "and 3 delete markers" in restored(pair, "--dry-run", url=provider.url)
    assert histories(pair.folder / "first") == before
    for summary in ("and 3 delete markers", "4 keys were already present"):
        assert summary in restored(pair, url=provider.url)
        assert histories(pair.folder / "first") == histories(pair.folder / "second")
    assert not files_in(pair.folder / "first", ".replaced")


@pytest.mark.slow
def test_failing_back_does_not_repeat_the_delete_markers_of_clients(pair: Pair) -> None:
    pair.start_first()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.here.put("k", b"1").ok()
    pair.here.delete("k").ok()
    pair.here.put("k", b"2").ok()
    pair.settle()
    assert "1 key was already present" in restored(pair, "--overwrite")
    assert history(pair.here, "k") == history(pair.there, "k") == [b"1", None, b"2"]


@pytest.mark.slow
def test_a_displaced_version_of_a_client_is_noncurrent_only_from_now_on(pair: Pair) -> None:
    provider = pair.provider()

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        return answered._replace(body=re.sub(rb"(?<=<LastModified>)\d{4}", b"2020", answered.body))

    provider.answer = answer
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("k", b"old").ok()
    rule = {
        "Status": "Enabled",
        "Filter": {},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 30},
    }
    with zs3.start(data_dir=str(pair.folder / "first")) as server:
        s3 = server.client()
        s3.create_bucket(Bucket="photos")
        s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
        s3.put_bucket_lifecycle_configuration(
            Bucket="photos", LifecycleConfiguration={"Rules": [rule]}
        )
        s3.put_object(Bucket="photos", Key="k", Body=b"unsent")
        restored(pair, "--as-of=2021-01-01", "--overwrite-newer", url=provider.url, status=1)
        for days, bodies in ((28, [b"old", b"unsent"]), (4, [b"old"])):
            server.advance(days=days)
            versions = s3.list_object_versions(Bucket="photos")["Versions"]
            assert [each["Size"] for each in versions] == [*map(len, bodies)]


@pytest.mark.heavy
def test_as_of_says_what_it_could_not_roll_back(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("k", b"old").ok()
    restored(pair)
    pair.start_alone()
    pair.here.put("k", b"new").ok()
    assert "--overwrite" in restored(pair, "--as-of=2099-01-01", status=1)
    assert history(pair.here, "k") == [b"old", b"new"]


@pytest.mark.slow
@pytest.mark.parametrize("state", [b"Enabled", b"Suspended"])
@pytest.mark.heavy_after_first
def test_as_of_reports_the_keys_that_were_changed_without_versioning(
    pair: Pair, state: bytes
) -> None:
    for key in ("overwritten", "untouched"):
        pair.there.put(key, b"old").ok()
    next_second()
    as_of = time.strftime("--as-of=%Y-%m-%dT%H:%M:%S.500Z", time.gmtime())
    next_second()
    pair.there.put("overwritten", b"new").ok()
    pair.there.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", state)).ok()
    output = restored(pair, as_of, status=1)
    assert "'photos/overwritten': it was changed after" in output and "1 was NOT" in output
    assert os.listdir(pair.folder / "first/photos") == ["untouched"]
    restored(pair, "--as-of=2099-01-01", into="new")


@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="it needs root")
def test_root_does_not_restore_into_the_directory_of_another_user(pair: Pair) -> None:
    (pair.folder / "first").mkdir()
    os.chown(pair.folder / "first", 4321, 4321)
    assert "sudo -u '#4321'" in restored(pair, status=2)
    assert not os.listdir(pair.folder / "first")


# --- Configuration and locks ---


def configure(s3: Client) -> None:
    """Give a bucket every kind of configuration, and versions with different locks."""
    s3.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    for name, text in DOCUMENTS.items():
        s3.on_bucket("PUT", name, text.encode(), {"content-md5": md5_base64(text.encode())}).ok()
    s3.put("k", b"same", **LOCKED).ok()
    s3.put("k", b"same").ok()
    s3.put("k", b"held").ok()
    s3.on_key("PUT", "k", "legal-hold", b"<LegalHold><Status>ON</Status></LegalHold>").ok()


def assert_configured(s3: Client) -> None:
    assert s3.put("secret").error == "AccessDenied"
    assert s3.on_bucket("GET", "cors").text("CORSRule/AllowedOrigin") == "*"
    assert s3.on_bucket("GET", "lifecycle").text("Rule/Expiration/Days") == "3"
    held, free, retained = s3.on_bucket("GET", {"versions": "", "prefix": "k"}).texts(
        "Version/VersionId"
    )
    assert (
        s3.on_key("GET", "k", {"retention": "", "versionId": retained}).text("RetainUntilDate")
        == UNTIL
    )
    deletions = [s3.on_key("DELETE", "k", {"versionId": each}) for each in (held, free, retained)]
    assert [answer.status for answer in deletions] == [403, 204, 403]


@pytest.mark.heavy
def test_a_migration_copies_the_rest_of_the_configuration_only_if_asked(pair: Pair) -> None:
    pair.second.stop()
    pair.start_second(LOCKING)
    configure(pair.there)
    output = restored(pair)
    assert (
        output.count("configured: ") == 2
        and "WITHOUT" not in output
        and "--configuration" in output
    )
    assert restored(pair, "--configuration").count("configured: ") == 2
    assert "configured: " not in restored(pair, "--configuration")
    assert_configured(pair.serve("first", LOCKING)[1])


@pytest.mark.slow
def test_configuration_never_changes_an_existing_bucket(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "policy", DOCUMENTS["policy"].encode()).ok()
    pair.start_alone()
    assert "not restored: 'photos?policy'" in restored(pair, "--configuration", status=1)
    assert pair.here.on_bucket("GET", "policy").error == "NoSuchBucketPolicy"


@pytest.mark.parametrize("name", ["policy", "lifecycle"])
@pytest.mark.heavy
def test_a_setting_that_only_an_old_backup_has_is_reported(pair: Pair, name: str) -> None:
    pair.start_first("--mirror-configuration")
    pair.settle()
    pair.first.stop()
    assert "keeps its own" not in restored(pair)
    pair.start_alone()
    pair.here.on_bucket("PUT", name, DOCUMENTS[name].encode()).ok()
    assert f"photos keeps its own settings ({name})" in restored(pair)
    pair.there.put("newer").ok()
    assert "must be CHECKED" in restored(pair, status=1)
    for option in ("--configuration", "--saved-configuration"):
        output = restored(pair, option, status=1)
        assert f"'photos?{name}': only the data directory has this setting" in output
    pair.here.on_bucket("GET", name).ok()
    pair.here.on_bucket("DELETE", name).ok()
    restored(pair, "--saved-configuration")


@pytest.mark.heavy
def test_a_public_policy_needs_its_block_and_stays_away_once_it_is_deleted(pair: Pair) -> None:
    public = DOCUMENTS["policy"].replace("Deny", "Allow").encode()
    root = "PublicAccessBlockConfiguration"
    block = f"<{root}><BlockPublicPolicy>true</BlockPublicPolicy></{root}>".encode()
    pair.there.on_bucket("PUT", "policy", public).ok()
    pair.there.on_bucket("PUT", "publicAccessBlock", block).ok()
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(403, "AccessDenied") if "publicAccess" in asked.target else provider.forward(asked)
    )
    assert "it is public" in restored(pair, "--configuration", url=provider.url, status=1)
    pair.start_alone()
    assert pair.here.on_bucket("GET", "policy").status == 404
    restored(pair, "--configuration")
    assert pair.here.on_bucket("GET", "policy").body == public
    pair.here.on_bucket("DELETE", "policy").ok()
    assert "another setting" in restored(pair, "--configuration", status=1)
    assert pair.here.on_bucket("GET", "policy").status == 404


@pytest.mark.slow
@pytest.mark.parametrize("local", ["file without metadata", "version with other tags"])
def test_a_mismatched_object_never_replaces_its_intact_local_copy(pair: Pair, local: str) -> None:
    pair.there.put("k", b"intact").ok()
    flip_bit(pair.folder / "second/photos/k")
    pair.start_alone()
    if local == "file without metadata":
        (pair.folder / "first/photos/k").write_bytes(b"intact")
    else:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
        pair.here.put("k", b"intact", x_amz_tagging="a=b").ok()
    is_identical = local == "file without metadata"  # so it is not even downloaded
    restored(pair, "--overwrite-newer", "--keep-mismatched", status=0 if is_identical else 1)
    assert pair.here.get("k").body == b"intact"


@pytest.mark.heavy
def test_failing_back_keeps_an_object_written_while_its_predecessor_was_sent(pair: Pair) -> None:
    provider = pair.provider()

    def answer(asked: Asked) -> Answered:
        if asked.body == b"monday":
            pair.here.put("k", b"tuesday").ok()
            next_second()
        return error(507, "Full") if asked.body == b"tuesday" else provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    pair.here.put("k", b"monday").ok()
    pair.first.wait_for_line("cannot replicate 'photos/k'")
    pair.first.stop()
    shutil.rmtree(pair.folder / "first/.mirror")
    assert "different and newer object" in restored(pair, "--overwrite", status=1)
    pair.start_first("--mirror-overwrite")
    wait_until(lambda: pair.there.get("k").body == b"tuesday")


@pytest.mark.heavy
def test_failing_back_keeps_an_object_written_before_a_late_delete_marker(pair: Pair) -> None:
    pair.start_first()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.here.put("k", b"sunday").ok()
    pair.settle()
    pair.line.port = 0
    pair.here.delete("k").ok()
    pair.here.put("k", b"tuesday").ok()
    pair.first.stop()
    next_second()
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(507, "Full") if asked.body == b"tuesday" else provider.forward(asked)
    )
    pair.start_first(url=provider.url)
    pair.first.wait_for_line("cannot replicate 'photos/k'")
    pair.first.stop()
    assert history(pair.there, "k") == [b"sunday", None]
    shutil.rmtree(pair.folder / "first/.mirror")
    assert "newer object" in restored(pair, "--overwrite", url=provider.url, status=1)
    assert (pair.folder / "first/photos/k").read_bytes() == b"tuesday"


@pytest.mark.heavy
def test_a_later_restore_respects_the_local_BlockPublicPolicy(pair: Pair) -> None:
    restored(pair, "--configuration")
    pair.start_alone()
    root = "PublicAccessBlockConfiguration"
    block = f"<{root}><BlockPublicPolicy>true</BlockPublicPolicy></{root}>".encode()
    pair.here.on_bucket("PUT", "publicAccessBlock", block).ok()
    pair.there.on_bucket(
        "PUT", "policy", DOCUMENTS["policy"].replace("Deny", "Allow").encode()
    ).ok()
    assert "'photos?policy'" in restored(pair, "--configuration", status=1)
    assert pair.here.on_bucket("GET", "policy").status == 404


@pytest.mark.heavy
def test_a_bucket_that_is_created_again_does_not_inherit_a_saved_policy(pair: Pair) -> None:
    saved = ".zs3-mirror/configuration/policy"
    pair.start_first("--mirror-configuration")
    pair.here.on_bucket("PUT", "policy", DOCUMENTS["policy"].replace("Deny", "Allow").encode()).ok()
    pair.settle()
    assert b"Allow" in pair.there.get(saved).body
    pair.first.stop()
    shutil.rmtree(pair.folder / "first/.mirror")  # as after a move to another disk
    next_second()
    pair.start_first("--mirror-configuration")
    pair.here.on_bucket("DELETE").ok()
    pair.settle()
    pair.here.on_bucket("PUT").ok()
    pair.settle()
    restored(pair, "--saved-configuration", into="new")
    assert pair.serve("new")[1].on_bucket("GET", "policy").status == 404


@pytest.mark.parametrize("damage", [b'{"policy": "{', b"", None])
@pytest.mark.heavy
def test_a_resync_keeps_the_saved_settings_that_the_source_has_lost(
    pair: Pair, damage: bytes | None
) -> None:
    documents = DOCUMENTS | {"policy": DOCUMENTS["policy"].replace("Deny", "Allow")}
    saved = {f".zs3-mirror/configuration/{name}": text for name, text in documents.items()}
    pair.start_first("--mirror-configuration")
    for name, text in documents.items():
        pair.here.on_bucket("PUT", name, text.encode()).ok()
    pair.settle()
    pair.first.stop()
    before = {key: pair.there.get(key).ok().body for key in saved}
    settings = pair.folder / "first/.meta/photos/created"
    settings.unlink()
    if damage is not None:
        settings.write_bytes(damage)

    pair.start_first("--mirror-configuration")
    pair.settle()
    assert {key: pair.there.get(key).body for key in saved} == before
    if damage:
        assert "cannot resync the bucket photos" in pair.report()["resync_error"]
        return
    wait_until(lambda: pair.report()["different_keys"] == sorted(f"photos/{key}" for key in saved))
    # A client may have removed the policy, and then uploaded private objects.
    output = restored(pair, "--saved-configuration", into="new", status=1)
    assert "'photos?policy': the source no longer had this setting" in output
    assert "'photos?lifecycle': the source no longer had this setting" in output
    assert output.count("configured: ") == 1 and "configured: 'photos?cors'" in output

    pair.here.on_bucket("PUT", "policy", documents["policy"].encode()).ok()
    for name in ("cors", "lifecycle"):
        pair.here.on_bucket("DELETE", name).ok()
    pair.settle()
    wait_until(lambda: pair.report()["caught_up"])
    output = restored(pair, "--saved-configuration", into="later")
    assert output.count("configured: ") == 1 and "configured: 'photos?policy'" in output


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("refused", "opened_by"),
    [("PUT /photos/other", "policy"), ("DELETE /photos/secret", "publicAccessBlock")],
)
def test_a_saved_public_policy_is_not_applied_until_earlier_deletions_have_arrived(
    pair: Pair, refused: str, opened_by: str
) -> None:
    public = DOCUMENTS["policy"].replace("Deny", "Allow").encode()
    block = (
        b"<PublicAccessBlockConfiguration><RestrictPublicBuckets>true</RestrictPublicBuckets>"
        b"</PublicAccessBlockConfiguration>"
    )
    provider = pair.provider()
    pair.start_first("--mirror-configuration", url=provider.url, MAX_RETRY_SECONDS=0.05)
    pair.here.put("secret", b"1").ok()
    if opened_by == "publicAccessBlock":
        pair.here.on_bucket("PUT", "publicAccessBlock", block).ok()
        pair.here.on_bucket("PUT", "policy", public).ok()
    pair.settle()
    provider.answer = lambda asked: (
        error(403, "AccessDenied")
        if f"{asked.method} {asked.target}" == refused
        else provider.forward(asked)
    )
    pair.here.put("other").ok()
    pair.here.delete("secret").ok()
    if opened_by == "policy":
        pair.here.on_bucket("PUT", "policy", public).ok()
    else:
        pair.here.on_bucket("DELETE", "publicAccessBlock").ok()
    wait_until(lambda: provider.writes().count(refused) > 2)
    assert "had not sent all earlier" in restored(pair, "--saved-configuration", into="a", status=1)
    assert pair.serve("a")[1].on_bucket("GET", "policy").status == 404

    provider.answer = provider.forward
    wait_until(lambda: pair.report()["caught_up"])
    assert "configured: 'photos?policy'" in restored(pair, "--saved-configuration", into="b")
    assert pair.serve("b")[1].keys() == ["other"]


@pytest.mark.heavy
@pytest.mark.parametrize("change", ["allow a user", "narrow the deny", "delete the policy"])
def test_any_policy_change_that_has_overtaken_a_deletion_is_reported(
    pair: Pair, change: str
) -> None:
    def put_policy(effect: str, principal: object, keys: str) -> None:
        statement = {
            "Effect": effect,
            "Principal": principal,
            "Action": "s3:GetObject",
            "Resource": f"arn:aws:s3:::photos/{keys}",
        }
        policy = {"Version": "2012-10-17", "Statement": [statement]}
        pair.here.on_bucket("PUT", "policy", json.dumps(policy).encode()).ok()

    provider = pair.provider()
    pair.start_first("--mirror-configuration", url=provider.url, MAX_RETRY_SECONDS=0.05)
    pair.here.put("secret", b"1").ok()
    put_policy("Deny", "*", "*")
    pair.settle()
    provider.answer = lambda asked: (
        error(403, "AccessDenied") if asked.method == "DELETE" else provider.forward(asked)
    )
    pair.here.delete("secret").ok()
    if change == "allow a user":
        put_policy("Allow", {"AWS": pair.here.credential[1]}, "*")
    elif change == "narrow the deny":
        put_policy("Deny", "*", "other")
    else:
        pair.here.on_bucket("DELETE", "policy").ok()
    wait_until(lambda: provider.writes().count("DELETE /photos/secret") > 2)
    output = restored(pair, "--saved-configuration", into="a", status=1)
    assert "had not sent all earlier" in output
    assert ("configured: 'photos?policy'" in output) == (change == "narrow the deny")

    provider.answer = provider.forward
    wait_until(lambda: pair.report()["caught_up"])
    restored(pair, "--saved-configuration", into="b")


@pytest.mark.heavy
def test_as_of_does_not_apply_a_public_policy_to_past_objects(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("secret", b"1").ok()
    pair.there.on_bucket(
        "PUT", "policy", DOCUMENTS["policy"].replace("Deny", "Allow").encode()
    ).ok()
    options = "--configuration", "--as-of=2099-01-01"
    assert "today's setting could expose" in restored(pair, *options, status=1)
    pair.start_alone()
    assert pair.here.get("secret").body == b"1"
    assert pair.here.on_bucket("GET", "policy").error == "NoSuchBucketPolicy"
    pair.there.on_bucket("PUT", "policy", DOCUMENTS["policy"].encode()).ok()
    output = restored(pair, *options, status=1)
    assert "configured: 'photos?policy'" in output and "are today's, not those" in output
    assert "the bucket gets the server's setting, which may be the wrong one" in output
    assert "today's" not in restored(pair, "--configuration", into="now")


@pytest.mark.parametrize("option", ["--saved-configuration", "--no-tags"])
@pytest.mark.parametrize(
    ("effect", "operator"), [("Deny", "StringEquals"), ("Allow", "StringNotEquals")]
)
@pytest.mark.heavy
def test_an_object_that_has_lost_its_tags_does_not_become_public(
    pair: Pair, option: str, effect: str, operator: str
) -> None:
    read = {"Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}
    statements = [read | {"Effect": "Allow"}] if effect == "Deny" else []
    condition = {operator: {"s3:ExistingObjectTag/t": "1"}}
    condition["StringLike"] = {"aws:userid": "anonymous"}
    statements.append(read | {"Effect": effect, "Condition": condition})
    policy = json.dumps({"Statement": statements}).encode()
    if option == "--no-tags":
        pair.there.on_bucket("PUT", "policy", policy).ok()
        pair.there.put("k", b"secret", x_amz_tagging="t=1").ok()
        restored(pair, "--configuration", into="with tags")
        restored(pair, "--configuration", option, into="new", status=1)
    else:
        provider = pair.provider()
        provider.answer = lambda asked: (
            error(400, "InvalidTag")
            if asked.method == "PUT" and "tagging" in f"{asked.target} {[*asked.headers]}"
            else provider.forward(asked)
        )
        pair.start_first("--mirror-configuration", url=provider.url)
        pair.settle()
        pair.here.on_bucket("PUT", "policy", policy).ok()
        pair.settle()
        pair.here.put("k", b"secret", x_amz_tagging="t=1").ok()
        pair.settle()
        restored(pair, option, into="new", status=1)
    _, s3 = pair.serve("new")
    assert (s3.get("k").body, s3.unsigned("GET", "/photos/k").status) == (b"secret", 403)


@pytest.mark.parametrize(
    "fields",
    [
        {"Condition": {"StringEquals": {"s3:ExistingObjectTag/t": "k"}}},
        {"Condition": {"StringLike": {"aws:userid": TAG_VARIABLE}}},
        {"Resource": f"arn:aws:s3:::photos/{TAG_VARIABLE}"},
    ],
    ids=["condition key", "condition value", "resource"],
)
@pytest.mark.heavy
def test_an_object_with_outdated_tags_does_not_become_public(pair: Pair, fields: dict) -> None:
    provider = pair.provider()
    pair.start_first("--mirror-configuration", url=provider.url)
    pair.here.put("k", b"secret", x_amz_tagging="t=k").ok()
    pair.settle()
    provider.answer = lambda asked: (
        error(403, "AccessDenied")
        if asked.method == "PUT" and "tagging" in asked.target
        else provider.forward(asked)
    )
    tag(pair.here, "k", "private").ok()
    read = {"Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}
    policy = {"Version": "2012-10-17", "Statement": [read | {"Effect": "Allow"} | fields]}
    pair.here.on_bucket("PUT", "policy", json.dumps(policy).encode()).ok()
    pair.settle()
    assert "uses object tags" in restored(pair, "--saved-configuration", into="new", status=1)
    assert pair.serve("new")[1].on_bucket("GET", "policy").status == 404


@pytest.mark.parametrize("case", ["resync", "versioning", "lifecycle", "full queue"])
@pytest.mark.heavy
def test_a_restored_object_replaces_nothing_newer_if_the_clock_of_the_target_is_ahead(
    pair: Pair, case: str
) -> None:
    ahead = """
import time
now = time.time_ns
time.time_ns, time.time = lambda: now() + 300 * 10**9, lambda: now() / 1e9 + 300"""
    pair.second.stop()
    pair.start_second(code=ahead)
    if case == "versioning":
        pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("k", b"old").ok()
    restored(pair)
    pair.there.put("k", b"new").ok()
    pair.start_first(code=OFTEN, MAX_QUEUED=0)
    pair.settle()
    wait_until(lambda: pair.report()["different_keys"] == ["photos/k"])
    if case == "lifecycle":
        pair.here.on_bucket("PUT", "lifecycle", EXPIRED).ok()
        wait_until(lambda: pair.here.head("k").status == 404)
        pair.settle()
    elif case == "full queue":
        pair.here.put("other", b"1").ok()
        wait_until(lambda: pair.there.head("other").status == 200)
        wait_until(lambda: not pair.report()["resyncing"])
    assert pair.there.get("k").body == b"new"


@pytest.mark.heavy
def test_keep_mismatched_does_not_excuse_a_repair_that_failed(pair: Pair) -> None:
    pair.there.put("k", b"intact").ok()
    provider = pair.provider()
    restored(pair, url=provider.url)
    flip_bit(pair.folder / "first/photos/k")
    provider.answer = lambda asked: (
        error(403, "AccessDenied")
        if (asked.method, asked.target) == ("GET", "/photos/k")
        else provider.forward(asked)
    )
    assert "AccessDenied" in restored(pair, "--keep-mismatched", url=provider.url, status=1)
    corrupted = (pair.folder / "first/photos/k").read_bytes()

    def answer(asked: Asked) -> Answered:  # now both sides have the same corrupted content
        answered = provider.forward(asked)
        return answered._replace(body=answered.body.replace(b"intact", corrupted))

    provider.answer = answer
    assert "despite a mismatch" in restored(pair, "--keep-mismatched", url=provider.url)


@pytest.mark.slow
def test_a_corrupted_object_is_repaired_although_an_older_version_has_its_content(
    pair: Pair,
) -> None:
    pair.there.put("k", b"intact").ok()
    server, s3 = pair.serve("new")
    s3.on_bucket("PUT").ok()
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    for _ in range(2):
        s3.put("k", b"intact").ok()
    server.stop()
    flip_bit(pair.folder / "new/photos/k")
    assert "repair:" in restored(pair, into="new")
    assert (pair.folder / "new/photos/k").read_bytes() == b"intact"


def test_a_policy_loses_the_prefix_of_its_bucket(pair: Pair) -> None:
    pair.there.on_bucket("PUT", bucket="acme-photos").ok()
    policy = DOCUMENTS["policy"].replace("photos", "acme-photos")
    pair.there.on_bucket("PUT", "policy", policy.encode(), bucket="acme-photos").ok()
    restored(pair, "--configuration", url=f"{pair.line.url}/acme-")
    pair.start_alone()
    assert pair.here.on_bucket("GET", "policy").body.decode() == DOCUMENTS["policy"]


@pytest.mark.heavy
def test_the_mirror_saves_configuration_and_locks_as_data(pair: Pair) -> None:
    pair.start_first(LOCKING, "--mirror-configuration")
    configure(pair.here)
    wait_until(lambda: pair.report()["caught_up"])
    assert pair.there.on_bucket("GET", "policy").error == "NoSuchBucketPolicy"
    assert "x-amz-object-lock-legal-hold" not in pair.there.head("k").ok().headers
    pair.first.stop()

    # A source that has lost its disk keeps the saved configuration, and a client can't replace it.
    (pair.folder / "first").rename(pair.folder / "lost")
    time.sleep(1)
    pair.start_first(LOCKING, "--mirror-configuration")
    pair.here.put(".zs3-mirror/configuration/policy", b"{}").ok()
    pair.first.wait_for_line("the mirror reserves this key")
    wait_until(lambda: "photos/.zs3-mirror/configuration/cors" in pair.report()["different_keys"])

    output = restored(pair, "--configuration", into="plain")
    assert "configured: " not in output and "--saved-configuration applies them" in output
    restored(pair, "--saved-configuration", into="new")
    s3 = pair.serve("new", LOCKING)[1]
    assert s3.keys() == ["k"]
    assert_configured(s3)


@pytest.mark.slow
def test_a_resync_keeps_the_saved_lock_of_a_file_that_has_lost_its_metadata(pair: Pair) -> None:
    pair.start_first(LOCKING, "--mirror-configuration")
    configure(pair.here)
    pair.settle()
    pair.first.stop()
    key = f".zs3-mirror/locks/{zs3.sha256_hex(b'k')}"
    before = pair.there.get(key).ok().body
    path = pair.folder / "first/photos/k"
    content = path.read_bytes()
    path.unlink()
    path.write_bytes(content)
    pair.start_first(LOCKING, "--mirror-configuration")
    pair.settle()
    assert pair.there.get(key).body == before
    wait_until(lambda: pair.report()["different_keys"] == ["photos/k"])


@pytest.mark.heavy
def test_a_new_public_policy_does_not_expose_objects_that_the_server_has_deleted(
    pair: Pair,
) -> None:
    public = DOCUMENTS["policy"].replace("Deny", "Allow").replace("PutObject", "GetObject").encode()
    pair.there.put("secret").ok()
    restored(pair, "--configuration")
    pair.there.delete("secret").ok()
    pair.there.on_bucket("PUT", "policy", public).ok()
    output = restored(pair, "--configuration", status=1)
    assert "'photos?policy': it could expose or expire the objects that only the data" in output
    pair.start_alone()
    assert pair.here.on_bucket("GET", "policy").status == 404
    pair.here.delete("secret").ok()
    restored(pair, "--configuration")
    assert pair.here.on_bucket("GET", "policy").body == public
    pair.here.put("uploaded under the policy").ok()
    restored(pair, "--configuration")
