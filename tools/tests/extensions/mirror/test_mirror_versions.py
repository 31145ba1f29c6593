"""The mirror sends versions in order, and hides no newer object with a version or a rule."""

import pytest

from support.mirror_site import contents
from support.mirrors import ENABLED, EXPIRED, error, history, shown, tag
from support.writes import configure


def expire_everything(site):
    configure(site.here, "lifecycle", EXPIRED).ok()
    site.source.advance(seconds=1)
    assert not site.here.keys()


@pytest.mark.parametrize("is_offline", [False, True])
def test_versions_arrive_in_order_with_their_tags(site, is_offline):
    if is_offline:
        site.reject("ServiceUnavailable")
    bodies = [b"0", b"1", b"1", None, b"2", b"1", None, b"3"]
    for number, body in enumerate(bodies):
        (site.here.put("k", body) if body else site.here.delete("k")).ok()
        if number == 0:
            site.enable_versioning()
    tag(site.here, "k", "old", versionId="null").ok()
    site.heal()
    site.wait(61)
    assert history(site.there, "k") == bodies
    oldest = site.there.on_bucket("GET", "versions").texts("Version/VersionId")[-1]
    assert shown(site.there, "k", {"versionId": oldest})[3] == ["old"]


def test_versioning_is_enabled_again_if_the_target_suspends_it(site):
    site.enable_versioning()
    site.put(k=b"1")
    site.there.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()
    site.put(k=b"2")
    assert site.there.on_bucket("GET", "versioning").text("Status") == "Enabled"


def test_a_delete_marker_that_the_target_has_left_out_is_not_sent_later(site):
    """MinIO adds no delete marker after another one."""
    site.enable_versioning()
    site.reject("ServiceUnavailable")
    for change in site.here.put, site.here.delete, site.here.delete, site.here.put:
        change("k").ok()
    site.heal()
    site.wait(61)
    marker = site.there.on_bucket("GET", "versions").texts("DeleteMarker/VersionId")[0]
    site.there.on_key("DELETE", "k", {"versionId": marker}).ok()
    tag(site.here, "k", "new").ok()
    assert history(site.there, "k") == [b"", None, b""]


def test_a_permanently_deleted_version_stays_on_the_target(site):
    site.enable_versioning()
    versions = [site.here.put("k", body).ok().headers["x-amz-version-id"] for body in (b"1", b"2")]
    site.here.on_key("DELETE", "k", {"versionId": versions[1]}).ok()
    assert site.there.get("k").body == b"1"
    site.here.on_key("DELETE", "k", {"versionId": versions[0]}).ok()
    site.here.on_bucket("DELETE").ok()
    assert history(site.there, "k") == [b"1", b"2", b"1", None]


def test_a_target_without_versions_gets_current_objects(site):
    with site.provider() as provider:
        provider.answer = lambda asked: (
            error(501, "NotImplemented") if "?version" in asked.target else provider.forward(asked)
        )
        site.start(mirror=provider.url)
        site.enable_versioning()
        for key in "aab":
            site.here.put(key, b"1").ok()
        site.here.delete("b").ok()
        report = site.status()["mirror"]
    assert site.there.keys() == ["a"] and report["caught_up"]
    assert "does not keep versions" in str(report["limitations"])


def test_a_resync_hides_nothing_newer_on_the_target_with_a_delete_marker(site):
    site.there.put("k", b"22").ok()  # as if the source were an old backup
    site.start(mirror="")
    site.enable_versioning()
    site.put(k=b"1")
    site.put(k=None)
    site.start()
    assert contents(site.there) == {"k": b"22"}


def test_a_request_ends_although_the_target_slowly_rejects_old_versions(site):
    uploads = []

    def is_slow_upload(request):
        if request.method != "PUT" or request.key not in ("a", "b"):
            return False
        uploads.append(request.key)
        site.clock.seconds += 61  # by then, the other key is due again
        return len(uploads) < 50  # so that this test ends

    site.start(mirror="")
    site.enable_versioning()
    site.put(a=b"1", b=b"1")
    site.put(a=None, b=None)
    site.reject("AccessDenied", is_slow_upload)
    site.start()
    assert 0 < len(uploads) < 50
    site.heal()
    site.wait()
    assert history(site.there, "a") == history(site.there, "b") == [b"1", None]


def test_an_object_deleted_after_the_backup_stays_deleted_on_a_versioned_target(site):
    site.enable_versioning(only_on_target=True)
    site.there.put("k", b"1").ok()
    site.there.delete("k").ok()
    (backup := site.top / "backup/photos").mkdir(parents=True)
    (backup / "k").write_bytes(b"1")
    site.clock.seconds = 0.0  # the file's ctime is before the start
    site.switch_to(backup.parent)
    assert history(site.there, "k") == [b"1", None]


@pytest.mark.parametrize("has_versions", [False, True])
def test_a_lifecycle_rule_deletes_nothing_newer_on_the_target(site, has_versions):
    if has_versions:
        site.enable_versioning()
    site.put(newer=b"1", same=b"1", joined=b"1")
    site.here.multipart("parts", [b"1"]).ok()
    site.there.put("newer", b"2").ok()  # as if the source were an old backup
    for key in "joined", "parts":  # their ETags don't show their content
        site.there.multipart(key, [b"2"]).ok()
    expire_everything(site)
    assert contents(site.there) == dict.fromkeys(["joined", "newer", "parts"], b"2")
