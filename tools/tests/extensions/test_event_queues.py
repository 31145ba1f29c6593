"""An event waits until its URL has accepted it, and the status says truthfully what is waiting."""

import contextlib
import json
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.boto import raw_client
from support.servers import ACL, Server, wait_until
from support.webhooks import Receiver, event_rule, notification, webhook
from zs3_tools.server.serving.own_paths import STATUS_PATH

THUMBNAILS = notification(event_rule("thumbnails"))
UNCHECKED = {"x-amz-skip-destination-validation": "true"}


@contextlib.contextmanager
def serving(data, **options):
    """Yield a server in this process, and a client for its bucket."""
    options |= {"bucket": "photos", "extension": "events", "acl": ACL.partition("=")[2]}
    with (
        zs3.start(data_dir=data, **options) as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        yield server, s3


def by_prefix(names):
    """Return a configuration in which each queue gets the keys that begin with its name."""
    return notification(*(event_rule(name, prefix=name) for name in names))


def status_of(s3):
    return json.loads(s3.request("GET", STATUS_PATH).ok().body)["events"]


@pytest.mark.parametrize(
    "entries", ["{0}/a,{0}/b", "app={0}/a,app={0}/b", "app=hook", "a/b={0}", "app={0}/a b"]
)
def test_an_entry_that_could_get_no_events_stops_the_start(entries):
    with (
        webhook() as (url, _),
        pytest.raises(ValueError, match="must be a URL, or ARN=URL") as raised,
    ):
        zs3.start(extension="events", events=entries.format(url))
    assert url not in str(raised.value)  # a URL can hold a secret


def test_a_bucket_with_rules_is_not_served_without_the_extension(tmp_path):
    with serving(tmp_path) as (_, s3):
        s3.on_bucket("PUT", "notification", THUMBNAILS).ok()
    with pytest.raises(OSError, match="requires --extension=events"):
        zs3.start(data_dir=tmp_path)

    with serving(tmp_path) as (_, s3):
        s3.on_bucket("PUT", "notification", notification()).ok()
    with zs3.start(data_dir=tmp_path) as server, contextlib.closing(raw_client(server)) as s3:
        s3.put("cat").ok()


def test_every_destination_is_validated_and_gets_a_test_event(tmp_path):
    with webhook() as (url, messages), serving(tmp_path, events=f"a={url},b={url}") as (_, s3):
        assert s3.on_bucket("PUT", "notification", by_prefix("ac")).error == "InvalidArgument"
        assert s3.on_bucket("PUT", "notification", by_prefix("ab")).status == 200
    assert [message["Event"] for message in messages] == ["s3:TestEvent"] * 2


def test_events_that_have_waited_in_one_queue_reach_their_own_urls(tmp_path):
    with serving(tmp_path) as (_, s3):
        s3.on_bucket("PUT", "notification", by_prefix("ab"), UNCHECKED).ok()
        for key in ("a1", "b1", "a2"):
            s3.put(key).ok()
    with (
        webhook() as (a_url, a_messages),
        webhook() as (b_url, b_messages),
        serving(tmp_path, events=f"a={a_url},b={b_url}") as (_, s3),
    ):
        s3.put("b2").ok()
    assert [message["Key"] for message in a_messages] == ["photos/a1", "photos/a2"]
    assert [message["Key"] for message in b_messages] == ["photos/b1", "photos/b2"]


def test_a_healthy_url_does_not_hide_the_problems_of_other_urls(tmp_path):
    with (
        webhook(status=500) as (failing, _),
        webhook() as (url, _),
        serving(tmp_path, events=f"a={failing},b={failing},c={url}") as (_, s3),
    ):
        s3.on_bucket("PUT", "notification", by_prefix("abc"), UNCHECKED).ok()
        for key in "aabc":
            s3.put(key).ok()
        status = status_of(s3)
    assert (status["queued"], len(status["problems"])) == (3, 2)
    assert status["oldest_seconds"] == max(each["oldest_seconds"] for each in status["targets"])
    assert "500" in status["last_error"]


def test_an_event_that_an_emulator_drops_counts_as_lost(tmp_path):
    rule = """<CloudFunctionConfiguration><Event>s3:ObjectCreated:*</Event>
        <CloudFunction>arn:aws:lambda:us-east-1:1:function:missing</CloudFunction>
        </CloudFunctionConfiguration>"""
    with webhook(status=404) as (url, _), serving(tmp_path, events=f"aws={url}") as (_, s3):
        s3.on_bucket("PUT", "notification", notification(rule)).ok()
        s3.put("cat").ok()
        status = status_of(s3)
    assert (status["queued"], status["lost"]) == (0, 1)
    assert "were lost" in status["problems"][0]


def test_an_event_without_a_url_is_reported_and_sent_once_it_has_a_url(tmp_path):
    data = tmp_path / "data"
    with webhook() as (url, messages):
        with serving(data, events=f"other={url}") as (_, s3):
            assert s3.on_bucket("PUT", "notification", THUMBNAILS).error == "InvalidArgument"
            s3.on_bucket("PUT", "notification", THUMBNAILS, UNCHECKED).ok()
            s3.put("cat").ok()
            [problem] = status_of(s3)["problems"]
            assert "has no URL for 'arn:aws:sqs:" in problem and not messages
        with Server(f"--events=thumbnails={url}", "--workers=1", data=data):
            wait_until(lambda: messages)
    assert messages[0]["Records"][0]["s3"]["object"]["key"] == "cat"


@pytest.mark.parametrize(("code", "rejected"), [(400, 1), (500, 0)])
def test_the_status_follows_a_receiver_that_fails_and_recovers(tmp_path, request, code, rejected):
    receiver = Receiver()
    request.addfinalizer(receiver.stop)
    with serving(tmp_path, events=receiver.url) as (_, s3):
        assert status_of(s3)["targets"][0]["online"] is None

        receiver.status = code
        s3.put("cat").ok()
        status = status_of(s3)
        assert (status["queued"], status["rejected"]) == (1, rejected)
        assert status["targets"][0]["online"] is False and status["problems"]

        receiver.status = 200
        s3.put("dog").ok()
        status = status_of(s3)
        assert (status["queued"], status["rejected"], status["lost"]) == (0, 0, 0)
        assert status["targets"][0]["online"] is True and not status["problems"]
    assert [record["s3"]["object"]["key"] for record in receiver.records] == ["cat", "dog"]


@pytest.mark.parametrize(("minutes", "is_late"), [(14, False), (16, True)])
def test_an_event_that_has_waited_too_long_needs_attention(tmp_path, monkeypatch, minutes, is_late):
    with serving(tmp_path) as (_, s3):
        s3.put("cat").ok()
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + minutes * 60 * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    with webhook() as (url, _), serving(tmp_path, events=url) as (_, s3):
        assert (f"{minutes} minutes late" in str(status_of(s3)["problems"])) == is_late


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("cause", ["zeros", "cut line", "earlier release"])
def test_an_event_without_a_confirmation_is_checked_against_its_object(tmp_path, cause, is_stored):
    with serving(tmp_path) as (_, s3):
        s3.put("cat", b"meow").ok()
    [path] = tmp_path.glob(".events/*/0*")
    unconfirmed = path.read_text().splitlines()[0]
    if cause == "zeros":  # after a power failure
        path.write_text(f"{unconfirmed}\n\0\0\0\n")
    elif cause == "cut line":
        path.write_text(f"{unconfirmed}\n{unconfirmed[:20]}\n")
    else:
        arn, message = json.loads(unconfirmed)
        del message["Records"][0]["zs3-expected"]
        path.write_text(json.dumps([arn, message]) + "\n")
    if not is_stored:
        (tmp_path / "photos/cat").unlink()
    with serving(tmp_path) as (server, _):
        assert [record["s3"]["object"]["size"] for record in server.events()] == [4] * is_stored


def test_a_damaged_event_is_reported_and_does_not_end_the_sender(tmp_path):
    damaged = tmp_path / f"data/.events/%2A/{0:020}-0"
    damaged.parent.mkdir(parents=True)
    damaged.write_text('["", {"Records": [{}]}]\n')
    with (
        webhook() as (url, messages),
        Server(
            ACL, "--bucket=photos", "--workers=1", f"--events={url}", data=tmp_path / "data"
        ) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        wait_until(lambda: "cannot send events" in str(status_of(s3)["problems"]))
        damaged.unlink()
        s3.put("cat").ok()
        wait_until(lambda: messages)


@pytest.mark.skipif(sys.platform == "win32", reason="does not apply: workers need Unix")
def test_a_worker_that_is_not_the_sender_saves_its_events_once_it_can(tmp_path):
    queue = tmp_path / "data/.events/arn%3Aaws%3Asqs%3Aus-east-1%3A1%3Athumbnails"
    queue.parent.mkdir(parents=True)
    queue.touch()  # keeps the server from creating this directory
    options = ACL, "--bucket=photos", "--workers=1", "--extension=events"
    with (
        queue.with_name("others.lock").open("w") as lock,
        Server(*options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        zs3.fcntl.flock(lock, zs3.fcntl.LOCK_EX | zs3.fcntl.LOCK_NB)  # as another worker would
        s3.on_bucket("PUT", "notification", THUMBNAILS, UNCHECKED).ok()
        s3.put("cat").ok()
        queue.unlink()
        wait_until(lambda: [*queue.glob("0*")])


def test_a_sender_whose_receiver_fails_saves_its_events_once_it_can(tmp_path):
    queue = tmp_path / "data/.events/%2A"
    options = ACL, "--bucket=photos", "--workers=1"
    with (
        webhook(status=500) as (url, messages),
        Server(*options, f"--events={url}", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.put("cat").ok()
        wait_until(lambda: messages)
        shutil.rmtree(queue)
        queue.touch()  # keeps the server from creating this directory
        s3.put("dog").ok()
        queue.unlink()
        wait_until(lambda: [*queue.glob("0*")])


def test_parallel_requests_in_a_test_do_not_send_each_others_events(tmp_path):
    gate = threading.Event()
    with (
        webhook(gate=gate) as (url, messages),
        serving(tmp_path, events=url) as (server, first),
        contextlib.closing(raw_client(server)) as second,
        ThreadPoolExecutor() as pool,
    ):
        pool.submit(first.put, "cat")
        wait_until(lambda: messages)
        pool.submit(second.put, "dog")
        wait_until(lambda: len(messages) == 2)
        gate.set()
    assert [message["Key"] for message in messages] == ["photos/cat", "photos/dog"]


def test_a_lasting_failure_is_logged_once(tmp_path, caplog):
    with webhook(status=500) as (url, messages), serving(tmp_path, events=url) as (_, s3):
        for key in "abc":
            s3.put(key).ok()
        assert status_of(s3)["last_error_time"] == pytest.approx(time.time(), abs=60)
    assert (len(messages), caplog.text.count("cannot send events")) == (3, 1)
