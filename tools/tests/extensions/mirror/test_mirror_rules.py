"""The mirror's rules from both sides: the faults that they stop, and ordinary use."""

import errno
import os
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from support.mirror_scenarios import files_in
from support.mirrors import (
    ENABLED,
    MIB,
    Answered,
    Asked,
    Pair,
    error,
    next_second,
    restore,
    shown,
    tag,
)
from support.public_buckets import publish_as_1_21
from support.servers import wait_until
from zs3_tools.commands import restore as restore_command
from zs3_tools.commands._status.mirror import mirror_lines

pytestmark = pytest.mark.slow

PUBLIC = (
    b'{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",'
    b' "Resource": "arn:aws:s3:::photos/*"}}'
)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with Pair(tmp_path) as pair:
        pair.there.on_bucket("PUT").ok()
        yield pair


def saved(pair: Pair) -> list[bytes]:
    return sorted(files_in(pair.folder / "first", ".replaced").values())


def catch_up(pair: Pair) -> None:
    wait_until(lambda: pair.report()["caught_up"])


def as_of_now() -> str:
    """Return the option that selects what has been written so far."""
    option = time.strftime("--as-of=%Y-%m-%dT%H:%M:%S.999Z", time.gmtime())
    next_second()
    return option


# --- The gate ---


@pytest.mark.parametrize("way_out", ["versioning", "--mirror-overwrite"])
def test_a_new_key_on_an_empty_source_waits_for_the_operator(pair: Pair, way_out: str) -> None:
    pair.there.put("config", b"old").ok()
    next_second()
    pair.start_first(MAX_RETRY_SECONDS=0.1)
    wait_until(lambda: not pair.report()["resyncing"])
    assert "lacks objects" in pair.report()["problems"][0]
    lines = "\n".join(mirror_lines({"mirror": pair.report()}))
    assert "1 only on the target" in lines and "versioning on the target: photos" in lines
    for body in (b"new", b"newer"):
        pair.here.put("config", body).ok()
    pair.settle()
    assert pair.there.get("config").body == b"old" and "never had" in pair.report()["problems"][0]
    if way_out == "versioning":
        pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    else:
        pair.first.stop()
        pair.start_first(way_out)
    catch_up(pair)
    assert pair.there.get("config").body == b"newer"
    assert saved(pair) == ([] if way_out == "versioning" else [b"old"])


def test_what_no_client_has_seen_and_replaced_is_saved(pair: Pair) -> None:
    pair.start_first(RESYNC_SECONDS=0.1)
    for key in ("deleted", "lost", "moved over", "overwritten", "moved"):
        pair.here.put(key, key.encode()).ok()
    catch_up(pair)
    for key in ("deleted", "overwritten"):
        pair.there.put(key, b"newer").ok()  # as if the source had been rolled back
    bucket = pair.folder / "first/photos"
    (bucket / "lost").unlink()
    (bucket / "moved").replace(bucket / "moved over")
    pair.here.delete("deleted").ok()
    for key in ("lost", "overwritten"):
        pair.here.put(key, b"again").ok()
    wait_until(lambda: pair.report()["saved"] == 4)
    assert saved(pair) == [b"lost", b"moved over", b"newer", b"newer"]
    assert "may be out of date" in str(pair.report()["problems"])
    shutil.rmtree(pair.folder / "first/.replaced")
    wait_until(lambda: not pair.report()["problems"])


@pytest.mark.heavy
def test_clients_that_race_for_a_few_keys_cause_no_saving(pair: Pair) -> None:
    pair.start_first("--workers=2", RESYNC_SECONDS=0.0)

    def work(client: int) -> None:
        with closing(pair.first.client("photos")) as s3:
            for number in range(100):
                key = str(number % 3)
                (s3.put(key, bytes([client, number])) if number % 7 else s3.delete(key)).ok()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    catch_up(pair)
    assert saved(pair) == [] and not any("cannot replicate" in line for line in pair.first.lines)
    assert shown(pair.there, "0") == shown(pair.here, "0")


def test_rejected_uploads_beyond_the_limit_arrive_before_a_deletion(pair: Pair) -> None:
    provider = pair.provider()
    pair.start_first(url=provider.url, MAX_REJECTED=1, MAX_RETRY_SECONDS=0.1)
    pair.here.put("old").ok()
    catch_up(pair)
    provider.answer = lambda asked: (
        error(501, "NotImplemented") if asked.method == "PUT" else provider.forward(asked)
    )
    for key in "abc":
        pair.here.put(key).ok()
    pair.settle()
    pair.here.delete("old").ok()
    provider.answer = provider.forward
    catch_up(pair)
    assert pair.there.keys() == [*"abc"] and provider.writes()[-1] == "DELETE /photos/old"


@pytest.mark.heavy
@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.parametrize("is_restored", [False, True])
def test_mirror_overwrite_leaves_the_later_writes_of_a_failover_alone(
    pair: Pair, has_versions: bool, is_restored: bool
) -> None:
    if is_restored:
        pair.there.put("k", b"old").ok()
        assert restore(pair.line.url, pair.folder / "first").returncode == 0
    pair.start_first("--mirror-overwrite")
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    if not is_restored:
        pair.here.put("k", b"old").ok()
    catch_up(pair)
    pair.first.stop()
    next_second()
    pair.there.put("k", b"newer").ok()
    pair.start_first("--mirror-overwrite")
    pair.settle()
    assert pair.there.get("k").body == b"newer" and pair.report()["differences"] == 1


def test_mirror_overwrite_sends_a_rollback(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    for key in ("deleted", "ruined"):
        pair.there.put(key, b"good").ok()
    as_of = as_of_now()
    pair.there.put("ruined", b"bad").ok()
    pair.there.delete("deleted").ok()
    assert restore(pair.line.url, pair.folder / "first", as_of).returncode == 0
    assert (pair.folder / "first/photos/ruined").read_bytes() == b"good"
    pair.start_first("--mirror-overwrite")
    catch_up(pair)
    assert pair.there.get("deleted").body == pair.there.get("ruined").body == b"good"


# --- The comparison ---


@pytest.mark.heavy
@pytest.mark.parametrize(("has_versions", "way_out"), [(True, "restore"), (False, "overwrite")])
def test_a_backup_tool_that_starts_over_neither_ends_the_alarm_nor_prevents_a_restore(
    pair: Pair, has_versions: bool, way_out: str
) -> None:
    if has_versions:
        pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    for key in ("config", "pack"):
        pair.there.put(key, b"old").ok()
    as_of = as_of_now()
    pair.start_first()
    pair.settle()
    for key in ("config", *"abc"):
        pair.here.put(key, b"new").ok()
    pair.settle()
    pair.first.stop()
    pair.start_first()
    pair.settle()
    assert pair.report()["lost_buckets"] == ["photos"] and not pair.report()["caught_up"]
    pair.first.stop()

    done = restore(pair.line.url, pair.folder / "earlier", as_of)
    assert done.returncode == (0 if has_versions else 1)
    assert [*files_in(pair.folder / "earlier", "photos").values()] == [b"old", b"old"]
    if way_out == "restore":
        assert restore(pair.line.url, pair.folder / "first").returncode == 0
        pair.start_first()
    else:
        pair.start_first("--mirror-overwrite")
    catch_up(pair)


@pytest.mark.heavy
@pytest.mark.parametrize("has_versions", [False, True])
def test_a_copy_without_attributes_and_dates_is_the_same(pair: Pair, has_versions: bool) -> None:
    provider = pair.provider()
    pair.start_first(url=provider.url)
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"1", b"2"):
        pair.here.put("k", body, content_type="text/x", x_amz_tagging="a=b").ok()
    pair.here.multipart("parts", [bytes(5 * MIB), b"2"]).ok()
    catch_up(pair)
    pair.first.stop()
    original = (pair.folder / "first").rename(pair.folder / "original")
    shutil.copytree(original, pair.folder / "first", copy_function=shutil.copyfile)
    provider.requests.clear()
    pair.start_first(url=provider.url)
    catch_up(pair)
    assert pair.report()["same"] == 2 and provider.writes() == []


def test_the_status_names_lost_buckets_and_new_unversioned_buckets(pair: Pair) -> None:
    pair.there.on_bucket("PUT", bucket="other").ok()
    pair.there.request("PUT", "/other/k").ok()
    pair.start_first()
    pair.settle()
    assert (pair.report()["lost_buckets"], pair.report()["only_on_target"]) == (["other"], 1)
    pair.here.on_bucket("PUT", bucket="new").ok()
    wait_until(lambda: pair.report()["unversioned_buckets"] == ["new", "photos"])


def test_damaged_records_are_rebuilt_and_replace_nothing(pair: Pair) -> None:
    pair.start_first()
    for key in ("newer", "same"):
        pair.here.put(key, b"1").ok()
    catch_up(pair)
    pair.first.stop()
    pair.there.put("newer", b"2").ok()
    for path in files_in(pair.folder / "first", ".mirror"):
        path.write_bytes(b"[" * 50)
    pair.start_first()
    pair.settle()
    report = pair.report()
    assert (report["same"], report["different_keys"]) == (1, ["photos/newer"])
    assert "pairing was damaged" in report["limitations"][0]


def test_a_directory_that_cannot_be_read_needs_attention(pair: Pair) -> None:
    for name in ("closed", "lost+found"):
        (pair.folder / "first/photos" / name).mkdir(parents=True)
    pair.start_first(  # file permissions would not stop root
        code="""
def scandir(path, real=os.scandir):
    if str(path).rstrip("/").endswith(("/closed", "/lost+found")):
        raise PermissionError(13, "Permission denied", path)
    return real(path)
os.scandir = scandir
"""
    )
    pair.settle()
    report = pair.report()
    assert report["unreadable"] == 1 and "photos/closed" in report["problems"][0]


def test_a_starting_mirror_does_not_report_the_result_of_its_last_run(pair: Pair) -> None:
    pair.start_first()
    catch_up(pair)
    pair.first.stop()
    pair.line.port = 0
    pair.start_first()
    assert not pair.report()["caught_up"]


# --- Restoring ---


@pytest.mark.heavy
def test_clients_cannot_touch_the_mirrors_records(pair: Pair) -> None:
    key = ".zs3-mirror/configuration/policy"
    pair.start_first("--mirror-configuration")
    pair.here.put("k", x_amz_meta_zs3_out_of_order="true").ok()
    pair.here.put(key, b"x").ok()
    pair.here.on_bucket("PUT", "policy", PUBLIC).ok()
    pair.settle()
    assert pair.there.get(key).body == PUBLIC
    assert restore(pair.line.url, pair.folder / "new", "--saved-configuration").returncode == 0


@pytest.mark.heavy
@pytest.mark.parametrize("later", ["without the option", "on an empty volume"])
def test_a_saved_policy_is_not_applied_to_objects_of_a_later_run(pair: Pair, later: str) -> None:
    pair.start_first("--mirror-configuration")
    pair.here.on_bucket("PUT", "policy", PUBLIC).ok()
    catch_up(pair)
    pair.first.stop()
    if later == "on an empty volume":
        shutil.rmtree(pair.folder / "first")
        next_second()
        pair.start_first("--mirror-configuration")
    else:
        pair.start_first()
    pair.here.put("private").ok()
    pair.settle()
    done = restore(pair.line.url, pair.folder / "new", "--saved-configuration")
    assert done.returncode == 1 and "configured: " not in done.stdout


def test_a_restore_keeps_an_identical_file_and_publishes_nothing(pair: Pair) -> None:
    for key in ("new", "same"):
        pair.there.put(key, b"1", x_amz_meta_a="b", x_amz_tagging="c=d").ok()
    pair.start_alone()
    publish_as_1_21(pair.folder / "first", "photos")
    (path := pair.folder / "first/photos/same").write_bytes(b"1")
    before = path.stat()
    assert restore(pair.line.url, pair.folder / "first", "--overwrite").returncode == 1
    assert (path.stat().st_ino, path.stat().st_mtime) == (before.st_ino, before.st_mtime)
    assert shown(pair.here, "same") == shown(pair.there, "same")
    assert pair.here.unsigned("GET", "/photos/new").status == 403


@pytest.mark.heavy
def test_a_restore_changes_no_tags_of_an_identical_file_silently(pair: Pair) -> None:
    pair.there.put("k", b"1", x_amz_tagging="t=remote").ok()
    pair.start_alone()
    (pair.folder / "first/photos/k").write_bytes(b"1")
    tag(pair.here, "k", "local").ok()
    arguments = pair.line.url, pair.folder / "first", "--overwrite"
    assert restore(*arguments, "--no-tags").returncode == 0
    assert shown(pair.here, "k")[3] == ["local"]
    pair.here.on_bucket("PUT", "policy", PUBLIC).ok()
    assert restore(*arguments).returncode == 1
    assert shown(pair.here, "k")[3] == ["remote"]


@pytest.mark.heavy
def test_as_of_without_versioning_removes_no_earlier_copy(pair: Pair) -> None:
    for key in ("deleted later", "kept"):
        pair.there.put(key, b"1").ok()
    arguments = pair.line.url, pair.folder / "first"
    assert restore(*arguments).returncode == 0
    as_of = as_of_now()
    pair.there.delete("deleted later").ok()
    assert restore(*arguments, as_of).returncode == 1
    assert len(files_in(pair.folder / "first", "photos")) == 2


def test_as_of_keeps_the_copies_that_suspended_versioning_has_lost(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("has an older version", b"too old").ok()
    pair.there.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()
    for key in ("deleted", "has an older version", "replaced"):
        pair.there.put(key, b"right").ok()
    as_of = as_of_now()
    pair.there.put("new", b"too new").ok()
    arguments = pair.line.url, pair.folder / "first"
    assert restore(*arguments).returncode == 0
    pair.there.delete("deleted").ok()
    for key in ("has an older version", "replaced"):
        pair.there.put(key, b"too new").ok()
    assert restore(*arguments, as_of).returncode == 1
    assert list(files_in(pair.folder / "first", "photos").values()) == [b"right"] * 3


def test_a_restore_replaces_nothing_if_a_flush_fails(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = [pair.line.url, f"--data-dir={pair.folder / 'first'}"]
    pair.there.put("k", b"old").ok()
    assert restore_command.main(arguments) == 0
    pair.there.put("k", bytes(1234)).ok()

    def fsync(file: int) -> None:
        if os.fstat(file).st_size == 1234:
            raise OSError(errno.EIO, "the test has broken the disk")

    monkeypatch.setattr(os, "fsync", fsync)
    assert restore_command.main(arguments) == 1
    assert (pair.folder / "first/photos/k").read_bytes() == b"old"


# --- Outages ---


@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_interrupted_upload_is_continued_or_aborted(pair: Pair, is_deleted: bool) -> None:
    provider, is_offline = pair.provider(), threading.Event()

    def answer(asked: Asked) -> Answered:
        if "partNumber=2" in asked.target:
            is_offline.set()
        return error(503, "SlowDown") if is_offline.is_set() else provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    pair.here.multipart("k", [bytes(5 * MIB), b"2"]).ok()
    wait_until(lambda: pair.report()["online"] is False)
    if is_deleted:
        pair.here.delete("k").ok()
    provider.answer = provider.forward
    catch_up(pair)
    assert pair.there.keys() == pair.here.keys()
    assert sum("partNumber=1" in each for each in provider.writes()) == 1
    assert not pair.there.on_bucket("GET", "uploads").texts("Upload/Key")


@pytest.mark.parametrize(("seconds", "status"), [(60.0, 0), (1e-9, 1)])
def test_a_restore_waits_for_an_outage_but_not_forever(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, seconds: float, status: int
) -> None:
    pair.there.put("k", b"1").ok()
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(503, "SlowDown") if 3 < len(provider.requests) < 30 else provider.forward(asked)
    )
    monkeypatch.setattr(restore_command, "OUTAGE_SECONDS", seconds)
    monkeypatch.setattr(time, "sleep", lambda _, sleep=time.sleep: sleep(0.02))
    assert restore_command.main([provider.url, f"--data-dir={pair.folder / 'first'}"]) == status
