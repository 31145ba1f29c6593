"""What a resync changes on the target, and what the mirror may leave to a resync."""

import shutil
import threading

import pytest

from support.mirror_site import Site, contents
from support.mirrors import Pair, error, history, objects, report_of, setup_code, shown
from support.servers import CHANGED, distributed, wait_until


def tags(s3):
    return dict(zip(*shown(s3, "k")[2:], strict=True))


@pytest.mark.parametrize("color", ["old", "new"])
def test_a_resync_adds_tags_but_changes_none_of_the_targets_tags(site, color):
    site.here.put("k", b"same", x_amz_tagging="both=target&target=1", x_amz_meta_color="old").ok()
    site.start(mirror="")
    site.here.put("k", b"same", x_amz_tagging="both=source&source=1", x_amz_meta_color=color).ok()
    site.start()
    assert site.there.head("k").headers["x-amz-meta-color"] == color
    assert tags(site.there) == {"both": "target", "source": "1", "target": "1"}


def test_a_client_that_copies_an_object_back_removes_no_tags(site):
    site.here.put("single", b"1", x_amz_tagging="keep=yes").ok()
    site.here.multipart("parts", [b"1"], x_amz_tagging="keep=yes").ok()
    before = objects(site.there)
    (site.top / "empty").mkdir()
    site.switch_to(site.top / "empty")
    for key in before:
        site.here.put(key, b"1", x_amz_meta_mtime="1").ok()
    assert objects(site.there) == before


@pytest.mark.parametrize("has_versions", [False, True])
def test_an_old_backup_replaces_nothing_newer_even_with_mirror_overwrite(site, has_versions):
    if has_versions:
        site.enable_versioning()
    site.put(k=b"Monday")
    backup = shutil.copytree(site.data, site.top / "backup")
    site.put(k=b"Friday")
    site.switch_to(backup, mirror_overwrite=True)
    assert history(site.there, "k") == [b"Monday", b"Friday"][not has_versions :]
    assert site.status()["mirror"]["different_keys"] == ["photos/k"]


def test_an_old_backup_does_not_bring_back_a_deleted_tag(site):
    site.here.put("k", b"1", x_amz_tagging="expire=yes").ok()
    backup = shutil.copytree(site.data, site.top / "backup")
    site.here.on_key("DELETE", "k", "tagging").ok()
    site.switch_to(backup)
    assert tags(site.there) == {}


def test_a_file_that_is_lost_before_it_is_sent_deletes_nothing(site):
    site.put(k=b"old")
    site.reject("ServiceUnavailable")
    site.put(k=b"new")
    (site.bucket / "k").unlink()
    site.heal()
    site.wait()
    assert contents(site.there) == {"k": b"old"}


def test_a_server_for_tests_sends_a_long_queue_before_it_responds(site, monkeypatch):
    monkeypatch.setattr("zs3_tools.extensions._mirror.worker.MAX_LOADED", 3)
    keys = [f"brief-{number}" for number in range(30)]
    site.put(k=b"1")
    site.reject("ServiceUnavailable")
    site.put(**dict.fromkeys(keys, b"1"))
    site.put(**dict.fromkeys(keys))
    site.heal()
    site.put(k=None)
    assert contents(site.there) == {}


def test_an_object_that_the_source_has_lost_is_reported_until_that_is_accepted(site):
    site.put(k=b"1")
    (site.bucket / "k").unlink()
    site.wait()
    site.put(new=b"2")
    assert "lacks objects" in site.problems() and site.status()["mirror"]["only_on_target"] == 1
    site.start(mirror_overwrite=True)
    site.start()
    assert site.problems() == "" and contents(site.there) == {"k": b"1", "new": b"2"}


@pytest.mark.parametrize("is_node", [False, True])
def test_only_a_node_repeats_a_resync_soon_after_it_has_found_a_difference(tmp_path, is_node):
    with Site(tmp_path, distributed=is_node) as site:
        site.start(mirror="")
        site.put(k=b"ours")
        site.there.put("k", b"theirs").ok()
        site.start()
        assert "differ" in site.problems()
        site.there.put("k", b"ours").ok()  # as another node would, which had queued the upload
        site.wait(10)
        assert ("differ" not in site.problems()) == is_node


@pytest.mark.parametrize("differs", [False, True])
def test_a_node_resyncs_only_hourly_unless_a_difference_is_new(tmp_path, differs):
    with Site(tmp_path, distributed=True) as site:
        site.start(mirror="")
        site.put(k=b"ours")
        site.there.put("k", b"theirs" if differs else b"ours").ok()
        site.start()
        for _ in range(12 if differs else 0):  # the pause doubles until it is an hour
            site.wait()
        assert ("differ" in site.problems()) == differs
        site.put(lost=b"1")
        site.there.delete("lost").ok()  # only a resync notices that
        site.wait(1800)
        assert "lost" not in contents(site.there)
        site.wait(1801)
        assert "lost" in contents(site.there)


def test_a_resync_that_an_outage_interrupts_is_repeated(site):
    for key in "ab":
        site.write(key, b"1")
    site.reject("ServiceUnavailable", lambda request: request.key or "location" in request.query)
    site.wait()
    assert not site.status()["mirror"]["caught_up"]
    site.heal()
    site.wait(61)
    assert site.status()["mirror"]["caught_up"] and site.there.keys() == ["a", "b"]


def test_a_rejected_deletion_is_sent_after_a_restart(site):
    site.put(k=b"1")
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.put(k=None)
    site.stop()
    site.heal()
    site.start()
    assert site.there.keys() == []


def test_a_full_backlog_drops_no_deletion_because_no_resync_would_find_it(tmp_path):
    with Pair(tmp_path) as pair:
        provider = pair.provider()
        provider.answer = lambda asked: (
            error(403, "AccessDenied") if asked.method == "DELETE" else provider.forward(asked)
        )
        limits = {"MAX_REJECTED": 0, "MAX_RETRY_SECONDS": 0.01, "POLL_SECONDS": 0.01}
        pair.start_first(url=provider.url, **limits)
        pair.here.put("k").ok()
        pair.settle()
        pair.here.delete("k").ok()
        pair.first.wait_for_line("cannot replicate")
        provider.answer = provider.forward
        wait_until(lambda: not pair.there.keys(), 10)


@pytest.mark.heavy
def test_a_node_that_stops_during_a_resync_reports_no_lost_objects(tmp_path):
    """The target lists a new object at a moment when the node can no longer look it up."""
    is_listing = threading.Event()
    may_list = threading.Event()

    def answer(asked):
        if "list-type" in asked.target and "max-keys=1&" not in f"{asked.target}&":
            is_listing.set()
            may_list.wait(100)
        return link.forward(asked)

    with Pair(tmp_path) as pair:
        pair.callback(may_list.set)
        link = pair.provider()
        link.answer = answer
        slow_exit = "\nimport time; os._exit = lambda status: time.sleep(100)"
        pair.start_first(*distributed([]), url=link.url, code=slow_exit)
        assert is_listing.wait(60)
        pair.here.put("k", b"new").ok()
        wait_until(lambda: pair.there.head("k").status == 200)
        wait_until(lambda: not pair.report()["queued"])
        pair.first.process.terminate()
        pair.first.wait_for_line("stopped by a signal")
        may_list.set()
        result = pair.first.wait_for_line("mirror: resync (finished|incomplete)")
        pair.first.kill()
        assert "incomplete" in result and "1 only on the target" not in result
        pair.start_first(*distributed([]), url=link.url)
        pair.settle()
        wait_until(lambda: pair.report()["caught_up"])


def test_the_error_of_a_resync_does_not_outlast_a_restart(tmp_path):
    with Pair(tmp_path) as pair:
        link = pair.provider()
        options = "--extension=mirror", f"--mirror={link.url}"
        (tmp_path / "source").mkdir()
        (tmp_path / "source/photos").symlink_to(tmp_path / "disk")
        server, _ = pair.serve("source", *options, prelude=CHANGED.format(setup_code()))
        wait_until(lambda: report_of(server)["resync_error"])
        server.stop()
        (tmp_path / "disk").mkdir()
        has_begun, may_go_on = threading.Event(), threading.Event()

        def answer(asked):
            has_begun.set()
            may_go_on.wait(60)
            return link.forward(asked)

        link.answer = answer
        server, _ = pair.serve("source", *options, prelude=CHANGED.format(setup_code()))
        pair.callback(may_go_on.set)
        assert has_begun.wait(60) and report_of(server)["problems"] == []
