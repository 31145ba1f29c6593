"""The caches and windows of listings return current results, and their cost follows the request."""

import os
import random
import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import pytest

import zs3
from support.patches import patch_zs3
from support.stores import stored
from support.visits import visit
from zs3_tools.server.features.upload_listings import remembered_places
from zs3_tools.server.storage import large_directories, listing_caches
from zs3_tools.server.storage.store import ServerStore


@pytest.fixture
def store(tmp_path):
    opened = ServerStore(str(tmp_path))
    opened.create_bucket("photos")
    yield opened
    opened.close()


def keys(store, prefix="", start="", delimiter=""):
    return [info.key for info in store.scan("photos", prefix, start, delimiter)]


@pytest.mark.parametrize("is_changing", [True, False])
def test_a_directory_larger_than_the_window_is_listed_in_order(
    store, tmp_path, monkeypatch, is_changing
):
    patch_zs3(monkeypatch, "WINDOW_NAMES", 4)
    monkeypatch.setattr(large_directories, "WIDEST_WINDOW_NAMES", 8)
    monkeypatch.setattr(listing_caches, "RACY_SECONDS", 1e9 if is_changing else -1.0)
    rng = random.Random(1)
    names = {"".join(rng.choices("ab-0é", k=rng.randint(1, 4))) for _ in range(150)}
    expected = sorted(name + rng.choice(["", "", "/k"]) for name in sorted(names))
    for key in expected:
        (tmp_path / "photos" / key).parent.mkdir(exist_ok=True)
        (tmp_path / "photos" / key).touch()
    for start in ["", *rng.sample(expected, 10), "a/", "zzz"]:
        for prefix in ("", "a", "a/", "b-"):
            wanted = [key for key in expected if key.startswith(prefix) and key >= start]
            assert keys(store, prefix, start) == keys(store, prefix, start, "/") == wanted


def test_a_page_of_an_unwatched_directory_does_not_hold_all_names(store, tmp_path, monkeypatch):
    patch_zs3(monkeypatch, "find_mount", lambda directory: ("nfs4", "/", ""))
    patch_zs3(monkeypatch, "WINDOW_NAMES", 50)
    monkeypatch.setattr(listing_caches, "RACY_SECONDS", 1e9)
    for number in range(3000):
        (tmp_path / "photos" / f"{number:0100}").touch()
    tracemalloc.start()
    try:
        assert next(store.scan("photos", "", "", "")).key == "0" * 100
        assert tracemalloc.get_traced_memory()[1] < 3000 * 100 / 2
    finally:
        tracemalloc.stop()


def test_a_listing_does_not_read_the_directories_above_its_prefix(store, tmp_path, monkeypatch):
    (tmp_path / "photos/2026/may").mkdir(parents=True)
    (tmp_path / "photos/2026/may/cat").touch()
    if not store.files.is_exact("photos"):
        pytest.skip("on this disk, only a directory's names prove how it is spelled")
    read = []
    scandir = os.scandir
    monkeypatch.setattr(zs3.os, "scandir", lambda path: read.append(path) or scandir(path))
    assert keys(store, "2026/may/c") == ["2026/may/cat"]
    assert set(read) == {f"{tmp_path}/photos/2026/may/"}


@pytest.mark.parametrize("prefix", ["../other/", "a/../../other/", "./", "a//", "/", ".zs3-tmp/"])
def test_a_prefix_cannot_lead_to_another_directory(store, tmp_path, prefix):
    for path in ("other/secret", "photos/a/k", "photos/.zs3-tmp/k"):
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).touch()
    assert keys(store, prefix) == []


def test_a_first_listing_stats_each_object_once(store, monkeypatch):
    store.create_bucket("bucket")
    stored(store, b"meow")
    paths = []
    stat = os.stat
    monkeypatch.setattr(zs3.os, "stat", lambda path: paths.append(path) or stat(path))
    assert [info.key for info in store.scan("bucket", "", "", "")] == ["k"]
    assert sum(path.endswith("/bucket/k") for path in paths) == 1


def test_a_cached_listing_shows_each_change_at_once(monkeypatch):
    monkeypatch.setattr(
        listing_caches, "RACY_SECONDS", 0.05
    )  # longer than a tick of the kernel's clock

    def listed():
        return s3.list_objects_v2(Bucket="photos", **options)["Contents"][0]

    def settle():
        listed()
        zs3.time.sleep(0.1)
        return listed(), listed()

    options = {}
    with zs3.start(bucket="photos") as server:
        s3 = server.client()
        etag = s3.put_object(Bucket="photos", Key="a b", Body=b"meow")["ETag"]
        first, again = settle()
        assert first == again and first["ETag"] == etag and "Owner" not in first
        options = {"FetchOwner": True}
        assert "Owner" in listed()
        with open(f"{server.data_dir}/photos/a b", "r+b") as file:
            file.write(b"purr")
        assert listed()["ETag"] != etag
        settle()
        s3.put_object(Bucket="photos", Key="a b", Body=b"meow", StorageClass="GLACIER")
        assert (listed()["ETag"], listed()["StorageClass"]) == (etag, "GLACIER")


def test_a_cached_listing_has_the_encoding_of_each_client(monkeypatch):
    monkeypatch.setattr(listing_caches, "RACY_SECONDS", -1.0)
    with zs3.start(bucket="photos", public_read="photos") as server:
        (Path(server.data_dir) / "photos/a+b").write_bytes(b"meow")
        assert b"<Key>a%2Bb<" in visit(server, "/photos?encoding-type=url").body
        assert b"<Key>a+b<" in visit(server, "/photos").body


def test_a_page_of_buckets_or_uploads_reads_only_its_own_entries(monkeypatch):
    def calls_of(owner, method, operation, **parameters):
        calls = []
        original = getattr(owner, method)
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, lambda *given: calls.append(1) or original(*given))
            return operation(**parameters), len(calls)

    with zs3.start(bucket=[f"bucket-{number:02}" for number in range(30)]) as server:
        s3 = server.client()
        page, calls = calls_of(
            zs3.Files, "bucket_status", s3.list_buckets, Prefix="bucket-1", MaxBuckets=2
        )
        assert [each["Name"] for each in page["Buckets"]] == ["bucket-10", "bucket-11"]
        assert calls == 3
        for number in range(30):
            s3.create_multipart_upload(Bucket="bucket-00", Key=f"{number:02}")
        first, second, *_ = s3.list_multipart_uploads(Bucket="bucket-00")["Uploads"]
        s3.abort_multipart_upload(Bucket="bucket-00", Key="00", UploadId=first["UploadId"])
        page, calls = calls_of(
            zs3.FileStore,
            "stat_object",
            s3.list_multipart_uploads,
            Bucket="bucket-00",
            MaxUploads=1,
        )
        assert page["Uploads"] == [second] and calls == 2


def test_no_number_of_uploads_makes_a_listing_read_their_records_again():
    ids = {f"{number:032x}" for number in range(25_000)}
    reads = []

    def stat_object(_bucket, key):
        reads.append(key)
        return zs3.ObjectInfo(key, 0, "", 0, {zs3.UPLOAD_HEADERS[0]: "key"})

    disk = SimpleNamespace(upload_ids=lambda _: ids, stat_object=stat_object)
    for _ in range(2):
        assert len(remembered_places(disk, "many")) == len(reads) == 25_000
    ids.clear()
    assert not remembered_places(disk, "many")
