"""Version listings agree with a model, although they use a cache and take no locks."""

import contextlib
import os
import random
import shutil
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

import zs3
from support.client import Client
from support.mirror_site import serve
from support.servers import ACL, CHANGED, Server
from support.signatures import ADMIN
from support.stores import stored
from support.versions import Row, delete, delete_versions, id_of, set_versioning, versions
from support.writes import NO_ATTRIBUTES

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs extended attributes")

SETTLING_SECONDS = 0.02  # in place of two seconds. It is longer than a tick of the kernel's clock
LOCKED_SECONDS = 0.3  # a change that takes longer is waiting for a listing that has the lock
KEYS = ("a", "a.b", "b/c", "b/D", "e//é")  # the last key has no literal path


@contextlib.contextmanager
def versioned_bucket(folder, change):
    """Yield a client of a server that first runs the code `change`."""
    prelude = CHANGED.format(change)
    with (
        Server(ACL, "--bucket=bucket", "--workers=1", data=folder, prelude=prelude) as server,
        contextlib.closing(server.client("bucket")) as client,
    ):
        set_versioning(client, "Enabled")
        client.folder = folder / "bucket"
        yield client


@pytest.fixture
def s3(folder):
    with versioned_bucket(folder, f"patch_names(RACY_SECONDS={SETTLING_SECONDS})") as client:
        yield client


class Model:
    """Changes a bucket, and keeps each key's version IDs and sizes, newest first."""

    def __init__(self, s3, seed):
        self.s3 = s3
        self.random = random.Random(seed)
        self.history = defaultdict(dict)

    def add(self, key, version, size):
        older = {name: each for name, each in self.history[key].items() if name != version}
        self.history[key] = {version: size} | older

    def rows(self):
        return [
            Row(key, version, at == 0, size)
            for key in sorted(self.history)
            for at, (version, size) in enumerate(self.history[key].items())
        ]

    def put(self, key):
        size = self.random.randrange(3)  # so that contents repeat
        self.add(key, id_of(self.s3.put(key, bytes(size))) or "null", size)

    def add_marker(self, key):
        self.add(key, id_of(self.s3.delete(key)), None)

    def delete_version(self, key):
        if self.history[key]:
            version = self.random.choice([*self.history[key]])
            delete(self.s3, key, version).ok()
            del self.history[key][version]

    def switch_versioning(self, _):
        set_versioning(self.s3, self.random.choice(["Enabled", "Enabled", "Suspended"]))

    def edit_current_file(self, key):
        if (path := self.s3.folder / key).is_file():
            with path.open("ab") as file:
                file.write(b"more")
            self.history[key][next(iter(self.history[key]))] += 4

    def noncurrent_file(self, key):
        """Return the ID and the path of a noncurrent version with content, or two Nones."""
        for version, size in [*self.history[key].items()][1:]:
            if version != "null" and size is not None:
                [path] = (self.s3.folder.parent / ".versions").rglob(version)
                return version, path
        return None, None

    def edit_noncurrent_file(self, key):
        version, path = self.noncurrent_file(key)
        if path:
            path.write_bytes(b"edited")
            self.history[key][version] = 6

    def remove_noncurrent_file(self, key):
        version, path = self.noncurrent_file(key)
        if path:
            path.unlink()
            del self.history[key][version]

    def step(self):
        changes = [self.put] * 4 + [self.delete_version] * 2
        changes += [self.add_marker, self.switch_versioning, self.edit_current_file]
        changes += [self.edit_noncurrent_file, self.remove_noncurrent_file]
        self.random.choice(changes)(self.random.choice(KEYS))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.heavy if seed else pytest.mark.slow)
        for seed in range(8)
    ],
)
def test_listings_show_each_change_of_clients_and_of_other_programs(s3, seed):
    model = Model(s3, seed)
    for _ in range(120):
        model.step()
        assert versions(s3) == model.rows()
        time.sleep(SETTLING_SECONDS)  # the next listing then fills the cache
        assert versions(s3, model.random.choice([3, 7, 1000])) == model.rows()


@pytest.mark.slow
def test_listings_beside_writers_show_the_history_of_one_moment(s3):
    written = {"a": [], "b": []}  # the acknowledged version IDs, oldest first
    is_finished = threading.Event()

    def write(key):
        with contextlib.closing(s3.using(s3.credential)) as client:
            for number in range(100):
                answer = client.put(key, b"1") if number % 3 else client.delete(key)
                written[key].append(id_of(answer))
        is_finished.set()

    listings = []
    with ThreadPoolExecutor() as threads:
        writers = threads.map(write, written)
        while not is_finished.is_set():
            listings.append(({key: len(ids) for key, ids in written.items()}, versions(s3)))
        list(writers)
    for counts, rows in listings:
        for key, ids in written.items():
            own = [row for row in rows if row.key == key]
            assert len(own) >= counts[key]
            assert [row.id for row in reversed(own)] == ids[: len(own)]
            assert [row.is_latest for row in own] == [at == 0 for at in range(len(own))]


def test_a_listed_delete_marker_is_no_longer_the_latest_after_an_upload(folder):
    with versioned_bucket(folder, "patch_names(RACY_SECONDS=-1)") as s3:
        s3.delete("cat").ok()
        for _ in range(2):
            assert [row.is_latest for row in versions(s3)] == [True]
        s3.put("cat", b"meow").ok()
        assert [row.is_latest for row in versions(s3)] == [True, False]


def test_a_listing_opens_each_object_from_before_versioning_once(store, monkeypatch):
    keys = [f"{number:02}" for number in range(20)]
    for key in keys:
        Path(store.files.root, "bucket", key).write_bytes(b"meow")
    store.versions.set_state("bucket", "Enabled")
    reads = []
    real = os.getxattr
    monkeypatch.setattr(os, "getxattr", lambda *given: reads.append(given) or real(*given))
    found = [
        (each.key, each.id, each.is_latest)
        for each in store.versions.scan("bucket", "", "", "", "")
    ]
    assert found == [(key, "null", True) for key in keys]
    assert len(reads) == len(keys)


def test_a_null_version_that_is_replaced_during_a_listing_keeps_its_place(folder, monkeypatch):
    with contextlib.ExitStack() as stack:
        _, s3 = serve(stack, folder, bucket="photos")
        writer = stack.enter_context(contextlib.closing(s3.using(s3.credential)))
        s3.put("cat").ok()
        set_versioning(s3, "Enabled")
        written = ["null"]
        real = os.listdir

        def write_first(path):
            if str(path).endswith("!!"):  # the listing has just read the current version
                monkeypatch.setattr(os, "listdir", real)
                written.extend(id_of(writer.put("cat")) for _ in range(2))
            return real(path)

        monkeypatch.setattr(os, "listdir", write_first)
        listed = [row.id for row in reversed(versions(s3))]
        assert len(written) == 3 and listed in (written[:1], written[:2], written)


def test_a_deleted_key_that_is_written_during_a_listing_has_a_latest_version(store, monkeypatch):
    def write_first(path, listdir=os.listdir):
        if str(path).endswith("!!"):  # the listing has just found no current version
            monkeypatch.undo()
            written.extend(stored(store, content) for content in (b"1", b"2"))
        return listdir(path)

    written = []
    store.versions.set_state("bucket", zs3.ENABLED)
    store.delete_object("bucket", "k", zs3.NO_CONDITION)
    monkeypatch.setattr(os, "listdir", write_first)
    latest, *older = store.versions.scan("bucket", "", "", "", "")
    assert len(written) == 2
    assert latest.is_latest and not any(each.is_latest for each in older)


@pytest.mark.parametrize(
    ("before", "after"), [("", "undelete"), ("undelete", "delete"), ("delete", "undelete")]
)
@pytest.mark.parametrize("times", [1, 20])
def test_a_key_that_is_undeleted_during_a_listing_has_one_latest_version(
    store, monkeypatch, before, after, times
):
    def change(name):
        if name == "delete":
            store.delete_object("bucket", "k", zs3.NO_CONDITION)
        elif name == "undelete" and (latest := store.versions.find("bucket", "k", "")).is_marker:
            view = store.versions.select("bucket", "k", latest.id)
            view.delete_object("bucket", "k", zs3.NO_CONDITION)

    def read_amid_changes(path, listdir=os.listdir):
        if not str(path).endswith("!!") or threading.current_thread() is not lister:
            return listdir(path)
        changes.append(writer.submit(change, before))
        wait(changes, LOCKED_SECONDS)
        names = listdir(path)
        changes.append(writer.submit(change, after))
        wait(changes, LOCKED_SECONDS)
        if len(changes) == 2 * times:
            monkeypatch.undo()
        return names

    store.versions.set_state("bucket", zs3.ENABLED)
    stored(store, b"meow")
    change("delete")
    lister, changes = threading.current_thread(), []
    with ThreadPoolExecutor(1) as writer:
        monkeypatch.setattr(os, "listdir", read_amid_changes)
        listed = list(store.versions.scan("bucket", "", "", "", ""))
    assert changes and not any(each.exception() for each in changes)
    assert [each.is_latest for each in listed] == [True] + [False] * (len(listed) - 1)


def test_another_programs_file_does_not_hide_a_keys_versions(s3):
    version = id_of(s3.put("core", b"1"))
    (s3.folder.parent / ".versions/bucket/core").touch()
    assert versions(s3) == [Row("core", version, True, 1)]


def test_writes_between_reading_the_current_and_the_saved_versions_keep_their_order(monkeypatch):
    listdir = os.listdir

    def write_first(path):
        if str(path).endswith("/a!!"):
            monkeypatch.undo()
            with contextlib.closing(s3.using(s3.credential)) as writer:
                written.extend(id_of(writer.put("a")) for _ in range(2))
        return listdir(path)

    with (
        zs3.start(acl=":".join(ADMIN), bucket="bucket") as server,
        contextlib.closing(Client([int(server.url.rpartition(":")[2])], "bucket")) as s3,
    ):
        set_versioning(s3, "Enabled")
        written = [id_of(s3.put("a")) for _ in range(2)]
        monkeypatch.setattr(os, "listdir", write_first)
        listed = [row.id for row in versions(s3)]
    assert len(written) == 4
    assert listed == written[::-1]


@pytest.mark.slow
def test_a_listing_notices_that_only_a_sidecar_file_has_changed(folder):
    with versioned_bucket(
        folder, f"patch_names(RACY_SECONDS=-1); import os; {NO_ATTRIBUTES}"
    ) as s3:
        s3.put("cat", b"meow").ok()
        s3.delete("cat").ok()
        for directory in filter(os.path.isdir, (folder / ".meta/bucket").iterdir()):
            shutil.rmtree(directory)  # now, only the saved versions have sidecar files
        [etag] = s3.on_bucket("GET", "versions").texts("Version/ETag")
        for sidecar in filter(os.path.isfile, (folder / ".meta/.versions").rglob("*")):
            sidecar.unlink()
        [later] = s3.on_bucket("GET", "versions").texts("Version/ETag")
        assert later != etag


def test_a_batch_deletes_a_latest_null_version_last(folder, monkeypatch):
    """Otherwise, a crash in the middle of the batch would leave an outdated version current."""
    unlink, contents = os.unlink, set()

    def note_content(*arguments, **named):
        unlink(*arguments, **named)
        with contextlib.suppress(FileNotFoundError):
            contents.add((folder / "bucket/a").read_bytes())

    with (
        zs3.start(acl=":".join(ADMIN), bucket="bucket", data_dir=folder) as server,
        contextlib.closing(Client([int(server.url.rpartition(":")[2])], "bucket")) as s3,
    ):
        set_versioning(s3, "Enabled")
        pairs = [("a", id_of(s3.put("a", b"old"))) for _ in range(3)]
        set_versioning(s3, "Suspended")
        s3.put("a", b"new").ok()
        monkeypatch.setattr(os, "unlink", note_content)
        delete_versions(s3, [("a", "null"), *pairs])
        assert contents == {b"new"} and versions(s3) == []
