"""After a start, the mirror sends what the target lacks before it checks any tags or locks."""

import importlib
import random
import shutil
import threading

import pytest

from support.mirror_site import contents
from support.recorders import KEEP
from support.servers import wait_until
from support.writes import LOCKING, configure


def mirror_module(name):
    return importlib.import_module(f"zs3_tools.extensions._mirror.{name}")


def shorten_batches(monkeypatch, keys):
    monkeypatch.setattr(mirror_module("resync"), "MAX_RESYNC_KEYS", keys)
    monkeypatch.setattr(mirror_module("resync"), "PAGE_KEYS", keys)


def requests_of_a_start(site, **options):
    requests = []
    site.target.set_gate(requests.append)
    site.start(**options)
    site.heal()
    return requests


def fail_from_the_first_check_of_tags(site):
    checks = []

    def is_cut_off(request):
        if "tagging" in request.query:
            checks.append(request)
        return checks

    site.reject("ServiceUnavailable", is_cut_off)


def stop_with_tags_and_a_queued_deletion(site):
    site.here.put("a", b"1", x_amz_tagging="album=family").ok()
    site.put(deleted=b"2")
    site.reject("ServiceUnavailable")
    site.put(deleted=None)
    site.stop()


def test_files_in_all_buckets_are_sent_although_no_check_of_tags_finishes(site):
    site.here.put("a", b"1", x_amz_tagging="album=family").ok()
    site.stop()
    site.write("z", b"2")
    (site.data / "videos").mkdir()
    (site.data / "videos/z").write_bytes(b"3")
    fail_from_the_first_check_of_tags(site)
    site.start()
    assert not site.status()["mirror"]["caught_up"]
    site.heal()
    assert contents(site.there) == {"a": b"1", "z": b"2"}
    assert site.there.request("GET", "/videos/z").ok().body == b"3"
    site.wait(61)
    assert site.status()["mirror"]["caught_up"] and site.status()["mirror"]["same"] == 3


def test_a_deletion_waits_for_the_checks_of_its_bucket(site):
    stop_with_tags_and_a_queued_deletion(site)
    (site.data / "videos").mkdir()
    (site.data / "videos/z").write_bytes(b"3")
    fail_from_the_first_check_of_tags(site)
    site.start()
    site.heal()
    assert site.there.keys() == ["a", "deleted"]
    site.wait(61)
    assert site.there.keys() == ["a"]


def test_a_file_is_sent_before_the_locks_of_other_objects_are_checked(site):
    options = {"extension": "mirror,object_lock", "mirror_configuration": True}
    site.start(**options)
    site.enable_versioning()
    configure(site.here, "object-lock", LOCKING).ok()
    site.put(a=b"1")
    site.stop()
    site.write("z", b"2")
    keys = [request.key for request in requests_of_a_start(site, **options)]
    assert keys.index("z") < keys.index("a")


def test_tags_cost_a_start_no_additional_listing(site):
    site.put(a=b"1")
    without_tags = requests_of_a_start(site)
    site.here.put("b", b"1", x_amz_tagging="album=family").ok()
    assert len(requests_of_a_start(site)) == len(without_tags) + 2  # HEAD, and GET of the tags


@pytest.mark.parametrize("limit", [1, 3, 100])
def test_each_key_is_sent_or_checked_once(site, monkeypatch, limit):
    monkeypatch.setattr(mirror_module("postponed"), "MAX_EXCLUDED_KEYS", limit)
    shorten_batches(monkeypatch, 2)
    dice = random.Random(limit)
    keys = [f"{number:02}" for number in range(20)]
    tagged = set(dice.sample(keys, 15))
    missing = set(dice.sample(keys, 8))
    for key in keys:
        site.here.put(key, b"1", x_amz_tagging="album=family" if key in tagged else "").ok()
    for key in missing:
        site.there.delete(key).ok()
    checked = [request.key for request in requests_of_a_start(site) if "tagging" in request.query]
    first_upload = min(tagged & missing)  # it shows whether the target keeps tags
    assert sorted(checked) == sorted([first_upload, *tagged - missing])
    assert site.there.keys() == keys and site.status()["mirror"]["same"] == len(keys)


def test_a_deletion_does_not_wait_for_all_uploads_of_other_buckets(site):
    stop_with_tags_and_a_queued_deletion(site)
    for number in range(300):
        bucket = site.data / f"videos-{number // 100}"
        bucket.mkdir(exist_ok=True)
        (bucket / f"{number:03}").touch()
    keys = [request.key for request in requests_of_a_start(site) if request.method != "HEAD"]
    assert site.there.keys() == ["a"] and site.status()["mirror"]["same"] == 301
    assert keys.index("deleted") < keys.index("299")


@pytest.mark.parametrize("deleted_in", ["tagged bucket", "later bucket"])
def test_checks_interrupt_a_long_listing_only_for_a_deletion_that_needs_them(
    site, monkeypatch, deleted_in
):
    videos = site.data / "videos"
    videos.mkdir()
    for name in "abcdefgh":
        (videos / name).touch()
    site.start()
    site.here.put("tagged", b"1", x_amz_tagging="album=family").ok()
    path = f"/{site.bucket.name if deleted_in == 'tagged bucket' else videos.name}/deleted"
    site.here.request("PUT", path).ok()
    site.reject("ServiceUnavailable")
    site.here.request("DELETE", path).ok()
    site.stop()
    (videos / "missing").touch()
    shorten_batches(monkeypatch, 8)
    keys = [request.key for request in requests_of_a_start(site)]
    assert (keys.index("tagged") < keys.index("missing")) == (deleted_in == "tagged bucket")
    assert site.there.request("HEAD", path).status == 404


def test_checks_interrupt_the_scan_of_an_archive_for_a_deletion(site, monkeypatch):
    site.options |= {"mirror": site.url + KEEP, "evict": "videos=1M", "bucket": "photos,videos"}
    site.start()
    for name in "abcdefgh":
        site.here.request("PUT", f"/videos/{name}").ok()
    stop_with_tags_and_a_queued_deletion(site)
    (site.data / "videos/missing").touch()
    shorten_batches(monkeypatch, 8)
    keys = [request.key for request in requests_of_a_start(site) if request.method != "HEAD"]
    assert site.there.keys() == ["a"]
    assert keys.index("a") < keys.index("missing")


def test_checks_do_not_interrupt_a_listing_for_a_rejected_upload(site, monkeypatch):
    site.here.put("tagged", b"1", x_amz_tagging="album=family").ok()
    site.here.request("PUT", "/videos").ok()
    for name in "abcdefgh":
        site.here.request("PUT", f"/videos/{name}").ok()
    site.stop()
    site.write("rejected", b"2")
    (site.data / "videos/missing").touch()
    shorten_batches(monkeypatch, 8)
    keys = []

    def is_rejected(request):
        keys.append(request.key)
        return request.key == "rejected"

    site.reject("AccessDenied", is_rejected)
    site.start()
    assert keys.index("rejected") < keys.index("missing") < keys.index("tagged")


def test_checks_from_before_an_outage_do_not_release_a_deletion(site, monkeypatch):
    """During the outage, the bucket gets a file that must arrive before the deletion."""
    site.here.request("PUT", "/videos").ok()
    for name in "a", "b", "deleted":
        site.here.request("PUT", f"/videos/{name}", headers={"x-amz-tagging": "album=family"}).ok()
    site.reject("ServiceUnavailable")
    site.here.request("DELETE", "/videos/deleted").ok()
    site.stop()
    fail_from_the_first_check_of_tags(site)
    site.start()
    for name in "cdef":
        site.write(name, b"1")
    (site.data / "videos/missing").touch()
    shorten_batches(monkeypatch, 2)
    requests = []
    site.target.set_gate(requests.append)
    site.wait(61)
    keys = [request.key for request in requests if request.method in ("PUT", "DELETE")]
    assert keys.index("missing") < keys.index("deleted")


@pytest.mark.slow
def test_a_listing_does_not_wait_for_senders_that_are_busy_with_checks(pair):
    batch = 20  # more than there are senders
    is_held = threading.Event()
    may_answer = threading.Event()
    provider = pair.provider()
    pair.callback(may_answer.set)
    pair.start_first("--bucket=videos,zoo", url=provider.url)
    for number in range(2 * batch):
        pair.here.put(f"tagged-{number}", x_amz_tagging="album=family").ok()
        pair.here.request("PUT", f"/videos/{number}").ok()
    pair.here.put("deleted").ok()
    pair.settle()
    pair.first.stop()

    def is_listing(asked, bucket):
        return asked.target.startswith(f"/{bucket}") and "list-type" in asked.target

    def answer(asked):
        if "tagging" in asked.target:
            may_answer.wait(60)
        elif is_listing(asked, "videos"):
            is_held.wait(60)
        return provider.forward(asked)

    provider.answer = answer
    provider.requests.clear()
    pair.start_first(url=provider.url, MAX_RESYNC_KEYS=batch, PAGE_KEYS=batch)
    pair.here.delete("deleted").ok()
    wait_until(lambda: pair.report()["held_deletions"])
    is_held.set()
    wait_until(lambda: any("tagging" in asked.target for asked in provider.requests))
    wait_until(lambda: any(is_listing(asked, "zoo") for asked in provider.requests))
    assert pair.there.head("deleted").status == 200


def test_uploads_continue_after_each_batch_of_checks(site, monkeypatch):
    shorten_batches(monkeypatch, 2)
    for number in range(10):
        site.here.put(f"tagged-{number}", b"1", x_amz_tagging="album=family").ok()
    site.stop()
    (site.data / "videos").mkdir()
    for number in range(6):
        (site.data / f"videos/missing-{number}").touch()
    keys = [request.key for request in requests_of_a_start(site)]
    assert keys.index("tagged-2") < keys.index("missing-5") < keys.index("tagged-9")


def test_a_bucket_that_is_removed_before_its_checks_is_not_created_again(site):
    site.here.put("a", b"1", x_amz_tagging="album=family").ok()
    site.stop()
    (site.data / "videos").mkdir()
    copy = site.top / "target" / site.bucket.name

    def remove_on_both_sides(request):
        if request.bucket == "videos" and site.bucket.exists():
            shutil.rmtree(site.bucket)
            shutil.rmtree(copy)
            site.clock.seconds += 600  # the mirror forgets that the target has the bucket

    site.target.set_gate(remove_on_both_sides)
    site.start()
    assert not copy.exists()
