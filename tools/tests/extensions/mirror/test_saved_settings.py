"""The mirror forgets a saved setting or lock only when a client removes it."""

import itertools
import json
import re
import shutil
import time

import pytest

import zs3
from support.checksums import md5_base64
from support.mirror_site import Site, run_command, serve
from support.mirrors import ENABLED, EXPIRED, tag
from support.writes import LOCKABLE, LOCKING, configure, deny_reading, set_legal_hold
from zs3_tools._remote.reserved_keys import (
    CONFIGURATION_PREFIX,
    LEGAL_HOLD,
    OUT_OF_ORDER,
    RETENTION,
    locks_key,
)
from zs3_tools._remote.saved_locks import is_stronger
from zs3_tools.commands import restore
from zs3_tools.extensions._mirror.configuration import may_grant

SAVING = {"extension": "mirror,object-lock", "mirror_configuration": True}
HELD = {LEGAL_HOLD: "ON"}
RETAINED = {RETENTION: "COMPLIANCE", "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z"}
POLICY = ".zs3-mirror/configuration/policy"
# A retention -> who cannot delete the version, and in which year.
PROTECTION = {
    f"{mode} {end}-01-01T00:00:00.000Z": set(itertools.product(clients, range(2090, end)))
    for mode, clients in [("GOVERNANCE", ["writer"]), ("COMPLIANCE", ["writer", "admin"])]
    for end in (2091, 2092)
}


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, **SAVING) as site:
        site.enable_versioning()
        configure(site.here, "object-lock", LOCKING).ok()
        yield site


def upload(site, body, lock=None):
    """Add a version of the key k, and return its ID."""
    headers = {"content-md5": md5_base64(body)} | (lock or {})
    answer = site.here.on_key("PUT", "k", "", body, headers).ok()
    site.clock.seconds += 20
    return answer.headers["x-amz-version-id"]


def locks(site):
    """Return the content, retention mode and legal hold of each version of k, oldest first."""
    versions = site.here.on_bucket("GET", "versions").ok().texts("Version/VersionId")
    answers = [site.here.get("k", {"versionId": version}).ok() for version in versions[::-1]]
    return [
        (each.body, each.headers.get(RETENTION), each.headers.get(LEGAL_HOLD) == "ON")
        for each in answers
    ]


def recover(site, *options, status=0, **start_options):
    new = site.top / "restored"
    arguments = site.url, f"--data-dir={new}", "--jobs=1", "--saved-configuration", *options
    found, output = run_command(restore, *arguments)
    assert found == status, output
    site.switch_to(new, **start_options)


def roll_back(site, status=0):
    """Follow the backup guide after a mistake."""
    moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))
    site.clock.seconds += 20
    upload(site, b"ruined", RETAINED)
    recover(site, f"--as-of={moment}", status=status, mirror_overwrite=True)
    site.start()
    assert site.problems() == ""


def test_a_retention_is_stronger_only_if_it_keeps_all_protection_and_adds_more():
    for new, old in itertools.product(PROTECTION, ["", *PROTECTION]):
        expected = PROTECTION[new] > PROTECTION.get(old, set())
        assert is_stronger(RETENTION, new, old) == expected, (new, old)


def test_a_rollback_and_later_uploads_keep_the_locks_that_only_the_target_has(site):
    upload(site, b"first", RETAINED)
    upload(site, b"second")
    roll_back(site)
    upload(site, b"first")
    recover(site)
    assert locks(site) == [
        (b"first", "COMPLIANCE", False),
        (b"second", None, False),
        (b"ruined", "COMPLIANCE", False),
        (b"second", None, False),
        (b"first", None, False),
    ]
    assert site.problems() == ""


def test_a_rollback_keeps_the_settings_that_it_withholds_until_a_client_deletes_them(site):
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    policy = json.dumps({"Statement": [statement | {"Resource": "arn:aws:s3:::photos/www/*"}]})
    configure(site.here, "policy", policy.encode()).ok()
    configure(site.here, "lifecycle", EXPIRED.replace(b"2020", b"2099")).ok()
    upload(site, b"good")
    roll_back(site, status=1)
    assert site.there.get(POLICY).body == policy.encode()
    assert site.restore("--saved-configuration", into=site.top / "later") == 1
    assert "photos?policy" in site.output and "photos?lifecycle" in site.output
    assert "configured: 'photos?lifecycle'" not in site.output
    for name in "policy", "lifecycle":
        site.here.on_bucket("DELETE", name).ok()
    recover(site)
    assert site.here.on_bucket("GET", "policy").status == 404


def test_an_old_backup_is_reported_and_removes_no_lock_or_setting(site):
    version = upload(site, b"ledger")
    backup = shutil.copytree(site.data, site.top / "backup")
    set_legal_hold(site.here, "k", version).ok()
    deny_reading(site.here, "other").ok()
    site.switch_to(backup)
    assert site.status()["mirror"]["different_keys"] == [f"photos/{POLICY}", "photos/k"]
    site.start(mirror_overwrite=True)
    site.start()
    assert site.problems() == ""
    tag(site.here, "k", "new").ok()
    upload(site, b"later")
    assert b"Deny" in site.there.get(POLICY).body
    recover(site, status=1)  # the policy needs a check
    assert locks(site) == [(b"ledger", None, True), (b"later", None, False)]


def test_an_old_backup_does_not_bring_back_what_a_client_has_changed(site):
    version = upload(site, b"ledger", HELD)
    deny_reading(site.here, "old").ok()
    backup = shutil.copytree(site.data, site.top / "backup")
    set_legal_hold(site.here, "k", version, "OFF").ok()
    deny_reading(site.here, "new").ok()
    saved = site.there.get(locks_key("k")).ok().body
    site.switch_to(backup)
    assert site.status()["mirror"]["differences"] == 2
    assert site.there.get(locks_key("k")).body == saved and b"new" in site.there.get(POLICY).body


def test_a_lost_lock_is_still_reported_after_an_upload_and_a_restart(site):
    version = upload(site, b"ledger")
    backup = shutil.copytree(site.data, site.top / "backup")
    set_legal_hold(site.here, "k", version).ok()
    site.switch_to(backup)
    upload(site, b"later")
    site.start()
    assert site.status()["mirror"]["different_keys"] == ["photos/k"]


def test_setting_a_lost_lock_again_keeps_the_other_saved_locks(site):
    first, second = upload(site, b"first"), upload(site, b"second")
    backup = shutil.copytree(site.data, site.top / "backup")
    retention = zs3.xml(Mode="COMPLIANCE", RetainUntilDate="2099-01-01T00:00:00Z")
    body = zs3.xml(Retention=retention).encode()
    query = {"retention": "", "versionId": second}
    site.here.on_key("PUT", "k", query, body, {"content-md5": md5_base64(body)}).ok()
    for version in first, second:
        set_legal_hold(site.here, "k", version).ok()
    upload(site, b"third")
    site.switch_to(backup)
    set_legal_hold(site.here, "k", second, "OFF").ok()
    recover(site)
    assert locks(site) == [
        (b"first", None, True),
        (b"second", "COMPLIANCE", False),
        (b"third", None, False),
    ]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_overwriting_from_an_old_backup_keeps_the_newer_policy(site, is_deleted):
    deny_reading(site.here, "old").ok()
    backup = shutil.copytree(site.data, site.top / "backup")
    (site.here.on_bucket("DELETE", "policy") if is_deleted else deny_reading(site.here, "new")).ok()
    newer = site.there.get(POLICY).ok().body
    site.switch_to(backup, mirror_overwrite=True)
    site.start()
    assert site.there.get(POLICY).body == newer and site.problems() == ""
    assert site.restore("--saved-configuration", into=site.top / "later") == 1
    assert "not restored: 'photos?policy'" in site.output
    deny_reading(site.here, "old").ok()
    recover(site)


def test_a_setting_that_was_changed_while_the_mirror_was_off_differs_until_it_is_set_again(site):
    site.start(mirror="")
    deny_reading(site.here, "secret").ok()
    site.start()
    assert POLICY in site.problems()
    deny_reading(site.here, "secret").ok()
    assert site.problems() == "" and b"secret" in site.there.get(POLICY).body


def test_a_new_bucket_in_the_place_of_a_lost_bucket_keeps_its_saved_default_retention(site):
    rule = (
        b"<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>9</Days></DefaultRetention></Rule>"
    )
    configure(site.here, "object-lock", LOCKING.replace(b"Enabled></", b"Enabled>%s</" % rule)).ok()
    site.clock.seconds += 20
    for path in site.bucket, site.data / ".meta/photos":
        shutil.rmtree(path)
    zs3.forget_buckets()
    site.here.on_bucket("PUT", headers=LOCKABLE).ok()
    site.wait()
    assert rule in site.there.get(f"{CONFIGURATION_PREFIX}object-lock").body


def test_a_version_that_was_removed_from_a_deleted_key_fails_no_restore(site):
    upload(site, b"kept", HELD)
    site.here.delete("k").ok()
    site.here.on_key("DELETE", "k", {"versionId": upload(site, b"removed")}).ok()
    site.wait()
    recover(site)
    assert locks(site)[0] == (b"kept", None, True)


def test_a_deletion_in_the_queue_of_an_old_backup_removes_no_setting(site):
    site.reject("ServiceUnavailable")
    site.here.on_bucket("DELETE", "policy").ok()
    backup = shutil.copytree(site.data, site.top / "backup")
    site.heal()
    site.wait(61)
    deny_reading(site.here, "other").ok()
    site.switch_to(backup)
    assert b"Deny" in site.there.get(POLICY).body


def test_a_lock_that_was_added_while_the_mirror_was_off_is_saved(site):
    version = upload(site, b"ledger", RETAINED)
    site.start(mirror="")
    set_legal_hold(site.here, "k", version).ok()
    site.start()
    assert site.problems() == "" and b'"ON"' in site.there.get(locks_key("k")).body


def test_an_acceptance_does_not_cover_a_later_loss_of_the_same_setting(site):
    path = site.data / ".meta/photos/created"
    without_policy = path.read_bytes()
    for _ in range(2):
        deny_reading(site.here, "other").ok()
        site.stop()
        path.write_bytes(without_policy)
        site.start()
        assert POLICY in site.problems()
        site.start(mirror_overwrite=True)


def test_a_fresh_restore_raises_no_alarm_and_says_what_it_leaves_out(site):
    draft = upload(site, b"draft")
    upload(site, b"final", HELD)
    marker = site.here.delete("k").ok().headers["x-amz-version-id"]
    for version in marker, draft:
        site.here.on_key("DELETE", "k", {"versionId": version}).ok()
    deny_reading(site.here, "other").ok()
    assert site.restore("--saved-configuration", into=site.top / "restored") == 0
    assert "never copies ACLs, bucket tags" in site.output
    site.switch_to(site.top / "restored")
    assert site.problems() == "" and site.status()["mirror"]["caught_up"]
    assert locks(site)[-1] == (b"final", None, True)


def test_a_released_hold_is_forgotten_although_the_target_has_a_second_copy(site):
    version = upload(site, b"final", HELD)
    marker = site.here.delete("k").ok().headers["x-amz-version-id"]
    site.here.on_key("DELETE", "k", {"versionId": marker}).ok()
    set_legal_hold(site.here, "k", version, "OFF").ok()
    recover(site)
    assert locks(site) == [(b"final", None, False)] * 2


def test_a_damaged_document_is_reported_by_a_restore_and_replaced_by_the_next_upload(site):
    upload(site, b"first", HELD)
    site.there.put(locks_key("k"), b'{"versions": [{"etag": 1}]}').ok()
    assert site.restore("--saved-configuration", into=site.top / "failed") == 1
    assert "are invalid" in site.output
    upload(site, b"second")
    recover(site)
    assert locks(site) == [(b"first", None, True), (b"second", None, False)]


@pytest.mark.parametrize("has_other_etags", [False, True])
def test_versions_with_the_same_content_get_their_own_locks(site, has_other_etags):
    for lock in HELD, RETAINED, None, HELD | RETAINED:
        upload(site, b"same", lock)
    expected = locks(site)
    expired = site.there.on_bucket("GET", {"versions": "", "prefix": "k"}).texts(
        "Version/VersionId"
    )
    site.there.on_key("DELETE", "k", {"versionId": expired[-1]}).ok()
    if has_other_etags:  # as with SSE-KMS
        saved = site.there.get(locks_key("k")).ok().body
        site.there.put(locks_key("k"), re.sub(rb"[0-9a-f]{32}", b"other", saved)).ok()
    recover(site)
    assert locks(site) == expected[1:] and site.problems() == ""


def as_release_1_12_wrote_it(site):
    document = json.loads(site.there.get(locks_key("k")).ok().body)
    for row in document["versions"]:
        del row["version_id"], row["copy_id"]
    site.there.put(locks_key("k"), json.dumps(document).encode()).ok()
    site.clock.seconds += 20


def test_a_hold_that_an_earlier_release_saved_is_forgotten_although_the_target_has_two_copies(site):
    upload(site, b"first")
    site.clock.seconds += 1.1 - time.time() % 1  # the upload and its document share a second
    headers = {"content-md5": md5_base64(b"final")} | HELD
    version = site.here.on_key("PUT", "k", "", b"final", headers).ok().headers["x-amz-version-id"]
    as_release_1_12_wrote_it(site)
    site.there.put("k", b"final").ok()  # as it did after the removal of a delete marker
    site.start()
    set_legal_hold(site.here, "k", version, "OFF").ok()
    recover(site)
    assert not any(is_held for _, _, is_held in locks(site))


@pytest.mark.parametrize("document", ["current", "of an earlier release", "after a restore"])
@pytest.mark.parametrize("released", [[0], [1], [0, 1], [1, 0]], ids=str)
def test_a_released_hold_does_not_move_to_a_version_with_the_same_content(site, released, document):
    for _ in range(2):
        upload(site, b"same", HELD)
    if document == "of an earlier release":
        as_release_1_12_wrote_it(site)
    elif document == "after a restore":
        recover(site)
    versions = site.here.on_bucket("GET", "versions").ok().texts("Version/VersionId")[::-1]
    for position in released:
        set_legal_hold(site.here, "k", versions[position], "OFF").ok()
    assert site.problems() == ""
    recover(site)
    assert locks(site) == [(b"same", None, position not in released) for position in range(2)]


def test_a_deleted_version_does_not_take_the_lock_of_a_version_with_the_same_content(site):
    upload(site, b"same", HELD)
    deleted = upload(site, b"same")
    upload(site, b"other")
    site.here.on_key("DELETE", "k", {"versionId": deleted}).ok()
    upload(site, b"later")
    recover(site)
    assert [is_held for _, _, is_held in locks(site)] == [True, False, False, False]


def test_an_upload_is_sent_although_the_target_has_a_deleted_version_with_its_content(site):
    deleted = upload(site, b"same")
    upload(site, b"same")
    site.here.on_key("DELETE", "k", {"versionId": deleted}).ok()
    upload(site, b"same", HELD)
    recover(site)
    assert [is_held for _, _, is_held in locks(site)] == [False, False, True]


def test_a_restore_of_an_earlier_time_leaves_out_the_lock_of_a_later_upload(site):
    upload(site, b"same", HELD)
    moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))
    site.clock.seconds += 20
    upload(site, b"same", RETAINED)
    recover(site, f"--as-of={moment}", mirror="")
    assert locks(site) == [(b"same", None, True)]


def test_an_upload_while_the_same_content_is_being_sent_does_not_take_its_copy(site):
    def upload_again(request):
        if request.method == "PUT" and request.key == "k":
            site.heal()
            _, other = serve(site, site.data, extension="object-lock")  # like a second worker
            other.put("k", b"same", x_amz_meta_by="other").ok()

    site.target.set_gate(upload_again)
    upload(site, b"same", HELD)
    site.wait()
    recover(site)
    assert locks(site) == [(b"same", None, True), (b"same", None, False)]


def test_a_lock_of_an_earlier_release_that_the_source_has_lost_stays_saved(site):
    version = upload(site, b"same")
    backup = shutil.copytree(site.data, site.top / "backup")
    set_legal_hold(site.here, "k", version).ok()
    as_release_1_12_wrote_it(site)
    site.switch_to(backup)
    upload(site, b"same")
    assert site.status()["mirror"]["different_keys"] == ["photos/k"]
    recover(site)
    assert locks(site) == [(b"same", None, True), (b"same", None, False)]


def test_a_resync_neither_reads_nor_rewrites_locks_that_are_saved(site):
    upload(site, b"ledger", HELD)
    recover(site)
    methods = set()
    site.target.set_gate(lambda each: each.key == locks_key("k") and methods.add(each.method))
    site.start()
    assert methods == {"HEAD"}


def test_an_old_configuration_file_replaces_no_saved_setting(site):
    path = site.data / ".meta/photos/created"
    deny_reading(site.here, "old").ok()
    shutil.copy2(path, site.top / "last-night")
    deny_reading(site.here, "new").ok()
    site.stop()
    shutil.copy2(site.top / "last-night", path)
    site.start()
    assert POLICY in site.problems() and b"new" in site.there.get(POLICY).body


@pytest.mark.parametrize(("size", "headers"), [(0, {}), (1, {}), (0, {OUT_OF_ORDER: "true"})])
def test_removing_a_policy_or_block_public_access_may_grant_access(size, headers):
    saved = zs3.ObjectInfo("k", size, "etag", 0, headers)
    for name in zs3.POLICY, zs3.BLOCK:
        assert may_grant(CONFIGURATION_PREFIX + name, b"", saved) == bool(size or headers)
    assert not may_grant(f"{CONFIGURATION_PREFIX}cors", b"", saved)


def test_a_policy_that_overtakes_a_deletion_is_not_restored_without_a_warning(site):
    site.put(secret=b"1")
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.put(secret=None)
    deny_reading(site.here, "other").ok()
    assert site.restore("--saved-configuration", into=site.top / "early") == 1
    assert "had not sent all earlier changes" in site.output
    site.heal()
    site.wait()
    recover(site)


def test_a_second_restore_weakens_no_lock_and_changes_no_setting_of_the_owner(site):
    upload(site, b"ledger", RETAINED | {RETENTION: "GOVERNANCE"})
    deny_reading(site.here, "saved").ok()
    recover(site, mirror="")
    retention = zs3.xml(Mode="COMPLIANCE", RetainUntilDate="2099-01-01T00:00:00Z")
    body = zs3.xml(Retention=retention).encode()
    headers = {"content-md5": md5_base64(body), "x-amz-bypass-governance-retention": "true"}
    site.here.on_key("PUT", "k", "retention", body, headers).ok()
    deny_reading(site.here, "own").ok()
    assert site.restore("--saved-configuration", "--overwrite-newer") == 1
    assert locks(site) == [(b"ledger", "COMPLIANCE", False)]
    assert b"photos/own" in site.here.on_bucket("GET", "policy").body


def test_a_file_that_has_lost_its_metadata_keeps_its_saved_lock(site):
    upload(site, b"ledger", HELD)
    (site.bucket / "k").unlink()
    site.write("k", b"ledger")
    site.start()
    assert site.status()["mirror"]["different_keys"] == ["photos/k"]
    site.start(mirror_overwrite=True)
    recover(site)
    assert locks(site) == [(b"ledger", None, True)]


def test_creating_a_bucket_again_with_object_lock_saves_its_versioning(tmp_path):
    with Site(tmp_path, **SAVING) as site:
        configure(site.here, "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()
        site.here.on_bucket("PUT", "", b"", LOCKABLE).ok()
        assert site.there.get(CONFIGURATION_PREFIX + "versioning").body == b"Enabled"
        assert site.problems() == ""
