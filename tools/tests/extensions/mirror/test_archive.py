"""?evicted=keep: the target gets every object of a bucket of --evict, and loses none."""

import os
import shutil
import signal
import sys

import pytest

from support.eviction import CLIP
from support.mirror_site import contents
from support.mirrors import history, shown, tag
from support.recorders import KEEP, Recorder, is_upload
from support.servers import ACL, Server
from support.versions import set_versioning, state_of


@pytest.fixture
def site(tmp_path):
    with Recorder(tmp_path, KEEP) as recorder:
        recorder.enable_versioning(only_on_target=True)
        recorder.wait()
        yield recorder


def empty_target(site):
    """Remove every version, but keep the bucket."""
    for node in site.there.on_bucket("GET", "versions").ok().xml.findall("Version"):
        query = {"versionId": node.findtext("VersionId")}
        site.there.on_key("DELETE", node.findtext("Key"), query).ok()


# --- Nothing is deleted ---


def test_neither_evictions_nor_deletions_reach_the_target(site):
    clips = site.record("clip", 8)
    site.put(clip007=None)
    site.here.delete_objects([*clips][:6]).ok()
    site.wait()
    assert site.here.keys() == ["clip006"] and contents(site.there) == clips
    assert site.problems() == "" and site.mirror()["caught_up"]
    assert not site.mirror()["evicted_unsent"]


def test_a_bucket_without_eviction_keeps_the_usual_rules(site):
    site.here.on_bucket("PUT", bucket="saved").ok()
    site.here.request("PUT", "/saved/k", body=b"x").ok()
    site.there.request("HEAD", "/saved/k").ok()
    site.here.request("DELETE", "/saved/k").ok()
    assert site.there.request("HEAD", "/saved/k").status == 404


def test_a_deletion_that_was_queued_before_the_url_changed_is_not_sent(tmp_path):
    with Recorder(tmp_path) as site:
        site.put(k=b"clip")
        site.reject("AccessDenied", lambda request: request.method == "DELETE")
        site.put(k=None)
        site.heal()
        site.start(mirror=site.url + KEEP)
        assert contents(site.there) == {"k": b"clip"} and site.mirror()["caught_up"]


def test_tags_are_added_but_never_removed(site):
    site.put(k=b"clip")
    site.cut_off()
    tag(site.here, "k", "burglar").ok()
    site.reconnect()
    site.here.on_key("DELETE", "k", "tagging").ok()
    site.wait()
    assert shown(site.there, "k")[2:] == (["t"], ["burglar"])
    assert history(site.there, "k") == [b"clip"]


# --- Versioning ---


def test_a_missing_bucket_is_created_with_versioning_despite_an_outage(site):
    site.there.on_bucket("DELETE").ok()
    site.reject(
        "ServiceUnavailable",
        lambda request: request.method == "PUT" and "versioning" in request.query,
    )
    site.start()
    assert state_of(site.there) == ""
    site.reconnect()
    assert state_of(site.there) == "Enabled" and site.problems() == ""


def test_without_versioning_a_reused_key_waits_until_the_advice_is_followed(tmp_path):
    with Recorder(tmp_path, KEEP, mirror_overwrite=True) as site:
        assert "no versioning for the buckets ['photos']" in site.problems()
        site.put(k=b"first")
        site.put(k=b"second")
        assert contents(site.there) == {"k": b"first"} and not site.mirror()["caught_up"]
        assert "Once the target has versioning" in site.problems()
        site.enable_versioning(only_on_target=True)
        site.wait()
        assert history(site.there, "k") == [b"first", b"second"] and site.problems() == ""


def test_suspended_versioning_replaces_no_earlier_clip(tmp_path):
    with Recorder(tmp_path, KEEP) as site:
        site.put(k=b"the null version")
        site.enable_versioning(only_on_target=True)
        site.put(k=b"second")
        set_versioning(site.there, "Suspended")
        site.put(k=b"third")
        assert history(site.there, "k") == [b"the null version", b"second"]


# --- Marks ---


def test_a_resync_lists_nothing_and_asks_only_for_the_oldest_mark(site):
    site.record("clip", 8)
    requests = site.requests_during(site.start)
    assert [key for _, key in requests if key] == ["clip003"]
    assert not [operation for operation, _ in requests if operation.startswith("ListObject")]
    assert not [path for path in site.own_files() if "receipts" in path.parts]


def test_an_emptied_target_gets_the_clips_again_although_a_new_clip_looks_oldest(site):
    clips = site.record("clip", 3)
    empty_target(site)
    site.write("from-1970", b"clip")
    os.utime(site.bucket / "from-1970", (1, 1))
    tag(site.here, "from-1970", "sent first").ok()
    site.wait()
    assert contents(site.there) == clips | {"from-1970": b"clip"}


def test_a_clip_whose_mark_is_distrusted_is_counted(site):
    site.record("old", 3)
    empty_target(site)
    site.reject("AccessDenied", is_upload)
    site.wait()
    site.record("new", 5)
    assert site.mirror()["evicted_unsent"] == 3


def test_a_new_target_gets_the_marked_clips(site):
    clips = site.record("clip", 3)
    site.start(mirror=f"{site.url}/new-{KEEP}")
    for key, body in clips.items():
        assert site.there.request("GET", f"/new-photos/{key}").ok().body == body


def test_a_clip_that_only_the_previous_target_has_is_counted(site):
    site.record("old", 5)
    site.reject("ServiceUnavailable")
    site.start(mirror=f"{site.url}/new-{KEEP}")
    site.record("new", 2)
    assert site.mirror()["evicted_unsent"] == 7 - len(site.here.keys()) > 0


def test_a_mark_vouches_for_no_copy_and_no_edit(site):
    site.put(a=b"oldest", k=b"clip")
    site.cut_off()
    site.here.copy("k", "copy").ok()
    shutil.copy2(site.bucket / "k", site.bucket / "copied-file")  # with its extended attributes
    site.write("k", b"edited")
    site.reconnect()
    site.assert_same()


def test_no_mark_shows_to_clients_or_on_the_target(site):
    site.put(k=b"clip")
    site.here.copy("k", "copy").ok()
    attributes = {"x-amz-object-attributes": "ETag,Checksum,ObjectSize"}
    for s3 in (site.here, site.there):
        answers = [s3.head("k"), s3.get("copy"), s3.list(metadata="true")]
        answers += [s3.on_key("GET", "k", "attributes", headers=attributes), s3.get("k", "tagging")]
        assert not [each for each in answers if "zs3-sent" in f"{each.ok().headers}{each.body}"]


def test_a_client_cannot_mark_an_object(site):
    site.cut_off()
    site.here.put("k", b"clip", zs3_sent="1 a b", x_amz_meta_zs3_sent="1 a b").ok()
    site.reconnect()
    site.assert_same()


@pytest.mark.parametrize("is_restored", [False, True], ids=["copied", "restored"])
def test_a_second_device_sends_its_clips_to_its_own_bucket(site, is_restored):
    clips = site.record("clip", 3)
    second = site.top / "second"
    if is_restored:
        assert site.restore("--current-only", into=second) == 0, site.output
    else:
        shutil.copytree(site.data, second)
    site.switch_to(second, mirror=f"{site.url}/second-{KEEP}")
    for key, body in clips.items():
        assert site.there.request("GET", f"/second-photos/{key}").ok().body == body


def test_a_copied_device_sends_nothing_twice(site):
    site.record("clip", 3)
    shutil.copytree(site.data, site.top / "copy")
    requests = site.requests_during(lambda: site.switch_to(site.top / "copy"))
    assert "PutObject" not in dict(requests) and site.problems() == ""


def test_the_clips_of_an_ordinary_mirror_are_neither_sent_again_nor_counted(tmp_path):
    with Recorder(tmp_path) as site:
        site.enable_versioning(only_on_target=True)
        site.record("old", 5)
        site.cut_off()
        site.start(mirror=site.url + KEEP)
        site.record("new", 5)
        site.reconnect()
        assert not site.mirror()["evicted_unsent"]
        assert len(site.there.on_bucket("GET", "versions").texts("Version/Key")) == 10


def test_a_corrupted_clip_is_not_caught_up(site):
    site.put(k=CLIP)
    status = (site.bucket / "k").stat()
    os.truncate(site.bucket / "k", 10)
    os.utime(site.bucket / "k", ns=(status.st_atime_ns, status.st_mtime_ns))
    site.wait()
    assert site.mirror()["unreadable"] == 1 and not site.mirror()["caught_up"]


# --- The URL ---


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
def test_a_reload_cannot_remove_the_parameter(site):
    file = site.top / "mirror-url"
    file.write_text(site.url + KEEP)
    variables = {"ZS3_MIRROR_FILE": str(file)}
    with Server(ACL, "--workers=1", data=site.top / "other", environment=variables) as server:
        file.write_text(site.url)
        server.process.send_signal(signal.SIGHUP)
        server.wait_for_line("adds or removes evicted=keep")
