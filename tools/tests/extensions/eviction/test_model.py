"""--evict against a model, with several workers, restarts, crashes and a full disk."""

import contextlib
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.client import Client
from support.eviction import CLIP, KIB, MIB, copy_in, report
from support.mounts import Mounts, private_mounts
from support.servers import ACL, Server, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

DISK_BYTES = 64 * MIB
LIMITS = (MIB, 2 * MIB, 3 * MIB)
STATUS_WAIT_SECONDS = 1  # a quicker status report has not stopped waiting for a listing


class Life:
    """A server, and what its bucket should hold. Objects fill whole blocks."""

    def __init__(self, data: Path, mounts: Mounts, seed: int) -> None:
        self.data = data
        self.mounts = mounts
        self.pick = random.Random(seed)
        self.ticks = itertools.count()
        self.limit = 2 * MIB
        self.contents: dict[str, bytes] = {}
        self.used: dict[str, int] = {}  # parallel uploads share a tick
        self.saved: dict[str, int] = {}  # what a restart leaves of `used`
        self.last_upload = 0
        self.evicted = 0
        self.is_disk_full = False
        self.bucket = mounts.inside(data / "clips")
        self.others = [
            *copy_in(mounts.inside(data / "photos"), 3),
            *copy_in(data.parent / "home", 3),
        ]
        self.bucket.mkdir()
        (self.bucket / "photos").symlink_to("../photos")
        (self.bucket / "home").symlink_to(data.parent / "home")
        self.start()

    def start(self) -> None:
        self.is_left_alone = self.size() > 2 * self.limit
        self.used = dict(self.saved)
        self.last_upload = next(self.ticks)  # the first read after a start is saved too
        flags = ACL, "--workers=3", f"--evict=clips={self.limit}"
        self.server = Server(*flags, data=self.data, prelude=self.mounts.prelude())

    def client(self) -> contextlib.closing[Client]:
        """Return a new connection, which can reach any worker."""
        return contextlib.closing(self.server.client("clips"))

    def stored(self) -> set[str]:
        names = {path.name for path in self.bucket.iterdir()} - {"home", "photos"}
        # is_on_other_disk briefly adds an empty directory, which a crash can leave behind.
        return {name for name in names if not name.startswith(".zs3-tmp-")}

    def size(self) -> int:
        return sum(len(self.contents[key]) for key in self.stored())

    def plan(self, count: int, key: str = "") -> list[str]:
        """Add objects to the model that are about to be uploaded at the same time."""
        self.last_upload = next(self.ticks)
        keys = [key or self.pick.randbytes(6).hex() for _ in range(count)]
        for each in keys:
            self.contents[each] = self.pick.randbytes(4) * KIB * self.pick.choice([1, 5, 20, 50])
            self.used[each] = self.saved[each] = self.last_upload
        return keys

    def put(self, key: str) -> None:
        with self.client() as s3:
            s3.put(key, self.contents[key]).ok()

    def some_keys(self, count: int) -> list[str]:
        return self.pick.sample(sorted(self.contents), min(count, len(self.contents)))

    # --- Steps ---

    def upload(self) -> None:
        for _ in range(self.pick.randint(1, 15)):
            self.put(*self.plan(1))
            assert self.is_left_alone or self.size() <= self.limit

    def upload_in_parallel(self) -> None:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(self.put, self.plan(4)))
        assert self.is_left_alone or self.size() <= self.limit

    def overwrite(self) -> None:
        self.put(*self.plan(1, *self.some_keys(1)))

    def read(self) -> None:
        for key in self.some_keys(8):
            with self.client() as s3:
                assert s3.get(key).ok().body == self.contents[key]
            self.used[key] = next(self.ticks)
            if self.saved[key] <= self.last_upload:
                self.saved[key] = self.used[key]

    def delete(self) -> None:
        with self.client() as s3:
            for key in self.some_keys(len(self.contents) // 2 if self.is_left_alone else 2):
                s3.delete(key).ok()
                del self.contents[key]
        self.is_left_alone &= self.size() > 2 * self.limit

    def restart(self) -> None:
        assert self.server.stop() == 0
        self.limit = self.pick.choice(LIMITS)
        self.start()

    def crash(self) -> None:
        """Kill the server during uploads, and so during the eviction that they cause."""
        self.server.kill()  # first, so that one order of use applies to this whole step
        self.start()
        self.put(*self.plan(1))
        keys = self.plan(3)
        killer = threading.Timer(self.pick.uniform(0, 0.02), self.server.kill)
        killer.start()
        with ThreadPoolExecutor(3) as threads:
            uploads = {key: threads.submit(self.put, key) for key in keys}
        killer.join()
        for key, outcome in uploads.items():
            if outcome.exception() and key not in self.stored():
                del self.contents[key]
        self.start()

    def fill_disk(self) -> None:
        log = self.mounts.inside(self.data / ".log")
        with pytest.raises(OSError, match="No space"):
            log.write_bytes(bytes(DISK_BYTES))
        with self.client() as s3:
            assert {s3.put("rejected", CLIP).status for _ in range(10)} == {507}
        self.is_disk_full = True
        self.check()
        log.unlink()
        self.is_disk_full = False

    # --- The comparison ---

    def is_settled(self) -> bool:
        began = time.monotonic()
        with self.client() as s3:
            status = report(s3)
        return (
            time.monotonic() - began < STATUS_WAIT_SECONDS
            and status["bytes"] == self.size()
            and bool(status["problems"]) == (self.is_left_alone or self.is_disk_full)
            and (self.is_left_alone or self.size() <= 0.95 * self.limit)
        )

    def check(self) -> None:
        wait_until(self.is_settled)
        stored = self.stored()
        if gone := self.contents.keys() - stored:
            assert not self.is_left_alone
            assert sum(map(len, self.contents.values())) > 0.95 * self.limit
            last = max(gone, key=lambda key: (self.used[key], len(self.contents[key])))
            assert self.used[last] <= min(self.used[key] for key in stored)
            assert self.size() + len(self.contents[last]) > 0.9 * self.limit
        self.evicted += len(gone)
        self.contents = {key: self.contents[key] for key in stored}
        assert all((self.bucket / key).read_bytes() == self.contents[key] for key in stored)
        assert all(path.read_bytes() == CLIP for path in self.others)
        assert not any("Traceback" in line for line in self.server.lines)


STEPS = {
    Life.upload: 16,
    Life.upload_in_parallel: 6,
    Life.overwrite: 4,
    Life.read: 14,
    Life.delete: 4,
    Life.restart: 4,
    Life.crash: 2,
    Life.fill_disk: 2,
}


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(3))
def test_the_bucket_holds_what_the_model_says(tmp_path: Path, seed: int) -> None:
    data = tmp_path / "data"
    data.mkdir()
    with private_mounts() as mounts:
        mounts.run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", data)
        life = Life(data, mounts, seed)
        steps = [step for step, count in STEPS.items() for _ in range(count)]
        life.pick.shuffle(steps)
        try:
            for step in steps:
                print(step.__name__, life.limit, life.size(), life.is_left_alone)
                step(life)
                life.check()
        finally:
            life.server.kill()
    assert life.evicted
