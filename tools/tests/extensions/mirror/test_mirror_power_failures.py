"""Whatever the target has been sent, the disk has that object, or an entry that gives it up."""

import contextlib
import errno
import functools
import os
import sys
import threading
from pathlib import Path

import pytest

import zs3
from support.client import Client
from support.mirror_site import Site, contents
from support.mirrors import history
from support.writes import LOCKING, configure, deny_reading, set_legal_hold
from zs3_tools.extensions._mirror import configuration

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


class Disk:
    """A disk that keeps every change of an object, but only what is flushed in .mirror."""

    def __init__(self, site, patch):
        self.site = site
        self.flushed = []  # paths
        self.contents = {}  # by identity()
        self.named = set()  # the entries whose directory has been flushed
        self.during_flush = {}  # a directory -> what happens before its next flush
        patch.setattr(os, "fsync", self.fsync)

    def identity(self, path):
        return path.name.rpartition("-")[2]  # an entry is renamed when it is confirmed

    def fsync(self, file):
        path = Path(os.readlink(f"/proc/self/fd/{file}"))
        self.flushed.append(path)
        self.during_flush.pop(path, lambda: None)()
        if path.is_dir():
            self.named.update(map(self.identity, path.iterdir()))
        elif ".mirror" in path.parts:
            self.contents[self.identity(path)] = path.read_bytes()

    def files(self):
        return [
            *self.site.data.glob(".mirror/notes/0*"),
            *self.site.data.glob(".mirror/receipts/*"),
        ]

    def cut(self):
        self.site.stop()
        for path in self.files():
            is_named = self.identity(path) in self.named or path.parent.name == "receipts"
            if is_named and self.identity(path) in self.contents:
                path.write_bytes(self.contents[self.identity(path)])
            else:
                path.unlink()
        self.site.heal()
        self.site.start()


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, fsync=True, min_part_size=1) as site:
        yield site


@pytest.fixture
def disk(site):
    with pytest.MonkeyPatch.context() as patch:
        yield Disk(site, patch)


def other_client(site):
    return contextlib.closing(Client([int(site.source.url.rpartition(":")[2])], site.here.bucket))


def overtake(site, disk, directory, key):
    """During the next flush of a directory, upload and send an object. Then the line fails."""

    def upload():
        with other_client(site) as s3:
            s3.put(key, b"between").ok()
        site.reject("SlowDown")

    disk.during_flush[site.data / directory] = upload


def assert_follows(site, **objects):
    site.assert_well(**objects)
    assert contents(site.there) == objects and not (site.data / ".replaced").exists()


@pytest.mark.parametrize("body", [b"last", None])
def test_a_change_gives_up_the_object_that_another_client_has_just_written(site, disk, body):
    site.put(k=b"first", kept=b"")
    overtake(site, disk, ".mirror/notes", "k")
    site.put(k=body)
    disk.cut()
    assert_follows(site, kept=b"", **({"k": body} if body else {}))


def test_a_deletion_of_a_missing_key_gives_up_the_object_that_arrives_meanwhile(site, disk):
    site.put(kept=b"")
    overtake(site, disk, ".mirror/notes", "k")
    site.put(k=None)
    disk.cut()
    assert_follows(site, kept=b"")


def test_a_batch_corrects_its_plan_on_disk_before_it_deletes_another_object(site, disk):
    def note_entries():
        flushed.extend(disk.contents.get(name, b"") for name in disk.named)

    flushed = []
    site.put(**dict.fromkeys("abcd", b"first"))
    overtake(site, disk, ".mirror/notes/.plans", "d")
    between = site.here.put("model", b"between").ok().etag.strip('"').encode()
    upload = disk.during_flush[site.data / ".mirror/notes/.plans"]

    def upload_and_watch():
        upload()
        disk.during_flush[site.bucket] = note_entries

    disk.during_flush[site.data / ".mirror/notes/.plans"] = upload_and_watch
    site.here.delete_objects("abcd").ok()
    assert any(between in entry and b"deletion" in entry for entry in flushed)


def test_the_deletion_of_a_version_is_sent_although_the_version_below_has_its_etag(site, disk):
    site.enable_versioning()
    site.here.put("k", b"same", x_amz_meta_state="old").ok()
    site.wait(20)
    version = site.here.put("k", b"same", x_amz_meta_state="new").ok().headers["x-amz-version-id"]
    site.wait(20)
    site.reject("SlowDown")
    site.here.on_key("DELETE", "k", {"versionId": version}).ok()
    disk.cut()
    assert site.there.head("k").headers["x-amz-meta-state"] == "old"
    assert history(site.there, "k") == [b"same"] * 3


def test_a_copy_with_another_etag_is_still_recognized(site, disk):
    site.here.multipart("k", [b"too ", b"small"]).ok()
    site.reject("SlowDown")
    site.put(k=b"new")
    disk.cut()
    assert_follows(site, k=b"new")


@pytest.mark.parametrize("body", [b"last", None])
def test_a_copy_without_its_receipt_is_saved_and_holds_back_no_deletion(site, disk, body):
    site.put(k=b"earlier", other=b"", kept=b"")
    disk.contents.update((disk.identity(path), path.read_bytes()) for path in disk.files())
    site.put(k=None)  # the power failure will bring its receipt back
    site.reject("SlowDown")
    site.here.multipart("k", [b"too ", b"small"]).ok()
    site.put(k=body, other=None)
    disk.contents.update((disk.identity(path), path.read_bytes()) for path in disk.files())
    site.stop()
    for name, content in disk.contents.items():
        if len(name) == 3:
            (site.data / ".mirror/receipts" / name).write_bytes(content)
    site.heal()
    site.there.put("k", b"too small").ok()  # it was on its way when the power failed
    site.start()
    assert contents(site.there) == {"kept": b""} | ({"k": body} if body else {})
    assert [path.read_bytes() for path in site.data.glob(".replaced/*/*/k")] == [b"too small"]


def test_an_upload_is_not_sent_before_it_is_flushed(site, disk):
    def send_meanwhile():
        site.heal()
        sender.start()
        sender.join(0.3)
        seen.append(site.there.get("k").body)

    def send():
        with other_client(site) as s3:
            s3.on_bucket("PUT")

    seen = []
    sender = threading.Thread(target=send)
    site.put(k=b"first")
    site.reject("SlowDown")
    site.put(k=b"second")
    disk.during_flush[site.bucket] = send_meanwhile
    site.put(k=b"third")
    sender.join()
    assert seen == [b"first"]
    assert_follows(site, k=b"third")


@contextlib.contextmanager
def failing_during_flush(site, disk, path, undo):
    """During the next flush of a path, send the queue. Then the power fails, which calls undo()."""

    def send_and_fail():
        site.heal()
        sender.start()
        sender.join(2)
        site.reject("SlowDown")
        undo()
        raise OSError(errno.EIO, "the power has failed")

    def send():
        with other_client(site) as s3:
            s3.put("other")

    sender = threading.Thread(target=send)
    site.clock.seconds += 70  # a rejected change is due again
    disk.during_flush[path] = send_and_fail
    yield
    sender.join()
    disk.cut()


def lockable_version(site):
    """Send the key `k` of a bucket with Object Lock. Then let the target reject changes."""
    site.options["extension"] = "mirror,object-lock"
    site.start()
    site.enable_versioning()
    configure(site.here, "object-lock", LOCKING).ok()
    version = site.here.put("k", b"body").ok().headers["x-amz-version-id"]
    site.reject("SlowDown")
    return version


def test_a_legal_hold_that_a_power_failure_undoes_raises_no_alarm(site, disk):
    version = lockable_version(site)
    site.here.on_key("DELETE", "k", "tagging").ok()
    file = site.bucket / "k"
    undo = functools.partial(os.setxattr, file, zs3.XATTR, os.getxattr(file, zs3.XATTR))
    with failing_during_flush(site, disk, file, undo):
        assert set_legal_hold(site.here, "k", version).status >= 500
    site.assert_well(k=b"body", other=b"")


def test_a_policy_that_a_power_failure_undoes_raises_no_alarm(site, disk):
    site.reject("SlowDown")
    deny_reading(site.here, "first").ok()
    file = site.data / ".meta" / site.here.bucket / "created"
    undo = functools.partial(file.write_bytes, file.read_bytes())
    with failing_during_flush(site, disk, file.parent, undo):
        assert deny_reading(site.here, "second").status >= 500
    site.assert_well(other=b"")


def fail_after_wait(site, disk, write, flushed, unflushed):
    """Send the queue. After each wait for flushes, a change shows until the target is asked."""

    def wait_and_change(*arguments):
        wait(*arguments)
        write(unflushed)
        waits.append(arguments)

    waits = []
    wait = configuration.wait_for_flush
    site.target.set_gate(lambda _: write(flushed))
    site.clock.seconds += 70  # a rejected change is due again
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(configuration, "wait_for_flush", wait_and_change)
        site.put(other=b"")
    assert waits
    disk.cut()


def test_a_legal_hold_that_is_set_after_the_wait_for_flushes_is_not_sent(site, disk):
    version = lockable_version(site)
    file = site.bucket / "k"
    set_legal_hold(site.here, "k", version).ok()
    unflushed = os.getxattr(file, zs3.XATTR)
    set_legal_hold(site.here, "k", version, "OFF").ok()
    write = functools.partial(os.setxattr, file, zs3.XATTR)
    fail_after_wait(site, disk, write, os.getxattr(file, zs3.XATTR), unflushed)
    site.assert_well(k=b"body", other=b"")


def test_a_policy_that_is_set_after_the_wait_for_flushes_is_not_sent(site, disk):
    site.reject("SlowDown")
    file = site.data / ".meta" / site.here.bucket / "created"
    deny_reading(site.here, "unflushed").ok()
    unflushed = file.read_bytes()
    deny_reading(site.here, "flushed").ok()
    fail_after_wait(site, disk, file.write_bytes, file.read_bytes(), unflushed)
    site.assert_well(other=b"")


def test_ordinary_changes_flush_one_entry_at_most(site, disk):
    def count(change):
        disk.flushed.clear()
        change()
        return sum(".mirror" in path.parts for path in disk.flushed)

    site.put(first=b"")
    assert [count(lambda body=body: site.put(k=body)) for body in (b"1", b"2", None)] == [0, 2, 2]
