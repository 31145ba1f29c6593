"""A recorder that follows its guide and its status keeps evicting, and keeps catching up."""

import re
import shlex
import shutil

import pytest

from support.mirror_site import contents, run_command
from support.mirrors import ENABLED, tag
from support.recorders import KEEP, Recorder
from support.servers import ACL
from support.versions import set_versioning, state_of, versions
from zs3_tools.commands import status

both_modes = pytest.mark.parametrize("query", ["", KEEP], ids=["mirror", "archive"])


def with_saved_clip(top, query):
    """Return a recorder that has sent eight clips, and a clip in the bucket `saved`."""
    site = Recorder(top, query, bucket="saved")
    site.enable_versioning(only_on_target=True)
    site.there.on_bucket("PUT", "versioning", ENABLED, bucket="saved").ok()
    site.here.request("PUT", "/saved/crash", body=b"crash", headers={"x-amz-tagging": "t=1"}).ok()
    site.record("clip", 8)
    site.wait()
    return site


def run_the_printed_command(site, text):
    (command,) = set(re.findall(r"`zs3 restore([^`]*)`", text))
    assert "new directory" not in text
    site.stop()
    # The command's own --data-dir has to win over this one.
    assert site.restore(*shlex.split(command), into=site.top / "elsewhere") == 0, site.output
    site.start()
    site.wait()


def assert_evicts(site):
    assert not state_of(site.here)
    site.record("later", 7)
    site.wait()
    assert len(site.here.keys()) == 5
    assert site.problems() == "" and site.mirror()["caught_up"]


@both_modes
def test_after_a_new_card_the_printed_command_brings_back_no_archive(tmp_path, query):
    with with_saved_clip(tmp_path, query) as site:
        kept = {} if query else contents(site.here)
        site.stop()
        shutil.rmtree(site.data)
        site.start()
        site.wait()
        run_the_printed_command(site, site.problems())
        assert site.here.request("GET", "/saved/crash").ok().body == b"crash"
        assert contents(site.here) == kept
        assert_evicts(site)


def history(site, bucket):
    """Return a bucket's versioning, and what each of its versions and delete markers holds."""
    site.here.bucket = bucket
    responses = [site.here.get(row.key, f"versionId={row.id}") for row in versions(site.here)]
    return state_of(site.here), [each.body if each.status == 200 else None for each in responses]


@pytest.mark.parametrize(
    ("query", "created"),
    [(KEEP, "documents,emptied,plain"), pytest.param("", "photos", marks=pytest.mark.slow)],
)
def test_after_a_new_card_the_advice_gives_each_bucket_what_it_had(tmp_path, query, created):
    buckets = ["documents", "emptied", "plain"]
    with Recorder(tmp_path / "Ann's card", query, bucket=created) as site:
        site.enable_versioning(only_on_target=True)
        site.record("clip", 8)
        for bucket in buckets:
            site.here.bucket = site.there.bucket = bucket
            site.here.on_bucket("PUT").ok()
            site.there.on_bucket("PUT").ok()
            site.enable_versioning(only_on_target=bucket == "plain")
            site.put(key=b"first")
            site.put(key=None if bucket == "emptied" else b"second")
        before = [history(site, bucket) for bucket in buckets]
        assert [len(bodies) for _, bodies in before] == [2, 2, 1]
        site.stop()
        shutil.rmtree(site.data)
        site.start()
        site.wait()

        _, printed = run_command(status, ACL, f"--port={site.source.url.rpartition(':')[2]}")
        assert (
            "first create each bucket of the following command that is missing, and enable"
            " versioning on the buckets that had it. Then stop this server, and run `zs3 restore"
        ) in " ".join(printed.split())
        (line,) = re.findall("`zs3 restore.*`", printed)  # it can be pasted into a shell
        for bucket in re.search(r"--bucket=(\S+)", line)[1].split(","):
            site.here.bucket = bucket
            if site.here.on_bucket("HEAD").status == 404:
                site.here.on_bucket("PUT").ok()
            if bucket in ("documents", "emptied"):
                set_versioning(site.here, "Enabled")
        run_the_printed_command(site, line)
        assert_evicts(site)
        assert [history(site, bucket) for bucket in buckets] == before


def test_the_printed_command_leaves_out_a_bucket_that_has_all_its_versions(tmp_path):
    with Recorder(tmp_path, bucket="documents,saved") as site:
        site.here.bucket = "documents"
        site.enable_versioning()
        site.put(key=b"first")
        site.put(key=None)
        site.there.request("PUT", "/saved/crash", body=b"crash").ok()
        site.wait()
        assert " --bucket=saved " in site.problems()


def test_the_printed_command_leaves_out_the_versions_of_evicted_clips(tmp_path):
    with with_saved_clip(tmp_path, "") as site:
        site.there.request("PUT", "/saved/lost", body=b"lost").ok()
        site.wait()
        assert " --bucket=saved " in site.problems()


@pytest.mark.slow
def test_a_repeated_restore_gets_the_versions_that_the_first_restore_left_out(tmp_path):
    with Recorder(tmp_path, bucket="documents") as site:
        site.here.bucket = site.there.bucket = "documents"
        site.enable_versioning()
        site.put(key=b"first")
        site.put(key=b"second")
        site.stop()
        shutil.rmtree(site.data)
        site.start()
        site.wait()
        advice = site.problems()
        run_the_printed_command(site, advice)
        site.here.bucket = "documents"
        set_versioning(site.here, "Enabled")
        run_the_printed_command(site, advice)
        assert history(site, "documents") == ("Enabled", [b"second", b"first"]), site.output


def test_the_printed_command_ends_a_difference(tmp_path):
    with with_saved_clip(tmp_path, KEEP) as site:
        site.there.request("PUT", "/saved/crash", body=b"edited").ok()
        site.wait()
        run_the_printed_command(site, site.problems())
        assert site.here.request("GET", "/saved/crash").ok().body == b"edited"
        assert_evicts(site)


def test_the_error_for_an_object_that_the_recorder_never_had_names_only_its_bucket(tmp_path):
    with Recorder(tmp_path) as site:
        site.put(clip=b"the only copy")
        site.stop()
        shutil.rmtree(site.data)
        site.start()
        site.put(clip=b"from the new card")
        assert "never had" in site.mirror()["last_error"]
        assert site.mirror()["last_error"].endswith("once with --mirror-overwrite")
        assert "`zs3 restore --overwrite --bucket=photos " in site.mirror()["last_error"]


def is_tag_change(request):
    return "tagging" in request.query and request.method != "GET"


@pytest.mark.parametrize("place", [("photos", "clip007"), ("saved", "crash")], ids=str)
@pytest.mark.parametrize("change", ["set", "remove"])
def test_with_an_append_only_key_a_tag_change_is_noted_and_blocks_nothing(tmp_path, place, change):
    with with_saved_clip(tmp_path, KEEP) as site:
        site.reject("AccessDenied", is_tag_change)
        site.here.bucket, key = place
        tag(site.here, key, "2").ok()
        if change == "remove":
            site.here.on_key("DELETE", key, "tagging").ok()
        site.wait()
        assert any("may not change tags" in note for note in site.mirror()["limitations"])
        for _ in range(2):
            assert site.problems() == "" and site.mirror()["caught_up"]
            site.start()  # the first resync compares tags
            site.wait()


def test_with_a_read_write_key_a_tag_on_the_target_still_counts_as_a_difference(tmp_path):
    with with_saved_clip(tmp_path, KEEP) as site:
        site.there.bucket = "saved"
        tag(site.there, "crash", "2").ok()
        site.start()
        site.wait()
        assert site.mirror()["different_keys"] == ["saved/crash"]
        assert site.there.get("crash", "tagging").text("TagSet/Tag/Value") == "2"


def test_without_an_archive_a_denied_tag_change_is_an_error(tmp_path):
    with with_saved_clip(tmp_path, "") as site:
        site.reject("AccessDenied", is_tag_change)
        tag(site.here, "clip007", "2").ok()
        site.wait()
        assert "AccessDenied" in site.problems() and not site.mirror()["caught_up"]
