"""The target's object goes only once a client has given it up, or it is saved in .replaced."""

import os
import shutil

import pytest

from support.corruption import flip_bit, keeping_times
from support.mirror_scenarios import files_in
from support.mirror_site import Site, contents
from support.mirrors import MIB, error


def saved(site):
    return sorted(files_in(site.data, ".replaced").values())


def test_each_upload_that_an_edit_replaces_is_saved(site):
    for body in b"first", b"second":
        site.put(k=body)
        site.write("k", b"edited " + body)
        site.wait()
    assert contents(site.there) == {"k": b"edited second"}
    assert saved(site) == [b"first", b"second"]


def test_of_many_edits_the_first_and_the_latest_copy_of_each_key_are_saved(site):
    for number in range(4):
        for key in "ab":
            site.write(key, f"{key}{number}".encode())
            os.utime(site.bucket / key, (0, 0))  # only the ctime shows the edit
        site.wait()
    assert contents(site.there) == {"a": b"a3", "b": b"b3"}
    assert saved(site) == [b"a0", b"a2", b"b0", b"b2"]
    site.write("a", b"unsent edit")
    site.put(a=None)
    assert saved(site) == [b"a0", b"a2", b"a3", b"b0", b"b2"]


def test_a_client_gives_up_only_the_object_that_it_has_seen(site):
    site.put(seen=b"1", deleted=b"2", replaced=b"3", edited=b"4")
    site.there.put("deleted", b"theirs 2").ok()
    site.there.put("replaced", b"theirs 3").ok()
    site.write("edited", b"edit")
    site.put(seen=b"new", deleted=None, replaced=b"new", edited=b"new")
    assert contents(site.there) == dict.fromkeys(["seen", "replaced", "edited"], b"new")
    assert saved(site) == [b"4", b"theirs 2", b"theirs 3"]


def test_a_new_key_does_not_replace_an_object_that_the_source_never_had(site):
    site.put(k=b"only copy")
    (site.top / "empty").mkdir()
    site.switch_to(site.top / "empty")
    site.put(k=b"new")
    assert contents(site.there) == {"k": b"only copy"} and "never had" in site.problems()


def test_the_original_is_saved_if_its_new_name_is_lost_during_an_outage(site):
    site.put(old=b"first")
    for successor in b"second", b"third":
        site.reject("ServiceUnavailable")
        site.here.copy("old", "new").ok()
        site.put(old=None)
        site.put(old=successor)
        (site.bucket / "new").unlink()
        site.heal()
        site.wait()
    assert contents(site.there) == {"old": b"third"} and saved(site) == [b"first", b"second"]


@pytest.mark.parametrize("body", [b"other", None])
def test_an_original_that_changes_while_it_is_saved_rejects_no_key(site, portal, body):
    def answer(asked):
        if (asked.method, asked.target) == ("GET", "/photos/old"):
            (site.there.put("old", body) if body else site.there.delete("old")).ok()
            portal.heal()
        return portal.forward(asked)

    site.put(old=b"first")
    site.reject("ServiceUnavailable")
    site.here.copy("old", "new").ok()
    site.put(old=None)
    (site.bucket / "new").unlink()
    site.heal()
    portal.answer = answer
    site.wait(61)
    assert portal.answer != answer and "cannot replicate" not in str(site.status())


def test_nothing_is_deleted_once_the_data_directory_is_gone(site):
    def unmount(request):
        if (request.method, request.key) == ("HEAD", "k") and site.data.exists():
            site.data.rename(site.top / "unmounted")

    site.put(k=b"1")
    site.target.set_gate(unmount)
    site.here.delete("k")
    assert not site.data.exists() and contents(site.there) == {"k": b"1"}


@pytest.mark.parametrize("code", ["AccessDenied", "InvalidObjectState"])
def test_a_copy_that_cannot_be_downloaded_stays(site, code):
    site.put(k=b"old")
    site.write("k", b"edited")
    with site.provider() as provider:
        provider.answer = lambda asked: (
            error(403, code)
            if (asked.method, asked.target) == ("GET", "/photos/k")
            else provider.forward(asked)
        )
        site.start(mirror=provider.url)
        site.put(k=b"edited")
    assert contents(site.there) == {"k": b"old"} and saved(site) == []


def test_a_copy_stays_until_there_is_room_to_save_it_and_is_saved_once(site, monkeypatch):
    site.put(k=b"old")
    site.write("k", b"edited")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: (1000, 948, 52))  # 5% less one byte is left
        site.wait()
    assert contents(site.there) == {"k": b"old"} and "Make room" in site.problems()
    site.reject("AccessDenied", lambda request: request.method == "PUT" and request.key)
    site.wait()
    site.heal()
    site.wait()
    assert contents(site.there) == {"k": b"edited"} and saved(site) == [b"old"]


@pytest.mark.parametrize("is_corrupted_on_target", [False, True])
def test_deleting_a_file_that_was_never_edited_saves_nothing(site, is_corrupted_on_target):
    site.write("k", b"old")
    site.wait()
    if is_corrupted_on_target:
        with keeping_times(path := site.top / "target/photos/k"):
            os.truncate(path, 1)
    site.put(k=None)
    assert site.there.keys() == [] and saved(site) == []


def test_a_write_replaces_a_copy_that_the_target_reports_as_corrupted(site):
    site.put(k=b"same")
    with keeping_times(path := site.top / "target/photos/k"):
        os.truncate(path, 1)
    site.put(k=b"same")
    assert contents(site.there) == {"k": b"same"}


@pytest.mark.parametrize("first_part", [0, 1, 5 * MIB])
def test_a_corrupted_file_does_not_replace_its_copy(tmp_path, first_part):
    with Site(tmp_path, min_part_size=1) as site:
        site.put(k=b"old")
        site.reject("ServiceUnavailable")
        if first_part:
            site.here.multipart("k", [b"1" * first_part, b"2"]).ok()
        else:
            site.put(k=b"new")
        flip_bit(site.bucket / "k")
        site.heal()
        site.wait(61)
        assert contents(site.there) == {"k": b"old"}
        assert ("corrupted" if first_part else "BadDigest") in site.problems()


def test_a_move_to_another_bucket_waits_for_its_copy(site):
    site.put(old=b"1", other=b"2")
    site.here.on_bucket("PUT", bucket="second").ok()
    site.reject("InsufficientStorage", lambda request: request.method == "PUT" and request.key)
    site.here.request("PUT", "/second/new", headers={"x-amz-copy-source": "photos/old"}).ok()
    site.put(old=None, other=None)
    assert site.there.keys() == ["old"]
    site.heal()
    site.wait(61)
    assert site.there.keys() == []


def test_two_keys_that_swap_their_objects_do_not_wait_for_each_other(site):
    site.put(a=b"a", b=b"b")
    site.reject("ServiceUnavailable")
    for old, new in [("a", "temporary"), ("b", "a"), ("temporary", "b")] * 3:
        site.here.copy(old, new).ok()
        site.here.delete(old).ok()
    site.heal()
    site.wait(61)
    assert contents(site.there) == {"a": b"b", "b": b"a"}
