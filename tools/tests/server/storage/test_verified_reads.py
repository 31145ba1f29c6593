"""A download never delivers bit rot as a success, and an edited file is no rot."""

import contextlib
import hashlib
import http.client
import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.checksums import checksum
from support.corruption import find_file, flip_bit
from support.owners import Owner
from support.servers import BUCKET_NUMBERS, CHANGED, FLAGS, Server
from support.signatures import presign
from support.versions import set_versioning

MiB = 2**20
DATA = random.Random(0).randbytes(7 * MiB)
PARTS = [DATA[:1_500_000], DATA[1_500_000:3_000_000], DATA[3_000_000:3_001_000]]
# 1.21.0 stored no hidden CRC32.
SETUPS = {
    "attributes": "",
    "sidecar files": "vars(os).pop('setxattr', None)",
    "stored by 1.21.0": "zs3.Body.want_crc = lambda _: None",
}


@pytest.fixture(scope="module", params=SETUPS)
def server(request, tmp_path_factory):
    data = tmp_path_factory.mktemp("rot") / "data"
    with Server(*FLAGS, data=data, prelude=CHANGED.format(SETUPS[request.param])) as started:
        started.has_crcs = request.param != "stored by 1.21.0"
        yield started


@pytest.fixture
def s3(server):
    with contextlib.closing(server.client(f"rot-{next(BUCKET_NUMBERS)}-x")) as client:
        client.folder = server.data / client.bucket
        client.on_bucket("PUT").ok()
        yield client


def download(s3, key, query=None, **headers):
    """Return the body that a browser would save, or None if the download fails."""
    with contextlib.closing(http.client.HTTPConnection(s3.host, timeout=20)) as connection:
        target = presign("GET", s3.host, f"/{s3.bucket}/{key}", query, credential=s3.credential)
        connection.request("GET", target, headers=headers)
        response = connection.getresponse()
        with contextlib.suppress(http.client.IncompleteRead):
            body = response.read()
            assert response.status < 300 or b"ObjectCorrupted" in body
            return body if response.status < 300 else None
    return None


def problems(s3):
    report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    return [text for text in report["problems"] if s3.bucket in text]


def upload_parts(s3, algorithm):
    named = {"x_amz_checksum_algorithm": algorithm} if algorithm else {}
    upload = s3.create_upload("k", **named)
    rows = ""
    for number, part in enumerate(PARTS, 1):
        value = algorithm and checksum(algorithm, part)
        headers = {f"x_amz_checksum_{algorithm.lower()}": value} if algorithm else {}
        etag = s3.put_part("k", upload, number, part, **headers).ok().etag
        field = f"<Checksum{algorithm}>{value}</Checksum{algorithm}>" if algorithm else ""
        rows += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag>{field}</Part>"
    document = f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>"
    s3.on_key("POST", "k", {"uploadId": upload}, document.encode()).ok()


@pytest.mark.parametrize("algorithm", ["", "CRC32", "SHA256"])
@pytest.mark.parametrize("size", [1, 70_000, MiB, 2 * MiB, 2 * MiB + 1])
def test_a_flipped_bit_fails_each_download_until_a_new_upload(s3, size, algorithm):
    body = DATA[:size]
    headers = (
        {f"x_amz_checksum_{algorithm.lower()}": checksum(algorithm, body)} if algorithm else {}
    )
    s3.put("k", body, **headers).ok()
    assert download(s3, "k") == body and problems(s3) == []
    flip_bit(s3.folder / "k", random.Random(size).choice([0, size - 1]))
    assert download(s3, "k") is None
    assert download(s3, "k", Range="bytes=0-") is None
    assert s3.get("k").error == "ObjectCorrupted"  # by now, also for a large object
    [problem] = problems(s3)
    assert f"{s3.bucket}/k" in problem and "touch" in problem
    s3.put("k", body).ok()
    assert download(s3, "k") == body and problems(s3) == []


@pytest.mark.parametrize("algorithm", ["", "CRC32", "SHA256", "CRC64NVME"])
def test_a_rotten_part_fails_alone_and_in_the_whole_object(server, s3, algorithm):
    upload_parts(s3, algorithm)
    assert download(s3, "k") == b"".join(PARTS)
    flip_bit(s3.folder / "k", 2_000_000)
    assert download(s3, "k") is None
    assert download(s3, "k", {"partNumber": 2}) is None
    assert download(s3, "k", Range="bytes=1500000-2999999") is None
    if algorithm or server.has_crcs:
        assert download(s3, "k", {"partNumber": 1}) == PARTS[0]
        assert download(s3, "k", Range="bytes=3000000-") == PARTS[2]


def test_a_noncurrent_version_and_a_copy_are_verified(s3):
    set_versioning(s3, "Enabled")
    body = os.urandom(100_000)
    version = s3.put("k", body).ok().headers["x-amz-version-id"]
    s3.put("k", b"newer").ok()
    flip_bit(find_file(s3.folder.parent / ".versions" / s3.bucket, body))
    assert download(s3, "k", {"versionId": version}) is None and problems(s3)
    upload_parts(s3, "")
    s3.copy("k", "copy").ok()
    assert download(s3, "copy") == b"".join(PARTS)
    flip_bit(s3.folder / "copy")
    assert download(s3, "copy") is None


@pytest.mark.parametrize("edit", ["write", "touch"])
def test_a_file_that_its_owner_has_edited_is_served(s3, edit):
    s3.put("k", DATA[:100_000]).ok()
    if edit == "write":
        with open(s3.folder / "k", "r+b") as file:
            file.write(b"edited")
    else:
        flip_bit(s3.folder / "k")
        assert download(s3, "k") is None
    os.utime(s3.folder / "k", (1e9, 1e9))
    assert download(s3, "k") == (s3.folder / "k").read_bytes() and problems(s3) == []


def test_clients_never_see_the_hidden_crc(s3):
    s3.put("k", DATA[:100_000]).ok()
    headers = s3.head("k", x_amz_checksum_mode="ENABLED").ok().headers
    assert not [name for name in headers if "checksum" in name or "crc" in name]


@pytest.mark.parametrize("sizes", [[20_000], [6 * MiB, 1000]])
def test_a_new_object_without_a_checksum_is_verified_without_md5(monkeypatch, sizes):
    """MD5 would make a first read several times as expensive."""
    with zs3.start(bucket="photos") as server:
        s3 = raw_client(server)
        parts = [DATA[:size] for size in sizes]
        (s3.multipart("k", parts) if parts[1:] else s3.put("k", parts[0])).ok()
        md5 = zs3.OWN_DIGESTS["MD5"]
        hashed = []
        monkeypatch.setitem(zs3.OWN_DIGESTS, "MD5", lambda: hashed.append(1) or md5())
        assert s3.get("k").ok().body == b"".join(parts) and not hashed


def test_an_etag_that_is_no_digest_raises_no_alarm_if_the_checksum_matches(monkeypatch):
    """An imported object can have such an ETag."""
    body = DATA[:1000]  # too small for a hidden CRC32
    with zs3.start(bucket="photos") as server:
        s3 = raw_client(server)
        with monkeypatch.context() as patch:
            patch.setitem(zs3.OWN_DIGESTS, "MD5", lambda: hashlib.md5(b"another ETag"))
            etag = s3.put("k", body, x_amz_checksum_sha256=checksum("SHA256", body)).ok().etag
        assert hashlib.md5(body).hexdigest() not in etag
        assert s3.get("k").ok().body == body


def test_no_range_is_served_from_a_file_that_is_known_to_be_corrupted(s3):
    s3.put("k", DATA[:100_000]).ok()
    assert download(s3, "k", Range="bytes=0-9") == DATA[:10]
    flip_bit(s3.folder / "k")
    assert download(s3, "k") is None
    assert download(s3, "k", Range="bytes=0-9") is None


def test_rot_is_found_on_a_disk_with_coarse_timestamps(monkeypatch):
    with zs3.start(bucket="photos") as server:
        s3 = raw_client(server)
        s3.put("k", DATA[:60_000]).ok()
        flip_bit(Path(server.data_dir, "photos/k"))
        monkeypatch.setattr(zs3, "may_hide_edit", lambda status: True)
        assert s3.get("k").error == "ObjectCorrupted"


@pytest.mark.slow
def test_a_slow_download_of_rot_cannot_be_resumed(tmp_path):
    with Owner(tmp_path, change="zs3.VERIFIED_SECONDS = 0.5") as owner:
        owner.start("--bucket=photos")
        s3 = owner.client("photos")
        s3.put("k", bytes(24 << 20)).ok()
        flip_bit(owner.data / "photos/k")
        with contextlib.closing(http.client.HTTPConnection(s3.host)) as connection:
            connection.request("GET", presign("GET", s3.host, "/photos/k", None))
            response = connection.getresponse()
            time.sleep(0.6)  # the download outlasts the period in which it began
            with pytest.raises(http.client.IncompleteRead) as broken:
                response.read()
        assert download(s3, "k", Range=f"bytes={len(broken.value.partial)}-") is None


def store(s3, how):
    """Store DATA under the key k."""
    if how == "one PUT":
        s3.put("k", DATA).ok()
        return
    s3.multipart("k", [DATA[:3_000_001], DATA[3_000_001:6_000_002], DATA[6_000_002:]]).ok()
    if how == "a copy":
        s3.copy("k", "k", x_amz_metadata_directive="REPLACE").ok()


def in_ranges(s3, size, seed):
    """Download the object k in shuffled, concurrent ranges. Return None if one of them fails."""
    starts = [*range(0, len(DATA), size)]
    random.Random(seed).shuffle(starts)
    with ThreadPoolExecutor(4) as pool:
        found = pool.map(lambda at: download(s3, "k", Range=f"bytes={at}-{at + size - 1}"), starts)
        pieces = dict(zip(starts, found, strict=True))
    return None if None in pieces.values() else b"".join(pieces[at] for at in sorted(pieces))


@pytest.mark.parametrize("how", ["one PUT", "parts", "a copy"])
@pytest.mark.parametrize("size", [300_000, 5 * MiB])
def test_a_download_in_ranges_never_delivers_rot(s3, how, size):
    store(s3, how)
    assert in_ranges(s3, size, 0) == DATA
    flip_bit(s3.folder / "k", random.Random(f"{how}{size}").randrange(len(DATA)))
    assert in_ranges(s3, size, 1) is None
    assert in_ranges(s3, size, 2) is None and problems(s3)


def test_a_download_that_is_resumed_near_its_end_never_delivers_rot(s3):
    store(s3, "one PUT")
    flip_bit(s3.folder / "k")
    with contextlib.closing(http.client.HTTPConnection(s3.host)) as connection:
        connection.request("GET", presign("GET", s3.host, f"/{s3.bucket}/k", None))
        connection.getresponse().read(6 * MiB)
    assert download(s3, "k", Range=f"bytes={6 * MiB}-") is None


@pytest.fixture
def hashed(monkeypatch):
    """The sizes of the blocks that a server in this process reads in order to hash them."""
    sizes = []
    update = zs3.CrcDigest.update
    monkeypatch.setattr(
        zs3.CrcDigest, "update", lambda self, data: sizes.append(len(data)) or update(self, data)
    )
    return sizes


@pytest.mark.parametrize("how", ["one PUT", "parts"])
def test_small_reads_hash_nothing_and_a_download_hashes_each_byte_once(hashed, monkeypatch, how):
    monkeypatch.setattr(zs3, "VERIFIED_SECONDS", 10**9)
    with zs3.start(bucket="photos", min_part_size=1) as server:
        s3 = raw_client(server)
        store(s3, how)
        hashed.clear()
        for at in (0, 3_000_000, len(DATA) - 50_000, 4_000_000):
            assert download(s3, "k", Range=f"bytes={at}-{at + 49_999}") == DATA[at : at + 50_000]
        assert sum(hashed) == 0
        assert in_ranges(s3, 200_000, 0) == DATA
        assert sum(hashed) == len(DATA)


def test_a_range_trickles_while_a_slow_disk_delays_the_verdict(monkeypatch):
    """Its client would otherwise time out."""
    monkeypatch.setattr(zs3, "TRICKLE_SECONDS", 0.01)
    may_read = threading.Event()
    update = zs3.CrcDigest.update
    with zs3.start(bucket="photos") as server:
        s3 = raw_client(server)
        s3.put("k", DATA[:100_000]).ok()
        monkeypatch.setattr(
            zs3.CrcDigest, "update", lambda *given: may_read.wait() and update(*given)
        )
        with contextlib.closing(http.client.HTTPConnection(s3.host, timeout=20)) as connection:
            target = presign("GET", s3.host, "/photos/k", credential=s3.credential)
            connection.request("GET", target, headers={"Range": "bytes=1-"})
            try:
                response = connection.getresponse()
                first = response.read(3)
            finally:
                may_read.set()
            assert first + response.read() == DATA[1:100_000]
