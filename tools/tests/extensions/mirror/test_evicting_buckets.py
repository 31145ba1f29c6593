"""A bucket of --evict whose target is behind: nothing grows, and each loss is counted."""

import contextlib
import os
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.checksums import md5_base64
from support.client import Client
from support.eviction import serving, upload
from support.mirror_site import contents
from support.mirrors import EXPIRED, Line, Pair, error, shown, tag
from support.recorders import KEEP, UNSENT, Recorder, is_upload
from support.servers import ACL, run_zs3, wait_until

HOUR = 3600
ONE_ENTRY = {"SHORT_QUEUE": 1, "BUCKET_BYTES_PER_ENTRY": 2**40}


@pytest.fixture(params=["", KEEP], ids=["mirror", "archive"])
def either(request, tmp_path):
    with Recorder(tmp_path, request.param) as recorder:
        recorder.enable_versioning(only_on_target=True)
        recorder.wait()
        yield recorder


@pytest.fixture
def site(tmp_path):
    """A recorder without evicted=keep, whose target has no versioning."""
    with Recorder(tmp_path) as recorder:
        yield recorder


# --- Nothing grows ---


@pytest.mark.slow
@pytest.mark.heavy_after_first
def test_no_kind_of_change_takes_space_during_an_outage(either):
    either.record("sent", 5)
    either.cut_off()
    before = either.own_files()
    for number in range(6):
        either.record(f"clip{number}-", 1)
        either.put(latest=os.urandom(10), temporary=b"x")
        either.here.copy("temporary", "renamed").ok()
        tag(either.here, "latest", str(number)).ok()
        either.here.delete_objects(["temporary", "a", "b", "c"]).ok()
        either.here.on_bucket("PUT").ok()
    assert either.own_files() == before
    either.reconnect()
    assert contents(either.here).items() <= contents(either.there).items()
    assert shown(either.there, "latest") == shown(either.here, "latest")
    assert either.mirror()["caught_up"]


@pytest.mark.heavy
@pytest.mark.parametrize("query", ["", KEEP], ids=["mirror", "archive"])
def test_a_target_that_rejects_uploads_leaves_a_short_queue(tmp_path, query):
    def reject_uploads(asked):
        is_object = asked.method == "PUT" and asked.target.count("/") > 1
        return error(403, "AccessDenied") if is_object else provider.forward(asked)

    with Pair(tmp_path) as pair:
        provider = pair.provider()
        provider.answer = reject_uploads
        pair.start_first("--evict=photos=4M", url=provider.url + query, MAX_RETRY_SECONDS=2.0)
        for number in range(150):
            pair.here.put(str(number), b"x").ok()
        entries = [
            *tmp_path.glob("first/.mirror/notes/*"),
            *tmp_path.glob("first/.mirror/refused/*"),
        ]
        assert len(entries) < 120 and not pair.report()["caught_up"]
        provider.answer = provider.forward
        wait_until(lambda: pair.report()["caught_up"], 120)
        assert len(pair.there.keys()) == 150


@pytest.mark.parametrize(("size", "most"), [("4M", 100), ("100M", 256), ("25M,clips=25M", 128)])
def test_the_queue_of_a_slow_target_can_take_a_hundredth_of_the_size(tmp_path, size, most):
    may_answer = threading.Event()

    def answer_late(asked):
        may_answer.wait(60)
        return provider.forward(asked)

    with Pair(tmp_path) as pair, contextlib.ExitStack() as stack:
        stack.callback(may_answer.set)
        provider = pair.provider()
        pair.start_first(f"--evict=photos={size}", "--workers=1", "--no-fsync", url=provider.url)
        wait_until(lambda: pair.report()["caught_up"])
        provider.answer = answer_late
        for number in range(most + 10):
            pair.here.put(str(number), b"x").ok()
        assert most <= len(list(tmp_path.glob("first/.mirror/notes/[0-9]*"))) <= 1.01 * most


def test_receipts_end_with_their_objects(site):
    site.record("before", 5)
    site.cut_off()
    site.record("during", 7)
    site.heal()
    site.there.delete("before000").ok()
    site.reconnect()
    site.there.delete("during006").ok()  # as a lifecycle rule of the target would
    site.here.delete_objects(site.here.keys()).ok()
    site.wait()
    assert not [path for path in site.own_files() if "receipts" in path.parts]


# --- The count ---


def test_the_count_is_exact_and_warns_until_a_day_after_the_target_is_back(either):
    either.record("sent", 3)
    either.cut_off()
    either.record("unsent", 8)
    either.put(unsent006=None, unsent007=b"a client's own change is no loss")
    either.start()
    either.wait(48 * HOUR)
    assert either.mirror()["evicted_unsent"] == 3 and UNSENT in either.problems()
    either.reconnect()
    either.wait(23 * HOUR)
    either.start()
    assert UNSENT in either.problems()
    either.wait(HOUR)
    assert either.mirror()["evicted_unsent"] == 3 and either.problems() == ""
    either.cut_off()
    either.record("later", 6)
    assert UNSENT in either.problems()


@pytest.mark.slow
def test_the_metrics_and_the_command_show_the_count(tmp_path):
    line = Line()  # which leads nowhere
    flags = "--workers=1", "--extension=metrics", f"--mirror={line.url}{KEEP}"
    public = {"MINIO_PROMETHEUS_AUTH_TYPE": "public"}
    with line.listener, serving(tmp_path / "data", *flags, environment=public) as s3:
        upload(s3, "clip", 11)
        wait_until(lambda: len(s3.keys()) == 9)
        metrics = s3.unsigned("GET", "/minio/v2/metrics/cluster").ok().body.decode()
        done = run_zs3("status", ACL, f"--port={s3.ports[0]}")
    assert re.search(r"^zs3_mirror_evicted_unsent_total{.*} 2$", metrics, re.MULTILINE)
    assert done.returncode == 1 and f"evicted so far, and {UNSENT}: 2 objects" in done.stdout


def test_an_expired_clip_is_counted_too(either):
    either.cut_off()
    either.record("clip", 2)
    either.here.on_bucket("PUT", "lifecycle", EXPIRED, {"content-md5": md5_base64(EXPIRED)}).ok()
    either.source.advance(seconds=zs3.DAY_SECONDS)
    assert not either.here.keys() and either.mirror()["evicted_unsent"] == 2


def test_a_clip_that_cannot_be_deleted_is_not_counted(either, monkeypatch):
    def unlink(path, real=os.unlink, **options):
        if "/photos/clip" in str(path):
            raise PermissionError(13, "Permission denied")
        real(path, **options)

    either.cut_off()
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink)
        either.record("clip", 7)
        assert len(either.here.keys()) == 7 and not either.mirror()["evicted_unsent"]


def test_a_restored_recorder_evicts_offline_without_a_false_alarm(site):
    site.enable_versioning(only_on_target=True)
    site.record("old", 7)
    assert site.restore("--current-only", into=site.top / "restored") == 0, site.output
    site.cut_off()
    site.switch_to(site.top / "restored")
    site.record("new", 5)
    site.reconnect()
    site.assert_same()
    assert site.problems() == ""


# --- Without evicted=keep, the usual rules hold for changes that have no queue entry ---


def test_the_target_follows_the_changes_of_an_outage(site):
    site.record("evicted", 4)
    site.put(deleted=b"1", replaced=b"2", reused=b"3", both=b"4", tagged=b"5")
    tag(site.here, "tagged", "old").ok()
    site.cut_off()
    site.put(deleted=None, replaced=b"new", reused=None, both=b"new")
    site.put(reused=b"new", both=None)
    site.here.on_key("DELETE", "tagged", "tagging").ok()
    site.here.get("tagged").ok()
    site.record("new", 4)
    site.start()
    site.reconnect()
    site.assert_same()
    assert shown(site.there, "tagged") == shown(site.here, "tagged")
    assert not (site.data / ".replaced").exists()


def test_a_key_is_reused_while_the_clock_is_behind(site):
    site.enable_versioning(only_on_target=True)
    site.put(replaced=b"old", deleted=b"old")
    site.put(deleted=None)
    site.cut_off()
    site.clock.seconds -= 2 * HOUR
    site.put(replaced=b"new", deleted=b"new")
    site.clock.seconds += 2 * HOUR
    site.reconnect()
    site.assert_same()


def test_a_lost_file_keeps_its_copy_and_an_edit_is_saved(site):
    site.put(kept=b"0", lost=b"1", replaced=b"2", edited=b"3")
    site.cut_off()
    site.put(replaced=b"new")
    site.write("edited", b"edit")
    site.put(edited=b"new")
    (site.bucket / "lost").unlink()
    (site.bucket / "replaced").unlink()
    site.reconnect()
    assert contents(site.there) == {"kept": b"0", "lost": b"1", "replaced": b"2", "edited": b"new"}


@pytest.mark.parametrize("fate", ["evicted", "deleted", "edited", "lost"])
def test_a_clip_that_is_renamed_as_an_outage_begins_is_saved_only_if_it_is_spoiled(site, fate):
    site.put(first=b"clip")
    site.reject("InvalidRequest", is_upload)  # the target still counts as online
    site.here.copy("first", "renamed").ok()
    site.put(first=None)
    if fate == "lost":  # no change has gone without a queue entry
        (site.bucket / "renamed").unlink()
    else:
        site.cut_off()
        site.record("clip", 7 if fate == "evicted" else 1)
    if fate == "deleted":
        site.put(renamed=None)
    elif fate == "edited":
        site.write("renamed", b"edit")
    site.reconnect()
    site.wait()
    saved = [path.read_bytes() for path in site.data.glob(".replaced/*/*/*")]
    assert saved == ([b"clip"] if fate in ("edited", "lost") else [])
    site.assert_same()


def test_in_another_bucket_a_renamed_file_that_is_lost_in_an_outage_is_saved(tmp_path):
    with Recorder(tmp_path, bucket="saved") as site:
        site.here.request("PUT", "/saved/first", body=b"clip").ok()
        site.cut_off()
        site.record("clip", 1)  # this change gets no queue entry
        source = {"x-amz-copy-source": "saved/first"}
        site.here.request("PUT", "/saved/renamed", headers=source).ok()
        site.here.request("DELETE", "/saved/first").ok()
        (site.data / "saved/renamed").unlink()
        site.reconnect()
        assert [path.read_bytes() for path in site.data.glob(".replaced/*/*/*")] == [b"clip"]


def test_deletions_wait_for_the_uploads_of_the_same_outage(site):
    site.put(a=b"clip")
    site.cut_off()
    site.here.copy("a", "z").ok()
    site.put(a=None)
    site.reject("AccessDenied", is_upload)
    site.wait(60)
    assert site.there.keys() == ["a"] and site.mirror()["held_deletions"] == 1
    site.reconnect()
    site.assert_same()


def test_the_target_follows_deletions_whose_bucket_is_deleted_too(site):
    site.put(a=b"1", b=b"2")
    site.cut_off()
    site.put(a=None, b=None)
    site.here.on_bucket("DELETE").ok()
    site.heal()
    for _ in range(2):
        site.clock.seconds += 60
        site.here.request("PUT", "/other").ok()  # site.wait() would create the bucket again
    assert site.there.keys() == []
    assert site.mirror()["caught_up"] and not site.mirror()["problems"]


def test_an_old_copy_of_the_bucket_hides_no_newer_object_after_an_outage(site):
    site.enable_versioning(only_on_target=True)
    site.put(k=b"old")
    shutil.copytree(site.data, site.top / "copy", ignore=shutil.ignore_patterns(".mirror"))
    site.put(k=b"new")
    site.reject("ServiceUnavailable")
    site.switch_to(site.top / "copy")
    site.put(other=b"1")
    site.reconnect()
    assert contents(site.there) == {"k": b"new", "other": b"1"}
    assert site.mirror()["differences"] == 1


@pytest.mark.parametrize("key, body", [("sent", None), ("a", b"new")], ids=["deletion", "upload"])
def test_the_target_follows_a_change_that_is_made_while_a_resync_sends(site, key, body):
    site.cut_off()
    site.put(sent=b"1")
    changes = []

    def change_meanwhile(request):
        if is_upload(request) and not changes:
            changes.append(pool.submit(site.put, **{key: body}))
            wait_until(lambda: (site.bucket / key).exists() == bool(body))

    with ThreadPoolExecutor(1) as pool:
        site.target.set_gate(change_meanwhile)
        site.wait(60)
        changes[0].result()
    site.wait(60)
    site.assert_same()


def test_a_deletion_spares_an_object_that_someone_else_has_written(site):
    site.put(k=b"ours")
    site.there.put("k", b"theirs").ok()
    site.cut_off()
    site.put(k=None)
    site.reconnect()
    assert contents(site.there) == {"k": b"theirs"}


@pytest.mark.parametrize("is_reused", [False, True])
def test_an_upload_whose_receipt_was_lost_raises_no_alarm_after_its_eviction(site, is_reused):
    if is_reused:
        site.record("clip", 1)
    site.cut_off()
    clips = site.record("clip", 6)
    site.heal()
    site.there.put("clip000", clips["clip000"]).ok()
    site.reconnect()
    site.wait()
    assert site.mirror()["caught_up"] and site.mirror()["only_on_target"] == 1


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_deletion_reaches_a_copy_whose_response_an_outage_has_hidden(site, is_reused, is_evicted):
    if is_reused:
        site.record("clip", 1)
    site.reject("ServiceUnavailable", is_upload)
    clips = site.record("clip", 1)
    site.heal()
    site.there.put("clip000", clips["clip000"]).ok()  # the upload has arrived after all
    site.cut_off()
    if is_evicted:
        site.record("later", 6)
    else:
        site.put(clip000=None)
    site.reconnect()
    site.wait()
    assert site.there.head("clip000").status == 404
    site.assert_same()
    assert not (site.data / ".replaced").exists()


def hide_responses(site, count):
    """Record clips whose uploads arrive, but get no response before an outage."""
    site.reject("ServiceUnavailable", is_upload)
    clips = site.record("clip", count)
    site.heal()
    for key, clip in clips.items():
        site.there.put(key, clip).ok()
    site.cut_off()
    return clips


def test_a_batch_of_deletions_reaches_the_copies_whose_responses_were_hidden(tmp_path):
    with Recorder(tmp_path, fsync=True) as site:
        site.here.delete_objects(hide_responses(site, 4)).ok()
        site.reconnect()
        site.wait()
        site.assert_same()


def test_a_reused_key_is_sent_after_an_outage_has_hidden_a_response_from_a_resync(site):
    site.enable_versioning(only_on_target=True)
    site.put(k=b"1")
    site.cut_off()
    site.put(k=b"2")
    site.reject("ServiceUnavailable", is_upload)
    site.wait(60)
    site.heal()
    site.there.put("k", b"2").ok()  # the upload has arrived after all
    site.cut_off()
    site.put(k=b"3")
    site.reconnect()
    site.assert_same()


def test_a_failed_deletion_does_not_forget_a_hidden_response(site):
    hide_responses(site, 1)
    assert site.here.delete("clip000", if_match='"other"').status == 412
    site.put(clip000=None)
    site.reconnect()
    site.wait()
    site.assert_same()


def test_a_hidden_response_adds_no_entry_for_each_deletion_of_a_reused_key(site):
    hide_responses(site, 1)
    site.put(clip000=None)
    queued = site.mirror()["queued"]
    site.record("clip", 1)
    site.put(clip000=None)
    assert site.mirror()["queued"] == queued


def test_an_overwrite_after_a_hidden_response_saves_no_copy(site):
    site.record("clip", 1)
    hide_responses(site, 1)
    site.record("clip", 1)
    site.reconnect()
    site.assert_same()
    assert not (site.data / ".replaced").exists()


def test_an_overwrite_does_not_forget_a_hidden_response(site):
    hide_responses(site, 1)
    site.record("clip", 1)
    site.put(clip000=None)
    site.reconnect()
    site.wait()
    assert contents(site.there) == {}


@pytest.mark.parametrize("code", ["AccessDenied", "InsufficientStorage"])
def test_rejected_uploads_leave_no_receipts(site, code):
    site.reject(code, is_upload)
    site.record("clip", 3)
    assert not [*site.data.glob(".mirror/receipts/*")]


def test_an_upload_that_never_arrived_leaves_no_receipt_after_its_deletion(site):
    site.reject("ServiceUnavailable", is_upload)
    site.put(k=b"1")
    site.cut_off()
    site.put(k=None)
    site.reconnect()
    assert not [*site.data.glob(".mirror/receipts/*")]


@pytest.mark.parametrize("body", [None, b"3"], ids=["deletion", "overwrite"])
def test_a_hidden_response_gives_up_no_copy_with_another_etag(site, body):
    site.put(k=b"1")
    site.cut_off()
    site.put(k=b"2")
    site.reject("ServiceUnavailable", is_upload)
    site.wait(60)
    site.heal()
    site.there.put("k", b"?").ok()
    site.cut_off()
    site.put(k=body)
    site.reconnect()
    saved = [path.read_bytes() for path in site.data.glob(".replaced/**/*") if path.is_file()]
    assert [*saved, *contents(site.there).values()] == [b"?", *filter(None, [body])]


@pytest.mark.slow
def test_a_resync_does_not_forget_the_deletion_of_a_clip_that_is_still_being_sent(tmp_path):
    is_held, may_arrive, is_offline = (threading.Event() for _ in range(3))

    def hide_slow_response(asked):
        if asked.body == b"slow" and not is_held.is_set():
            is_held.set()
            may_arrive.wait(30)
            target.forward(asked)
            is_offline.set()
        return error(503, "ServiceUnavailable") if is_offline.is_set() else target.forward(asked)

    with Pair(tmp_path) as pair:
        target = pair.provider()
        target.answer = hide_slow_response
        pair.start_first("--evict=photos=20M", url=target.url, **ONE_ENTRY)
        pair.settle()
        pair.here.put("clip", b"slow").ok()
        assert is_held.wait(30)
        pair.here.delete("clip").ok()
        wait_until(lambda: not pair.report()["resyncing"])
        may_arrive.set()
        wait_until(lambda: pair.report()["online"] is False)
        is_offline.clear()
        wait_until(lambda: not pair.there.keys())


def test_a_lost_bucket_keeps_its_copies(site):
    site.put(deleted=b"1", replaced=b"2", lost=b"3")
    site.cut_off()
    site.put(deleted=None, replaced=b"new")
    shutil.rmtree(site.bucket)
    site.heal()
    for _ in range(2):
        site.clock.seconds += 60
        site.here.request("PUT", "/other").ok()  # site.wait() would create the bucket again
    assert contents(site.there) == {"replaced": b"2", "lost": b"3"}
    assert not site.mirror()["caught_up"]


def is_saved_clip(request):
    return request.path.startswith("/saved/") and bool(request.key)


def fill_queue(site, count):
    """Queue changes in another bucket, which the target rejects."""
    with contextlib.closing(Client(site.here.ports, "saved")) as saved:
        saved.on_bucket("PUT").ok()
        site.reject("AccessDenied", is_saved_clip)
        saved.put("clip").ok()
        saved.delete_objects(["clip"] * count).ok()
        saved.put("clip").ok()
    site.wait(60)
    assert len([*site.data.glob(".mirror/refused/[!.]*")]) >= count


def test_rejected_changes_count_toward_the_short_queue(site):
    fill_queue(site, 100)
    site.reject("AccessDenied", is_upload)
    before = {*site.data.glob(".mirror/refused/[!.]*")}
    site.put(k=b"1")
    assert {*site.data.glob(".mirror/refused/[!.]*")} == before


def test_a_deletion_during_an_upload_is_sent_although_the_queue_is_full(site):
    fill_queue(site, 100)
    site.cut_off()
    site.put(sent=b"1")
    deletions = []

    def delete_meanwhile(request):
        if is_saved_clip(request):
            raise zs3.S3Error("AccessDenied")
        if is_upload(request) and request.key == "sent" and not deletions:
            deletions.append(pool.submit(site.put, sent=None))
            wait_until(lambda: not (site.bucket / "sent").exists())

    with ThreadPoolExecutor(1) as pool:
        site.target.set_gate(delete_meanwhile)
        site.wait(60)
        deletions[0].result()
    site.reconnect()
    site.wait()
    site.assert_same()


def test_a_failed_upload_leaves_no_receipt_after_a_queued_deletion(site):
    site.reject("ServiceUnavailable", is_upload)
    site.put(k=b"1")
    site.put(k=None)
    site.reconnect()
    site.assert_same()
    assert not [*site.data.glob(".mirror/receipts/*")]


def test_a_deletion_just_before_an_upload_without_a_response_reaches_the_copy(site):
    site.there.put("k", b"saved before the upload").ok()
    site.cut_off()
    site.put(k=b"1")
    deletions = []
    failures = []

    def delete_and_then_fail(request):
        if failures or is_upload(request):
            failures.append(request)
            raise zs3.S3Error("ServiceUnavailable")
        if request.method == "GET" and request.key == "k" and not deletions:
            deletions.append(pool.submit(site.put, k=None))
            wait_until(lambda: not (site.bucket / "k").exists())

    with ThreadPoolExecutor(1) as pool:
        site.target.set_gate(delete_and_then_fail)
        site.wait(60)
        deletions[0].result()
    site.heal()
    site.there.put("k", b"1").ok()  # the upload has arrived after all
    site.reconnect()
    site.assert_same()


def test_a_deletion_reaches_a_copy_whose_upload_outlasts_the_resync(tmp_path):
    has_begun = threading.Event()
    may_arrive = threading.Event()

    def delay_upload(asked):
        if asked.body == b"slow":
            has_begun.set()
            may_arrive.wait(60)
        return provider.forward(asked)

    with Pair(tmp_path) as pair:
        provider = pair.provider()
        provider.answer = delay_upload
        pair.start_first("--evict=photos=4M", url=provider.url, **ONE_ENTRY)
        pair.settle()
        pair.here.put("k", b"slow").ok()
        wait_until(has_begun.is_set)
        pair.here.delete("k").ok()
        wait_until(lambda: not pair.report()["resyncing"])
        may_arrive.set()
        wait_until(lambda: pair.report()["caught_up"])
        assert pair.there.keys() == []
