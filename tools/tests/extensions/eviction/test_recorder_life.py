"""A generated life of a recorder on a small disk: it rejects no upload, and hides no loss.

The link fails or is slow, the device crashes, boots in 1970 or is wiped. The camera reuses keys,
and renames and tags clips. An archive on zs3 gets the guide's append-only key.
Every clip has its own content, by which the model follows it."""

import contextlib
import random
import re
import shutil
import socket
import subprocess
import threading
import time
from pathlib import Path

import pytest

from support.client import Client
from support.docs import read
from support.environment import clean_environment
from support.eviction import KIB, MIB
from support.mirrors import ENABLED, Line, report_of, setup_code, tag
from support.mounts import Mounts, private_mounts
from support.real_minio import SECRET, needs_minio, running_minio
from support.recorders import KEEP, UNSENT
from support.servers import ACL, Server, program, wait_until
from support.signatures import ADMIN

DISK_BYTES = 5 * MIB
MAX_QUEUE_BYTES = 112 * 4 * KIB  # 100 entries, a few more from each worker, and the state
RECEIPT_BYTES = 40
SLOW_BYTES_PER_SECOND = 64 * KIB  # of each connection

# The system clock is behind by the number of nanoseconds in a file, which "NTP" can set to 0.
CLOCK = """
import ctypes, mmap, time
with open({path!r}, "r+b") as file:
    behind = ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 8))
time.time_ns = lambda real=time.time_ns: real() - behind.value
time.time = lambda: time.time_ns() / 1e9
patch_names(check_skew=lambda *_, **__: None)  # the camera has the same clock
"""


class Uplink(Line):
    """A line that can also be slow."""

    def __init__(self) -> None:
        self.is_slow = False
        self.connections: set[socket.socket] = set()
        super().__init__()

    def connect(self, near: socket.socket) -> None:
        self.connections.add(near)
        super().connect(near)
        self.connections.remove(near)

    def pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(16 * KIB)) and self.port:
                time.sleep(len(data) / SLOW_BYTES_PER_SECOND if self.is_slow else 0)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)


class Life:
    """A recorder, its target, and the clips that it has acknowledged."""

    def __init__(self, top: Path, mounts: Mounts, target: Client, mode: str, seed: int) -> None:
        self.pick = random.Random(seed)
        self.data = top / "data"
        self.mounts = mounts
        self.disk = mounts.inside(self.data)
        self.target = target
        self.keeps = mode == "archive"
        self.has_versions = mode != "unversioned"  # they show the model what has been sent
        self.uplink = Uplink()
        self.uplink.port = target.ports[0]
        self.address = f"http://{target.credential[1]}:{target.credential[2]}@127.0.0.1"
        self.url = f"{self.address}:{self.uplink.listener.getsockname()[1]}"
        if self.keeps:
            self.url = self.url.replace(self.address, self.archive_address()) + KEEP
        self.clock = top / "clock"
        self.clock.write_bytes(bytes(8))
        limits = setup_code(MAX_OUTAGE_PAUSE_SECONDS=0.2)
        self.prelude = mounts.prelude(CLOCK.format(path=str(self.clock)) + limits)
        self.keys: list[str] = []
        self.acknowledged: set[bytes] = set()
        self.given_up: set[bytes] = set()  # the camera itself has replaced them
        self.in_small_parts: set[bytes] = set()  # their copies have another ETag
        self.counted_before_wipe = 0
        self.versions: dict[tuple[str, str], bytes] = {}  # the target's, by key and version ID
        if mode == "mirror":
            target.on_bucket("PUT").ok()
            target.on_bucket("PUT", "versioning", ENABLED).ok()
        self.start()
        self.recover()

    def archive_address(self) -> str:
        """Create a key with the guide's options. On MinIO, the device creates the bucket itself."""
        if self.target.credential != ADMIN:
            return self.address
        (options,) = re.findall(r"zs3 users add camera7 \S+ (.*)", read("docs/guides/recorder.md"))
        port = self.target.ports[0]
        command = [*program(), "users", "add", "camera7", "--bucket=clips", f"--port={port}"]
        variables = clean_environment(ZS3_ACL=":".join(ADMIN))
        subprocess.run(
            [*command, *options.split()], cwd=self.data.parent, env=variables, check=True
        )
        secret = re.search("SECRET_ACCESS_KEY=(.*)", (self.data.parent / "camera7.env").read_text())
        return f"http://camera7:{secret[1]}@127.0.0.1"

    def start(self) -> None:
        flags = ACL, "--evict=clips=1M", f"--mirror={self.url}", "--min-part-size=1024", "--quiet"
        workers = f"--workers={self.pick.choice([1, 2])}"
        self.server = Server(*flags, workers, data=self.data, prelude=self.prelude)
        self.camera = self.server.client("clips")

    def kill(self) -> None:
        self.server.kill()
        self.camera.close()
        assert not any("Traceback" in line for line in self.server.lines), self.server.lines

    def set_clock(self, behind_ns: int) -> None:
        with self.clock.open("r+b") as file:
            file.write(behind_ns.to_bytes(8, "little"))

    def on_device(self, key: str = "*") -> dict[str, bytes]:
        clips = {}
        for path in self.disk.glob(f"clips/{key}"):
            # A clip can be evicted at any time, and is_on_other_disk briefly adds a directory.
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                clips[path.name] = path.read_bytes()
        return clips

    def upload(self) -> None:
        is_reused = self.keys and self.pick.random() < 0.15
        key = self.pick.choice(self.keys[-60:]) if is_reused else f"{len(self.keys):05}.mp4"
        self.keys.append(key)
        self.given_up.update(self.on_device(key).values())
        clip = self.pick.randbytes(self.pick.choice([8, 24, 64]) * KIB)
        match self.pick.randrange(10):
            case 0:
                self.in_small_parts.add(clip)
                self.camera.multipart(key, [clip[: 4 * KIB], clip[4 * KIB :]]).ok()
            case 1:
                self.camera.multipart(key, [clip]).ok()
            case _:
                self.camera.put(key, clip).ok()
        self.acknowledged.add(clip)

    def rename(self) -> None:
        """Rename the newest clip, which nothing can have evicted yet."""
        old, new = self.keys[-1], f"{len(self.keys):05}.mp4"
        self.keys.append(new)
        self.given_up.update(self.on_device(new).values())
        self.camera.copy(old, new).ok()
        self.camera.delete(old).ok()

    # --- Steps ---

    def record(self) -> None:
        for _ in range(self.pick.choice([5, 20, 60])):
            self.upload()
            if self.pick.random() < 0.1:
                self.rename()
            if self.pick.random() < 0.15:
                answer = tag(self.camera, self.pick.choice(self.keys[-20:]), str(len(self.keys)))
                assert answer.status in (200, 404)  # the clip may have been evicted or renamed

    def outage(self) -> None:
        self.uplink.port = 0
        self.record()

    def rename_as_an_outage_begins(self) -> None:
        self.upload()
        self.recover()
        self.uplink.port = 0
        self.rename()
        wait_until(lambda: report_of(self.server)["online"] is False)
        for _ in range(60):  # until the clip has been evicted
            self.upload()

    def slow_link(self) -> None:
        self.uplink.port = self.target.ports[0]
        self.uplink.is_slow = True
        self.record()

    def crash(self, behind_ns: int = 0) -> None:
        """Lose power while the camera uploads, and leave an incomplete multipart upload."""
        self.camera.put_part("cut", self.camera.create_upload("cut"), 1, bytes(8 * KIB)).ok()
        killer = threading.Timer(self.pick.uniform(0, 0.05), self.server.kill)
        killer.start()
        with contextlib.suppress(ConnectionError):
            while True:
                self.upload()
        killer.join()
        self.kill()
        # A boot takes longer than a line's delay. An older upload could otherwise overwrite a
        # newer object on the target, which no client of S3 can prevent.
        wait_until(lambda: not self.uplink.connections)
        self.set_clock(behind_ns)
        self.start()

    def boot_in_1970(self) -> None:
        self.crash(behind_ns=time.time_ns() - 86_400 * 10**9)
        self.record()

    def wipe(self) -> None:
        """Replace the disk as the guide says. The camera's numbering begins again."""
        self.recover()  # the count is lost with the disk, so read it while it stands still
        self.counted_before_wipe += report_of(self.server)["evicted_unsent"]
        self.kill()
        for path in self.disk.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        if not self.keeps:
            url = f"{self.address}:{self.target.ports[0]}"
            zs3 = program("import zs3; sys.exit(zs3.main())")
            self.mounts.run(*zs3, "restore", url, f"--data-dir={self.data}", "--current-only")
        self.keys.clear()
        self.uplink.port = self.pick.choice([0, self.uplink.port])
        self.start()

    def recover(self) -> None:
        """End all faults, and compare the recorder and its target with the model."""
        self.set_clock(0)
        self.uplink.port = self.target.ports[0]
        self.uplink.is_slow = False
        wait_until(self.is_at_rest, 120)
        mirror = report_of(self.server)
        assert all(UNSENT in text for text in mirror["problems"]), mirror["problems"]
        assert bool(mirror["problems"]) == bool(mirror["evicted_unsent"])
        on_device = self.on_device()
        current = self.read_target()
        assert on_device.items() <= current.items()
        lost = self.acknowledged - self.given_up - set(self.versions.values())
        counted = self.counted_before_wipe + mirror["evicted_unsent"]
        print(f"acknowledged {len(self.acknowledged)}, lost {len(lost)}, counted {counted}")
        assert len(lost) <= counted or not self.has_versions
        assert counted <= len(self.keys) + self.counted_before_wipe
        self.check_disk()

    def retire(self) -> None:
        """Check that no receipt outlives its object by more than a resync."""
        self.recover()
        self.kill()
        self.start()
        self.recover()
        receipts = sum(path.stat().st_size for path in self.disk.glob(".mirror/receipts/*"))
        assert receipts == (0 if self.keeps else RECEIPT_BYTES * len(self.on_device()))

    # --- Checks ---

    def is_at_rest(self) -> bool:
        size = report_of(self.server, "eviction")["buckets"]["clips"]["bytes"]
        self.camera.request("GET", "/_zs3/status").ok()  # which renews the size
        return size is not None and size <= 0.95 * MIB and report_of(self.server)["caught_up"]

    def read_target(self) -> dict[str, bytes]:
        """Check that no version has vanished from the target, and return its current objects."""
        if not self.has_versions:
            return {key: self.target.get(key).ok().body for key in self.target.keys("")}
        nodes = []
        query = {"versions": ""}
        while True:
            page = self.target.on_bucket("GET", query).ok()
            assert not (self.keeps and page.texts("DeleteMarker/Key"))
            nodes += page.xml.findall("Version")
            if page.text("IsTruncated") == "false":
                break
            query["key-marker"] = page.text("NextKeyMarker")
            query["version-id-marker"] = page.text("NextVersionIdMarker")
        found = {(node.findtext("Key"), node.findtext("VersionId")): node for node in nodes}
        assert self.versions.keys() <= found.keys()
        for key, version in found.keys() - self.versions.keys():
            self.versions[key, version] = self.target.get(key, {"versionId": version}).ok().body
        latest = [name for name, node in found.items() if node.findtext("IsLatest") == "true"]
        return {key: self.versions[key, version] for key, version in latest}

    def keys_on_either_side(self) -> set[str]:
        return {*self.on_device(), *self.target.keys()}

    def check_disk(self) -> None:
        """A receipt needs an object on the device, or a copy that has yet to be deleted."""
        keys = self.keys_on_either_side()
        queue_bytes = receipt_bytes = 0
        for path in self.disk.glob(".mirror/**/*"):
            with contextlib.suppress(FileNotFoundError):  # it has just been sent
                if path.parent.name == "receipts":
                    receipt_bytes += path.stat().st_size
                else:
                    queue_bytes += 512 * path.stat().st_blocks
        keys |= self.keys_on_either_side()
        assert queue_bytes <= MAX_QUEUE_BYTES
        assert receipt_bytes <= 2 * RECEIPT_BYTES * len(keys)  # an upload has a second receipt
        # Eviction would never free this space. The reference names the one exception: an outage
        # hides the response to an upload, and zs3 can't recognize the copy by its ETag.
        saved = self.disk.glob(".replaced/*/clips/*")
        assert not [path.name for path in saved if path.read_bytes() not in self.in_small_parts]


SHORT = {Life.outage: 1, Life.boot_in_1970: 1, Life.rename_as_an_outage_begins: 1}
LONG = {
    Life.record: 6,
    Life.outage: 5,
    Life.rename_as_an_outage_begins: 2,
    Life.slow_link: 4,
    Life.crash: 4,
    Life.boot_in_1970: 3,
    Life.wipe: 1,
    Life.recover: 5,
}


@contextlib.contextmanager
def running_target(kind: str, top: Path):
    """Yield a client for the target's bucket."""
    is_minio = kind == "minio"
    server = (
        running_minio(top / "volume")
        if is_minio
        else Server(ACL, "--extension=users", "--workers=1", "--quiet", data=top / "target")
    )
    with server as running:
        credential = ("admin", "root", SECRET) if is_minio else ADMIN
        with contextlib.closing(Client([running.port], "clips", credential)) as client:
            yield client


def live(top: Path, kind: str, mode: str, seed: int, counts: dict) -> None:
    (top / "data").mkdir()
    with private_mounts() as mounts, running_target(kind, top) as target:
        mounts.run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", top / "data")
        life = Life(top, mounts, target, mode, seed)
        steps = [step for step, count in counts.items() for _ in range(count)]
        life.pick.shuffle(steps)
        try:
            for step in [*steps, Life.retire]:
                print(step.__name__)
                step(life)
                life.check_disk()
        except AssertionError:
            print(*life.server.lines, sep="\n")
            with contextlib.suppress(ConnectionError):  # the recorder has died
                print(life.camera.request("GET", "/_zs3/status").body.decode())
            raise
        finally:
            life.uplink.listener.close()
            life.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode", ["archive", "unversioned", pytest.param("mirror", marks=pytest.mark.heavy)]
)
def test_a_short_life(tmp_path: Path, mode: str) -> None:
    live(tmp_path, "zs3", mode, 0, SHORT)


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("kind", ["zs3", pytest.param("minio", marks=needs_minio)])
@pytest.mark.parametrize("mode", ["archive", "unversioned", "mirror"])
def test_a_long_life(tmp_path: Path, mode: str, kind: str, seed: int) -> None:
    live(tmp_path, kind, mode, seed, LONG)
