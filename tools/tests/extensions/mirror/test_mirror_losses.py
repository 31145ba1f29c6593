"""What the mirror and `zs3 restore` make of lost files, old files and expired versions."""

import os
import shutil

import pytest

from support.corruption import find_file, flip_bit
from support.mirror_scenarios import files_in
from support.mirror_site import contents, run_command
from support.mirrors import ENABLED, Answered, history
from zs3_tools.commands import verify

slow = pytest.mark.slow


def expire_on_target(site, key):
    page = site.there.on_bucket("GET", {"versions": "", "prefix": key})
    for node in page.xml:
        if node.findtext("IsLatest") == "false":
            site.there.on_key("DELETE", key, {"versionId": node.findtext("VersionId")}).ok()


# --- A ctime is no date ---


def test_a_file_from_an_old_backup_does_not_win(site):
    site.write("k", b"Monday")
    site.wait()
    backup = shutil.copytree(site.data, site.top / "backup")
    site.write("k", b"Friday!")
    site.wait()
    site.switch_to(backup, mirror_overwrite=True)
    assert contents(site.there) == {"k": b"Friday!"}
    assert site.restore("--overwrite") == 0
    site.assert_well(k=b"Friday!")


@slow
def test_a_restored_object_does_not_win_after_a_change_of_its_mode(site):
    site.put(k=b"old")
    site.recover()
    site.there.put("k", b"newer").ok()
    (site.bucket / "k").chmod(0o600)
    site.start(mirror_overwrite=True)
    assert contents(site.there) == {"k": b"newer"}


@slow
def test_a_file_that_was_deleted_after_the_backup_stays_deleted(site):
    site.enable_versioning(only_on_target=True)
    site.write("k", b"deleted")
    site.wait()
    backup = shutil.copytree(site.data, site.top / "backup")
    site.put(k=None, unsent=b"old")
    site.put(unsent=None)
    site.switch_to(backup)
    site.write("unsent", b"new")
    assert contents(site.there) == {}
    assert site.restore() == 0 and site.here.keys() == ["k", "unsent"]
    assert site.restore("--overwrite") == 0
    site.assert_well(unsent=b"new")
    assert [*files_in(site.data, ".replaced").values()] == [b"deleted"]


# --- A noncurrent version is not the object ---


@pytest.mark.parametrize("expires", [True, pytest.param(False, marks=slow)])
@pytest.mark.parametrize(
    "earlier",
    [[b"last"], *(pytest.param(each, marks=slow) for each in ([b"other"], [b"last", None]))],
)
def test_a_lost_file_changes_nothing_on_the_target_and_is_restored(site, earlier, expires):
    site.enable_versioning()
    for body in (*earlier, b"last"):
        site.put(k=body)
    if expires:
        expire_on_target(site, "k")
    before = history(site.there, "k")
    (site.bucket / "k").unlink()
    site.wait()
    assert "lacks objects" in site.problems()
    assert site.restore("--overwrite") == 0
    site.assert_well(k=b"last")
    assert history(site.there, "k") == before
    assert history(site.here, "k") == [*earlier, b"last"]


@slow
def test_a_file_that_the_target_has_lost_is_not_replaced_by_its_predecessor(site):
    site.enable_versioning()
    site.put(k=b"old")
    site.put(k=b"new")
    (site.top / "target/photos/k").unlink()
    site.restore(into=site.top / "other")
    assert not files_in(site.top / "other", "photos")
    site.assert_well(k=b"new")


@slow
@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("last", [b"1", b"3", None])
def test_expired_versions_are_not_sent_again(site, is_moved, last):
    site.enable_versioning()
    for body in (b"1", b"2", last):
        site.put(k=body)
    expire_on_target(site, "k")
    if is_moved:
        site.switch_to(shutil.copytree(site.data, site.top / "moved"))
    site.assert_well(**({"k": last} if last else {}))
    site.reject("ServiceUnavailable")
    site.put(k=b"4")
    site.put(k=b"5")
    site.heal()
    site.assert_well(k=b"5")
    assert history(site.there, "k") == [last, b"4", b"5"]


@slow
def test_a_write_that_overtakes_the_first_resync_brings_the_whole_history(site):
    site.start(mirror="")
    site.enable_versioning()
    bodies = [bytes([number]) for number in range(15)]
    for body in bodies:
        site.put(k=body)
    site.reject("ServiceUnavailable")
    site.start()
    site.heal()
    site.put(k=b"new")
    assert history(site.there, "k") == [*bodies, b"new"]


@slow
def test_a_corrupted_noncurrent_version_is_named_and_stops_no_other(site):
    site.enable_versioning()
    site.reject("ServiceUnavailable")
    for body in (b"first", b"second", b"third"):
        site.put(k=body)
    flip_bit(find_file(site.data, b"second"))
    site.heal()
    site.wait()
    assert history(site.there, "k") == [b"first", b"third"]
    assert "of 'photos/k' (ObjectCorrupted" in site.problems()


@pytest.mark.parametrize("mistake", [None, pytest.param(b"bad", marks=slow)])
def test_an_undelete_or_rollback_is_sent_after_a_power_failure(site, mistake):
    site.enable_versioning()
    site.put(k=b"good")
    site.put(k=mistake)
    site.reject("ServiceUnavailable")
    version = site.here.head("k").headers["x-amz-version-id"]
    site.here.on_key("DELETE", "k", {"versionId": version}).ok()
    site.stop()
    for path, text in files_in(site.data, ".mirror/notes").items():
        path.write_bytes(text.splitlines(keepends=True)[0])
    site.heal()
    site.start()
    site.assert_well(k=b"good")


# --- What raises the alarm ---


def test_one_object_that_the_source_never_held_needs_attention(site):
    site.put(a=b"1", b=b"2", c=b"3")
    site.wait()
    (site.bucket / "a").unlink()  # the oldest, as when files are rotated
    site.wait()
    site.start()
    site.assert_well(b=b"2", c=b"3")
    site.there.put("newer").ok()  # as if a snapshot had been rolled back, with its .mirror
    site.wait()
    assert "lacks objects" in site.problems()


@slow
def test_an_acceptance_does_not_cover_later_losses(site):
    site.put(k=b"1")
    site.start(mirror_overwrite=True)
    (site.bucket / "k").unlink()
    site.wait()
    assert "lacks objects" in site.problems()


@slow
def test_someone_elses_bucket_is_accepted_with_its_later_objects(site):
    site.there.on_bucket("PUT", bucket="theirs").ok()
    site.there.request("PUT", "/theirs/b").ok()
    site.wait()
    site.start(mirror_overwrite=True)
    site.start()
    site.there.request("PUT", "/theirs/a").ok()
    site.assert_well()


# --- Targets and files that are not what they seem ---


@slow
def test_versioning_with_excluded_prefixes_protects_nothing(site):
    site.there.put("k", b"only copy").ok()
    excluded = b"</Status><ExcludedPrefixes><Prefix>k</Prefix></ExcludedPrefixes>"
    with site.provider() as provider:
        provider.answer = lambda asked: (
            Answered(200, {}, ENABLED.replace(b"</Status>", excluded))
            if "?versioning" in asked.target
            else provider.forward(asked)
        )
        site.start(mirror=provider.url)
        site.put(k=b"new")
        assert site.status()["mirror"]["unversioned_buckets"] == ["photos"]
    assert contents(site.there) == {"k": b"only copy"}


@slow
@pytest.mark.parametrize("is_busy", [False, True])
def test_only_a_file_that_keeps_changing_holds_no_deletions(site, is_busy):
    def is_upload(request):
        before = (site.bucket / "database").stat().st_ctime
        while is_busy and (site.bucket / "database").stat().st_ctime == before:
            with open(site.bucket / "database", "r+b") as file:  # truncation precedes its ctime
                file.write(os.urandom(8))
        return request.method == "PUT" and request.key == "database"

    site.put(old=b"1")
    site.write("database", bytes(8))
    site.reject("BadDigest", is_upload)
    site.wait()
    site.put(old=None)
    assert site.there.keys() == ([] if is_busy else ["old"])
    assert "photos/database" in site.problems()


def test_commands_find_the_data_in_a_volume_that_was_taken_over(site):
    site.put(k=b"1")
    volume = site.top / "volume"
    for name in (".minio.sys", ".zs3"):
        (volume / name).mkdir(parents=True)
    assert site.restore(into=volume) == 0
    assert sorted(os.listdir(volume)) == [".minio.sys", ".zs3"]
    flip_bit(volume / ".zs3/photos/k")
    assert run_command(verify, f"--data-dir={volume}")[0] == 1
