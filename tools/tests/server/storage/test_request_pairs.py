"""A response waits for every flush that it depends on, including another request's.

Each test holds a first request before one of its flushes, sends a second request, and cuts the
power after the second response. The key must then be as that response left it."""

import contextlib
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.client import Client, tagging
from support.eviction import CLIP
from support.flushes import is_success
from support.patches import patch_zs3
from support.servers import ACL
from support.versions import delete, delete_versions, id_of, set_versioning
from support.writes import LOCKABLE, configure, set_legal_hold
from tools.tests.server.storage.volatile_disk import VolatileDisk
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

PATIENCE_SECONDS = 0.5  # after this time, the second request is taken to wait for the first
EXPIRATION = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>"
    b"<Expiration><Days>1</Days></Expiration><NoncurrentVersionExpiration>"
    b"<NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>"
    b"</Rule></LifecycleConfiguration>"
)


class Site(contextlib.ExitStack):
    """A server on a VolatileDisk, with two clients."""

    def __init__(self, directory, **options):
        super().__init__()
        self.root = directory / "data"
        self.copy = directory / "copy"
        # These stores are opened early, because they reject a bucket that has Object Lock.
        self.live = self.enter_context(contextlib.closing(ServerStore(str(self.root))))
        self.recovered = self.enter_context(contextlib.closing(ServerStore(str(self.copy))))
        patch = self.enter_context(pytest.MonkeyPatch.context())
        self.disk = self.enter_context(VolatileDisk(self.root, patch))
        patch_zs3(patch, "LOCK_WAITS", [lambda *_: self.disk.may_continue.set()])
        options |= {"acl": ACL.removeprefix("--acl="), "extension": "object-lock", "fsync": True}
        self.server = self.enter_context(zs3.start(data_dir=self.root, **options))
        ports = [int(self.server.url.rpartition(":")[2])]
        self.first = self.enter_context(contextlib.closing(Client(ports, "bucket")))
        self.second = self.enter_context(contextlib.closing(Client(ports, "bucket")))
        self.key = "k"
        self.ids = []

    def fill(self, state, key):
        """Create the bucket, and give the key two versions."""
        self.key = key
        self.first.on_bucket("PUT", headers=LOCKABLE if state == "locked" else {})
        if state in ("versioned", "suspended"):
            set_versioning(self.first, "Enabled")
        if key == "taken":  # the directory makes it an encoded key, and then frees its path
            self.first.put("taken/path").ok()
        self.ids.append(id_of(self.first.put(key, b"older")) or "null")
        if state == "suspended":
            set_versioning(self.first, "Suspended")
        self.ids.append(id_of(self.first.put(key, CLIP)) or "null")
        if key == "taken":
            self.first.delete("taken/path").ok()

    def state_in(self, store):
        """Return the key's versions, with their contents, tags and locks."""
        if not store.list_buckets():
            return None
        return [
            (each.id, each.is_latest, each.is_marker or each.info.etag, protection_of(each.info))
            for each in store.versions.scan("bucket", self.key, "", "", "")
            if each.key == self.key
        ]

    def race(self, first, second, number):
        """Hold `first` before its flush with this number. Return False if it has fewer flushes."""
        disk = self.disk
        disk.may_continue.clear()
        disk.flushes_until_hold = number
        with ThreadPoolExecutor(1) as pool:
            held = pool.submit(first, self, self.first)
            held.add_done_callback(lambda _: disk.is_holding.set())
            disk.is_holding.wait()
            if held.done():
                held.result()
                return False
            impatience = threading.Timer(PATIENCE_SECONDS, disk.may_continue.set)
            impatience.start()
            try:
                is_acknowledged = is_success(second(self, self.second))
                impatience.cancel()
                impatience.join()
                if disk.may_continue.is_set():
                    held.result()
                if is_acknowledged:
                    disk.copy_after_power_failure(self.copy)
                    assert self.state_in(self.recovered) == self.state_in(self.live), number
            finally:
                disk.may_continue.set()
        return True


def protection_of(info):
    return {name: value for name, value in info.headers.items() if "tag" in name or "lock" in name}


def expire(site, s3):
    configure(s3, "lifecycle", EXPIRATION).ok()
    site.server.advance(days=4)


REQUESTS = {
    "put": lambda site, s3: s3.put(site.key, b"new"),
    "complete": lambda site, s3: s3.multipart(site.key, [b"part"]),
    "tag": lambda site, s3: s3.on_key("PUT", site.key, "tagging", tagging([("a", "b")])),
    "hold the older version": lambda site, s3: set_legal_hold(s3, site.key, site.ids[0]),
    "delete": lambda site, s3: s3.delete(site.key),
    "delete the latest version": lambda site, s3: delete(s3, site.key, site.ids[1]),
    "delete the older version": lambda site, s3: delete(s3, site.key, site.ids[0]),
    "batch": lambda site, s3: s3.delete_objects([site.key]),
    "batch of the latest version": lambda site, s3: delete_versions(s3, [(site.key, site.ids[1])]),
    "batch of the older version": lambda site, s3: delete_versions(s3, [(site.key, site.ids[0])]),
    "batch of all versions": lambda site, s3: delete_versions(
        s3, [(site.key, version) for version in site.ids]
    ),
}
FIRSTS = REQUESTS | {"expire": expire}
SITUATIONS = [
    ("plain", "a/b/k"),
    ("plain", "trip/"),
    ("plain", "taken"),
    ("versioned", "trip/"),
    ("suspended", "k"),
    ("locked", "a/b/k"),
]
QUICK = [
    ("plain", "trip/", "batch", "delete"),
    ("plain", "trip/", "batch", "batch"),
    ("plain", "a/b/k", "batch", "put"),
    ("versioned", "k", "batch of the latest version", "delete the latest version"),
    ("versioned", "a/b/k", "batch of all versions", "delete the older version"),
    ("versioned", "k", "batch of the older version", "tag"),
    ("suspended", "k", "batch", "delete the latest version"),
    ("locked", "k", "batch of the latest version", "hold the older version"),
]


def check_pair(tmp_path, prepare, first, second, **options):
    """Run a race for each flush of the first request, and return their number."""
    for number in itertools.count():
        with Site(tmp_path / str(number), **options) as site:
            prepare(site)
            if not site.race(first, second, number):
                return number


@pytest.mark.parametrize(("state", "key", "first", "second"), QUICK)
def test_a_response_during_a_batch_survives_a_power_failure(tmp_path, state, key, first, second):
    assert check_pair(tmp_path, lambda site: site.fill(state, key), FIRSTS[first], REQUESTS[second])


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", FIRSTS)
@pytest.mark.parametrize(("state", "key"), SITUATIONS)
def test_a_response_during_any_other_request_survives_a_power_failure(tmp_path, state, key, first):
    for name, second in REQUESTS.items():
        check_pair(tmp_path / name, lambda site: site.fill(state, key), FIRSTS[first], second)


@pytest.mark.slow
@pytest.mark.parametrize("second", ["put", "delete", "batch"])
def test_a_response_during_an_eviction_survives_a_power_failure(tmp_path, second):
    def evict(site, s3):
        s3.put("large", CLIP * 9 + bytes(30_000)).ok()
        assert site.disk.is_holding.is_set() or s3.head(site.key).status == 404

    def prepare(site):
        site.fill("plain", "trip/")

    assert check_pair(tmp_path, prepare, evict, REQUESTS[second], evict="bucket=1M") > 2


def create_bucket(site, s3):
    return s3.on_bucket("PUT")


@pytest.mark.parametrize("second", [create_bucket, REQUESTS["put"]], ids=["create", "put"])
def test_a_response_during_the_creation_of_its_bucket_survives_a_power_failure(tmp_path, second):
    assert check_pair(tmp_path, lambda site: None, create_bucket, second)
