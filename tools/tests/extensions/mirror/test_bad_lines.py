"""The mirror makes progress on a line that is slow, comes and goes, and changes its address."""

import contextlib
import http.client
import itertools
import os
import re
import socket
import threading
import time

import pytest

from support.mirror_site import contents
from support.mirrors import MIB, Answered, error
from support.servers import wait_until
from tools.tests.extensions.mirror.portals import PAGES, Portal
from zs3_tools._remote import connections
from zs3_tools._remote.remote_errors import RemoteError
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools.extensions._mirror import window

CLIP = bytes(200_000)
DOWN = error(503, "ServiceUnavailable")
ONLY_HEADERS = Answered(200, {"Transfer-Encoding": "chunked"}, b"")  # no chunk ever follows
QUICK = {"FIRST_RETRY_SECONDS": 0.02, "MAX_RETRY_SECONDS": 0.1, "MAX_OUTAGE_PAUSE_SECONDS": 0.05}


@pytest.fixture
def proxy(pair):
    with Portal(pair.second.port) as proxy:
        yield proxy


@pytest.fixture
def released():
    """An event for which stalled responses wait."""
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def skipped(monkeypatch):
    """A list with the seconds by which the monotonic clock is ahead."""
    skipped = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda real=time.monotonic: real() + skipped[0])
    return skipped


def wait_for_mirror(pair):
    wait_until(lambda: pair.report()["caught_up"], 60)


# --- Dead connections ---


@pytest.mark.parametrize(("attempts", "sends_headers"), [(1, False), (5, False), (5, True)])
def test_one_timeout_discards_all_idle_connections(
    pair, proxy, released, monkeypatch, attempts, sends_headers
):
    def answer(asked):
        if threading.current_thread() in old_connections:
            stalled.append(asked)
            if sends_headers:
                return ONLY_HEADERS
            released.wait(60)
        elif not together.broken:
            together.wait(30)
            old_connections.add(threading.current_thread())
        return proxy.forward(asked)

    old_connections, stalled = set(), []
    together = threading.Barrier(4)
    monkeypatch.setattr(connections, "TIMEOUT_SECONDS", 1.2)
    proxy.answer = answer
    with contextlib.closing(RemoteServer(proxy.url, attempts)) as client:
        threads = [threading.Thread(target=client.check) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        together.abort()
        client.list_buckets()
    assert len(stalled) == 1


# --- Uploads that break off ---


class Uploads:
    """Counts the uploads that a proxy holds at the same time. Each takes a tenth of a second."""

    def __init__(self, proxy):
        self.running = []
        self.most = 0
        self.breaks = lambda _: False
        self.broken = 0
        self.proxy = proxy
        proxy.answer = self.answer

    def answer(self, asked):
        if len(asked.body) >= len(CLIP):
            self.running.append(asked)
            self.most = max(self.most, len(self.running))
            time.sleep(0.1)
            self.running.remove(asked)
            if self.breaks(asked):
                self.broken += 1
                raise ConnectionError
        return self.proxy.forward(asked)


def record_clips(pair, count=6):
    (pair.folder / "first/photos").mkdir(parents=True)
    for number in range(count):
        (pair.folder / f"first/photos/{number}").write_bytes(CLIP)


@pytest.mark.parametrize("large_bytes", [8 * MIB, 1000], ids=["small", "large"])
def test_after_uploads_have_broken_off_they_go_one_at_a_time(pair, proxy, large_bytes):
    record_clips(pair, 4)
    uploads = Uploads(proxy)
    uploads.breaks = lambda _: True
    pair.start_first(url=proxy.url, QUICK_SECONDS=0, LARGE_BYTES=large_bytes, **QUICK)
    wait_until(lambda: uploads.broken >= 9)
    uploads.most, uploads.breaks = 0, lambda _: False
    wait_for_mirror(pair)
    assert uploads.most == 1 and len(pair.there.keys()) == 4


@pytest.mark.slow
def test_a_crash_during_several_uploads_counts_as_a_break(pair, proxy, released):
    record_clips(pair)
    proxy.answer = lambda asked: proxy.forward(asked) if not asked.body else released.wait(60)
    pair.start_first(url=proxy.url)
    state = pair.folder / "first/.mirror/notes.state"
    wait_until(lambda: state.exists() and re.search('"crowded": ?true', state.read_text()))
    pair.first.kill()
    uploads = Uploads(proxy)
    pair.start_first(url=proxy.url, QUICK_SECONDS=0)
    wait_for_mirror(pair)
    assert uploads.most == 1


@pytest.mark.slow
def test_uploads_that_broke_off_before_the_crash_are_remembered_across_offline_starts(pair, proxy):
    def answer(asked):
        if is_down or asked.body:
            broken.append(asked)
            raise ConnectionError
        return proxy.forward(asked)

    record_clips(pair)
    broken, is_down = [], False
    proxy.answer = answer
    pair.start_first(url=proxy.url)
    wait_until(lambda: len(broken) >= 6)
    is_down = True
    for _ in range(2):
        wait_until(lambda: pair.report()["online"] is False)
        pair.first.kill()
        pair.start_first(url=proxy.url)
    pair.first.kill()
    uploads = Uploads(proxy)
    pair.start_first(url=proxy.url, QUICK_SECONDS=0)
    wait_for_mirror(pair)
    assert uploads.most == 1


def test_an_upload_over_a_stable_line_ends_the_memory_of_a_break(pair, proxy):
    record_clips(pair, 1)
    state = pair.folder / "first/.mirror/notes.state"
    state.parent.mkdir()
    state.write_text('{"crowded": true}')
    pair.start_first(url=proxy.url, CALM_SECONDS=0)
    wait_until(lambda: re.search('"crowded": ?false', state.read_text()))


def test_a_start_after_several_unfinished_uploads_sends_one_at_a_time(pair, proxy):
    record_clips(pair, 4)
    (pair.folder / "first/.mirror").mkdir()
    (pair.folder / "first/.mirror/notes.state").write_text('{"crowded": true}')
    uploads = Uploads(proxy)
    pair.start_first(url=proxy.url, QUICK_SECONDS=0)
    wait_for_mirror(pair)
    assert uploads.most == 1


def test_a_rejected_object_slows_no_other_upload(pair, proxy):
    def answer(asked):
        if asked.target.endswith("/rejected") and asked.body:
            return error(403, "AccessDenied")
        if asked.body:
            together.wait(20)
        return proxy.forward(asked)

    together = threading.Barrier(8)
    proxy.answer = answer
    pair.start_first(url=proxy.url)
    pair.here.put("rejected", CLIP).ok()
    pair.first.wait_for_line("cannot replicate")
    for key in "abcdefgh":
        pair.here.put(key, CLIP).ok()
    wait_until(lambda: len(pair.there.keys()) == 8)
    assert not together.broken


def admitted_at_once(uploads, size=MIB, most=16):
    """Return how many uploads a window lets begin now. They end without a verdict."""

    def upload():
        with contextlib.suppress(ValueError), uploads.admitting("photos", size):
            begun.append(size)
            may_end.wait(30)
            raise ValueError

    begun, may_end = [], threading.Event()
    threads = [threading.Thread(target=upload) for _ in range(most)]
    for thread in threads:
        thread.start()
    wait_until(lambda: begun)
    time.sleep(0.05)
    count = len(begun)
    may_end.set()
    for thread in threads:
        thread.join()
    return count


def window_after(failure, seconds, skipped):
    """Return a window in which one upload has failed after some seconds."""
    uploads = window.Window(8 * MIB, after_break=False)
    with contextlib.suppress(type(failure)), uploads.admitting("photos", MIB):
        skipped[0] += seconds
        raise failure
    return uploads


@pytest.mark.parametrize(
    ("since_break", "seconds", "admitted"),
    [(10, 50, range(1, 2)), (10, 1, range(2, 3)), (400, 50, range(2, 3)), (400, 1, range(3, 17))],
)
def test_a_success_makes_room_if_the_line_is_quick_or_stable(
    skipped, since_break, seconds, admitted
):
    uploads = window_after(ConnectionResetError(), 0, skipped)
    skipped[0] += since_break
    with uploads.admitting("photos", MIB):
        skipped[0] += seconds
    wait_until(lambda: admitted_at_once(uploads) in admitted, 3)


def test_a_long_outage_after_a_break_does_not_make_the_line_stable(skipped):
    uploads = window.Window(8 * MIB, after_break=True)
    skipped[0] += 600
    uploads.note_outage()
    with uploads.admitting("photos", MIB):
        skipped[0] += 1
    assert admitted_at_once(uploads) <= 2


@pytest.mark.parametrize(("seconds", "admitted"), [(70, range(2, 17)), (200, range(1, 2))])
@pytest.mark.parametrize(
    "timeout", [TimeoutError(), RemoteError(400, "RequestTimeout"), RemoteError(408, "")], ids=repr
)
def test_a_timeout_is_a_break_only_if_the_upload_had_been_moving(
    skipped, timeout, seconds, admitted
):
    uploads = window_after(timeout, seconds, skipped)
    wait_until(lambda: admitted_at_once(uploads) in admitted, 3)


@pytest.mark.parametrize(("status", "code"), [(400, "BadDigest"), (503, "SlowDown")])
def test_a_late_rejection_is_no_break(skipped, status, code):
    uploads = window_after(RemoteError(status, code), 200, skipped)
    wait_until(lambda: admitted_at_once(uploads) > 1, 3)


def test_uploads_that_hang_in_one_bucket_hold_up_no_other_bucket(pair, proxy, released):
    def answer(asked):
        if asked.body and bucket_of(asked) == "photos":
            released.wait(60)
        return proxy.forward(asked)

    record_clips(pair, 3)
    proxy.answer = answer
    pair.start_first("--bucket=other", url=proxy.url, FIRST_WINDOW_BYTES=len(CLIP))
    wait_until(lambda: any("/photos/" in each for each in proxy.writes()))
    pair.here.bucket = "other"
    pair.here.put("k", CLIP).ok()
    wait_until((pair.folder / "second/other/k").exists)


@pytest.mark.slow
def test_uploads_that_keep_timing_out_in_one_bucket_hold_up_no_other_bucket(pair, proxy, released):
    """If they lost their places in the window, all threads would wait for one of them."""

    def answer(asked):
        if asked.body and bucket_of(asked) == "photos":
            hung.append(asked)
            released.wait(60)
        return proxy.forward(asked)

    record_clips(pair, 20)
    hung = []
    proxy.answer = answer
    pair.start_first("--bucket=other", url=proxy.url, TIMEOUT_SECONDS=2, HUNG_TIMEOUTS=10)
    wait_until(lambda: len(hung) > 16)
    pair.here.bucket = "other"
    pair.here.put("k").ok()
    wait_until((pair.folder / "second/other/k").exists, 15)


# --- A resync during outages ---


def test_an_outage_pauses_a_listing_and_its_old_page_reports_no_loss(pair):
    def answer(asked):
        if "continuation-token" in asked.target and not has_failed.is_set():
            has_failed.set()
            is_down.set()
        if is_down.is_set():
            return DOWN
        return provider.forward(asked._replace(target=asked.target.replace("=1000", "=2")))

    pair.start_first()
    for key in "abcde":
        pair.here.put(key, b"1").ok()
    pair.settle()
    pair.first.stop()
    (pair.folder / "first/photos/last").write_bytes(b"recorded offline")
    provider = pair.provider()
    has_failed, is_down = threading.Event(), threading.Event()
    provider.answer = answer
    pair.start_first(url=provider.url, **QUICK)
    wait_until(lambda: pair.report()["online"] is False)
    pair.here.delete_objects("abc").ok()
    pair.here.put("b", b"again").ok()
    provider.requests.clear()
    is_down.clear()
    wait_for_mirror(pair)
    listings = [each.target for each in provider.requests if "max-keys=1000" in each.target]
    assert "continuation-token" in listings[0]
    assert contents(pair.there) == contents(pair.here) and pair.there.keys() == [*"bde", "last"]
    assert "cannot" not in pair.first.log and not pair.report()["problems"]


# --- One failing bucket ---

BUCKETS = ("aaa", "mmm", "zzz")


def bucket_of(asked):
    return asked.target.partition("?")[0].split("/")[1]


def fill(s3):
    for s3.bucket in BUCKETS:
        s3.on_bucket("PUT").ok()
        s3.put("tagged", b"1", x_amz_tagging="t=1").ok()
        s3.put("deleted", b"1").ok()


def change(s3):
    for s3.bucket in BUCKETS:
        s3.put("added", b"2").ok()
        s3.delete("deleted").ok()


def converged(directory):
    return {name for name in BUCKETS if set(os.listdir(directory / name)) == {"added", "tagged"}}


@pytest.mark.parametrize("bucket", BUCKETS)
@pytest.mark.parametrize("answered", [DOWN, error(504, "Timeout"), error(403, "AccessDenied")])
def test_whichever_bucket_fails_the_others_converge(site, portal, bucket, answered):
    fill(site.here)
    portal.replace(answered, lambda asked: bucket_of(asked) == bucket)
    site.start()
    change(site.here)
    site.wait(61)
    assert converged(site.top / "target") == set(BUCKETS) - {bucket}
    assert site.status()["mirror"]["online"] and f"the bucket {bucket}" in site.problems()
    portal.heal()
    for _ in range(2):
        site.wait(61)
    assert converged(site.top / "target") == set(BUCKETS) and site.problems() == ""


@pytest.mark.slow
@pytest.mark.parametrize("bucket", BUCKETS[:2])
def test_a_bucket_that_never_responds_holds_back_no_other_bucket(pair, proxy, released, bucket):
    def answer(asked):
        if bucket_of(asked) == bucket:
            released.wait(120)
        return proxy.forward(asked)

    pair.start_first(url=proxy.url)
    fill(pair.here)
    pair.settle()
    pair.first.stop()
    proxy.answer = answer
    pair.start_first(url=proxy.url, TIMEOUT_SECONDS=1.5, **QUICK)
    pair.here.bucket = bucket
    for number in range(60):  # one timeout for each key would take too long
        pair.here.put(f"more/{number}").ok()
    change(pair.here)
    wait_until(lambda: converged(pair.folder / "second") == set(BUCKETS) - {bucket}, 20)
    wait_until(lambda: f"the bucket {bucket}" in str(pair.report()["problems"]), 20)
    released.set()
    wait_for_mirror(pair)


def test_a_bucket_that_asks_for_a_long_pause_keeps_only_one_thread(pair, proxy):
    # All other threads find work while the first thread is between two attempts.
    pair.start_first("--bucket=other", url=proxy.url, FIRST_BACKOFF_SECONDS=3)
    pair.settle()
    paused = error(503, "SlowDown", retry_after="300")
    proxy.replace(paused, lambda asked: bucket_of(asked) == "photos")
    pair.here.put("first").ok()
    wait_until(lambda: any("/photos/first" in each.target for each in proxy.requests))
    for number in range(40):
        pair.here.put(str(number)).ok()
    pair.here.bucket = "other"
    pair.here.put("k").ok()
    wait_until((pair.folder / "second/other/k").exists)


def test_a_short_pause_is_neither_an_outage_nor_a_failing_bucket(pair, proxy):
    def is_throttled(asked):
        return "location" in asked.target or (asked.body and next(uploads) == 0)

    pair.start_first(url=proxy.url)
    pair.settle()
    uploads = itertools.count()
    proxy.replace(error(503, "SlowDown", retry_after="1"), is_throttled)
    pair.here.put("k", b"1").ok()
    wait_until((pair.folder / "second/photos/k").exists)
    assert "retrying" not in pair.first.log


def test_many_failing_buckets_do_not_hide_the_bucket_that_works(site, portal):
    """A proxy routes only one bucket, and has its own page for all other paths."""
    fill(site.here)
    portal.replace(PAGES["404-html"], lambda asked: bucket_of(asked) != "zzz")
    site.start()
    change(site.here)
    for _ in range(2):
        site.wait(61)
    assert converged(site.top / "target") == {"zzz"}


@pytest.mark.parametrize("denied", [(), ("aaa",), ("aaa", "mmm", "photos")])
def test_an_outage_rejects_no_key_even_if_some_buckets_are_denied(site, portal, denied):
    def answer(asked):
        return error(403, "AccessDenied") if bucket_of(asked) in denied else DOWN

    fill(site.here)
    portal.answer = answer
    site.here.put("added", b"2").ok()
    for _ in range(3):
        site.wait(61)
        report = site.status()["mirror"]
        assert (report["online"], report["rejected"]) == (False, 0)


def test_a_host_that_accepts_no_connection_is_offline_after_one_timeout(site, portal, monkeypatch):
    def time_out(address, *arguments, connect=socket.create_connection, **options):
        if address[1] != portal.server_port:
            return connect(address, *arguments, **options)
        attempts.append(address)
        raise TimeoutError("timed out")

    attempts = []
    fill(site.here)
    monkeypatch.setattr(socket, "create_connection", time_out)
    site.start()
    site.wait(61)
    attempts.clear()
    site.wait(61)
    assert site.status()["mirror"]["online"] is False
    assert len(attempts) == 1


def test_a_buckets_own_host_that_accepts_no_connection_stops_no_other_bucket(site, monkeypatch):
    def time_out(address, *arguments, connect=socket.create_connection, **options):
        if address[0] == "aaa.s3.test":
            raise TimeoutError("timed out")
        return connect(("127.0.0.1", address[1]), *arguments, **options)

    def as_path_style(asked):
        bucket = asked.headers["host"].rpartition("s3.test")[0].rstrip(".")
        target = f"/{bucket}{asked.target}".replace("/?", "?") if bucket else asked.target
        return provider.forward(asked._replace(target=target))

    provider = site.enter_context(site.provider())
    provider.answer = as_path_style
    fill(site.here)
    monkeypatch.setattr(socket, "create_connection", time_out)
    site.start(mirror=provider.url.replace("127.0.0.1", "s3.test") + "?addressing=virtual")
    change(site.here)
    assert converged(site.top / "target") == {"mmm", "zzz"}


def test_a_redirect_to_a_host_that_accepts_no_connection_stops_no_other_bucket(
    site, portal, monkeypatch
):
    def time_out(address, *arguments, connect=socket.create_connection, **options):
        if address[0] == "down.test":
            raise TimeoutError("timed out")
        return connect(address, *arguments, **options)

    fill(site.here)
    monkeypatch.setattr(socket, "create_connection", time_out)
    moved = Answered(307, {"location": "http://down.test/mmm"}, b"")
    portal.replace(moved, lambda asked: bucket_of(asked) == "mmm")
    change(site.here)
    site.wait(61)
    assert converged(site.top / "target") == {"aaa", "zzz"}


def test_a_bucket_whose_requests_time_out_stops_no_other_bucket(site, portal, monkeypatch):
    def time_out(self, method, target, *arguments, send=http.client.HTTPConnection.request, **more):
        if self.port == portal.server_port and target.startswith("/mmm"):
            raise TimeoutError("timed out")
        return send(self, method, target, *arguments, **more)

    fill(site.here)
    monkeypatch.setattr(http.client.HTTPConnection, "request", time_out)
    change(site.here)
    site.wait(61)
    assert converged(site.top / "target") == {"aaa", "zzz"}


def test_an_outage_that_ends_between_two_checks_rejects_no_key(site, portal):
    def answer(asked):
        if bucket_of(asked) == "aaa":
            portal.heal()
        return portal.forward(asked) if bucket_of(asked) == "aaa" else DOWN

    fill(site.here)
    portal.answer = answer
    site.here.put("added", b"2").ok()
    assert (site.top / "target/zzz/added").exists()
    assert site.status()["mirror"]["last_error"] == ""
