"""After a power failure, everything that was acknowledged is there, and nothing is torn.

Clients send seeded random writes to a server on a real file system. At a random moment, the server
is killed and the disk loses its page cache. For more failures, set ZS3_POWER_FAILURES=100."""

import contextlib
import hashlib
import json
import os
import random
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.client import tagging
from support.equipped import Equipment, check_aftermath
from support.loop_disks import FILE_SYSTEMS, loop_disk
from support.servers import ACL, Server
from support.versions import delete, delete_versions, id_of, versions
from support.writes import LARGE_PART, LOCKABLE, NO_FLUSHES, configure, set_legal_hold
from zs3_tools.server.storage.flushes import FEW_FLUSHES

pytestmark = pytest.mark.slow

FAILURES = int(os.environ.get("ZS3_POWER_FAILURES", "2"))  # for each file system
FLAGS = ACL, "--workers=2", "--extension=object-lock", "--min-part-size=1", "--fsync"
# The steps of a client, and how often each is chosen.
STEPS = {
    "put": 4, "copy": 2, "tag": 2, "delete": 2, "delete_many": 1, "continue_upload": 7,
    "put_version": 5, "add_marker": 2, "delete_version": 3, "change_hold": 2, "change_bucket": 3,
    "continue_batch": 3, "replace_metadata": 3,
}  # fmt: skip
MARKER = "a delete marker"


class LossError(AssertionError):
    """The disk has neither the acknowledged state, nor the result of the interrupted request."""


def md5(body):
    return hashlib.md5(body).hexdigest()


def content_of(response):
    """Return the MD5 of an intact object, None for a missing object, or else what is wrong."""
    if response.status != 200:
        return None if response.status == 404 else response.error
    return md5(response.body) if "x-amz-meta-kept" in response.headers else "without metadata"


class Writer:
    """A client and its model. Clients share buckets and directories, but no object keys."""

    def __init__(self, seed, name, acknowledgements):
        self.dice = random.Random(f"{seed} {name}")
        self.name = name
        self.acknowledgements = acknowledgements
        self.keys = [name, f"new/{name}", f"new/deep/{name}", f"encoded//{name}"]
        # An object is (content, tag), the history is a list of (content, legal hold) that starts
        # with the oldest version, and the client's own bucket is its tag.
        self.state = dict.fromkeys([*self.keys, "bucket"]) | {"history": []}
        # Enough keys that DeleteObjects flushes the whole file system. Each has a history of sizes.
        self.batch = [f"batch/{name}/{number}" for number in range(FEW_FLUSHES + 1)]
        self.state |= {key: [] for key in self.batch}
        self.markers = {}  # the IDs of the latest delete markers of these keys
        self.pending = {}  # what the request in progress changes
        self.ids = []  # of the versions in the history
        self.upload = None  # its key and ID
        self.parts = []
        self.log = []

    @contextlib.contextmanager
    def connected(self, server):
        clients = [server.client(bucket) for bucket in ("plain", "vault", self.name)]
        self.plain, self.vault, self.own = clients
        try:
            yield
        finally:
            for client in clients:
                client.close()

    def run(self, server, steps):
        # These errors mean that the power has failed.
        with self.connected(server), contextlib.suppress(ConnectionError, ssl.SSLError):
            for step in self.dice.choices([*STEPS], STEPS.values(), k=steps):
                key = self.dice.choice(self.keys)
                self.log.append(f"{step} {key}")
                getattr(self, step)(key)
                self.state |= self.pending
                self.pending = {}
                self.acknowledgements.release()

    def new_body(self):
        size = self.dice.choice((8, 3000, 200_000))
        return self.dice.choice([b"same", self.dice.randbytes(size), self.dice.randbytes(size)])

    def new_headers(self):
        size = self.dice.choice((1, 1, 5000))  # on ext4, large metadata needs a sidecar file
        return {"x_amz_meta_kept": "yes", "content_disposition": "x" * size}

    # --- Steps ---

    def put(self, key):
        body = self.new_body()
        self.pending = {key: (md5(body), None)}
        self.plain.put(key, body, **self.new_headers()).ok()

    def copy(self, key):
        if sources := [other for other in self.keys if other != key and self.state[other]]:
            self.pending = {key: self.state[sources[0]]}
            assert self.plain.copy(sources[0], key).ok().text("ETag")

    def replace_metadata(self, key):
        if self.state[key]:
            value = str(len(self.log))
            self.pending = {key: (self.state[key][0], value)}
            headers = self.new_headers() | {"x_amz_tagging": f"step={value}"}
            headers |= {f"x_amz_{part}_directive": "REPLACE" for part in ("metadata", "tagging")}
            assert self.plain.copy(key, key, **headers).ok().text("ETag")

    def tag(self, key):
        if self.state[key]:
            value = str(len(self.log))
            self.pending = {key: (self.state[key][0], value)}
            self.plain.on_key("PUT", key, "tagging", tagging([("step", value)])).ok()

    def delete(self, key):
        self.pending = {key: None}
        self.plain.delete(key).ok()

    def delete_many(self, _key):
        self.pending = dict.fromkeys(self.dice.sample(self.keys, 2))
        assert not self.plain.delete_objects(self.pending).ok().texts("Error")

    def continue_batch(self, _key):
        """Upload the keys, or delete them in a batch, or bring them back in a batch."""
        if self.markers:
            self.pending = {key: [3] for key in self.batch}
            assert not delete_versions(self.vault, self.markers.items()).texts("Error")
            self.markers = {}
            return
        for key in self.batch:
            if not self.state[key]:
                self.pending = {key: [3]}
                self.vault.put(key, b"old").ok()
                self.state |= self.pending
        self.pending = {key: [None, 3] for key in self.batch}
        ids = self.vault.delete_objects(self.batch).ok().texts("Deleted/DeleteMarkerVersionId")
        self.markers = dict(zip(self.batch, ids, strict=True))

    def continue_upload(self, key):
        if not self.upload:
            self.upload = key, self.plain.create_upload(key, **self.new_headers())
        elif len(self.parts) < self.dice.randint(1, 3):
            is_large = self.dice.random() < 0.5
            part = self.dice.randbytes(64) * (len(LARGE_PART) // 64 if is_large else 10)
            self.plain.put_part(*self.upload, len(self.parts) + 1, part).ok()
            self.parts.append(part)
        else:
            self.pending = {self.upload[0]: (md5(b"".join(self.parts)), None)}
            assert self.complete().ok().text("ETag")
            self.upload = None
            self.parts = []

    def complete(self):
        return self.plain.complete(*self.upload, enumerate(map(md5, self.parts), 1))

    def put_version(self, _key):
        body = self.new_body()
        self.pending = {"history": [*self.state["history"], (md5(body), None)]}
        self.ids.append(id_of(self.vault.put(f"new/{self.name}", body, **self.new_headers())))

    def add_marker(self, _key):
        self.pending = {"history": [*self.state["history"], (MARKER, None)]}
        self.ids.append(id_of(self.vault.delete(f"new/{self.name}")))

    def delete_version(self, _key):
        history = [*self.state["history"]]
        if unlocked := [at for at, (_, hold) in enumerate(history) if hold != "ON"]:
            at = self.dice.choice(unlocked[-2:])
            del history[at]
            self.pending = {"history": history}
            delete(self.vault, f"new/{self.name}", self.ids.pop(at)).ok()

    def change_hold(self, _key):
        history = [*self.state["history"]]
        if objects := [at for at, (content, _) in enumerate(history) if content != MARKER]:
            at = self.dice.choice(objects)
            hold = "OFF" if history[at][1] == "ON" else "ON"
            history[at] = history[at][0], hold
            self.pending = {"history": history}
            set_legal_hold(self.vault, f"new/{self.name}", self.ids[at], hold).ok()

    def change_bucket(self, _key):
        if not self.state["bucket"]:
            self.pending = {"bucket": "NoSuchTagSet"}
            self.own.on_bucket("PUT").ok()
        elif self.dice.random() < 0.3:
            self.pending = {"bucket": None}
            self.own.on_bucket("DELETE").ok()
        else:
            self.pending = {"bucket": str(len(self.log))}
            configure(self.own, "tagging", tagging([("step", self.pending["bucket"])])).ok()

    # --- After the power failure ---

    def read_object(self, key):
        content = content_of(self.plain.get(key))
        return content and (content, self.plain.get(key, "tagging").text("TagSet/Tag/Value"))

    def read_version(self, row):
        if row.size is None:
            return MARKER, None
        response = self.vault.get(row.key, {"versionId": row.id})
        return content_of(response), response.headers.get("x-amz-object-lock-legal-hold")

    def read_bucket(self):
        response = self.own.on_bucket("GET", "tagging")
        found = response.text("TagSet/Tag/Value") or response.error
        return None if found == "NoSuchBucket" else found

    def require(self, subject, found, *allowed):
        if found not in allowed:
            raise LossError(f"{subject} is {found}, not one of {allowed}, after {self.log}")

    def check(self):
        self.require("the bucket's status", self.vault.on_bucket("HEAD").status, 200)
        rows = versions(self.vault, prefix=f"new/{self.name}")[::-1]
        found = {key: self.read_object(key) for key in self.keys}
        found |= {"bucket": self.read_bucket(), "history": [*map(self.read_version, rows)]}
        batch = versions(self.vault, prefix=f"batch/{self.name}/")
        for key in self.batch:
            found[key] = [row.size for row in batch if row.key == key]
            self.require(key, self.vault.get(key).body == b"old", found[key] == [3])
        for name, value in self.state.items():
            self.require(name, found[name], value, self.pending.get(name, value))
        self.require("the IDs", [row.id for row in rows if row.id in self.ids], self.ids)
        if rows:
            current = content_of(self.vault.get(rows[-1].key)) or MARKER
            self.require("the current version", current, found["history"][-1][0])
        if self.parts:
            code = self.complete().text("Code")
            content = content_of(self.plain.get(self.upload[0]))
            self.require("the upload", code or content, md5(b"".join(self.parts)))
        elif self.upload:
            self.require("the upload's status", self.plain.put_part(*self.upload, 1).status, 200)


def write_until_killed(server, seed):
    """Return the writers. Often there is only one, as another client's flush can hide a bug."""
    dice = random.Random(seed)
    with contextlib.closing(server.client()) as s3:
        s3.on_bucket("PUT", bucket="plain").ok()
        s3.on_bucket("PUT", bucket="vault", headers=LOCKABLE).ok()
    acknowledgements = threading.Semaphore(0)
    writers = [Writer(seed, f"writer{n}", acknowledgements) for n in range(3 if seed % 2 else 1)]
    count = dice.randint(5, 60)
    steps = count + dice.choice((0, 20))  # with 0, a single writer has just got its last response
    with ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(writer.run, server, steps) for writer in writers]
        is_due = all(acknowledgements.acquire(timeout=60) for _ in range(count))
        time.sleep(dice.uniform(0, 0.005))
        server.kill()
    for future in running:
        future.result()
    assert is_due
    return writers


def check_status(server):
    with contextlib.closing(server.client()) as s3:
        assert json.loads(s3.request("GET", "/_zs3/status").body)["problems"] == []


def cut_power(kind, point, seed, bug="", start=Server, check_server=check_status):
    with loop_disk(kind, point) as disk:
        with start(*FLAGS, data=point / "data", prelude=disk.mounts.prelude(bug)) as server:
            writers = write_until_killed(server, seed)
        disk.lose_power()
        with start(*FLAGS, data=point / "data", prelude=disk.mounts.prelude()) as server:
            for writer in writers:
                with writer.connected(server):
                    writer.check()
            with contextlib.closing(server.client("plain")) as s3:
                assert set(s3.keys()) <= {key for writer in writers for key in writer.keys}
            check_server(server)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
@pytest.mark.parametrize("seed", range(FAILURES))
def test_a_power_failure_loses_nothing_that_was_acknowledged(tmp_path, kind, seed):
    cut_power(kind, tmp_path, seed)


@pytest.mark.heavy
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
@pytest.mark.parametrize("seed", range(FAILURES))
def test_an_equipped_server_loses_nothing_either(tmp_path, kind, seed):
    (tmp_path / "disk").mkdir()
    with Equipment(tmp_path) as equipment:
        cut_power(kind, tmp_path / "disk", seed, "", equipment.start, check_aftermath)


def test_a_missing_flush_is_noticed(tmp_path):
    with pytest.raises(LossError):
        for seed in range(0, 60, 2):
            cut_power("btrfs", tmp_path, seed, NO_FLUSHES)
