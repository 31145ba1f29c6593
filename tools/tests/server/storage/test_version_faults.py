"""What other applications, crashes, backups, clocks and concurrent requests can do to versions."""

import contextlib
import errno
import fcntl
import functools
import io
import itertools
import os
import random
import shutil
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.checksums import md5_hex
from support.marks import seeds
from support.samples import DAY
from support.servers import HERE
from zs3_tools.server.features import expiration
from zs3_tools.server.features.versioning import put_bucket_versioning
from zs3_tools.server.storage.clock import CLOCK_SECONDS
from zs3_tools.server.storage.files import ServerFiles
from zs3_tools.server.storage.store import ServerStore

RULE = (
    "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>"
    "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays>"
    "<NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration>"
    "</Rule></LifecycleConfiguration>"
)


class Bucket:
    """A versioned bucket in a data directory, without HTTP."""

    def __init__(self, root: Path, state: str = "Enabled") -> None:
        self.root, self.store = root, ServerStore(str(root))
        self.names: Any = self.store.files
        self.store.create_bucket("photos")
        self.store.change("photos", "", zs3.VERSIONING, state)

    def enable(self) -> None:
        """PutBucketVersioning."""
        request = zs3.Request("PUT", "/photos", "", {}, zs3.Settings({}, zs3.API), bucket="photos")
        sent = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
        request.body = zs3.Body(io.BytesIO(sent), len(sent))
        put_bucket_versioning(self.store, request)

    def put(self, key: str, body: bytes, **headers: str) -> str:
        sent = zs3.Body(io.BytesIO(body), len(body))
        stored = {name.replace("_", "-"): text for name, text in headers.items()}
        info = self.store.put_object("photos", key, sent, stored, zs3.NO_CONDITION)
        return info.headers.get(zs3.VERSION_ID, "null")

    def delete(self, key: str, version: str = "") -> str:
        store: Any = self.version(key, version) if version else self.store
        return str(store.delete_object("photos", key, zs3.NO_CONDITION)[zs3.VERSION_ID])

    def version(self, key: str, version: str) -> Any:
        return self.store.versions.select("photos", key, version)

    def get(self, key: str, version: str) -> bytes:
        info, content = self.version(key, version).open_object("photos", key)
        with contextlib.closing(content):
            data = b"".join(map(bytes, content.chunks(0, 2**20)))
        assert info.etag == md5_hex(data) or info.etag.endswith("-0")
        return data

    def all(self) -> list[tuple[str, str]]:
        found = self.store.versions.scan("photos", "", "", "", "")
        return [(version.key, version.id) for version in found]


@pytest.fixture
def bucket(tmp_path: Path) -> Bucket:
    return Bucket(tmp_path / "data")


def test_metadata_near_the_attribute_size_limit_keeps_its_version_id(bucket: Bucket) -> None:
    for size in range(3600, 4200, 20):
        version = bucket.put("k", b"x", x_amz_meta_a="a" * size)
        assert bucket.get("k", version) == b"x"
        assert bucket.store.stat_object("photos", "k").headers[zs3.VERSION_ID] == version


def test_a_file_with_an_old_date_keeps_the_version_id_null(bucket: Bucket) -> None:
    path = bucket.root / "photos/k"
    bucket.put("k", b"1")
    bucket.put("k", b"2")
    path.unlink()
    path.write_bytes(b"photo")
    os.utime(path, (10**9, 10**9))
    bucket.put("k", b"3")
    assert bucket.get("k", "null") == b"photo"


def test_the_version_null_is_read_whole_while_it_is_replaced(tmp_path: Path) -> None:
    bucket, bodies = Bucket(tmp_path, "Suspended"), (b"a" * 10, b"b" * 2000)
    bucket.put("k", bodies[0])
    is_over = threading.Event()

    def write() -> None:
        while not is_over.is_set():
            for body in bodies:
                bucket.put("k", body)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(300):
            assert bucket.get("k", "null") in bodies  # and has the ETag of this content
    finally:
        is_over.set()
        writer.join()


def test_a_version_is_listed_and_read_while_it_moves(bucket: Bucket) -> None:
    kept = bucket.put("k", b"kept")
    is_over = threading.Event()

    def move() -> None:
        while not is_over.is_set():
            newest = bucket.put("k", b"1")
            bucket.delete("k", newest)  # `kept` is the current version again
            bucket.delete("k", bucket.delete("k"))

    mover = threading.Thread(target=move)
    mover.start()
    try:
        for _ in range(200):
            assert ("k", kept) in bucket.all()
            assert bucket.get("k", kept) == b"kept"
    finally:
        is_over.set()
        mover.join()


def test_a_bucket_recreated_after_an_external_deletion_has_no_leftover_versions(
    bucket: Bucket,
) -> None:
    bucket.put("k", b"secret")
    bucket.delete("k")
    shutil.rmtree(bucket.root / "photos")
    shutil.rmtree(bucket.root / ".meta/photos")
    bucket.store.create_bucket("photos")
    bucket.enable()
    assert bucket.all() == []


def test_versioning_cannot_be_enabled_on_a_file_system_without_locks(
    bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two servers would lose the versions that they replace at the same time."""

    def no_locks(*_: object) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", no_locks)
    with pytest.raises(zs3.S3Error, match="requires a file system that supports locks"):
        bucket.enable()


def test_files_of_other_programs_among_the_versions_are_ignored(bucket: Bucket) -> None:
    old, new = bucket.put("k", b"1"), bucket.put("k", b"2")
    (bucket.root / ".versions/photos/!/k!!/Thumbs.db").write_bytes(b"")
    newest = bucket.put("k", b"3")
    assert bucket.all() == [("k", newest), ("k", new), ("k", old)]


def test_a_key_of_a_thousand_slashes_has_versions(bucket: Bucket) -> None:
    key = "/" * 1000
    ids = [bucket.put(key, b"1"), bucket.put(key, b"2")]
    assert bucket.all() == [(key, version) for version in reversed(ids)]


# --- A model of S3, and all that can happen -------------------------------------------------------

KEYS = ["k", "a//b", "a/b"]
CALLS = ("mkdir", "rename", "replace", "link", "rmdir", "unlink", "setxattr", "removexattr",
         "write", "utime")  # fmt: skip
type Row = tuple[str, bytes | None]  # version id, content; None for a delete marker


def killed_at(last: int, act: Callable[[], object]) -> bool:
    """Call `act` in a new process that crashes instead of making the system call with this number.
    Returns whether it crashed."""
    if child := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert code in (0, 9)
        return code == 9
    steps = itertools.count(1)

    def or_end(call: Any, *given: Any, **more: Any) -> Any:
        return os._exit(9) if next(steps) == last else call(*given, **more)

    for name in CALLS:
        setattr(os, name, functools.partial(or_end, getattr(os, name)))
    try:
        act()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


class World:
    """`rows` are the versions of each key, `current` the content of its object, `since` the time
    from which a version has been noncurrent. The clock of the server is wrong by `error`."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.dice, self.root, self.backup = random.Random(seed), folder, folder.parent / "backup"
        self.time, self.error, self.number, began = time.time(), 0.0, 0, time.time()
        real = time.time
        time.time = lambda: self.time + self.error + real() - began
        time.time_ns = lambda: int(time.time() * 1e9)
        self.bucket, self.state = Bucket(folder), "Enabled"
        self.bucket.enable()
        self.rows: dict[str, list[Row]] = {key: [] for key in KEYS}
        self.current: dict[str, bytes | None] = dict.fromkeys(KEYS)
        self.since: dict[tuple[str, str], float] = {}
        self.put_back: set[str] = set()  # keys whose current version has its old place in the list

    def read(self, key: str) -> tuple[list[Row], bytes | None]:
        """The versions and the content of an object, as the server shows them."""
        rows: list[Row] = []
        for version in [version for found, version in self.bucket.all() if found == key]:
            try:
                rows.append((version, self.bucket.get(key, version)))
            except zs3.S3Error as error:
                assert error.code == "MethodNotAllowed"
                rows.append((version, None))
        assert len(dict(rows)) == len(rows)
        found = zs3.existing(self.bucket.store.open_object, "photos", key)
        if not found:
            return rows, None
        content = b"".join(map(bytes, found[1].chunks(0, 2**20)))
        found[1].close()
        assert rows[0][1] == content
        return rows, content

    def expect(self, key: str, rows: list[Row], is_current: bool = True) -> None:
        """Check the versions of a key, and that the latest one is its object."""
        found, content = self.read(key)
        if key in self.put_back and found[:1] == rows[:1]:
            found, rows = sorted(found, key=str), sorted(rows, key=str)
        assert found == rows
        assert not is_current or key in self.put_back or content == (rows[0][1] if rows else None)

    def step(self) -> None:
        """Let one thing happen, and check what clients see of it."""
        key, self.number = self.dice.choice(KEYS), self.number + 1
        acts = (
            [self.put] * 5
            + [self.delete] * 3
            + [self.forget] * 4
            + [self.kill] * 3
            + [
                self.sweep,
                self.sweep,
                self.edit,
                self.edit,
                self.restore,
                self.tag,
                self.suspend,
                self.set_clock,
            ]
        )
        act = self.dice.choice(acts)
        if not self.error:
            self.note_time()
        print(self.number, act.__name__, key, flush=True)
        act(key)
        for name in KEYS:
            rows, content = self.read(name)
            if act in (self.put, self.delete, self.forget, self.edit, self.tag) and name != key:
                assert (rows, content) == (self.rows[name], self.current[name])
            old = dict(self.rows[name])
            for at, (version, body) in enumerate(rows):
                if at == 0 and (body is None or content is not None):
                    self.since.pop((name, version), None)
                elif (name, version) not in self.since or old.get(version) != body:
                    self.since[name, version] = self.time
            self.rows[name], self.current[name] = rows, content

    # --- Requests ---

    def new_body(self) -> bytes:
        return self.dice.choice([b"same", b"%d" % self.number])

    def put(self, key: str) -> None:
        body = self.new_body()
        self.add(key, self.bucket.put(key, body), body)

    def delete(self, key: str) -> None:
        self.add(key, self.bucket.delete(key), None)

    def add(self, key: str, version: str, body: bytes | None) -> None:
        """Check that a version was added. If suspended, it replaces the version null."""
        assert (version == "null") == (self.state == "Suspended")
        self.expect(key, [(version, body), *(row for row in self.rows[key] if row[0] != version)])
        self.put_back.discard(key)

    def forget(self, key: str) -> None:
        """Delete a version permanently."""
        rows = self.rows[key]
        if rows:
            version = self.dice.choice(rows)[0]
            self.bucket.delete(key, version)
            had_latest = self.current[key] is not None or rows[0][1] is None
            self.expect(key, [row for row in rows if row[0] != version], had_latest)

    def tag(self, key: str) -> None:
        for version, body in self.rows[key]:
            if body is not None:
                view = self.bucket.version(key, version)
                view.change("photos", key, zs3.TAGS, f"a={self.number}")
                assert view.stat_object("photos", key).headers[zs3.TAGS] == f"a={self.number}"
        self.expect(key, self.rows[key], False)

    def suspend(self, key: str) -> None:
        self.state = self.dice.choice(["Enabled", "Enabled", "Suspended"])
        self.bucket.store.change("photos", "", zs3.VERSIONING, self.state)

    # --- Lifecycle rules and clocks ---

    def note_time(self) -> None:
        """As the server does each minute."""
        path = f"{self.bucket.root}/.locks/time"
        zs3.save(path, f"{self.time}", self.bucket.names.sync, self.time)

    def set_clock(self, key: str) -> None:
        """Some time passes, and then the clock can be wrong."""
        self.time += self.dice.choice([DAY / 24, DAY / 2, DAY, 3 * DAY])
        self.note_time()
        self.error = self.dice.choice([0, 0, 0, -40 * DAY, -DAY, DAY, 400 * DAY])

    def sweep(self, key: str) -> None:
        """A lifecycle rule deletes noncurrent versions after a day, except the newest."""
        if not self.error:  # otherwise, the server waits until the clock has run steadily
            self.bucket.store.change("photos", "", "lifecycle", RULE)
            bucket = self.bucket.store.stat_bucket("photos")
            service = zs3.Service(self.bucket.store, zs3.Settings({}, zs3.API))
            expiration.sweep_bucket(service, bucket, self.time - CLOCK_SECONDS)
            self.check_sweep()

    def check_sweep(self) -> None:
        """Check that nothing has been deleted before its date."""
        for key in KEYS:
            rows, content = self.read(key)
            assert content == self.current[key]
            assert rows == [row for row in self.rows[key] if row in rows]
            deleted = [row for row in self.rows[key] if row not in rows and row[1] is not None]
            old = [row for row in self.rows[key][content is not None :] if row[1] is not None]
            assert old[:1] != deleted[:1] or not deleted
            for version, _ in deleted:
                assert (self.since[key, version] // DAY + 2) * DAY <= self.time

    # --- Crashes, other applications and backups ---

    def kill(self, key: str) -> None:
        """Kill the server in a request or a sweep. The request took effect whole or not at all."""
        rows, content, body = self.rows[key], self.current[key], self.new_body()
        version = self.dice.choice(rows)[0] if rows else "null"
        replaced = "null" if self.state == "Suspended" else "none"
        act, lost, possible = self.dice.choice(
            [
                (lambda: self.bucket.put(key, body), replaced, body),
                (lambda: self.bucket.delete(key), replaced, None),
                (
                    lambda: self.bucket.delete(key, version),
                    version,
                    next((row[1] for row in rows if row[0] != version), None),
                ),
                (lambda: self.sweep(key), "", content),
            ]
        )
        self.open()
        killed_at(self.dice.randrange(1, 30), act)
        self.open()
        if not lost:
            return self.check_sweep()
        found, now = self.read(key)
        assert now in (content, possible)
        assert {row for row in rows if row[0] != lost} <= {*found}
        assert len({*found} - {*rows}) <= 1

    def open(self) -> None:
        """Start the server again."""
        self.bucket.store = ServerStore(str(self.root))
        self.bucket.names = self.bucket.store.files

    def edit(self, key: str) -> None:
        """What another program does with the file of the object changes no other version."""
        paths = [path for path in self.bucket.names.paths("photos", key) if os.path.isfile(path)]
        path = Path(paths[0] if paths else self.root / "photos" / key)
        kind = self.dice.choice(["copy", "copy -p", "append", "remove", "back up", "put back"])
        if (not paths and kind in ("append", "remove", "back up")) or (not paths and "//" in key):
            return
        path.parent.mkdir(exist_ok=True)
        if kind == "append":
            with path.open("ab") as file:
                file.write(b"+")
        elif kind == "remove":
            path.unlink()
        elif kind == "back up":
            shutil.copy2(path, self.backup)
        elif kind == "put back" and self.backup.exists():
            path.unlink(missing_ok=True)
            shutil.copy2(self.backup, path)
            self.put_back.add(key)
        elif kind[:4] == "copy":
            (self.root / "new").write_bytes(b"other %d" % self.number)
            if kind == "copy -p":
                os.utime(self.root / "new", (10**9, 10**9 + self.number))
            (self.root / "new").rename(path)
        self.check_old(key)

    def restore(self, key: str) -> None:
        """Restore a backup, possibly without its extended attributes or bucket configuration."""
        lost = self.dice.choice(["attributes", "settings", "both"])
        if lost != "attributes":
            shutil.rmtree(self.root / ".meta/photos", ignore_errors=True)
            self.state = "Enabled"
        for path in self.root.rglob("*") if lost != "settings" else ():
            for name in os.listxattr(path) if path.is_file() else ():
                os.removexattr(path, name)
        for name in KEYS:
            self.check_old(name)
            assert self.read(name)[1] == self.current[name]

    def check_old(self, key: str) -> None:
        """Check that all versions but the current one are there."""
        rows = self.rows[key][self.current[key] is not None :]
        assert {row for row in rows if row[1] is not None} <= {*self.read(key)[0]}


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", seeds(3))
def test_under_random_faults_no_version_is_lost_or_deleted_early(tmp_path: Path, seed: int) -> None:
    """In a process of its own, since it changes the clock and forks."""
    program = (
        "import sys, pathlib, test_version_faults as faults\n"
        "world = faults.World(pathlib.Path(sys.argv[1]), int(sys.argv[2]))\n"
        "for _ in range(int(sys.argv[3])): world.step()"
    )
    path = os.pathsep.join(map(str, [HERE, HERE / "tools/tests", Path(__file__).parent]))
    done = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path / "data"), str(seed), "150"], check=False,
        env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr


def test_a_failed_overwrite_keeps_the_sidecar_metadata_of_a_restored_version(monkeypatch):
    monkeypatch.delattr(zs3.os, "setxattr", raising=False)  # as on macOS
    place = ServerFiles.rename

    def fail_in_the_bucket(files, temp, path, bucket):
        if bucket == "photos":
            raise OSError(errno.ENOSPC, "No space left on device")
        return place(files, temp, path, bucket)

    with zs3.start(bucket="photos") as server:
        s3 = server.client()
        s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
        key = {"Bucket": "photos", "Key": "k"}
        first = s3.put_object(**key, Body=b"A", Metadata={"m": "1"})
        s3.delete_object(**key, VersionId=s3.put_object(**key, Body=b"B")["VersionId"])
        monkeypatch.setattr(ServerFiles, "rename", fail_in_the_bucket)
        with pytest.raises(s3.exceptions.ClientError, match="InsufficientStorage"):
            s3.put_object(**key, Body=b"CC")
        found = s3.head_object(**key)
    assert (found["ETag"], found["VersionId"]) == (first["ETag"], first["VersionId"])
    assert found["Metadata"] == {"m": "1"}
