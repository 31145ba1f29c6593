"""What the mirror knows about its target, what it reports, and how it copes with a failing disk."""

import os
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest

from support.mirrors import (
    ENABLED,
    Answered,
    Asked,
    Pair,
    error,
    next_second,
    objects,
    report_of,
    setup_code,
    shown,
    tag,
)
from support.servers import wait_until, with_mounts
from support.signatures import ADMIN

# --- A source without a record of mirroring to the target -----------------------------------------


def prepare_differences(pair: Pair) -> None:
    """Give the source newer objects than the target, without the mirror."""
    pair.there.on_bucket("PUT").ok()
    for key in ("content", "metadata", "tags", "target-only"):
        pair.there.put(key, b"1", x_amz_tagging="keep=yes").ok()
    pair.start_alone()
    next_second()
    pair.here.put("content", b"2").ok()
    pair.here.put("metadata", b"1", x_amz_meta_mtime="1").ok()
    pair.here.put("tags", b"1", x_amz_tagging="keep=no").ok()
    pair.here.put("missing", b"1").ok()
    pair.first.stop()


@pytest.mark.heavy
def test_a_new_source_only_adds_and_reports_the_differences_also_later(pair: Pair) -> None:
    prepare_differences(pair)
    before = objects(pair.there)
    for _ in range(2):
        pair.start_first()
        pair.first.wait_for_line(
            "resync finished: compared 4 keys.* 3 differ, 1 only on the target"
        )
        wait_until(lambda: not pair.report()["resyncing"])
        report = pair.report()
        assert report["different_keys"] == ["photos/content", "photos/metadata", "photos/tags"]
        assert not report["caught_up"] and "target: 3, such as" in report["problems"][0]
        assert objects(pair.there) == before | {"missing": shown(pair.here, "missing")}
        pair.first.stop()
    pair.start_first()
    pair.here.put("content", b"3").ok()  # a client settles one of them
    pair.settle()
    wait_until(lambda: pair.report()["differences"] == 2)
    assert pair.there.get("content").body == b"3"


@pytest.mark.slow
def test_mirror_overwrite_replaces_older_objects_but_removes_no_tags(pair: Pair) -> None:
    prepare_differences(pair)
    pair.start_first("--mirror-overwrite")
    pair.settle()
    assert pair.there.get("content").body == b"2"
    assert pair.there.head("metadata").headers["x-amz-meta-mtime"] == "1"
    assert [shown(pair.there, key)[3] for key in ("metadata", "tags")] == [["yes"], ["no"]]


@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.parametrize("flag", ["-r", "-a"])
@pytest.mark.slow
@pytest.mark.heavy_after_first
def test_a_restored_backup_changes_nothing_on_the_target(
    pair: Pair, flag: str, has_versions: bool
) -> None:
    """The backup includes .mirror, with a queued write and a queued deletion."""
    provider = pair.provider()
    pair.start_first(url=provider.url)
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for key in ("changed", "same", "back", "retagged"):
        pair.here.put(key, b"1", content_type="text/x", x_amz_tagging="t=old").ok()
    pair.settle()
    provider.answer = lambda _: error(503, "SlowDown")
    pair.here.put("changed", b"2").ok()
    pair.here.delete("back").ok()
    subprocess.run(["cp", flag, pair.folder / "first", pair.folder / "backup"], check=True)
    provider.answer = provider.forward
    for key in ("changed", "back"):
        pair.here.put(key, b"newer").ok()
    tag(pair.here, "retagged", "new").ok()
    wait_until(lambda: pair.report()["caught_up"])
    pair.first.stop()
    shutil.rmtree(pair.folder / "first")
    next_second()
    subprocess.run(["cp", flag, pair.folder / "backup", pair.folder / "first"], check=True)
    provider.requests.clear()
    pair.start_first(url=provider.url)
    pair.settle()
    assert provider.writes() == []
    wait_until(lambda: "photos/changed" in pair.report()["different_keys"])


@pytest.mark.parametrize("flag", ["-a", "-R"])
@pytest.mark.heavy
def test_a_backup_with_a_full_queue_replaces_nothing_newer(pair: Pair, flag: str) -> None:
    pair.line.port = 0
    pair.start_first(MAX_QUEUED=0)
    for key in ("changed", "unsent"):
        pair.here.put(key, b"old").ok()
    pair.first.stop()
    pair.there.on_bucket("PUT").ok()
    pair.there.put("changed", b"newer").ok()
    (pair.folder / "first").rename(pair.folder / "backup")
    subprocess.run(["cp", flag, pair.folder / "backup", pair.folder / "first"], check=True)
    pair.line.port = pair.second.port
    pair.start_first(MAX_QUEUED=0)
    pair.settle()
    assert (pair.there.get("changed").body, pair.there.get("unsent").body) == (b"newer", b"old")
    wait_until(lambda: pair.report()["different_keys"] == ["photos/changed"])
    pair.first.stop()
    pair.start_first()  # only a queue entry gives a client the right to replace it
    pair.here.put("changed", b"newest").ok()
    wait_until(lambda: pair.there.get("changed").body == b"newest")


@pytest.mark.slow
def test_a_pairing_is_valid_for_only_one_target(pair: Pair) -> None:
    pair.there.on_bucket("PUT", bucket="other-photos").ok()
    pair.there.request("PUT", "/other-photos/k", body=b"only copy").ok()
    pair.start_first()
    next_second()
    pair.here.put("k", b"1").ok()
    pair.settle()
    pair.first.stop()
    pair.start_first(url=f"{pair.line.url}/other-")
    pair.settle()
    assert pair.there.request("GET", "/other-photos/k").body == b"only copy"


# --- The report -----------------------------------------------------------------------------------


def test_every_worker_reports_an_outage_and_the_recovery(pair: Pair) -> None:
    pair.line.port = 0
    pair.start_first("--workers=2")
    for key in "abc":
        pair.here.put(key).ok()
    wait_until(lambda: pair.report()["online"] is False)
    for report in [pair.report() for _ in range(8)]:
        assert (report["queued"], report["last_resync"], report["caught_up"]) == (3, None, False)
        assert report["oldest_seconds"] > 0 and "cannot reach" in report["problems"][0]
        assert ADMIN[2] not in str(report)
    pair.line.port = pair.second.port
    wait_until(lambda: pair.report()["caught_up"])
    report = pair.report()
    assert (report["queued"], report["oldest_seconds"], report["problems"]) == (0, 0, [])
    assert time.time() - 30 < report["last_resync"] <= time.time()


def test_an_idle_mirror_notices_that_its_credentials_are_revoked(pair: Pair) -> None:
    provider = pair.provider()
    pair.start_first(url=provider.url, CHECK_SECONDS=0.1)
    wait_until(lambda: pair.report()["caught_up"])
    words = f"Forbidden: Invalid signature\n{ADMIN[2]}"  # Garage's, and a hostile rest
    provider.answer = lambda _: error(403, "AccessDenied", words)
    wait_until(lambda: pair.report()["online"] is False)
    assert pair.report()["last_error"] == (
        "the target rejected the credentials"
        " (403 AccessDenied: Forbidden: Invalid signature [hidden])"
    )


@pytest.mark.parametrize("failing", ["list-type", "/photos/k"])
@pytest.mark.slow
def test_a_failed_resync_is_not_reported_as_done_and_is_retried(pair: Pair, failing: str) -> None:
    (pair.folder / "first/photos").mkdir(parents=True)
    (pair.folder / "first/photos/k").touch()
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(403, "AccessDenied", "Over quota")
        if failing in asked.target
        else provider.forward(asked)
    )
    pair.start_first(url=provider.url, MAX_RETRY_SECONDS=0.2)
    pair.first.wait_for_line("resync incomplete")
    wait_until(lambda: pair.report()["problems"])
    report = pair.report()
    assert "Over quota" in report["problems"][0]
    assert (report["last_resync"], report["caught_up"]) == (None, False)
    assert not any("resync finished" in line for line in pair.first.lines)
    provider.answer = provider.forward
    wait_until(lambda: pair.report()["caught_up"])
    assert pair.there.keys() == ["k"]


def test_a_corrupted_queue_file_stops_nothing_and_is_reported(pair: Pair) -> None:
    (queue := pair.folder / "first/.mirror/notes").mkdir(parents=True)
    for name, text in {"1": "[1]\n", "2": "{\n", "3": "\0\0"}.items():
        (queue / f"{0:020}-{name}").write_text(text)
        os.utime(queue / f"{0:020}-{name}", (0, 0))
    pair.start_first()
    pair.here.put("k").ok()
    pair.settle()
    assert pair.there.keys() == ["k"] and "could not be queued" in pair.report()["problems"][0]


@pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="Windows has no SIGHUP")
@pytest.mark.slow
def test_new_credentials_in_the_file_are_used_after_SIGHUP(pair: Pair) -> None:
    file = pair.folder / "url"
    file.write_text(pair.line.url.replace(ADMIN[2], "expired"))
    options = ("--extension=mirror", "--bucket=photos", "--workers=2")
    first, here = pair.serve("first", *options, environment={"ZS3_MIRROR_FILE": str(file)})
    here.put("k").ok()
    first.wait_for_line("rejected the credentials")
    file.write_text(pair.line.url)
    first.process.send_signal(signal.SIGHUP)
    wait_until(lambda: pair.there.head("k").status == 200)


# --- Disks ----------------------------------------------------------------------------------------


def start_on_tmpfs(pair: Pair, options: str) -> Path:
    """Start the source on a small disk of its own. Returns the disk, as this process sees it."""
    disk = pair.folder / "first"
    disk.mkdir()
    pair.first, pair.here = pair.serve(
        "first",
        "--extension=mirror",
        "--bucket=photos",
        "--workers=2",
        environment={"ZS3_MIRROR": pair.line.url},
        prelude=with_mounts(
            ["-t", "tmpfs", "-o", options, "tmpfs", str(disk)], change=setup_code()
        ),
    )
    return Path(f"/proc/{pair.first.process.pid}/root{disk}")


@pytest.mark.slow
def test_a_deletion_on_a_full_disk_is_counted_and_reaches_the_target(pair: Pair) -> None:
    disk = start_on_tmpfs(pair, "size=1m")
    pair.here.put("k").ok()  # it is empty, so its deletion makes no room
    wait_until(lambda: pair.report()["caught_up"])
    with pytest.raises(OSError, match="No space"):
        (disk / ".filler").write_bytes(bytes(2**21))
    pair.here.delete("k").ok()
    for report in [pair.report() for _ in range(8)]:
        assert (report["queued"], report["caught_up"]) == (1, False)
        assert "cannot write" in report["problems"][0]
    (disk / ".filler").unlink()
    wait_until(lambda: pair.report()["caught_up"])
    assert pair.there.keys() == []


@pytest.mark.slow
def test_without_its_data_directory_the_mirror_writes_and_deletes_nothing(pair: Pair) -> None:
    provider, is_asked, release = pair.provider(), threading.Event(), threading.Event()
    pair.callback(release.set)
    pair.start_first(url=provider.url, RESYNC_SECONDS=0.2)
    pair.here.put("k", b"1").ok()
    pair.settle()

    def answer(asked: Asked) -> Answered:
        if asked.target == "/photos/k":
            is_asked.set()
            release.wait(30)
        return provider.forward(asked)

    provider.answer = answer
    pair.here.delete("k").ok()
    assert is_asked.wait(30)
    pair.here.put("k", b"2").ok()
    data = pair.folder / "first"
    data.rename(pair.folder / "away")
    data.mkdir()
    pair.first.wait_for_line("mirror: .*unmounted or replaced")
    release.set()
    time.sleep(1)  # for the mirror to do harm
    assert pair.there.get("k").body == b"1" and not [*data.iterdir()]
    data.rmdir()
    (pair.folder / "away").rename(data)
    wait_until(lambda: pair.there.get("k").body == b"2")


@pytest.mark.slow
def test_queued_changes_are_sent_once_from_a_read_only_disk(pair: Pair) -> None:
    pair.line.port = 0
    pair.start_first()
    pair.here.put("k", b"1").ok()
    pair.first.wait_for_line("cannot reach")
    pair.first.stop()
    provider, disk = pair.provider(), str(pair.folder / "first")
    first, _ = pair.serve(
        "first",
        "--extension=mirror",
        environment={"ZS3_MIRROR": provider.url},
        prelude=with_mounts(
            ["--bind", disk, disk], ["-o", "remount,bind,ro", disk], change=setup_code()
        ),
    )
    wait_until(lambda: report_of(first)["caught_up"])
    assert provider.writes() == ["PUT /photos", "PUT /photos/k"]


@pytest.mark.slow
def test_resyncs_that_find_nothing_write_nothing(pair: Pair) -> None:
    pair.start_first("--workers=2", RESYNC_SECONDS=0.0)
    pair.here.put("k").ok()
    pair.settle()

    def wait_for_resyncs() -> list[int]:
        for _ in range(3):
            began = time.time()
            wait_until(lambda began=began: pair.report()["last_resync"] > began)
        return [path.stat().st_mtime_ns for path in sorted(pair.folder.glob("first/.mirror/*"))]

    assert wait_for_resyncs() == wait_for_resyncs()


@pytest.mark.slow
def test_a_bucket_whose_disk_is_missing_stops_no_other_bucket(pair: Pair) -> None:
    pair.start_alone()
    pair.here.put("k").ok()
    pair.first.stop()
    (pair.folder / "first/absent").symlink_to(pair.folder / "not mounted")
    pair.start_first()
    pair.first.wait_for_line("cannot resync the bucket absent")
    wait_until(lambda: pair.there.head("k").status == 200)
    pair.here.delete("k").ok()
    wait_until(lambda: pair.there.head("k").status == 404)


def test_the_date_of_the_last_resync_follows_a_clock_that_is_set_back(pair: Pair) -> None:
    is_ahead = pair.folder / "clock-is-ahead"
    is_ahead.touch()
    clock = f"lambda now=time.time: now() + 600 * os.path.exists({str(is_ahead)!r})"
    pair.start_first(code=f"import os, time; time.time = {clock}", RESYNC_SECONDS=0.0)
    wait_until(lambda: (pair.report()["last_resync"] or 0) > time.time())
    is_ahead.unlink()
    wait_until(lambda: pair.report()["last_resync"] <= time.time())
