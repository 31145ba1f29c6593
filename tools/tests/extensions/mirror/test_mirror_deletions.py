"""The mirror sends a deletion only after the earlier writes of its bucket."""

import base64
import hashlib
import os
import re
import threading
import time

import pytest

from support.corruption import flip_bit
from support.mirror_scenarios import files_in
from support.mirrors import ENABLED, Answered, Asked, Pair, Provider, error, history, next_second
from support.servers import wait_until

QUICK = {"FIRST_RETRY_SECONDS": 0.05, "MAX_RETRY_SECONDS": 0.05}
FULL = error(400, "XMinioAdminBucketQuotaExceeded")
TOO_LONG = error(400, "KeyTooLongError")


def key_of(target: str) -> str:
    return target.removeprefix("/photos/").partition("?")[0]


def start(pair: Pair, rejected: dict[str, Answered], **constants: float) -> Provider:
    """Mirror the keys `old` and `other` to a target that rejects the uploads of some keys."""
    provider = pair.provider()
    provider.answer = lambda asked: (
        (asked.method == "PUT" and rejected.get(key_of(asked.target))) or provider.forward(asked)
    )
    pair.start_first(url=provider.url, **QUICK | constants)
    for key in ("old", "other"):
        pair.here.put(key, key.encode()).ok()
    pair.settle()
    return provider


def rename(pair: Pair, old: str, new: str) -> None:
    pair.here.copy(old, new).ok()
    pair.here.delete(old).ok()


def wait_for_rejections(provider: Provider, key: str) -> None:
    """Wait until the mirror has had every chance to give up on a key."""

    def count() -> int:
        return sum(
            each.method == "PUT" and key_of(each.target) == key for each in provider.requests
        )

    before = count()
    wait_until(lambda: count() > before + 6)


@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.heavy
def test_a_chain_of_renames_waits_for_a_full_target_also_after_a_restart(
    pair: Pair, has_versions: bool
) -> None:
    rejected = {"middle": FULL, "new": FULL}
    provider = start(pair, rejected)
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.here.put("middle", b"old").ok()
    pair.here.delete("old").ok()
    pair.here.put("new", b"old").ok()
    pair.here.delete("middle").ok()
    pair.first.kill()
    pair.start_first(url=provider.url, **QUICK)
    wait_for_rejections(provider, "new")
    assert pair.there.keys() == ["old", "other"]
    assert (
        "Deletions that wait, so that the target stays complete: 2." in pair.report()["problems"][0]
    )
    rejected.clear()
    wait_until(lambda: pair.there.keys() == ["new", "other"])


@pytest.mark.heavy
def test_a_deletion_does_not_wait_for_a_later_write_or_for_another_bucket(pair: Pair) -> None:
    provider = start(pair, {"later": FULL})
    pair.here.on_bucket("PUT", bucket="second").ok()
    pair.here.request("PUT", "/second/k").ok()
    wait_until(lambda: pair.there.request("HEAD", "/second/k").status == 200)
    pair.first.stop()
    provider.port = 0
    pair.start_first(url=provider.url, **QUICK)
    pair.here.delete("old").ok()
    pair.here.put("later").ok()
    pair.here.request("DELETE", "/second/k").ok()
    provider.port = pair.second.port
    wait_until(lambda: pair.there.keys() == ["other"])
    wait_until(lambda: pair.there.request("HEAD", "/second/k").status == 404)


@pytest.mark.slow
def test_an_object_that_can_never_be_stored_holds_back_only_its_original(pair: Pair) -> None:
    provider = start(pair, {"new": TOO_LONG})
    rename(pair, "old", "new")
    pair.here.delete("other").ok()
    wait_until(lambda: pair.there.keys() == ["old"])
    wait_for_rejections(provider, "new")
    assert pair.there.keys() == ["old"]
    pair.here.delete("new").ok()
    wait_until(lambda: not pair.there.keys())


@pytest.mark.heavy
def test_a_new_object_waits_until_the_renamed_object_has_arrived(pair: Pair) -> None:
    rejected = {"new": FULL}
    provider = start(pair, rejected)
    pair.here.copy("old", "new").ok()
    pair.here.delete("old").ok()
    pair.here.put("old", b"next").ok()
    pair.first.kill()
    pair.start_first(url=provider.url, **QUICK)
    wait_for_rejections(provider, "new")
    assert pair.there.get("old").body == b"old"
    rejected.clear()
    wait_until(lambda: [pair.there.get(key).body for key in ("old", "new")] == [b"next", b"old"])


@pytest.mark.slow
def test_a_deletion_waits_for_an_earlier_rollback(pair: Pair) -> None:
    rejected: dict[str, Answered] = {}
    provider = start(pair, rejected)
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    version = pair.here.put("old", b"mistake").ok().headers["x-amz-version-id"]
    pair.settle()
    rejected["old"] = FULL
    pair.here.on_key("DELETE", "old", {"versionId": version}).ok()
    pair.here.delete("other").ok()
    wait_for_rejections(provider, "old")
    assert pair.there.keys() == ["old", "other"]


@pytest.mark.heavy
@pytest.mark.parametrize("fault", ["emptied", "emptied and renamed", "flipped", "flipped in parts"])
def test_the_original_is_kept_if_a_renamed_file_is_damaged_before_it_is_sent(
    pair: Pair, fault: str
) -> None:
    provider = start(pair, {})
    pair.first.stop()
    pair.start_first()
    pair.line.port = 0
    if fault == "flipped in parts":
        pair.here.multipart("new", [b"old"]).ok()
        pair.here.delete("old").ok()
    else:
        rename(pair, "old", "between")
        rename(pair, "between", "new")
    path = pair.folder / "first/photos/new"
    if "flipped" in fault:
        flip_bit(path)
    else:
        path.write_bytes(b"")
        os.utime(path, (0, time.time() + 5))
    if fault == "emptied and renamed":
        rename(pair, "new", "newest")
    pair.first.stop()
    pair.start_first(url=provider.url, **QUICK)
    if "flipped" in fault:
        wait_for_rejections(provider, "new")
        assert pair.there.get("old").body == b"old"
        return
    wait_until(lambda: pair.there.head("old").status == 404)
    assert [*files_in(pair.folder / "first", ".replaced").values()] == [b"old"]


@pytest.mark.slow
@pytest.mark.parametrize("is_rotated", [False, True])
@pytest.mark.parametrize("is_chain", [False, True])
@pytest.mark.heavy_after_first
def test_the_original_is_saved_if_a_renamed_file_is_lost_before_it_is_sent(
    pair: Pair, is_chain: bool, is_rotated: bool
) -> None:
    rejected = {"between": FULL, "new": FULL}
    provider = start(pair, rejected)
    rename(pair, "old", "between" if is_chain else "new")
    if is_chain:
        rename(pair, "between", "new")
    if is_rotated:
        pair.here.put("old", b"next").ok()
    wait_for_rejections(provider, "new")
    assert pair.there.get("old").body == b"old"
    (pair.folder / "first/photos/new").unlink()
    wait_until(lambda: pair.there.get("old").body != b"old")
    assert [*files_in(pair.folder / "first", ".replaced").values()] == [b"old"]


@pytest.mark.slow
def test_nothing_is_saved_if_the_deletion_of_a_renamed_file_is_far_back_in_the_queue(
    pair: Pair,
) -> None:
    pair.start_first(**QUICK)
    pair.here.put("old", b"old").ok()
    pair.settle()
    pair.line.port = 0
    pair.first.stop()
    pair.start_first(MAX_LOADED=1, **QUICK)
    rename(pair, "old", "between")
    rename(pair, "between", "new")
    pair.line.port = pair.second.port
    wait_until(lambda: pair.there.keys() == ["new"])
    assert not (pair.folder / "first/.replaced").exists()


@pytest.mark.slow
@pytest.mark.parametrize("change", ["metadata", "rename", "rename and back"])
@pytest.mark.heavy_after_first
def test_the_copy_of_an_emptied_file_is_saved_before_a_client_change_replaces_it(
    pair: Pair, change: str
) -> None:
    rejected = {}
    provider = start(pair, rejected)
    path = pair.folder / "first/photos/old"
    path.write_bytes(b"")
    os.utime(path, (0, time.time() + 5))
    if change == "metadata":
        rejected["old"] = FULL
        pair.here.copy("old", "old", x_amz_metadata_directive="REPLACE").ok()
        wait_for_rejections(provider, "old")  # the copy is saved only once
    else:
        rejected["new"] = FULL
        rename(pair, "old", "new")
    if change == "rename and back":
        rename(pair, "new", "old")
    rejected.clear()
    wait_until(lambda: pair.there.get("old").body != b"old")
    assert [*files_in(pair.folder / "first", ".replaced").values()] == [b"old"]


@pytest.mark.slow
def test_a_deletion_that_an_earlier_release_has_queued_for_an_edited_file_is_sent(
    pair: Pair,
) -> None:
    pair.start_first(**QUICK)
    pair.here.put("old", b"old").ok()
    pair.settle()
    pair.line.port = 0
    (pair.folder / "first/photos/old").write_bytes(b"edited")
    pair.here.delete("old").ok()
    pair.first.stop()
    [path] = [*(pair.folder / "first/.mirror/notes").iterdir()]
    text, count = re.subn(r'"replaced":".*?"', '"is_edited": true', path.read_text())
    assert count
    path.write_text(text)
    pair.line.port = pair.second.port
    pair.start_first(**QUICK)
    pair.settle()
    assert pair.there.keys() == []
    assert [*files_in(pair.folder / "first", ".replaced").values()] == [b"old"]


@pytest.mark.slow
@pytest.mark.parametrize("has_versions", [False, True])
def test_an_edit_in_the_second_of_the_upload_is_sent(pair: Pair, has_versions: bool) -> None:
    pair.start_first()
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.settle()
    next_second()
    pair.here.put("k", b"old").ok()
    pair.settle()
    pair.first.stop()
    path = pair.folder / "first/photos/k"
    path.write_bytes(b"new")
    os.utime(path, (0, int((pair.folder / "second/photos/k").stat().st_mtime) + 0.999))
    pair.start_first()
    pair.settle()
    assert pair.there.get("k").body == b"new"
    saved = [*files_in(pair.folder / "first", ".replaced").values()]
    assert history(pair.there, "k")[:-1] + saved == [b"old"]


@pytest.mark.heavy
@pytest.mark.parametrize("has_versions", [False, True])
def test_an_edit_during_the_upload_is_sent(pair: Pair, has_versions: bool) -> None:
    provider = start(pair, {})
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()

    def edit_and_forward(asked):
        if asked.method == "PUT" and key_of(asked.target) == "k":
            provider.answer = provider.forward
            time.sleep(0.05)  # for coarse timestamps
            (pair.folder / "first/photos/k").write_bytes(b"new")
            next_second()
            next_second()  # the clocks may seem to differ by almost a second
        return provider.forward(asked)

    provider.answer = edit_and_forward
    pair.here.put("k", b"old").ok()
    pair.settle()
    pair.first.stop()
    pair.start_first(url=provider.url)
    pair.settle()
    assert pair.there.get("k").body == b"new"
    saved = [*files_in(pair.folder / "first", ".replaced").values()]
    assert history(pair.there, "k")[:-1] + saved == [b"old"]


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"OLD", b"old"])
@pytest.mark.parametrize("new_key", ["new", "old"])
def test_a_copy_of_a_backdated_edit_saves_the_original_unless_the_key_keeps_its_content(
    pair: Pair, content: bytes, new_key: str
) -> None:
    start(pair, {})
    path = pair.folder / "first/photos/old"
    path.write_bytes(content)
    os.utime(path, (0, 1e9))
    pair.here.copy("old", new_key, x_amz_metadata_directive="REPLACE").ok()
    if new_key != "old":
        pair.here.delete("old").ok()
    pair.settle()
    assert pair.there.get(new_key).body == content
    saved = [*files_in(pair.folder / "first", ".replaced").values()]
    assert saved == ([] if (content, new_key) == (b"old", "old") else [b"old"])


@pytest.mark.slow
@pytest.mark.parametrize("case", ["renamed back", "full queue"])
def test_the_original_of_a_lost_file_is_saved_after_an_outage(pair: Pair, case: str) -> None:
    pair.start_first(**QUICK)
    pair.here.put("old", b"old").ok()
    pair.settle()
    pair.line.port = 0
    pair.first.stop()
    pair.start_first(MAX_QUEUED=1, COUNT_SECONDS=1e-6, **QUICK)
    pair.here.put("filler").ok()
    rename(pair, "old", "new")
    if case == "renamed back":
        rename(pair, "new", "old")
    (pair.folder / "first/photos" / ("old" if case == "renamed back" else "new")).unlink()
    pair.line.port = pair.second.port
    wait_until(lambda: pair.there.keys() == ["filler"])
    assert [*files_in(pair.folder / "first", ".replaced").values()] == [b"old"]


@pytest.mark.slow
@pytest.mark.parametrize("is_batch", [False, True])
def test_deleting_a_noncurrent_version_does_not_replace_a_newer_object(
    pair: Pair, is_batch: bool
) -> None:
    pair.start_first()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    version = pair.here.put("k", b"sunday").ok().headers["x-amz-version-id"]
    pair.here.put("k", b"monday").ok()
    pair.settle()
    pair.there.put("k", b"friday").ok()
    if is_batch:
        body = f"<Delete><Object><Key>k</Key><VersionId>{version}</VersionId></Object></Delete>"
        digest = base64.b64encode(hashlib.md5(body.encode()).digest()).decode()
        pair.here.on_bucket("POST", "delete", body.encode(), {"content-md5": digest}).ok()
    else:
        pair.here.on_key("DELETE", "k", {"versionId": version}).ok()
    pair.settle()
    assert history(pair.here, "k") == [b"monday"]
    assert pair.there.get("k").body == b"friday"


@pytest.mark.parametrize("cause", ["the extension was off", "the queue was full"])
@pytest.mark.heavy
def test_a_deletion_waits_for_a_write_that_only_a_resync_finds(pair: Pair, cause: str) -> None:
    rejected = {"new": FULL}
    provider = start(pair, rejected)
    pair.first.stop()
    if cause == "the extension was off":
        pair.start_alone()
        pair.here.put("new", b"old").ok()
        pair.first.stop()
        pair.start_first(url=provider.url, **QUICK)
    else:
        pair.start_first(url=provider.url, MAX_QUEUED=0, **QUICK)
        pair.settle()
        pair.here.put("new", b"old").ok()
    pair.here.delete("old").ok()
    wait_for_rejections(provider, "new")
    pair.first.kill()
    pair.start_first(url=provider.url, **QUICK)
    wait_for_rejections(provider, "new")
    assert pair.there.keys() == ["old", "other"]
    rejected.clear()
    wait_until(lambda: pair.there.keys() == ["new", "other"])


@pytest.mark.heavy
def test_a_deletion_still_waits_if_a_client_renames_what_a_resync_has_found(pair: Pair) -> None:
    rejected = {"found": FULL, "renamed": FULL}
    provider = start(pair, rejected)
    pair.first.stop()
    (pair.folder / "first/photos/found").write_bytes(b"it takes the place of old")
    pair.start_first(url=provider.url, **QUICK)
    wait_for_rejections(provider, "found")
    pair.here.delete("old").ok()
    rename(pair, "found", "renamed")
    wait_for_rejections(provider, "renamed")
    assert pair.there.keys() == ["old", "other"]
    rejected.clear()
    wait_until(lambda: pair.there.keys() == ["other", "renamed"])


@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.parametrize("has_old_copy", [False, True])
@pytest.mark.heavy
def test_a_deletion_waits_if_a_found_key_is_renamed_before_the_queue_is_read(
    pair: Pair, has_versions: bool, has_old_copy: bool
) -> None:
    """The key's turn finds no object, and the mirror has not read the client's deletion yet."""
    rejected = {"renamed": FULL}
    provider = start(pair, rejected)
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    if has_old_copy:
        pair.here.put("found", b"an earlier object").ok()
    pair.settle()
    pair.first.stop()
    pair.start_alone()
    next_second()
    pair.here.put("found", b"it takes the place of old").ok()
    pair.first.stop()

    answer = provider.answer
    turn_has_begun = threading.Event()
    is_renamed = threading.Event()

    def answer_after_the_rename(asked: Asked) -> Answered:
        if asked.method == "HEAD" and key_of(asked.target) == "found":
            turn_has_begun.set()
            is_renamed.wait(30)
        return answer(asked)

    provider.answer = answer_after_the_rename
    pair.start_first(url=provider.url, POLL_SECONDS=1.0, **QUICK)
    assert turn_has_begun.wait(30)
    pair.here.delete("old").ok()
    rename(pair, "found", "renamed")
    is_renamed.set()
    wait_for_rejections(provider, "renamed")
    assert pair.there.keys() == ["found"] * has_old_copy + ["old", "other"]
    rejected.clear()
    wait_until(lambda: pair.there.keys() == ["other", "renamed"])


@pytest.mark.slow
def test_many_held_deletions_do_not_hold_up_later_writes(pair: Pair) -> None:
    start(pair, {"new": FULL}, MAX_LOADED=4)
    pair.here.put("new").ok()
    for key in "abcdefgh":
        pair.here.put(key).ok()
        pair.here.delete(key).ok()
    pair.here.put("last").ok()
    wait_until(lambda: "last" in pair.there.keys())  # noqa: SIM118 - not a dictionary
