"""Multipart uploads that write each byte once.

The invariants: an acknowledged part stays intact until it is replaced or its upload ends, an object
consists of exactly the listed parts, and nothing changes it afterwards. To run the random test for
longer, set ZS3_TEST_UPLOADS to the number of uploads."""

import concurrent.futures
import contextlib
import hashlib
import os
import random
import subprocess
import sys
import threading

import pytest

import zs3
from support.checksums import checksum, md5_base64
from support.client import head_bytes
from support.replacements import checked
from support.servers import ACL, CHANGED, Server, wait_until, with_mounts
from support.signatures import Signer, key_path
from support.stores import KILLING
from zs3_tools.server.storage import mounts

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems copy the parts")

SIZE = 5000  # of a slot in these tests; not a multiple of the disk's block size
SMALL_SLOTS = "patch_names(MIN_PART_BYTES=1000, MAX_EMPTY_SLOTS=10)"
WITHOUT_SLOTS = "zs3.API.store_class = find_name('ServerStore')"


def serve(data, *flags, change=""):
    data.parent.mkdir(exist_ok=True)
    if not mounts.is_on_local_disk(str(data.parent)):
        pytest.skip("zs3 copies the parts on this file system")
    prelude = CHANGED.format(f"{SMALL_SLOTS}\n{change}")
    return Server(ACL, "--bucket=bucket", "--min-part-size=1", *flags, data=data, prelude=prelude)


def md5(data):
    return hashlib.md5(data).hexdigest()


class Upload:
    """A multipart upload, and the content of its acknowledged parts."""

    def __init__(self, server, key="key", **headers):
        self.data = server.data
        self.s3 = server.client("bucket")
        self.key = key
        self.id = self.s3.create_upload(key, **headers)
        self.directory = self.data / ".uploads/bucket" / self.id
        self.parts = {}

    def put(self, *numbers, size=SIZE):
        for number in numbers:
            content = os.urandom(size)
            self.s3.put_part(self.key, self.id, number, content).ok()
            self.parts[number] = content

    def begin(self, number):
        """Send half of a part. Return its connection, and the other half."""
        query = f"partNumber={number}&uploadId={self.id}"
        path = key_path("bucket", self.key)
        signer = Signer(self.s3.credential)
        headers = self.s3.signed_head("PUT", path, query, {}, "UNSIGNED-PAYLOAD", signer)
        headers["content-length"] = str(SIZE)
        connection = self.s3.connect()
        connection.send(head_bytes("PUT", f"{path}?{query}", headers) + bytes(SIZE // 2))
        return connection, bytes(SIZE // 2)

    def complete(self, *numbers, **headers):
        listed = [(number, md5(self.parts[number])) for number in numbers or sorted(self.parts)]
        return self.s3.complete(self.key, self.id, listed, **headers)

    def assert_completes(self, *numbers, in_place):
        with open(self.directory / "joined", "rb") as joined:
            self.complete(*numbers).ok()
            stored = self.data / "bucket" / self.key
            assert os.path.samestat(os.fstat(joined.fileno()), stored.stat()) == in_place
        expected = b"".join(self.parts[number] for number in numbers or sorted(self.parts))
        assert self.s3.get(self.key).ok().body == expected
        assert stored.stat().st_nlink == 1
        self.s3.close()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serve(tmp_path_factory.mktemp("joined") / "data", "--workers=1") as running:
        yield running


@pytest.fixture
def upload(server):
    upload = Upload(server, key=os.urandom(8).hex())
    yield upload
    upload.s3.close()


def test_equal_parts_in_any_order_become_the_object_without_a_copy(upload):
    upload.put(3, 1)
    upload.put(4, size=10)
    upload.put(2)
    listing = upload.s3.on_key("GET", upload.key, {"uploadId": upload.id}).ok()
    assert listing.texts("Part/Size") == ["5000", "5000", "5000", "10"]
    assert listing.texts("Part/ETag") == [f'"{md5(upload.parts[n])}"' for n in (1, 2, 3, 4)]
    upload.assert_completes(in_place=True)
    assert not upload.directory.exists()


@pytest.mark.parametrize("last_size", [0, 1, SIZE, SIZE + 1])
def test_replaced_parts_and_a_larger_last_part_are_copied_into_place(upload, last_size):
    upload.put(1, 2, 3, 2)
    upload.put(3, size=last_size)
    upload.assert_completes(in_place=True)


@pytest.mark.parametrize("listed", [(1, 2), (1, 3), (2, 3)])
def test_a_part_can_be_left_out(upload, listed):
    upload.put(1, 2, 3)
    upload.assert_completes(*listed, in_place=False)


def test_parts_of_different_sizes_are_copied(upload):
    upload.put(1)
    upload.put(2, size=SIZE - 1)
    upload.put(3)
    upload.assert_completes(in_place=False)


@pytest.mark.parametrize(("number", "has_slot"), [(12, True), (13, False)])
def test_a_part_far_ahead_gets_its_own_file(upload, number, has_slot):
    upload.put(1, number)
    assert (upload.directory / f"{number:05d}").stat().st_size == (0 if has_slot else SIZE)


def test_a_failed_second_upload_of_a_part_leaves_the_first_intact(upload):
    upload.put(1, 2)
    wrong = {"content_md5": md5_base64(b"other")}
    assert upload.s3.put_part(upload.key, upload.id, 1, bytes(SIZE), **wrong).error == "BadDigest"
    upload.assert_completes(in_place=True)


def test_a_failed_part_gives_its_space_back(upload):
    upload.put(1, size=2**20)
    wrong = {"content_md5": md5_base64(b"other")}
    assert upload.s3.put_part(upload.key, upload.id, 2, bytes(2**20), **wrong).error == "BadDigest"
    assert (upload.directory / "joined").stat().st_blocks * 512 < 1.5 * 2**20
    upload.assert_completes(in_place=True)


def test_a_replaced_part_gives_its_space_back(upload):
    upload.put(1, 2, size=2**20)
    upload.put(2, size=1)
    assert (upload.directory / "joined").stat().st_blocks * 512 < 1.5 * 2**20
    upload.assert_completes(in_place=True)


@pytest.mark.parametrize("others", [(1, 2, 3), (3, 2, 1)])
def test_a_shorter_last_part_can_arrive_first(upload, others):
    upload.put(4, size=SIZE - 1)
    upload.put(*others)
    upload.assert_completes(in_place=True)


def test_a_part_that_is_still_arriving_cannot_change_the_object(upload):
    upload.put(1)
    connection, rest = upload.begin(2)
    with connection:
        wait_until((upload.directory / "00002.claim").exists)
        upload.put(2)  # the client gives up waiting, and tries again
        upload.assert_completes(in_place=False)
        connection.send(rest)
        assert connection.answer().error == "NoSuchUpload"
    assert upload.s3.get(upload.key).body == upload.parts[1] + upload.parts[2]
    wait_until(lambda: not upload.directory.exists())


def test_a_failed_completion_keeps_every_part(upload):
    upload.s3.put(upload.key, b"exists").ok()
    upload.put(1, 2, 3)
    assert upload.complete(1, 2, if_none_match="*").error == "PreconditionFailed"
    assert upload.complete(if_none_match="*").error == "PreconditionFailed"
    upload.assert_completes(in_place=True)


def test_a_backup_made_of_hard_links_is_not_changed(upload, tmp_path):
    upload.put(1)
    os.link(upload.directory / "joined", backup := upload.data.parent / upload.id)
    upload.put(2)
    upload.assert_completes(in_place=False)
    assert backup.read_bytes() == upload.parts[1]


def test_a_checksum_of_the_whole_object_is_computed_from_the_slots(upload):
    upload.put(1, 2)
    wrong = checksum("CRC32", upload.parts[2] + upload.parts[1])
    assert upload.complete(x_amz_checksum_crc32=wrong).error == "BadDigest"
    upload.complete(x_amz_checksum_crc32=checksum("CRC32", upload.parts[1] + upload.parts[2])).ok()


def test_copied_parts_go_to_their_slots(upload):
    upload.s3.put("source", content := os.urandom(2 * SIZE)).ok()
    for number, start in ((2, SIZE), (1, 0)):
        headers = {
            "x_amz_copy_source": "bucket/source",
            "x_amz_copy_source_range": f"bytes={start}-{start + SIZE - 1}",
        }
        upload.s3.put_part(upload.key, upload.id, number, **headers).ok()
        upload.parts[number] = content[start : start + SIZE]
    upload.assert_completes(in_place=True)


def test_abort_leaves_nothing(upload):
    upload.put(1, 2, 2)
    upload.s3.on_key("DELETE", upload.key, {"uploadId": upload.id}).ok()
    assert not upload.directory.exists()


def test_a_slot_that_a_power_failure_has_emptied_is_InvalidPart(tmp_path):
    with serve(tmp_path / "data") as server:
        upload = Upload(server)
        upload.put(1, 2)
        upload.s3.close()
    with open(upload.directory / "joined", "r+b") as joined:
        joined.write(bytes(100))
    with serve(tmp_path / "data") as server:
        upload.s3 = server.client("bucket")
        assert upload.complete().error == "InvalidPart"
        upload.put(1)
        upload.assert_completes(in_place=True)


def test_an_upload_from_a_server_without_slots_can_be_completed(tmp_path):
    with serve(tmp_path / "data", change=WITHOUT_SLOTS) as server:
        upload = Upload(server)
        upload.put(1, 2)
        upload.s3.close()
    with serve(tmp_path / "data") as server:
        upload.s3 = server.client("bucket")
        upload.put(4, 3)
        upload.assert_completes(in_place=True)


def test_a_server_without_slots_never_takes_a_stub_for_the_part(tmp_path):
    with serve(tmp_path / "data") as server:
        upload = Upload(server)
        upload.put(1, 2)
        upload.s3.close()
    with serve(tmp_path / "data", change=WITHOUT_SLOTS) as server:
        upload.s3 = server.client("bucket")
        assert upload.complete().error == "InvalidPart"
        upload.s3.close()


@pytest.mark.slow
def test_an_upload_fits_on_a_disk_that_is_a_tenth_larger(tmp_path):
    (tmp_path / "data").mkdir()
    prelude = with_mounts(["-t", "tmpfs", "-o", "size=22m", "tmpfs", str(tmp_path / "data")])
    with Server(ACL, "--bucket=bucket", data=tmp_path / "data", prelude=prelude) as server:
        s3 = server.client("bucket")
        parts = [os.urandom(5 * 2**20) for _ in range(4)]
        s3.multipart("key", parts).ok()
        assert s3.get("key").body == b"".join(parts)
        s3.close()


KILLED_UPLOAD = """
patch_names(MIN_PART_BYTES=1)
CONTENT = {1: b"a" * 5000, 2: b"b" * 5000, 3: b"c" * 10}
RECORD = f"bucket/{'0' * 32}/00000"

def put(store, number, data):
    key = f"{RECORD[:-1]}{number}"
    store.put_object(zs3.UPLOADS, key, zs3.Body(io.BytesIO(data), len(data)), {}, zs3.NO_CONDITION)

def complete(store):
    found = [each for each in store.scan(zs3.UPLOADS, "", "", "") if each.key[-1].isdigit()]
    info = zs3.ObjectInfo("k", sum(each.size for each in found), "0" * 32 + "-3", 0.0)
    store.concatenate("bucket", found, info, zs3.NO_CONDITION)

def prepare():
    store = find_name("JoiningStore")(sys.argv[1])
    store.create_bucket("bucket")
    put(store, 0, b"")
    put(store, 1, CONTENT[1])
    put(store, 2, b"x" * 5000)
    store.close()

def work(last):
    store = find_name("JoiningStore")(sys.argv[1])
    kill_at(last)
    for number in (2, 3) * 5:
        put(store, number, CONTENT[number])
    complete(store)

def check():
    store = find_name("JoiningStore")(sys.argv[1])
    path, whole = f"{sys.argv[1]}/bucket/k", b"".join(CONTENT.values())
    first = open(path, "rb") if os.path.exists(path) else None
    if zs3.existing(store.stat_object, zs3.UPLOADS, RECORD):
        for number in (2, 3, 4):
            put(store, number, b"y" * 5000)
        assert first is None or first.read() == whole
        if first:
            os.unlink(path)  # a client can still be reading it
        complete(store)
        assert open(path, "rb").read() == CONTENT[1] + b"y" * 15000
    else:
        assert first
    assert first is None or os.pread(first.fileno(), 99999, 0) == whole

kill_at_each_call(prepare, work, check)
"""


@pytest.mark.heavy
def test_a_crash_at_any_system_call_loses_no_part_and_changes_no_object(tmp_path):
    command = [sys.executable, "-c", checked(KILLING + KILLED_UPLOAD), str(tmp_path / "data")]
    subprocess.run(command, check=True, cwd=os.path.dirname(zs3.__file__))


# --- Random uploads ---


class CrashingServer:
    """A server with two workers, which is killed and restarted in the middle of random requests."""

    def __init__(self, data, seed, change):
        self._start = lambda: serve(data, "--workers=2", "--quiet", change=change)
        self._random = random.Random(seed)
        self._lock = threading.Lock()  # guards the fields below, and is held during a restart
        self.server = self._start()
        self.crashes = 0

    def call(self, act):
        """Return act(client), or None if the server crashed before it responded."""
        with self._lock:
            if self._random.random() < 0.004:  # the other threads are at any point of a request
                self.server.kill()
                self.server = self._start()
                self.crashes += 1
            server = self.server
        with contextlib.closing(server.client("bucket")) as s3:
            try:
                return act(s3)
            except OSError, AssertionError:  # the client asserts that a response is whole
                with self._lock:
                    assert server is not self.server, "a request failed without a crash"
                return None

    def insist(self, act):
        while (response := self.call(act)) is None:
            pass
        return response


def random_sizes(choose):
    """Return the size of each part: mostly as real clients cut a file."""
    size = choose.choice([1000, 4096, choose.randint(1000, 9000)])
    sizes = [size] * choose.randint(1, 5) + [choose.randint(0, size)]
    if choose.random() < 0.2:
        sizes[choose.randrange(len(sizes))] = choose.randint(1, 9000)
    return dict(enumerate(sizes, 1))


def random_upload(server, seed):
    """Upload an object, and return its key and the content that it must have."""
    choose = random.Random(seed)
    key = f"key-{seed}"
    upload = server.insist(lambda s3: s3.create_upload(key))
    sizes = random_sizes(choose)
    numbers = [*sizes, *choose.choices([*sizes], k=choose.choice([0, 0, 1, 3]))]
    choose.shuffle(numbers)
    # A client that retries a part sends the same content again.
    usual = {n: choose.randbytes(size) for n, size in sizes.items()}
    contents = [choose.choice([usual[n], choose.randbytes(sizes[n])]) for n in numbers]
    attempts = [(n, each, choose.random() < 0.1) for n, each in zip(numbers, contents, strict=True)]

    def send(attempt):
        number, content, is_spoiled = attempt
        digest = md5_base64(content + b"!" * is_spoiled)
        response = server.call(
            lambda s3: s3.put_part(key, upload, number, content, content_md5=digest)
        )
        assert response is None or response.status == (400 if is_spoiled else 200), response
        return response is not None and not is_spoiled

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        outcomes = list(pool.map(send, attempts))
    listing = server.insist(lambda s3: s3.on_key("GET", key, {"uploadId": upload})).ok()
    numbers = map(int, listing.texts("Part/PartNumber"))
    stored = dict(zip(numbers, listing.texts("Part/ETag"), strict=True))
    acknowledged = {attempt[0] for attempt, ok in zip(attempts, outcomes, strict=True) if ok}
    assert acknowledged <= stored.keys()
    valid = {(n, f'"{md5(content)}"'): content for n, content, spoiled in attempts if not spoiled}
    listed = [part for part in stored.items() if choose.random() > 0.05]
    if not listed:
        return None
    server.insist(lambda s3: s3.complete(key, upload, listed)).ok()
    return key, b"".join(valid[part] for part in listed)


def run_random_uploads(data, count, change=""):
    server = CrashingServer(data, count, change)
    try:
        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            objects = list(pool.map(lambda seed: random_upload(server, seed), range(count)))
    finally:
        server.server.kill()
    for key, content in filter(None, objects):
        assert (data / "bucket" / key).read_bytes() == content, key
    return server.crashes


@pytest.mark.slow
@pytest.mark.timeout(0)  # its length depends on ZS3_TEST_UPLOADS; each request has a time limit
def test_random_uploads_with_crashes_agree_with_a_model(tmp_path):
    count = int(os.environ.get("ZS3_TEST_UPLOADS", "200"))
    crashes = run_random_uploads(tmp_path / "data", count)
    print(f"{count} uploads, {crashes} crashes")
    assert crashes


@pytest.mark.heavy
@pytest.mark.parametrize(
    "bug",
    [
        "patch_names(part_offsets=lambda parts, old=find_name('part_offsets'):"
        " ((part, (find_name('slot_of')(part) or [offset])[0]) for part, offset in old(parts)))",
        "patch_names(fallocate=lambda file, mode, start, size, old=find_name('fallocate'):"
        " old(file, mode, 0, start + size))",
    ],
    ids=["offsets are not checked", "a failed part erases other slots"],
)
def test_the_random_uploads_find_a_planted_bug(tmp_path, bug):
    with pytest.raises(AssertionError, match=r"key-\d+|InvalidPart"):
        run_random_uploads(tmp_path / "data", 60, bug)
