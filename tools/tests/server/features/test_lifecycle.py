"""Lifecycle rules: which rules are accepted, and what they delete at which time.

The tests pass the time to the sweep as an argument."""

import errno
import json
import os
import random
import socket
import sys
import threading
import time
from calendar import timegm
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.client import Client
from support.patches import patch_zs3
from support.samples import DAY, MIN_PART
from support.servers import ACL, CHANGED, Server
from support.signatures import ADMIN, READER, WRITER, http_date
from support.stores import body_of
from support.versions import set_versioning, versions
from zs3_tools.commands import status
from zs3_tools.program.serving import delete_uploads
from zs3_tools.server.features import expiration
from zs3_tools.server.features.expiration import sweep_buckets
from zs3_tools.server.features.lifecycle_rules import MINIMUM_SIZES
from zs3_tools.server.serving.own_paths import STATUS_PATH
from zs3_tools.server.storage import clock as storage_clock
from zs3_tools.server.storage.clock import CLOCK_SECONDS, STEADY_SECONDS, Clock
from zs3_tools.server.storage.store import ServerStore


def rule(
    where: str = "<Filter/>",
    action: str = "<Expiration><Days>3</Days></Expiration>",
    name: str = "r",
    status: str = "Enabled",
) -> str:
    return f"<Rule><ID>{name}</ID><Status>{status}</Status>{where}{action}</Rule>"


def configuration(*rules: str) -> bytes:
    namespace = "http://s3.amazonaws.com/doc/2006-03-01/"
    text = f'<LifecycleConfiguration xmlns="{namespace}">{"".join(rules)}</LifecycleConfiguration>'
    return text.encode()


def within(*elements: str) -> str:
    return f"<Filter>{''.join(elements)}</Filter>"


def tag(key: str, value: str) -> str:
    return f"<Tag><Key>{key}</Key><Value>{value}</Value></Tag>"


def days(number: object) -> str:
    return f"<Expiration><Days>{number}</Days></Expiration>"


def date(text: str) -> str:
    return f"<Expiration><Date>{text}</Date></Expiration>"


def aborts(number: object) -> str:
    element = "AbortIncompleteMultipartUpload"
    return f"<{element}><DaysAfterInitiation>{number}</DaysAfterInitiation></{element}>"


class Expiring(Client):
    """A client of a server in this process, whose sweeps are called with the time."""

    service: zs3.Service

    def rules(self, *rules: str) -> None:
        self.on_bucket("PUT", "lifecycle", configuration(*rules)).ok()

    def sweep(self, later: float) -> list[str]:
        """Sweep as if `later` days had passed. Returns the keys that are left."""
        sweep_buckets(self.service, time.time() + later * DAY)
        return self.keys()


@pytest.fixture(params=["file", "cluster"])
def s3(request: Any, tmp_path: Path) -> Iterator[Expiring]:
    if request.param == "file":
        store = ServerStore(str(tmp_path))
    else:
        peers = pytest.importorskip("support.peers", reason="clusters need a Unix system")
        store = peers.Lonely(tmp_path).store
    credentials = {row[1]: zs3.Credential(*row) for row in (ADMIN, WRITER, READER)}
    settings = zs3.Settings(credentials, zs3.API, min_part_bytes=MIN_PART, guard=lambda: None)
    service = zs3.Service(store, settings)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = zs3.HttpServer(listener, service)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        client = Expiring([listener.getsockname()[1]], "photos", ADMIN)
        client.service, client.folder = service, tmp_path / "photos"
        client.on_bucket("PUT").ok()
        yield client
        client.close()
        server.shutdown()
    store.close()


def noncurrent(number: object, newer: object = "") -> str:
    element = "NoncurrentVersionExpiration"
    kept = f"<NewerNoncurrentVersions>{newer}</NewerNoncurrentVersions>" if newer != "" else ""
    return f"<{element}><NoncurrentDays>{number}</NoncurrentDays>{kept}</{element}>"


# --- Configurations -------------------------------------------------------------------------------

TRANSITION = "<Transition><Days>30</Days><StorageClass>GLACIER</StorageClass></Transition>"
MARKER = "<Expiration><ExpiredObjectDeleteMarker>{}</ExpiredObjectDeleteMarker></Expiration>"
SIZE = "<ObjectSizeGreaterThan>{}</ObjectSizeGreaterThan>"
ACCEPTED = [
    [rule()],
    [rule("<Prefix/>")],
    [rule("<Prefix>logs/</Prefix>")],  # the legacy format
    [rule(within("<Prefix>a</Prefix>"))],
    [rule(within(tag("a", "1")))],
    [rule(within(SIZE.format(5)))],
    [rule(within(SIZE.format(5 * 10**12)))],
    [rule(within("<And><Prefix>a</Prefix>", tag("a", "1"), tag("b", ""), "</And>"))],
    [rule(action=date("2030-01-01T00:00:00Z"))],
    [rule(action=date("2030-01-01T00:00:00.000Z"))],
    [rule(action=aborts(7))],
    [rule(action=days(2**31 - 1) + aborts(1))],
    [rule(status="Disabled")],
    [rule(name=str(number)) for number in range(1000)],
    [rule(name="i" * 255)],
    [rule(action=noncurrent(1))],
    [rule(action=noncurrent(30, 5) + aborts(1))],
    [rule(action=MARKER.format("true"))],
]
REFUSED = [
    ([], "InvalidRequest"),
    ([rule(name=str(number)) for number in range(1001)], "InvalidRequest"),
    ([rule(name="i" * 256)], "InvalidArgument"), ([rule(), rule()], "InvalidArgument"),
    ([rule(status="enabled")], "MalformedXML"), ([rule(where="")], "MalformedXML"),
    ([rule("<Prefix>a</Prefix><Filter/>")], "MalformedXML"),
    ([rule(within("<Prefix>a</Prefix>", tag("a", "1")))], "MalformedXML"),
    ([rule(within("<Suffix>a</Suffix>"))], "MalformedXML"),
    ([rule("<Prefix>a</Prefix><Prefix>b</Prefix>")], "MalformedXML"),
    # Each of these could be taken for a rule for all objects.
    ([rule("<Filter>logs/</Filter>")], "MalformedXML"), ([rule(within("<And/>"))], "MalformedXML"),
    ([rule("<Prefix><Key>logs/</Key></Prefix>")], "MalformedXML"),
    ([rule("<Filter/><And><Prefix>a</Prefix></And>")], "MalformedXML"),
    ([rule(within("<Prefix>a</Prefix>" * 2))], "MalformedXML"),
    ([rule(within(tag("a" * 129, "1")))], "InvalidTag"),
    ([rule(within(SIZE.format(-1)))], "InvalidArgument"),
    ([rule(action="")], "InvalidRequest"), ([rule(action="<Expiration/>")], "InvalidRequest"),
    ([rule(action=days(0))], "InvalidArgument"), ([rule(action=days(2**31))], "InvalidArgument"),
    ([rule(action=days("1.5"))], "InvalidArgument"), ([rule(action=days(""))], "InvalidArgument"),
    ([rule(action=aborts(0))], "InvalidArgument"),
    ([rule(action=date("2030-01-01T12:00:00Z"))], "InvalidArgument"),
    ([rule(action=date("2030-02-30T00:00:00Z"))], "InvalidArgument"),
    ([rule(action=date("soon"))], "InvalidArgument"),
    ([rule(action="<Expiration><Days>1</Days><Date>2030-01-01T00:00:00Z</Date></Expiration>")],
     "MalformedXML"),
    ([rule(within(tag("a", "1")), aborts(1))], "InvalidRequest"),
    ([rule(within(SIZE.format(1)), aborts(1))], "InvalidRequest"),
    ([rule(action=days(1) + TRANSITION)], "NotImplemented"),
    ([rule(name="a"), rule(name="b", action=TRANSITION, status="Disabled")], "NotImplemented"),
    ([rule(action=noncurrent(0))], "InvalidArgument"),
    ([rule(action=noncurrent(1, 0))], "InvalidArgument"),
    ([rule(action=noncurrent("", 3))], "InvalidArgument"),
    ([rule(action=days(1) + noncurrent("", 3).replace("<NoncurrentDays></NoncurrentDays>", ""))],
     "MalformedXML"),
    ([rule(action=noncurrent(1).replace("Expiration>", "Transition>"))], "NotImplemented"),
    ([rule(action=MARKER.format("false"))], "InvalidRequest"),
    ([rule(within(tag("a", "1")), MARKER.format("true"))], "InvalidRequest"),
    ([rule(action=MARKER.format("true").replace("<Expiration>", "<Expiration><Days>1</Days>"))],
     "MalformedXML"),
]  # fmt: skip


def test_a_valid_configuration_is_returned_as_sent(s3: Expiring) -> None:
    assert s3.on_bucket("GET", "lifecycle").error == "NoSuchLifecycleConfiguration"
    for rules in ACCEPTED:
        s3.rules(*rules)
        answer = s3.on_bucket("GET", "lifecycle").ok()
        assert answer.text("Rule/ID") and len(answer.xml) == len(rules)
        if len(rules) == 1:
            assert (
                "".join(rules)
                .replace("<Filter/>", "<Filter></Filter>")
                .replace("<Prefix/>", "<Prefix></Prefix>")
                in answer.body.decode()
            )
    for _ in range(2):
        assert s3.on_bucket("DELETE", "lifecycle").status == 204
    assert s3.on_bucket("GET", "lifecycle").error == "NoSuchLifecycleConfiguration"


def test_a_rejected_configuration_changes_nothing(s3: Expiring) -> None:
    s3.rules(rule(name="old"))
    for rules, code in REFUSED:
        answer = s3.on_bucket("PUT", "lifecycle", configuration(*rules))
        assert answer.error == code, (rules[:2], answer.body)
        assert s3.on_bucket("GET", "lifecycle").ok().texts("Rule/ID") == ["old"]
    assert s3.on_bucket("PUT", "lifecycle", b"<Other/>").error == "MalformedXML"
    for credential in (WRITER, READER):
        other = s3.using(credential)
        assert other.on_bucket("PUT", "lifecycle", configuration(rule())).error == "AccessDenied"
        assert other.on_bucket("DELETE", "lifecycle").error == "AccessDenied"
        other.close()
    assert s3.on_bucket("GET", "lifecycle").ok().texts("Rule/ID") == ["old"]


def test_the_minimum_size_for_transitions_is_returned(s3: Expiring) -> None:
    """Terraform waits for it, although there are no transitions."""
    name, sizes = "x-amz-transition-default-minimum-object-size", MINIMUM_SIZES
    for size in (sizes[1], sizes[0], sizes[1], ""):
        sent = {name: size} if size else {}
        answer = s3.on_bucket("PUT", "lifecycle", configuration(rule()), sent)
        assert answer.ok().headers[name] == (size or sizes[0])
        assert s3.on_bucket("GET", "lifecycle").ok().headers[name] == (size or sizes[0])
    answer = s3.on_bucket("PUT", "lifecycle", configuration(rule()), {name: "1"})
    assert answer.error == "InvalidArgument"


def test_a_rule_without_an_id_gets_a_generated_id(s3: Expiring) -> None:
    s3.rules(*(rule().replace("<ID>r</ID>", "") for _ in range(3)))
    names = s3.on_bucket("GET", "lifecycle").ok().texts("Rule/ID")
    assert len(set(names)) == 3 and all(names)
    s3.put("k")
    assert any(f'rule-id="{name}"' in s3.head("k").headers["x-amz-expiration"] for name in names)


# --- Which objects, and when ----------------------------------------------------------------------


def moment(text: str) -> float:
    return timegm(time.strptime(text, "%Y-%m-%d %H:%M:%S"))


@pytest.mark.parametrize(
    ("written", "age", "expires"),
    [
        ("2014-01-15 10:30:00", 3, "2014-01-19 00:00:00"),  # the example of the S3 user guide
        ("2014-01-15 00:00:00", 1, "2014-01-17 00:00:00"),
        ("2014-01-15 23:59:59", 1, "2014-01-17 00:00:00"),
        ("2024-02-28 12:00:00", 1, "2024-03-01 00:00:00"),
    ],
)
def test_expiration_is_rounded_up_to_the_next_midnight(
    written: str, age: int, expires: str
) -> None:
    assert zs3.midnight_after(moment(written), age) == moment(expires)


RULES = (
    rule("<Prefix>logs/</Prefix>", days(1), "logs"),
    rule(within(tag("temp", "yes")), days(5), "temp"),
    rule(within("<And><Prefix>big/</Prefix>", SIZE.format(3), "</And>"), days(2), "big"),
    rule(within("<ObjectSizeLessThan>1</ObjectSizeLessThan>"), days(9), "none"),
    rule(within("<Prefix>old</Prefix>"), date("2020-01-01T00:00:00Z"), "date"),
    rule(action=days(1), name="off", status="Disabled"),
)  # fmt: skip
# Key, content, tags -> the rule that applies first, and the days after which it applies.
OBJECTS = [
    ("logs/a", b"x", "temp=yes", "logs", 1),
    ("logs", b"x", "", "", 0),
    ("a", b"x", "temp=yes&b=c", "temp", 5),
    ("b", b"x", "temp=no", "", 0),
    ("big/a", b"four", "", "big", 2),
    ("big/b", b"one", "", "", 0),
    ("c", b"", "", "none", 9),
    ("old", b"x", "", "date", -1),
]


def test_rules_select_objects_by_prefix_tags_and_size(s3: Expiring) -> None:
    s3.rules(*RULES)
    today = time.time() // DAY * DAY
    for key, body, tags, name, age in OBJECTS:
        written = s3.put(key, body, **({"x-amz-tagging": tags} if tags else {})).ok()
        expires = http_date(today + (age + 1) * DAY) if age > 0 else "Wed, 01 Jan 2020 00:00:00 GMT"
        expected = f'expiry-date="{expires}", rule-id="{name}"' if name else None
        for answer in (written, s3.get(key), s3.head(key)):
            assert answer.headers.get("x-amz-expiration") == expected, key
    for later in range(12):
        left = [key for key, _, _, _, age in OBJECTS if not age or age >= later]
        assert s3.sweep(later) == sorted(left), later


def test_other_buckets_and_requests_have_no_expiration(s3: Expiring) -> None:
    s3.rules(rule())
    s3.on_bucket("PUT", bucket="other").ok()
    for answer in (
        s3.request("PUT", "/other/k"),
        s3.request("GET", "/other/k"),
        s3.on_key("PUT", "k", "tagging", b"<Tagging><TagSet/></Tagging>"),
        s3.list(),
    ):
        assert "x-amz-expiration" not in answer.headers
    sweep_buckets(s3.service, time.time() + 100 * DAY)
    assert s3.request("GET", "/other/k").status == 200


def test_a_new_bucket_of_the_same_name_has_no_rules(s3: Expiring) -> None:
    s3.rules(rule())
    s3.on_bucket("DELETE").ok()
    s3.on_bucket("PUT").ok()
    for answer in (s3.put("k"), s3.head("k")):
        assert "x-amz-expiration" not in answer.ok().headers
    assert s3.sweep(9) == ["k"]


def test_a_copy_shows_its_own_expiration(s3: Expiring) -> None:
    s3.rules(rule("<Prefix>b</Prefix>", name="ä b/c"))
    assert "x-amz-expiration" not in s3.put("a").ok().headers
    assert 'rule-id="%C3%A4%20b%2Fc"' in s3.copy("a", "b").ok().headers["x-amz-expiration"]


def test_all_workers_know_new_rules_at_once(tmp_path: Path) -> None:
    with Server(ACL, "--workers=2", data=tmp_path) as server:
        for number in range(8):  # each on a new connection
            s3 = server.client(f"rules-{number // 4}")
            if number % 4 == 0:
                s3.on_bucket("PUT").ok()
                s3.on_bucket("PUT", "lifecycle", configuration(rule())).ok()
            assert 'rule-id="r"' in s3.put("k").ok().headers["x-amz-expiration"]
            s3.close()


def test_a_multipart_upload_reports_its_abort_date_and_its_objects_expiration(s3: Expiring) -> None:
    s3.rules(rule(), rule("<Prefix>a</Prefix>", aborts(2), name="ä"))
    headers = s3.on_key("POST", "a", "uploads").ok().headers
    assert headers["x-amz-abort-rule-id"] == "%C3%A4"
    midnight = (time.time() // DAY + 3) * DAY
    assert headers["x-amz-abort-date"] == zs3.http_date(int(midnight))
    assert "x-amz-abort-date" not in s3.on_key("POST", "b", "uploads").ok().headers
    listed = s3.on_key("GET", "a", {"uploadId": s3.create_upload("a")}).ok().headers
    assert listed["x-amz-abort-date"] == headers["x-amz-abort-date"]
    assert 'rule-id="r"' in s3.multipart("a", [b"x"]).ok().headers["x-amz-expiration"]


def test_incomplete_multipart_uploads_are_aborted_when_they_are_due(s3: Expiring) -> None:
    s3.rules(rule("<Prefix>a</Prefix>", aborts(2)))
    uploads = {key: s3.create_upload(key) for key in ("a/1", "b/1")}
    for key, upload in uploads.items():
        s3.put_part(key, upload, 1, b"x").ok()
    s3.put("a/2")
    for later, found in ((0, ["a/1", "b/1"]), (2, ["a/1", "b/1"]), (3, ["b/1"]), (99, ["b/1"])):
        assert s3.sweep(later) == ["a/2"]
        assert s3.on_bucket("GET", "uploads").ok().texts("Upload/Key") == found
    assert s3.put_part("a/1", uploads["a/1"], 2, b"x").error == "NoSuchUpload"


# --- Nothing goes early ---------------------------------------------------------------------------


def replaced_later(s3: Expiring, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the object in 9 days by one with the same content and ETag."""
    late = time.time() + 9 * DAY
    with monkeypatch.context() as patched:
        patched.setattr(time, "time", lambda: late)
        patched.setattr(time, "time_ns", lambda: int(late * 1e9))
        s3.service.store.put_object("photos", "k", body_of(b"x"), {}, zs3.NO_CONDITION)


CHANGES: dict[str, Callable[[Expiring, pytest.MonkeyPatch], object]] = {
    "the object is replaced": replaced_later,
    "its tags are deleted": lambda s3, _: s3.on_key("DELETE", "k", "tagging").ok(),
    "the rules are deleted": lambda s3, _: s3.on_bucket("DELETE", "lifecycle").ok(),
    "a rule has a longer time": lambda s3, _: s3.rules(rule(action=days(30))),
    "a rule is disabled": lambda s3, _: s3.rules(rule(status="Disabled")),
}


@pytest.mark.parametrize("change", CHANGES)
def test_an_object_is_kept_if_it_or_its_rule_changes_during_the_sweep(
    s3: Expiring, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.rules(rule(within(tag("a", "1")), days(1)))
    s3.put("k", b"x", x_amz_tagging="a=1").ok()
    scan, changes = s3.service.store.scan, []

    def changed_scan(bucket: str, *rest: str) -> Iterator[zs3.ObjectInfo]:
        for info in list(scan(bucket, *rest)):
            if bucket == "photos" and not changes:
                changes.append(change)
                CHANGES[change](s3, monkeypatch)
            yield info

    monkeypatch.setattr(s3.service.store, "scan", changed_scan)
    assert s3.sweep(9) == ["k"] and changes


def test_a_changed_rule_applies_on_the_same_day(s3: Expiring) -> None:
    s3.put("k")
    s3.rules(rule(action=days(30)))
    assert s3.sweep(9) == ["k"]
    s3.rules(rule(action=days(3)))
    assert s3.sweep(9) == []


def test_each_bucket_is_swept_once_a_day(s3: Expiring) -> None:
    """The first process or node that gets to the bucket sweeps it."""
    s3.rules(rule(action=days(3)))
    assert s3.sweep(9) == []
    s3.put("k")
    assert s3.sweep(9) == ["k"]
    assert s3.sweep(10) == []


def test_the_status_says_when_the_current_rules_were_last_applied(s3: Expiring) -> None:
    def screen(**changes: bool) -> str:
        report = json.loads(s3.request("GET", STATUS_PATH).ok().body)
        assert "lifecycle" not in str(report["problems"])
        return "\n".join(status.screen_lines(report | {"reachable": True, "url": ""} | changes))

    s3.service.ready = True
    assert "Lifecycle" not in screen()
    s3.rules(rule(action=days(3)))
    assert "photos: the current rules have never been applied" in screen()
    for then in time.time() - 400 * DAY, time.time():
        sweep_buckets(s3.service, then)
        day = time.strftime("%Y-%m-%d", time.gmtime(then))
        assert f"photos: the rules were last applied on {day}" in screen()
    s3.rules(rule(action=days(2)))
    assert "never been applied" in screen() and "run for an hour" in screen()
    assert "a read-only server applies no lifecycle rules" in screen(read_only=True)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(s3.service.store, "scan", lambda *_: sys.exit())  # the server is stopped
        sweep_buckets(s3.service, then)
    assert f"photos: the last run began on {day}, and has not finished" in screen()


def test_the_status_reports_no_lifecycle_for_a_bucket_with_other_settings(s3: Expiring) -> None:
    s3.service.ready = True
    set_versioning(s3, "Enabled")
    assert json.loads(s3.request("GET", STATUS_PATH).ok().body)["lifecycle"] == []


def test_the_status_dates_the_last_run_while_the_clock_is_behind(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.service.ready = True
    s3.rules(rule(action=days(3)))
    then = time.time() + 10 * DAY
    sweep_buckets(s3.service, then)
    monkeypatch.setattr(
        storage_clock.CLOCK, "last", then - 6 * HOUR
    )  # recorded before the power failed
    (run,) = json.loads(s3.request("GET", STATUS_PATH).ok().body)["lifecycle"]
    assert run["last_run"] == time.strftime("%Y-%m-%d", time.gmtime(then)) and run["finished"]


HOUR = 3600
CLOCKS: dict[str, tuple[list[tuple[float, float]], list[bool]]] = {
    # (hours of the system clock, hours since the start) -> whether objects may be deleted
    "right": ([(0, 0), (0.9, 0.9), (1, 1), (50, 50)], [False, False, True, True]),
    "ahead, then back": ([(0, 0), (2, 2), (9000, 3), (9000.9, 3.9), (4, 4), (5, 5)],
                         [False, True, False, False, False, True]),
    "ahead at the start": ([(9000, 0), (9000.9, 0.9), (1, 1), (2, 2)], [False, False, False, True]),
    "behind, then right": ([(-9000, 0), (0.5, 0.5), (1.4, 1.4), (1.5, 1.5)],
                           [False, False, False, True]),
    "corrected by minutes": ([(0, 0), (1.2, 1), (2, 2)], [False, True, True]),
}  # fmt: skip


@pytest.mark.parametrize("name", CLOCKS)
def test_the_clock_is_trusted_only_after_running_steadily_for_an_hour(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_zs3(monkeypatch, "CLOCK", Clock())
    store, (times, expected) = ServerStore(str(tmp_path)), CLOCKS[name]
    read = [zs3.note_time(store, 1e9 + now * HOUR, 77 + since * HOUR) for now, since in times]
    assert [time is not None for time in read] == expected
    for moment, (_, since) in zip(read, times, strict=True):
        assert moment is None or moment <= 1e9 + since * HOUR  # never ahead of the right time


def test_an_object_dated_before_its_bucket_ages_from_the_buckets_creation(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Written while the clock was wrong, as on a board without a battery."""
    s3.rules(rule(action=days(3)))
    with monkeypatch.context() as patched:
        patched.setattr(time, "time", lambda: 0.0)
        patched.setattr(time, "time_ns", lambda: 0)
        s3.service.store.put_object("photos", "k", body_of(b"x"), {}, zs3.NO_CONDITION)
    assert s3.sweep(3) == ["k"]
    assert s3.sweep(4) == []


def run_for_a_day(s3: Expiring, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a server record the time, up to now."""
    patch_zs3(monkeypatch, "CLOCK", Clock())
    for up in (0, DAY):
        zs3.note_time(s3.service.store, time.time() - DAY + up, up, must_record=True)


@pytest.mark.parametrize("s3", ["file"], indirect=True)
def test_an_object_written_while_the_clock_is_behind_gets_the_last_known_date(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.rules(rule(action=days(3)))
    run_for_a_day(s3, monkeypatch)
    os.utime(s3.folder.parent / ".meta/photos/created", (0, 0))
    with monkeypatch.context() as patched:
        past = time.time() - 40 * DAY
        patched.setattr(time, "time", lambda: past)
        patched.setattr(time, "time_ns", lambda: int(past * 1e9))
        s3.service.store.put_object("photos", "k", body_of(b"x"), {}, zs3.NO_CONDITION)
    # That date allows for a clock error, and so does the time that a server gives to its sweeps.
    assert s3.sweep(0) == s3.sweep(3 - (CLOCK_SECONDS + 600) / DAY) == ["k"]
    assert s3.sweep(4) == []


# A server's clock readings: the time that it showed in days after the upload, the days since this
# process last recorded the time (None at first), and whether the machine has a hardware clock. Then
# the days that a three-day lifecycle rule must wait after the upload.
type Notes = list[tuple[float, float | None, bool]]
LEAPS: dict[str, tuple[Notes, float]] = {
    "right": ([(0, None, True), (1, 1, True), (2, 1, True)], 3),
    "restarted": ([(0, None, True), (1, 1, True), (2, None, True)], 3),
    "corrected by 40 days": ([(0, None, True), (40.1, 0.1, True)], 43),
    "corrected between two runs": ([(0, None, False), (0.1, 0.1, False), (40.1, None, False)], 43),
    "behind what was certain": ([(-900, None, True), (40.1, None, True)], 43),
    "behind at each start": ([(-20000, None, False), (1, 0, False)] * 2, 4),
    "ahead by mistake": ([(0, None, True), (400, 0.1, True), (0.2, 0.1, True)], 3),
    "ahead twice": (
        [(400, 0.1, True), (400.1, 0.1, True), (0.3, 0.1, True), (400.4, 0.1, True)],
        403,
    ),
    "ahead, corrected between two runs": (
        [(400, 0, True), (400.1, 0.1, True), (0.2, None, True)],
        3,
    ),
    "ahead since a restart": ([(400, None, True), (401, 1, True)], 403),
    "corrected twice": ([(0, None, False), (10, None, False), (10, 0, False), (30, 0, False)], 33),
}


@pytest.mark.parametrize("s3", ["file"], indirect=True)
@pytest.mark.parametrize("name", LEAPS)
def test_a_clock_jump_does_not_age_objects(
    s3: Expiring, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A jump can be a mistake, or the correction of a clock that was behind."""
    notes, wait = LEAPS[name]
    run_for_a_day(s3, monkeypatch)
    s3.rules(rule(action=days(3)))
    began, up = time.time(), DAY
    s3.put("k")
    for now, elapsed, has_clock in notes:
        monkeypatch.setattr(
            storage_clock, "has_hardware_clock", lambda has_clock=has_clock: has_clock
        )
        if elapsed is None:
            patch_zs3(monkeypatch, "CLOCK", Clock())
        up += (elapsed or 0) * DAY
        zs3.note_time(s3.service.store, began + now * DAY, up)
    assert s3.sweep(wait - 0.1) == ["k"]
    assert s3.sweep(wait + 1.1) == []


@pytest.mark.parametrize("s3", ["file"], indirect=True)
def test_a_clock_jump_does_not_trigger_a_rule_with_a_date(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_for_a_day(s3, monkeypatch)
    s3.put("k")
    midnight = (time.time() // DAY + 10) * DAY
    s3.rules(rule(action=date(zs3.iso_date(int(midnight)))))
    zs3.note_time(s3.service.store, time.time() + 400 * DAY, DAY)
    assert s3.sweep(408) == ["k"]
    assert s3.sweep(411) == []


@pytest.mark.parametrize("s3", ["file"], indirect=True)
def test_a_clock_jump_does_not_age_multipart_uploads(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = s3.service.store
    run_for_a_day(s3, monkeypatch)
    s3.put_part("k", s3.create_upload("k"), 1, b"x").ok()
    zs3.note_time(store, now := time.time() + 400 * DAY, DAY)
    for later, left in ((6, 1), (8, 0)):
        delete_uploads(store, now + (later - 7) * DAY)
        assert len(store.upload_ids("photos")) == left


@pytest.mark.parametrize("seed", range(40))
def test_no_object_ages_faster_than_time_passes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever happens to the clock of the machine, and to the two processes of the server."""
    dice, error, up, began = random.Random(seed), 0.0, 0.0, time.time()
    has_clock = dice.random() < 0.5
    monkeypatch.setattr(storage_clock, "has_hardware_clock", lambda: has_clock)
    clocks, written = [Clock(), Clock()], list[tuple[float, float]]()
    now, passed, last, leaps = began, 0.0, began, tuple[tuple[float, float], ...]()

    def wait(seconds: float) -> None:
        nonlocal now, up, passed, last, leaps
        for _ in range(10):
            now, up = now + seconds / 10, up + seconds / 10
            for clock in clocks:
                passed = clock.note(now + error, up, passed, last, leaps)
                last, leaps = clock.last, clock.leaps
                for shown, date in written:
                    age = now + error - shown - clock.delay(shown)
                    assert age <= now - date + HOUR or up - clock.since < STEADY_SECONDS

    wait(2 * HOUR)
    for _ in range(60):
        event = dice.random()
        if event < 0.3:
            written.append((max(now + error, passed), now))
        elif event < 0.5:
            error = dice.choice([0, 0, 400 * DAY, 1000 * DAY, -40 * DAY, -began])
        elif event < 0.6:
            clocks[dice.randrange(2)] = Clock()
        elif event < 0.7:  # the machine is off
            stopped, up, clocks = now + error, 0.0, [Clock(), Clock()]
            now += dice.choice([HOUR, 5 * DAY])
            error = error if has_clock else dice.choice([stopped, 0.0]) - now
        wait(dice.choice([600, 600, 5 * HOUR, DAY]))


def test_a_corrupted_time_file_is_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_zs3(monkeypatch, "CLOCK", Clock())
    store, now = ServerStore(str(tmp_path)), time.time()
    (tmp_path / ".locks/time").write_bytes(bytes(18))
    zs3.note_time(store, now, 0.0)
    assert float((tmp_path / ".locks/time").read_text().split()[0]) == pytest.approx(now, abs=1)


def test_old_clock_jumps_are_merged_and_keep_their_total(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    patch_zs3(monkeypatch, "CLOCK", Clock())
    store, most, now = ServerStore(str(tmp_path)), storage_clock.MAX_LEAPS, time.time()
    for day in range(most + 2):
        zs3.note_time(store, now + day * DAY, 0.0)
        assert len(storage_clock.CLOCK.leaps) == min(day, most)
    assert storage_clock.CLOCK.delay(now) == (most + 1) * DAY


def test_an_interrupted_sweep_is_resumed_an_hour_later(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next server resumes it."""
    s3.rules(rule(action=days(1)))
    s3.put("k")
    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(
            expiration, "sweep_bucket", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt)
        )
        s3.sweep(5)
    assert s3.sweep(5) == ["k"]
    assert s3.sweep(5 + 1.1 / 24) == []


def test_a_full_disk_does_not_prevent_a_sweep(
    s3: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.rules(rule(action=days(1)))
    s3.put("k")

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(s3.service.store, "change", full)
    patch_zs3(monkeypatch, "save", full)
    with pytest.raises(OSError, match="No space left"):
        s3.sweep(5)
    assert s3.keys() == []


@pytest.mark.parametrize("s3", ["file"], indirect=True)
@pytest.mark.parametrize("years", [-9, 0, 9])
def test_the_age_of_a_copied_file_counts_from_the_sweep_that_found_it(
    s3: Expiring, years: int
) -> None:
    """As after `cp -p`. A date in the future delays it further."""
    s3.rules(rule(action=days(3)))
    (s3.folder / "k").write_bytes(b"x")
    os.utime(s3.folder / "k", (1, time.time() + years * 365 * DAY))
    assert "x-amz-expiration" not in s3.head("k").headers
    etag = s3.head("k").etag
    assert s3.sweep(2) == s3.sweep(5) == ["k"]
    assert s3.head("k").etag == etag and "zs3-found" not in s3.head("k").headers
    assert "x-amz-expiration" in s3.head("k").headers
    (s3.folder / "k").write_bytes(b"other")  # keeps the attributes of the file
    os.utime(s3.folder / "k", (1, time.time() + years * 365 * DAY - 5))
    assert s3.sweep(6) == s3.sweep(9) == ["k"]
    assert s3.sweep(11) == (["k"] if years > 0 else [])  # 10, but in the last hour of a day
    assert s3.sweep(9 * 366 + 10) == []


def test_a_running_server_deletes_expired_objects_by_itself(folder: Path) -> None:
    """The server has two workers, and does not wait for a steady clock."""
    often = CHANGED.format("patch_names(RULES_SECONDS=0.05, STEADY_SECONDS=0.0)")
    flags = (ACL, "--host=127.0.0.1", "--bucket=photos", "--workers=2")
    with Server(*flags, data=folder, prelude=often) as server:
        s3 = server.client("photos")
        s3.put("old/k").ok()
        s3.put("k").ok()
        s3.on_bucket(
            "PUT",
            "lifecycle",
            configuration(
                rule("<Prefix>old/</Prefix>", date("2020-01-01T00:00:00Z")),
            ),
        ).ok()
        deadline = time.monotonic() + 20
        while s3.keys() != ["k"] and time.monotonic() < deadline:
            time.sleep(0.05)
        assert s3.keys() == ["k"]
        s3.close()


# --- Versions -------------------------------------------------------------------------------------


@pytest.fixture
def versioned(s3: Expiring) -> Expiring:
    set_versioning(s3, "Enabled")
    return s3


def test_an_expired_object_leaves_a_delete_marker(versioned: Expiring) -> None:
    version = versioned.put("k", b"x").ok().headers["x-amz-version-id"]
    versioned.rules(rule(action=days(3)))
    assert "x-amz-expiration" in versioned.get("k").headers
    assert "x-amz-expiration" not in versioned.get("k", {"versionId": version}).headers
    for later in (3, 5, 6):
        assert versioned.sweep(later) == (["k"] if later == 3 else [])
    assert [(row.id == version, row.is_latest, row.size) for row in versions(versioned)] == [
        (False, True, None),
        (True, False, 1),
    ]


@pytest.mark.parametrize(("action", "left"), [
    (noncurrent(2), {0: 5, 2: 5, 4: 2}),
    (noncurrent(2, 2), {2: 5, 4: 4}),  # the two newest of the noncurrent versions are kept
    (noncurrent(9), {4: 5}), (days(50), {4: 5}),
])  # fmt: skip
def test_noncurrent_versions_expire(versioned: Expiring, action: str, left: dict[int, int]) -> None:
    """The current version of `a` has 4 bytes. The current version of `b` is a delete marker."""
    for size in range(1, 5):
        versioned.put("a", b"x" * size).ok()
    versioned.delete("b").ok()
    versioned.rules(rule(action=action))
    for later, count in left.items():
        assert versioned.sweep(later) == ["a"]
        rows = versions(versioned)
        assert len(rows) == count and (rows[0].size, rows[-1].size) == (4, None), later


def test_noncurrent_versions_expire_by_prefix_tag_and_size(versioned: Expiring) -> None:
    for key, tags in (("logs/a", ""), ("b", "temp=yes"), ("c", "temp=no")):
        for size in (1, 9):
            versioned.put(key, b"x" * size, **({"x-amz-tagging": tags} if tags else {})).ok()
        versioned.put(key, b"the current one").ok()
    versioned.rules(
        rule("<Prefix>logs/</Prefix>", noncurrent(1), "logs"),
        rule(within(tag("temp", "yes")), noncurrent(1), "temp"),
        rule(within(SIZE.format(5)), noncurrent(1), "size"),
    )
    versioned.sweep(3)
    assert [(row.key, row.size) for row in versions(versioned)] == [
        ("b", 15),
        ("c", 15),
        ("c", 1),
        ("logs/a", 15),
    ]


def test_delete_markers_without_versions_expire(versioned: Expiring) -> None:
    """They expire with ExpiredObjectDeleteMarker, or at the age at which objects expire."""
    versioned.put("a").ok()
    versioned.delete("a").ok()
    versioned.delete("b").ok()
    versioned.rules(rule(action=MARKER.format("true")))
    versioned.sweep(0)
    assert [row.key for row in versions(versioned)] == ["a", "a"]
    versioned.rules(rule(action=days(2) + noncurrent(1)))
    versioned.sweep(2)
    assert [row.key for row in versions(versioned)] == ["a"]
    versioned.sweep(4)
    assert versions(versioned) == []
    versioned.on_bucket("DELETE").ok()


def test_delete_markers_expire_by_a_rule_with_a_date(versioned: Expiring) -> None:
    versioned.put("k").ok()
    versioned.rules(rule(action=date("2020-01-01T00:00:00Z") + noncurrent(1)))
    for later in range(4):
        versioned.sweep(later)
    assert versions(versioned) == []


def test_tags_do_not_change_the_age_of_noncurrent_versions(versioned: Expiring) -> None:
    for _ in range(3):
        versioned.put("k").ok()
    versioned.rules(rule(action=noncurrent(2)))
    for row in versions(versioned):
        versioned.on_key("DELETE", "k", {"versionId": row.id, "tagging": ""}).ok()
    versioned.sweep(4)
    assert len(versions(versioned)) == 1


def test_a_noncurrent_version_that_changes_during_the_sweep_is_kept(
    versioned: Expiring, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An extension may have locked it."""
    for _ in range(2):
        versioned.put("k", b"x", x_amz_tagging="a=1").ok()
    versioned.rules(rule(within(tag("a", "1")), noncurrent(1)))
    choose, old = (
        expiration.expired_versions,
        {"versionId": versions(versioned)[1].id, "tagging": ""},
    )

    def choose_before_a_change(*given: Any) -> set[str]:
        marks = choose(*given)
        assert len(marks) == 1 and versioned.on_key("DELETE", "k", old).ok()
        return marks

    monkeypatch.setattr(expiration, "expired_versions", choose_before_a_change)
    versioned.sweep(4)
    assert len(versions(versioned)) == 2


@pytest.mark.parametrize("s3", ["file"], indirect=True)
def test_the_age_of_a_noncurrent_version_counts_from_its_replacement(versioned: Expiring) -> None:
    versioned.put("k", b"old").ok()
    os.utime(versioned.folder / "k", (0, 0))  # from long ago
    versioned.put("k", b"new").ok()
    versioned.rules(rule(action=noncurrent(2)))
    versioned.sweep(2)
    assert len(versions(versioned)) == 2
    versioned.sweep(4)
    assert len(versions(versioned)) == 1
