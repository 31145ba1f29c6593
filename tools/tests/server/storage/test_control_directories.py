"""A file system's directory of snapshots is no part of a bucket. An ordinary namesake is."""

import contextlib
import os
import shutil
import sys

import pytest

import zs3
from support.backup_site import BackedUp, served_from
from support.client import Client
from support.minio_volumes import Old
from support.patches import patch_zs3
from support.servers import ACL
from support.stores import raises, stored
from tools.tests.server.storage.nas_disks import (
    add_snapshot,
    change_listings,
    make_dataset,
    mount_as,
)
from zs3_tools._minio.migration import inventory, takeover, transfer
from zs3_tools._minio.volume.volume import Volume
from zs3_tools.commands._copying import disks
from zs3_tools.commands._server import volumes
from zs3_tools.extensions._mirror import comparison
from zs3_tools.program.embedded_server import remove_links
from zs3_tools.server.storage.bucket_disks import has_entries
from zs3_tools.server.storage.mounts import is_on_local_disk

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

NAMES = [".zfs", ".snap", ".snaps", ".snapshot"]


@pytest.fixture
def s3(folder):
    with zs3.start(data_dir=folder, acl=ACL.removeprefix("--acl="), bucket="bucket") as server:
        client = Client([int(server.url.rpartition(":")[2])], "bucket")
        with contextlib.closing(client):
            client.put("index").ok()
            yield client


@pytest.fixture
def network(monkeypatch, tmp_path):
    mount_as(monkeypatch, "nfs4", tmp_path / "mounts")


@pytest.fixture
def reads(monkeypatch):
    """The directories that have been read."""
    paths = []
    change_listings(monkeypatch, lambda path, entries: noting(path, entries, paths))
    return paths


def noting(path, entries, paths):
    paths.append(path)  # only once the caller asks for an entry
    yield from entries


def files_in(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def assert_is_no_part(s3, control, key):
    before = files_in(control)
    old = f"{key}/snapshot/old"
    assert s3.get(f"{old}/gone").error == "NoSuchKey"
    assert s3.copy(f"{old}/gone", "copy").error == "NoSuchKey"
    assert s3.keys() == ["index"]
    assert s3.keys(f"{old}/") == []
    for own in (key, f"{old}/gone", f"{key}/snapshot/new/file"):
        s3.put(own, b"mine").ok()
        assert s3.get(own).body == b"mine"
        assert s3.keys(key) == [own]
        s3.delete(own).ok()
    assert files_in(control) == before


def deny_listing(patch, directory):
    def deny(path, entries):
        if path == str(directory):
            raise PermissionError(13, "Permission denied")
        return entries

    change_listings(patch, deny)


# --- Clients ---


def test_clients_cannot_reach_the_snapshots_of_a_dataset(s3, folder, monkeypatch):
    assert_is_no_part(s3, make_dataset(monkeypatch, folder / "bucket"), ".zfs")


@pytest.mark.parametrize("inode", [2**48 - 1, 2**32 - 1, 1], ids=["Linux", "32 bits", "FreeBSD"])
def test_snapshots_are_recognized_on_each_system(s3, folder, monkeypatch, inode):
    control = add_snapshot(folder / "bucket")

    def stat(path, real=os.stat, **options):
        status = real(path, **options)
        if path != str(control):
            return status
        fields, others = status.__reduce__()[1]
        return os.stat_result((fields[0], inode, *fields[2:]), others)

    monkeypatch.setattr(os, "stat", stat)
    assert_is_no_part(s3, control, ".zfs")


@pytest.mark.parametrize("name", NAMES)
def test_clients_cannot_reach_unlisted_snapshots_on_a_share(s3, folder, monkeypatch, network, name):
    control = add_snapshot(folder / "bucket/a", name)
    change_listings(monkeypatch, lambda _, entries: [e for e in entries if e.name != name])
    assert_is_no_part(s3, control, f"a/{name}")


def reserve_everywhere(patch, name, other_disk=None):
    """As on CephFS, a name exists in each new directory, but isn't listed.

    Below the directory `other_disk`, the name is still listed."""
    mkdir, rmdir, listdir = os.mkdir, os.rmdir, os.listdir

    def make_both(path):
        mkdir(path)
        mkdir(f"{path}/{name}")

    def remove_both(path, *, dir_fd=None):
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, directory := os.open(path, os.O_RDONLY, dir_fd=dir_fd))
            if listdir(directory) == [name]:
                rmdir(name, dir_fd=directory)
        rmdir(path, dir_fd=dir_fd)

    def hide(path, entries):
        if other_disk and path.startswith(f"{other_disk}/"):
            return entries
        return [each for each in entries if each.name != name]

    patch.setattr(os, "mkdir", lambda path, *_, **__: make_both(path))
    patch.setattr(os, "rmdir", remove_both)
    patch.setattr(os, "listdir", lambda path: [each for each in listdir(path) if each != name])
    change_listings(patch, hide)


def test_an_upload_into_a_new_directory_takes_no_snapshot(s3, folder, monkeypatch, network):
    reserve_everywhere(monkeypatch, ".snap")
    s3.put("new/.snap/made/file", b"mine").ok()
    assert s3.get("new/.snap/made/file").body == b"mine"
    assert not (folder / "bucket/new/.snap/made").exists()


def test_snapshots_stay_hidden_in_an_unlistable_directory(s3, folder, monkeypatch, network):
    add_snapshot(folder / "bucket/home", ".snap")
    reserve_everywhere(monkeypatch, ".snap")
    deny_listing(monkeypatch, folder / "bucket/home")
    assert s3.get("home/.snap/snapshot/old/gone").error == "NoSuchKey"


@pytest.mark.parametrize("kind", ["ext4", "nfs4"])
@pytest.mark.parametrize("is_listable", [True, False])
def test_an_ordinary_namesake_holds_objects(s3, folder, monkeypatch, kind, is_listable):
    mount_as(monkeypatch, kind, folder.parent / "mounts")
    for name in NAMES:
        add_snapshot(folder / "bucket/home", name)
    if not is_listable:
        deny_listing(monkeypatch, folder / "bucket/home")
    for name in NAMES:
        key = f"home/{name}/snapshot/old/gone"
        assert s3.get(key).body == b"deleted"
        assert s3.keys(f"home/{name}/") == [key]
        for own in (key, f"new/{name}/file"):
            s3.put(own, b"new").ok()
            assert (folder / "bucket" / own).read_bytes() == b"new"


@pytest.mark.parametrize("kind, allowed", [("ext4", 0), ("nfs4", 3)])
def test_requests_do_not_keep_reading_a_namesakes_parent(
    s3, folder, monkeypatch, reads, kind, allowed
):
    mount_as(monkeypatch, kind, folder.parent / "mounts")
    add_snapshot(folder / "bucket/a", ".snapshot")
    for number in range(5):
        s3.put(f"a/{number}").ok()
        s3.get("a/.snapshot/snapshot/old/gone").ok()
    assert reads.count(f"{folder}/bucket/a") <= allowed


def test_a_namesake_that_becomes_a_dataset_is_hidden_at_once(s3, folder, monkeypatch, network):
    namesake = add_snapshot(folder / "bucket")
    s3.get(".zfs/snapshot/old/gone").ok()
    namesake.rename(folder / "elsewhere")
    make_dataset(monkeypatch, folder / "bucket")
    assert s3.get(".zfs/snapshot/old/gone").error == "NoSuchKey"


def test_deleting_a_bucket_destroys_no_snapshot(s3, folder, monkeypatch):
    s3.delete("index").ok()
    control = make_dataset(monkeypatch, folder / "bucket")
    shutil.rmtree(control / "snapshot/old")
    assert s3.on_bucket("DELETE").error == "BucketNotEmpty"
    assert (control / "snapshot/empty").exists()


def test_the_lone_store_ignores_snapshots_too(folder, monkeypatch):
    with contextlib.closing(zs3.FileStore(str(folder))) as store:
        store.create_bucket("bucket")
        control = make_dataset(monkeypatch, folder / "bucket")
        before = files_in(control)
        assert list(store.scan("bucket", "", "", "")) == []
        with raises("NoSuchKey"):
            store.stat_object("bucket", ".zfs/snapshot/old/gone")
        stored(store, b"new", ".zfs/snapshot/new/file")  # it goes to .keys
        assert files_in(control) == before
        store.delete_object("bucket", ".zfs/snapshot/new/file", zs3.NO_CONDITION)
        shutil.rmtree(control / "snapshot/old")
        with raises("BucketNotEmpty"):
            store.delete_bucket("bucket")
        assert files_in(control).keys() == {path for path in before if "old" not in path.parts}


# --- Jobs and commands ---


@pytest.mark.parametrize("place", ["data", "data/photos", "included"])
def test_a_backup_neither_copies_nor_mentions_snapshots(place):
    with BackedUp() as home:
        home.s3.put("cat").ok()
        (home.top / "included").mkdir()
        (home.top / "included/settings").touch()
        make_dataset(home.patch, home.top / place)
        assert home.back_up(f"--include={home.top}/included") == 0
        assert ".zfs" not in home.output
        assert not list(home.destination.rglob("gone"))


@pytest.mark.parametrize("place", ["new", "new/photos"])
def test_a_new_dataset_takes_a_restore(place):
    with BackedUp() as home:
        home.s3.put("cat").ok()
        assert home.back_up() == 0
        control = make_dataset(home.patch, home.top / place)
        assert home.restore(into=home.top / "new") == 0, home.output
        assert (home.top / "new/photos/cat").exists()
        assert (control / "snapshot/old/gone").exists()


@pytest.mark.parametrize("is_dataset", [True, False])
def test_a_restore_writes_no_object_into_the_snapshots_of_a_dataset(is_dataset):
    key = ".zfs/snapshot/made/file"
    with BackedUp() as home:
        home.s3.put(key, b"mine").ok()
        assert home.back_up() == 0
        if is_dataset:
            make_dataset(home.patch, home.top / "new/photos")
        assert home.restore(into=home.top / "new") == 0, home.output
        assert (home.top / "new/photos/.zfs/snapshot/made").exists() == (not is_dataset)
        served = served_from(home.top / "new")
        assert served["photos", key, "null"]["body"] == b"mine"


def mount_for_restore(home, kind):
    """Like mount_as. That alone has no effect, because BackedUp takes every disk for local."""
    mount_as(home.patch, kind, home.top / "mounts")
    patch_zs3(home.patch, "is_on_local_disk", is_on_local_disk)


@pytest.mark.parametrize("snapshot", [".snap/made", "new/.snap/made"])
def test_a_restore_onto_a_share_takes_no_snapshot(snapshot):
    keys = [f"{snapshot}/first", f"{snapshot}/second"]  # only the second finds new/ in place
    with BackedUp() as home:
        for key in keys:
            home.s3.put(key, b"mine").ok()
        assert home.back_up() == 0
        mount_for_restore(home, "ceph")
        reserve_everywhere(home.patch, ".snap", other_disk=home.destination)
        assert home.restore(into=home.top / "new") == 0, home.output
        assert not (home.top / "new/photos" / snapshot).exists()
        served = served_from(home.top / "new")
        for key in keys:
            assert served["photos", key, "null"]["body"] == b"mine"


@pytest.mark.parametrize("kind", ["ext4", "nfs4"])
def test_every_file_of_an_ordinary_namesake_is_restored_to_its_path(kind):
    keys = [f"home/{name}/{file}" for name in NAMES for file in ("first", "second")]
    with BackedUp() as home:
        for key in keys:
            home.s3.put(key, b"mine").ok()
        assert home.back_up() == 0
        mount_for_restore(home, kind)
        assert home.restore(into=home.top / "new") == 0, home.output
        for key in keys:
            assert (home.top / "new/photos" / key).read_bytes() == b"mine"


def test_a_new_dataset_is_a_blank_disk(tmp_path, monkeypatch):
    make_dataset(monkeypatch, tmp_path)
    assert not has_entries(str(tmp_path))
    assert not volumes.has_files(str(tmp_path))


def test_a_new_dataset_in_an_imported_volume_becomes_a_bucket(tmp_path, monkeypatch):
    (tmp_path / takeover.IMPORTED).mkdir()
    make_dataset(monkeypatch, tmp_path / "photos")
    takeover.adopt_directories(tmp_path)
    assert (tmp_path / takeover.IMPORTED / "photos").is_dir()


def test_an_import_from_minio_ignores_snapshots(tmp_path, monkeypatch):
    old = Old(tmp_path, "fs")
    old.put("photos/cat", b"meow")
    bucket = old.drives[0] / "photos"
    control = make_dataset(monkeypatch, bucket)
    digest = inventory.files_digest(Volume([str(old.drives[0])]))
    (control / "snapshot/newer").mkdir()
    assert inventory.files_digest(Volume([str(old.drives[0])])) == digest
    assert list(takeover.foreign_files(bucket)) == [f"{bucket}/cat"]
    assert old.copy(tmp_path / "new") == 0
    assert not list((tmp_path / "new").rglob("*gone*"))


@pytest.mark.parametrize("place", ["", "bucket"])
def test_no_walk_mounts_a_snapshot(store, tmp_path, monkeypatch, network, reads, place):
    make_dataset(monkeypatch, tmp_path / place)
    transfer.flush_names(tmp_path)
    patch_zs3(monkeypatch, "syncfs", lambda _: None)
    with disks.flushing(str(tmp_path)):
        assert list(comparison.unreadable_paths(store.files, "bucket")) == []
    remove_links(store.files)
    assert f"{tmp_path}/bucket" in reads
    assert not [path for path in reads if "/.zfs" in path]
