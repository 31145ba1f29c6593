"""A restore into an existing directory replaces only what it may, and keeps what it replaces."""

import errno
import os
import time

import pytest

import zs3
from support.corruption import flip_bit
from support.mirror_scenarios import files_in
from support.mirror_site import Site, contents, run_command
from support.mirrors import ENABLED, shown, tag
from support.stores import stored
from support.writes import deny_reading
from zs3_tools._remote.origins import ORIGIN, origin_of
from zs3_tools._remote.replaced_files import ReplacedFiles
from zs3_tools.commands import restore
from zs3_tools.commands._restore.destination import unless_changed
from zs3_tools.commands._restore.history import make_plan

SUSPENDED = ENABLED.replace(b"Enabled", b"Suspended")


@pytest.fixture
def site(tmp_path):
    """Two servers without a mirror. `there` has the backup."""
    with Site(tmp_path, mirror="") as site:
        yield site


def replaced(site):
    return sorted(files_in(site.data, ".replaced").values())


def test_an_older_object_needs_overwrite_and_a_newer_object_needs_overwrite_newer(site):
    site.put(older=b"older")
    for key in "older", "newer":
        site.there.put(key, b"backup").ok()
    site.clock.seconds += 0.5
    site.put(newer=b"newer")
    assert site.restore() == 1 and contents(site.here) == {"older": b"older", "newer": b"newer"}
    assert site.restore("--overwrite") == 1
    assert contents(site.here) == {"older": b"backup", "newer": b"newer"}
    assert site.restore("--overwrite-newer") == 0
    assert contents(site.here) == {"older": b"backup", "newer": b"backup"}
    assert replaced(site) == [b"newer", b"older"]


def test_a_deletion_removes_an_object_only_with_overwrite_and_unless_it_is_newer(site):
    site.enable_versioning(only_on_target=True)
    site.put(older=b"older")
    for key in "older", "newer":
        site.there.put(key, b"backup").ok()
        site.there.delete(key).ok()
    site.clock.seconds += 20
    site.put(newer=b"newer")
    assert site.restore() == 0 and site.here.keys() == ["newer", "older"]
    assert site.restore("--overwrite") == 0 and site.here.keys() == ["newer"]
    assert replaced(site) == [b"older"]


def test_a_delete_marker_destroys_no_null_version(site):
    site.enable_versioning(only_on_target=True)
    site.here.on_bucket("PUT", "versioning", SUSPENDED).ok()
    site.put(k=b"own")
    site.there.put("k", b"own").ok()
    site.there.delete("k").ok()
    assert site.restore("--overwrite") == 0
    assert site.here.keys() == [] and replaced(site) == [b"own"]


def test_an_identical_file_keeps_its_tags_without_overwrite(site):
    site.write("k", b"same")
    tag(site.here, "k", "own").ok()
    site.there.put("k", b"same", x_amz_tagging="t=backup").ok()
    for options, expected in ([], "own"), (["--overwrite"], "backup"):
        assert site.restore(*options) == 0 and shown(site.here, "k")[3] == [expected]


def test_files_that_are_set_aside_in_one_second_are_all_kept(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "the bucket is on another disk")

    monkeypatch.setattr(os, "link", refuse)
    files = ReplacedFiles(str(tmp_path))
    for body in b"first", b"second":
        (tmp_path / "k").write_bytes(body)
        files.keep_file(str(tmp_path / "k"), "photos", "k")
    assert sorted(files_in(tmp_path, ".replaced").values()) == [b"first", b"second"]


def test_as_of_keeps_the_last_copy_of_an_object_that_the_server_has_overwritten(site):
    site.enable_versioning(only_on_target=True)
    site.there.put("k", b"Monday").ok()
    site.there.on_bucket("PUT", "versioning", SUSPENDED).ok()
    site.clock.seconds += 20
    site.there.put("k", b"Tuesday").ok()
    assert site.restore("--current-only") == 0
    site.clock.seconds += 20
    moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))
    site.clock.seconds += 20
    site.there.put("k", b"ruined").ok()
    assert site.restore(f"--as-of={moment}") == 1 and contents(site.here) == {"k": b"Tuesday"}


def test_a_policy_that_only_the_data_directory_has_is_kept_and_reported(site):
    deny_reading(site.here, "k").ok()
    assert site.restore("--configuration") == 1 and "only the data directory" in site.output
    assert b"Deny" in site.here.on_bucket("GET", "policy").body


def test_a_corrupted_download_replaces_nothing_even_with_keep_mismatched(site, monkeypatch):
    monkeypatch.setattr(zs3, "verified_pieces", lambda body: [body])  # as on other providers
    site.put(k=b"intact")
    site.there.put("k", b"backup").ok()
    flip_bit(site.top / "target/photos/k")
    options = f"--data-dir={site.data}", "--overwrite", "--keep-mismatched"
    assert run_command(restore, site.url, *options)[0] == 1
    assert contents(site.here) == {"k": b"intact"}


def test_a_second_run_repairs_its_copy_and_keeps_the_tags_of_a_client(site):
    for key in "ours", "theirs":
        site.there.put(key, b"1", x_amz_tagging="t=old").ok()
    site.clock.seconds += 20
    assert site.restore() == 0
    flip_bit(site.bucket / "theirs")
    damaged = (site.bucket / "theirs").read_bytes()
    tag(site.here, "ours", "client").ok()
    for key in "ours", "theirs":
        tag(site.there, key, "new").ok()
    assert site.restore() == 0
    assert [shown(site.here, key)[3] for key in ("ours", "theirs")] == [["client"], ["new"]]
    assert site.here.get("theirs").body == b"1" and replaced(site) == [damaged]


@pytest.mark.parametrize("change", ["upload", "marker", "removal"])
def test_an_object_that_a_client_writes_during_the_restore_is_kept(site, monkeypatch, change):
    def write_first(*arguments, link=zs3.os.link):
        if ".replaced" in arguments[1]:  # the restore has decided to replace the old object
            site.here.put("k", b"client").ok()
        return link(*arguments)

    site.enable_versioning(only_on_target=True)
    if change == "marker":
        site.here.on_bucket("PUT", "versioning", SUSPENDED).ok()
    site.put(k=b"old")
    site.there.put("k", b"old" if change == "marker" else b"backup").ok()
    if change != "upload":
        site.there.delete("k").ok()
    monkeypatch.setattr(zs3.os, "link", write_first)
    _, output = run_command(restore, site.url, f"--data-dir={site.data}", "--overwrite")
    assert "a client wrote" in output and contents(site.here) == {"k": b"client"}


def test_a_restore_spares_an_object_that_a_client_has_just_uploaded_again(store):
    stored(store, b"same")
    condition = unless_changed(store.stat_object("bucket", "k"))
    condition.check(store.stat_object("bucket", "k"))
    store.files.skipped_ns = 60 * 10**9
    stored(store, b"same", **{"x-amz-meta-color": "red"})
    with pytest.raises(ValueError, match="a client wrote"):
        store.delete_object("bucket", "k", condition)


def test_a_clients_version_on_top_of_a_restored_version_is_a_conflict():
    sent = zs3.ObjectInfo("k", 1, "sent", 200)
    headers = {ORIGIN: origin_of(zs3.Version("k", sent))}
    restored = zs3.Version("k", zs3.ObjectInfo("k", 1, sent.etag, sent.modified, headers))
    remote = [zs3.Version("k", zs3.ObjectInfo("k", 1, "latest", 400))]
    assert not make_plan([restored], remote).is_conflict
    assert make_plan(
        [restored, zs3.Version("k", zs3.ObjectInfo("k", 1, "own", 300))], remote
    ).is_conflict
