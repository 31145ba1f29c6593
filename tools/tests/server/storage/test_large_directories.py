"""Listings of large directories are exact and cheap while the directories change."""

import contextlib
import ctypes
import functools
import itertools
import os
import random
import shutil
import sys
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import zs3
from support.loop_disks import loop_disk
from support.patches import patch_zs3
from support.servers import ACL, CHANGED, Server, wait_until
from support.stores import stored
from zs3_tools.server.storage import large_directories, listing_caches
from zs3_tools.server.storage.large_directories import sort_and_pack
from zs3_tools.server.storage.listing_caches import MAX_WATCHES, Trust, trust_in
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs inotify")

# With these constants, a few names make a directory large.
SMALL = {"WINDOW_NAMES": 4, "WIDEST_WINDOW_NAMES": 8, "BLOCK_NAMES": 2, "RUN_NAMES": 5}
MAKE_SMALL = f"patch_names(**{SMALL})"
RENAME_EXCHANGE = 2
AT_FDCWD = -100


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    if trust_in(str(tmp_path)) != Trust.EVENTS:
        pytest.skip("zs3 doesn't watch directories on this file system")
    for name, value in SMALL.items():
        patch_zs3(monkeypatch, name, value)
    (tmp_path / "data/bucket").mkdir(parents=True)
    return tmp_path / "data/bucket"


@pytest.fixture
def store(bucket):
    with contextlib.closing(ServerStore(str(bucket.parent))) as opened:
        yield opened


@pytest.fixture
def readings(monkeypatch):
    """The paths of the directories that have been read."""
    paths = []
    scandir = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: paths.append(path) or scandir(path))
    return paths


def fill(directory, count=30):
    directory.mkdir(exist_ok=True)
    names = [f"{number:03}" for number in range(count)]
    for name in names:
        (directory / name).touch()
    return names


def keys(store, start="", limit=None, prefix=""):
    return [info.key for info in itertools.islice(store.scan("bucket", prefix, start, ""), limit)]


def open_watches():
    links = [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]
    return sum(link.endswith("inotify") for link in links)


def overflow_event_queue(directory):
    limit = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    names = [f"{directory}/ping", f"{directory}/pong"]
    open(names[0], "w").close()
    for _ in range(min(limit, 70_000) // 2 + 1):  # zs3 doesn't take more events than that
        os.rename(*names)
        names.reverse()


# --- Exactness ---


class World:
    """Two workers and another program, which change one bucket at random."""

    NAMES = ["a", "a-", "a0", "b", "c", "d", "e", "f", "g", "é", "日", "x\udce9", ".h", "z" * 99]
    FOLDERS = ["", "", "one/", "one/two/", "\udcff/"]

    def __init__(self, seed, bucket, workers):
        self.random = random.Random(seed)
        self.bucket = bucket
        self.outside = bucket.parent.parent / "outside"
        self.workers = workers

    def path(self):
        return self.bucket / self.random.choice(self.FOLDERS) / self.random.choice(self.NAMES)

    def key_of(self, path):
        name = os.path.relpath(path, self.bucket)
        return name.replace("\udce9", "\u201bE9").replace("\udcff", "\u201bFF")

    def real_keys(self):
        walk = os.walk(self.bucket, followlinks=True)
        paths = [f"{directory}/{name}" for directory, _, names in walk for name in names]
        return sorted(map(self.key_of, filter(os.path.isfile, paths)))

    def upload(self):
        path = self.bucket / self.random.choice(["", "one/"]) / self.random.choice(self.NAMES[:11])
        if not path.is_dir():  # or the key would be stored in .keys
            stored(self.random.choice(self.workers), b"", self.key_of(path))

    def delete(self):
        worker = self.random.choice(self.workers)
        worker.delete_object("bucket", self.key_of(self.path()), zs3.NO_CONDITION)

    def copy_in(self):
        for path in (self.path() for _ in range(4)):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()

    def remove(self):
        self.path().unlink()

    def rename(self):
        self.path().rename(self.path())

    def exchange(self):
        old, new = os.fsencode(self.path()), os.fsencode(self.path())
        ctypes.CDLL(None).renameat2(AT_FDCWD, old, AT_FDCWD, new, RENAME_EXCHANGE)

    def link(self):
        self.path().symlink_to(self.outside)

    def change_target(self):
        """Make the target of all links a file, a directory or nothing."""
        shutil.rmtree(self.outside, ignore_errors=True)
        self.outside.unlink(missing_ok=True)
        self.random.choice([Path.touch, lambda path: fill(path, 1), str])(self.outside)

    def add_fifo(self):
        os.mkfifo(self.path())

    def move_directory(self):
        (self.bucket / self.random.choice(self.FOLDERS[2:])).rename(self.path())

    def replace_directory(self):
        """The new directory often gets the inode of the old directory."""
        shutil.rmtree(self.bucket / "one")
        fill(self.bucket / "one", self.random.randint(5, 9))

    def change(self):
        usual = [self.upload, self.delete, self.copy_in, self.remove, self.rename, self.exchange]
        rare = [self.link, self.change_target, self.add_fifo]
        rare += [self.move_directory, self.replace_directory]
        with contextlib.suppress(OSError):  # the path is missing, or is of the wrong kind
            self.random.choice(usual * 3 + rare)()

    def check(self):
        expected = self.real_keys()
        worker = self.random.choice(self.workers)
        start = self.random.choice(["", *expected])
        assert keys(worker) == expected
        assert keys(worker, start, 3) == [key for key in expected if key >= start][:3]
        groups = {zs3.common_prefix(key, "", "/") or key for key in expected}
        page = zs3.list_page(worker.versions.scan("bucket", "", "", "", "/"), "", "", "/", 1000)
        assert {*page.prefixes, *(version.key for version in page.contents)} == groups


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]
)
def test_listings_match_the_directory_under_random_changes(bucket, store, seed):
    steps = 120 if seed else 25
    with contextlib.closing(ServerStore(str(bucket.parent))) as second:
        world = World(seed, bucket, [store, second])
        fill(bucket, 6)
        for step in range(steps):
            if seed and step == steps // 2:
                overflow_event_queue(bucket)
            for _ in range(world.random.randint(1, 4)):
                world.change()
            world.check()
        assert open_watches()


@pytest.mark.heavy
def test_a_page_has_every_key_that_was_added_before_it_on_any_worker(bucket):
    added = fill(bucket)
    has_ended = threading.Event()

    def write(name, s3):
        for number in range(150):
            if has_ended.is_set():
                break
            key = f"{number * 7919 % 1000:03}-{name}"
            s3.put(key).ok() if s3 else (bucket / key).touch()
            added.append(key)
            s3.put("000").ok() if s3 else has_ended.wait(0.002)  # a replaced key stays listed

    prelude = CHANGED.format(MAKE_SMALL)
    with (
        Server(ACL, "--workers=2", "--no-fsync", data=bucket.parent, prelude=prelude) as server,
        contextlib.ExitStack() as stack,
        ThreadPoolExecutor(3) as threads,
    ):
        clients = [
            stack.enter_context(contextlib.closing(server.client("bucket"))) for _ in range(6)
        ]
        writers = [*map(threads.submit, [write] * 3, "abc", [*clients[:2], None])]
        try:
            for s3 in itertools.cycle(clients[2:]):
                is_last = all(writer.done() for writer in writers)
                before = {*added}
                listed = s3.keys()
                assert before <= {*listed} and listed == sorted({*listed})
                if is_last:
                    break
        finally:
            has_ended.set()
        assert [writer.result() for writer in writers] == [None] * 3
        assert listed == sorted(os.listdir(bucket))


def test_a_key_is_listed_although_its_event_was_lost(bucket, store):
    fill(bucket)
    keys(store)
    overflow_event_queue(bucket)
    (bucket / "lost").touch()
    assert keys(store) == sorted(os.listdir(bucket))


def test_a_key_that_is_added_while_the_directory_is_read_is_listed(bucket, store, monkeypatch):
    @contextlib.contextmanager
    def scandir(path, scandir=os.scandir):
        with scandir(path) as entries:
            yield entries
        (bucket / f"late-{next(numbers)}").touch()

    numbers = itertools.count()
    fill(bucket)
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        keys(store)
    assert keys(store) == sorted(os.listdir(bucket))


def test_a_forked_process_does_not_take_the_events_of_its_parent(bucket, store):
    fill(bucket)
    keys(store)
    (bucket / "first").touch()
    if not (child := os.fork()):
        try:
            keys(store)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    (bucket / "second").touch()
    assert keys(store) == sorted(os.listdir(bucket))


def test_a_link_to_a_directory_does_not_hide_the_key_with_its_name(bucket, store):
    (bucket / "link").symlink_to(bucket.parent / ".tmp")
    stored(store, b"", "link")
    assert keys(store) == ["link"]


def test_a_link_to_an_empty_directory_makes_no_prefix_in_a_listing_of_versions(bucket, store):
    (bucket / "folder").mkdir()
    (bucket / "folder/link").symlink_to(bucket.parent / ".tmp")
    assert not [*store.versions.scan("bucket", "", "", "", "/")]


@pytest.mark.slow
def test_a_listing_has_the_objects_that_a_btrfs_rollback_brought_back(tmp_path):
    data = tmp_path / "data"
    with loop_disk("btrfs", tmp_path) as disk:
        subvolume = functools.partial(disk.mounts.run, "btrfs", "--quiet", "subvolume")
        disk.mounts.inside(data).mkdir()
        subvolume("create", data / "bucket")
        names = fill(disk.mounts.inside(data / "bucket"))
        subvolume("snapshot", data / "bucket", tmp_path / "snapshot")
        prelude = disk.mounts.prelude(MAKE_SMALL)
        with (
            Server(ACL, "--workers=1", data=data, prelude=prelude) as server,
            contextlib.closing(server.client("bucket")) as s3,
        ):
            for _ in range(3):  # the new subvolume does not always get the old device number
                s3.delete("001").ok()
                assert s3.keys() == names[:1] + names[2:]
                s3.delete("002").ok()
                subvolume("delete", data / "bucket")
                subvolume("snapshot", tmp_path / "snapshot", data / "bucket")
                assert s3.keys() == names


def test_a_replaced_directory_is_read_again_although_it_looks_the_same(bucket, store, monkeypatch):
    """As in a btrfs rollback, the old watch has an event, but is not told that it has ended."""
    fill(bucket)
    keys(store)
    (bucket / "000").unlink()
    bucket.rename(bucket.with_name("old"))
    names = fill(bucket, 40)
    monkeypatch.setattr(os.path, "samestat", lambda *_: True)
    assert keys(store) == names


def libc_with(monkeypatch, **functions):
    libc = ctypes.CDLL(None)
    real = {name: getattr(libc, name) for name in ("inotify_init1", "inotify_add_watch")}
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(**real | functions))


OBSTACLES = {
    "no descriptor": lambda patch: libc_with(patch, inotify_init1=lambda *_: -1),
    "no watch": lambda patch: libc_with(patch, inotify_add_watch=lambda *_: -1),
    "no events": lambda patch: libc_with(patch, inotify_add_watch=lambda *_: 1),
    "no memory": lambda patch: patch.setattr(large_directories, "MAX_PACKED_BYTES", 100),
    "ZFS": lambda patch: patch_zs3(patch, "find_mount", lambda _: ("zfs", "/", "")),
    "NFS": lambda patch: patch_zs3(patch, "find_mount", lambda _: ("nfs4", "/", "")),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_directory_that_cannot_be_watched_is_read_again(bucket, store, monkeypatch, obstacle):
    OBSTACLES[obstacle](monkeypatch)
    fill(bucket)
    for number in range(3):
        (bucket / f"0{number}-new").touch()
        os.utime(bucket, (number, number))  # the kernel's clock may not have moved
        assert keys(store) == sorted(os.listdir(bucket))
    assert open_watches() == (obstacle == "no events")


@pytest.mark.parametrize("kind", ["fuse.mergerfs", "fuse.rclone", "fuse"])
@pytest.mark.parametrize("count", [2, 30])
def test_the_dates_of_a_fuse_directory_are_not_trusted(bucket, store, monkeypatch, kind, count):
    names = fill(bucket, count)
    dates = {f"{bucket}/": bucket.stat()}
    stat = os.stat
    monkeypatch.setattr(os, "stat", lambda path, **more: dates.get(path) or stat(path, **more))
    patch_zs3(monkeypatch, "find_mount", lambda _: (kind, "/", ""))
    monkeypatch.setattr(listing_caches, "RACY_SECONDS", -1.0)
    assert keys(store) == keys(store) == names
    stored(store, b"", "new")
    assert keys(store) == [*names, "new"]


def test_packed_names_behave_like_a_sorted_set(bucket):
    rng = random.Random(1)
    universe = ["".join(letters) for letters in itertools.product("a-/é", repeat=3)]
    expected = set(rng.sample(universe, 20))
    names = sort_and_pack(iter([*expected, *expected]))
    for chance in [0.9] * 20 + [0] * 40 + [0.5] * 40:
        changes = {name: rng.random() < chance for name in rng.sample(universe, 9)}
        earlier, earlier_names = sorted(expected), names
        names = names.updated(changes)
        expected = {name for name in (*expected, *changes) if changes.get(name, True)}
        first = rng.choice(["", *universe])
        assert [*names(first)] == sorted(name for name in expected if name >= first)
        assert [*earlier_names("")] == earlier


# --- Costs ---


def test_later_pages_read_no_directory_while_keys_are_added(bucket, store, readings):
    fill(bucket)
    page = keys(store, limit=3)
    readings.clear()
    while len(page) > 1:
        stored(store, b"", f"{page[-1]}-new")
        following = keys(store, page[-1] + "\0", 3)
        assert following[0] == f"{page[-1]}-new"
        page = following
    assert not readings


def test_deleted_keys_cost_later_pages_nothing(bucket, store, monkeypatch):
    *deleted, last = fill(bucket)
    keys(store)
    for key in deleted:
        store.delete_object("bucket", key, zs3.NO_CONDITION)
    keys(store)
    paths = []
    stat = os.stat
    monkeypatch.setattr(os, "stat", lambda path: paths.append(path) or stat(path))
    assert keys(store) == [last]
    assert not {f"{bucket}/{key}" for key in deleted}.intersection(paths)


def test_later_pages_of_versions_read_no_large_directory(bucket, store, readings):
    def versions(start):
        return [each.key for each in store.versions.scan("bucket", "", start, "", "")]

    store.versions.set_state("bucket", "Enabled")
    for key in fill(bucket, 8):
        stored(store, b"", key)
    versions("")
    readings.clear()
    stored(store, b"", "new")
    store.delete_object("bucket", "new", zs3.NO_CONDITION)
    assert versions("007") == ["007", "007", "new", "new"]
    assert {*readings} <= {f"{bucket.parent}/.versions/bucket/"}  # which has one entry


def test_a_long_listing_reads_an_unwatched_directory_a_few_times(
    bucket, store, readings, monkeypatch
):
    OBSTACLES["NFS"](monkeypatch)
    assert fill(bucket, 200) == keys(store)
    assert readings.count(f"{bucket}/") <= 7  # on tmpfs, two of three readings are tripled


def test_watches_are_bounded_and_end_with_the_store(bucket, store):
    for number in range(MAX_WATCHES + 3):
        fill(bucket / str(number), 6)
    assert len(keys(store)) == 6 * (MAX_WATCHES + 3)
    assert open_watches() == MAX_WATCHES
    store.close()
    assert open_watches() == 0


@pytest.mark.parametrize("limit", [{"MAX_CACHED_NAMES": 40}, {"max_packed_bytes": lambda: 10}])
def test_unchanged_directories_are_listed_although_their_names_do_not_fit_in_memory(
    bucket, store, monkeypatch, limit
):
    for name, value in {"RACY_SECONDS": -1, **limit}.items():  # the directories count as settled
        patch_zs3(monkeypatch, name, value)
    expected = [f"{folder}/{name}" for folder in "abc" for name in fill(bucket / folder)]
    assert keys(store) == keys(store) == expected


def test_a_watch_ends_soon_after_the_last_listing(bucket, store, monkeypatch):
    patch_zs3(monkeypatch, "IDLE_WATCH_SECONDS", 0.05)
    names = fill(bucket)
    running = store.scan("bucket", "", "", "")
    assert next(running).key == names[0]
    wait_until(lambda: not open_watches())
    assert [info.key for info in running] == names[1:]
    (bucket / "new").touch()
    assert keys(store) == [*names, "new"]


@pytest.mark.heavy
def test_sorting_never_holds_all_names_unpacked():
    count = 200_000
    tracemalloc.start()
    try:
        names = sort_and_pack(f"urn:oid:{number * 7919 % count}" for number in range(count))
        assert tracemalloc.get_traced_memory()[1] < 20 * count  # a list takes 70 bytes a name
    finally:
        tracemalloc.stop()
    assert sum(1 for _ in names("")) == count
