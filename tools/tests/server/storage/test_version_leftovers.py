"""Deleting and replacing versions works whatever a crash or another application has left."""

import contextlib
import errno
import json
import os
import shutil
import sys

import pytest

import zs3
from support.boto import raw_client
from support.stores import stored
from support.versions import id_of, set_versioning
from support.writes import deny_reading
from zs3 import VersionName
from zs3_tools.server.storage import versioned_files
from zs3_tools.server.storage.versions import SUSPENDED

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs extended attributes")


def test_a_version_keeps_its_id_if_only_the_record_without_it_fits_an_attribute(store, monkeypatch):
    def set_short(file, name, value, setxattr=os.setxattr):
        if len(value) > 68:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        setxattr(file, name, value)

    store.versions.set_state("bucket", zs3.ENABLED)
    monkeypatch.setattr(os, "setxattr", set_short)
    assert stored(store, b"new").headers == store.stat_object("bucket", "k").headers != {}


@pytest.mark.parametrize("is_null", [False, True])
def test_a_record_that_outgrows_its_attribute_stays_with_the_saved_link(
    store, monkeypatch, tmp_path, is_null
):
    def set_short(file, name, value, *flags, setxattr=os.setxattr):
        if len(value) > 1000:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        setxattr(file, name, value, *flags)

    def history():
        found = store.versions.scan("bucket", "", "", "", "")
        return [(each.id, each.info.etag, each.info.headers.get(zs3.TAGS)) for each in found]

    monkeypatch.setattr(os, "setxattr", set_short)
    store.versions.set_state("bucket", SUSPENDED if is_null else zs3.ENABLED)
    etag = stored(store, b"content").etag
    [(version, _, _)] = history()
    store.versions.set_state("bucket", zs3.ENABLED)
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    store.files.delete_version("bucket", "k", marker)  # the version now has two links
    tags = "a=" + "b" * 1000
    store.change("bucket", "k", zs3.TAGS, tags)
    assert history() == [(version, etag, tags)]
    (tmp_path / "bucket/k").unlink()
    assert history() == [(version, etag, tags)]


def test_deleting_an_older_or_unknown_version_changes_nothing_else(store):
    def delete(version):
        return zs3.MARKER in store.files.delete_version("bucket", "k", version)

    stored(store, b"null")
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"old")
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    current = stored(store, b"current")
    assert [delete(marker), delete("null"), delete("null")] == [True, False, False]
    assert store.stat_object("bucket", "k").etag == current.etag


def test_a_write_while_versioning_is_suspended_replaces_the_saved_null_version(store):
    stored(store, b"null")
    for state in zs3.ENABLED, SUSPENDED:
        store.versions.set_state("bucket", state)
        stored(store, state.encode())
    assert not store.files.named("bucket", "k", "null")


def test_a_marker_that_a_crash_has_left_does_not_hide_the_previous_version(store, tmp_path):
    store.versions.set_state("bucket", zs3.ENABLED)
    old, current = stored(store, b"old"), stored(store, b"current")
    os.link(tmp_path / "bucket/k", tmp_path / "kept")
    store.delete_object("bucket", "k", zs3.NO_CONDITION)
    os.rename(tmp_path / "kept", tmp_path / "bucket/k")
    store.files.delete_version(
        "bucket", "k", VersionName(store.files.current_name("bucket", "k", current)).id
    )
    assert store.stat_object("bucket", "k").etag == old.etag


def test_a_marker_that_a_crash_has_left_is_not_listed(store, tmp_path):
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"current")
    os.link(tmp_path / "bucket/k", tmp_path / "kept")
    store.delete_object("bucket", "k", zs3.NO_CONDITION)
    os.rename(tmp_path / "kept", tmp_path / "bucket/k")
    assert [each.is_marker for each in store.versions.scan("bucket", "", "", "", "")] == [False]


def test_a_marker_that_a_crash_has_left_is_not_found_by_its_id(store, tmp_path):
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"current")
    os.link(tmp_path / "bucket/k", tmp_path / "kept")
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    assert store.versions.find("bucket", "k", marker).is_marker
    os.rename(tmp_path / "kept", tmp_path / "bucket/k")
    assert store.versions.find("bucket", "k", marker) is None


@pytest.mark.parametrize("state", [zs3.ENABLED, SUSPENDED])
def test_a_marker_that_btrfs_recovers_without_its_directorys_date_never_counts(store, state):
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"1")
    store.versions.set_state("bucket", state)
    stored(store, b"22")
    directory = store.files.saved_directory("bucket", "k")
    date = os.stat(directory).st_mtime_ns
    store.files.add_marker("bucket", "k", state)  # and then the power failed
    os.utime(directory, ns=(date, date))

    store.versions.set_state("bucket", zs3.ENABLED)
    latest = stored(store, b"333")
    assert [each.info.size for each in store.versions.scan("bucket", "", "", "", "")] == [3, 2, 1]
    store.files.delete_version("bucket", "k", latest.headers[zs3.VERSION_ID])
    assert store.stat_object("bucket", "k").size == 2


def test_a_leftover_null_marker_does_not_turn_the_current_object_into_a_marker(store):
    store.versions.set_state("bucket", SUSPENDED)
    stored(store, b"null")
    store.files.add_marker("bucket", "k", SUSPENDED)  # and then the server crashed
    assert zs3.MARKER not in store.files.delete_version("bucket", "k", "null")


def test_a_leftover_null_marker_does_not_hide_an_older_null_version(store):
    etag = stored(store, b"null").etag
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"current")
    store.versions.set_state("bucket", SUSPENDED)
    store.files.add_marker("bucket", "k", SUSPENDED)  # and then the server crashed
    assert store.versions.select("bucket", "k", "null").stat_object("bucket", "k").etag == etag


def test_an_interrupted_deletion_of_null_does_not_uncover_a_leftover_marker(store, monkeypatch):
    def crash_after(*arguments, unlink=store.files.remove_file):
        unlink(*arguments)
        raise KeyboardInterrupt

    def history():
        return [(each.id, each.is_marker) for each in store.versions.scan("bucket", "", "", "", "")]

    stored(store, b"null")
    store.versions.set_state("bucket", SUSPENDED)
    store.files.add_marker("bucket", "k", SUSPENDED)  # as a batch prepares it
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"new")
    before = history()
    monkeypatch.setattr(store.files, "remove_file", crash_after)
    with pytest.raises(KeyboardInterrupt):
        store.files.delete_version("bucket", "k", "null")
    assert history() in (before, before[:1])


def test_deleting_a_version_of_a_lost_file_makes_no_other_version_current(store, tmp_path):
    store.versions.set_state("bucket", zs3.ENABLED)
    marker = store.delete_object("bucket", "k", zs3.NO_CONDITION)[zs3.VERSION_ID]
    for content in b"first", b"second", b"lost":
        stored(store, content)
    (tmp_path / "bucket/k").unlink()
    for version in marker, VersionName(store.files.saved("bucket", "k")[0]).id:
        store.files.delete_version("bucket", "k", version)
        assert not (tmp_path / "bucket/k").exists()


@pytest.mark.parametrize("change", ["another program replaces the file", "the marker is deleted"])
def test_a_batch_does_not_rely_on_an_outdated_marker(store, tmp_path, monkeypatch, change):
    monkeypatch.setattr(versioned_files, "PREPARE_SECONDS", 3600)
    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"old")
    with store.deleting("bucket", [("k", "", zs3.NO_CONDITION)]) as view:
        if "marker" in change:
            store.files.forget("bucket", "k", store.files.saved("bucket", "k")[:1])
        else:
            (tmp_path / "new").write_bytes(b"replaced")
            (tmp_path / "new").replace(tmp_path / "bucket/k")
        size = store.stat_object("bucket", "k").size
        view.delete_object("bucket", "k", zs3.NO_CONDITION)
    latest, *older = store.versions.scan("bucket", "", "", "", "")
    assert latest.is_marker and size in [version.info.size for version in older]


def test_an_edited_copy_of_a_version_is_not_found_by_that_versions_id(store, tmp_path):
    store.versions.set_state("bucket", zs3.ENABLED)
    for content in (b"old", b"newer"):
        stored(store, content)
    old = [*store.versions.scan("bucket", "", "", "", "")][1]
    (tmp_path / "bucket/k").unlink()
    shutil.copy2(next(tmp_path.glob(f".versions/**/{old.id}")), tmp_path / "bucket/k")
    with open(tmp_path / "bucket/k", "ab") as file:
        file.write(b", edited")
    assert store.versions.find("bucket", "k", old.id).info.size == len(b"old")
    assert store.versions.find("bucket", "k", "").id != old.id


def test_a_denied_copy_does_not_reveal_the_delete_marker_of_its_destination():
    with zs3.start(bucket="photos") as server, contextlib.closing(raw_client(server)) as s3:
        set_versioning(s3, "Enabled")
        s3.delete("k").ok()
        s3.put("secret").ok()
        deny_reading(s3, "secret").ok()
        answer = s3.put("k", b"", x_amz_copy_source="photos/secret")
    assert answer.error == "AccessDenied"
    assert zs3.MARKER not in answer.headers and zs3.VERSION_ID not in answer.headers


def test_the_status_names_an_unreadable_old_version_after_a_client_asks_for_it(monkeypatch):
    def refusing(call):  # as after `chmod 0`, which would not stop root
        def refuse(path, *arguments, **options):
            if str(path).endswith(old):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES))
            return call(path, *arguments, **options)

        return refuse

    with zs3.start(bucket="photos") as server, contextlib.closing(raw_client(server)) as s3:
        set_versioning(s3, "Enabled")
        old = id_of(s3.put("k", b"old"))
        s3.put("k", b"current").ok()
        for name in ("open", "getxattr"):
            monkeypatch.setattr(os, name, refusing(getattr(os, name)))
        assert s3.get("k", {"versionId": old}).status == 403
        report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    assert any(old in problem for problem in report["problems"])


def test_a_marker_keeps_its_headers_after_the_owner_edits_a_copy_of_an_old_version(disk):
    set_versioning(disk, "Enabled")
    version = id_of(disk.put("plan", b"draft"))
    marker = id_of(disk.delete("plan"))
    [saved] = (disk.folder.parent / ".versions" / disk.bucket).rglob(version)
    shutil.copy2(saved, disk.folder / "plan")
    (disk.folder / "plan").write_text("second thoughts")
    for read in disk.get, disk.head:
        response = read("plan", {"versionId": marker})
        assert (response.status, response.headers["x-amz-delete-marker"]) == (405, "true")
        assert response.headers["x-amz-version-id"] == marker
        assert "last-modified" in response.headers
