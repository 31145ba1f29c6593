"""tools/extensions/usage.py: the sizes of buckets, and quotas."""

import base64
import contextlib
import json
import random
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.client import Answer, Client, head_bytes, http_chunked, race, signed_put
from support.loop_disks import loop_disk
from support.servers import ACL, CHANGED, Server, distributed, run_zs3, wait_for_peers, wait_until
from support.signatures import ADMIN, READER
from support.usage import EXACT_SECONDS, NO_REST, PATIENT_REPORTS, PATIENT_UPLOADS, stored_count
from support.versions import id_of, set_versioning, versions
from zs3_tools.extensions._usage.counts import Count

LIMITED = "admin@photos:PHOTOS:photos-secret"


def serve(folder: Path, *options: str, change: str = "") -> Server:
    return Server(
        f"{ACL},{LIMITED}",
        "--extension=usage",
        "--bucket=photos,small",
        *options,
        data=folder / "data",
        prelude=CHANGED.format(f"{PATIENT_UPLOADS}\n{change}"),
    )


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with serve(tmp_path_factory.mktemp("usage"), "--quota=small=1K,small*=1G,other*=2M") as server:
        yield server


def usage(server: Server, key: tuple[str, str, str] = ADMIN, **headers: str) -> Any:
    given = base64.b64encode(":".join(key[1:]).encode()).decode()
    client = server.client("photos")
    answer = client.unsigned("GET", "/_zs3/usage", {"authorization": f"Basic {given}", **headers})
    client.close()
    return answer


def is_full(answer: Answer) -> bool:
    assert answer.status in (200, 403)
    return b"<Code>QuotaExceeded</Code>" in answer.body


def numbers(server: Server, bucket: str) -> tuple[int, int] | None:
    text = usage(server).ok().body.decode()
    found = dict(re.findall(rf'zs3_bucket_(objects|bytes){{bucket="{bucket}"}} (\d+)', text))
    return (int(found["objects"]), int(found["bytes"])) if found else None


def test_the_numbers_include_everything_that_takes_space(server: Server) -> None:
    s3 = server.client("photos")
    s3.put("a", b"1" * 10).ok()
    wait_until(lambda: numbers(server, "photos") == (1, 10), EXACT_SECONDS)
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    s3.on_bucket("PUT", "versioning", state).ok()
    s3.put("a", b"1" * 20).ok()  # the noncurrent version stays
    upload = s3.on_key("POST", "large", "uploads").ok().text("UploadId")
    s3.on_key("PUT", "large", {"partNumber": 1, "uploadId": upload}, b"1" * 100).ok()
    (server.data / "photos/copied.txt").write_bytes(b"1" * 1000)  # by another program
    s3.delete("a").ok()  # a delete marker is not an object
    wait_until(lambda: numbers(server, "photos") == (3, 1130), EXACT_SECONDS)
    s3.close()


def test_a_browser_gets_a_table(server: Server) -> None:
    wait_until(lambda: numbers(server, "small"))
    text = usage(server, accept="text/html").ok().body.decode()
    assert re.search(r"(?m)^small +\d+ +0\.0 +0\.0( +0\.0){3}$", text)


def test_the_table_stays_aligned_with_the_longest_bucket_name(server: Server) -> None:
    s3 = server.client("b" * 63)
    s3.on_bucket("PUT").ok()
    lines = usage(server, accept="text/html").ok().body.decode().splitlines()
    assert len({len(line) for line in lines}) == 1
    s3.on_bucket("DELETE").ok()
    s3.close()


def test_credentials_see_only_their_own_buckets(server: Server) -> None:
    wait_until(lambda: numbers(server, "photos"))
    assert b'"photos"' in usage(server, READER).ok().body
    text = usage(server, ("", *LIMITED.split(":")[1:])).ok().body
    assert b'"photos"' in text and b'"small"' not in text


@pytest.mark.parametrize("key", [("", ADMIN[1], "wrong"), ("", "unknown", ""), ("", "", "")])
def test_wrong_credentials_are_Unauthorized(server: Server, key: tuple[str, str, str]) -> None:
    answer = usage(server, key)
    assert answer.status == 401
    assert answer.headers["www-authenticate"] == 'Basic realm="zs3"'


@pytest.fixture
def small(server: Server) -> Iterator[Client]:
    """A client of an empty bucket with a quota of 1,024 bytes."""
    s3 = server.client("small")
    yield s3
    for key in list(s3.keys()):
        s3.delete(key).ok()
    s3.close()


def test_a_bucket_can_be_filled_up_to_its_quota(small: Client) -> None:
    small.put("a", b"1" * 1000).ok()
    assert is_full(small.put("b", b"1" * 25))
    small.put("b", b"1" * 24).ok()
    assert is_full(small.put("c", b"1"))
    small.put("c", b"").ok()
    small.delete("a").ok()
    small.put("c", b"1" * 1000).ok()
    assert sorted(small.keys()) == ["b", "c"]


def test_parts_in_a_bucket_with_a_longer_name_take_no_quota(server: Server, small: Client) -> None:
    with contextlib.closing(server.client("small-2")) as other:
        other.on_bucket("PUT").ok()
        upload = {"uploadId": other.create_upload("a")}
        other.on_key("PUT", "a", upload | {"partNumber": 1}, b"1").ok()
        assert is_full(small.put("a", b"1" * 1025))  # this counts the bucket again
        small.put("a", b"1" * 1024).ok()
        other.on_key("DELETE", "a", upload).ok()
        other.on_bucket("DELETE").ok()


def test_every_way_to_add_data_is_limited_by_the_quota(server: Server, small: Client) -> None:
    small.put("a", b"1" * 600).ok()
    assert is_full(small.copy("a", "b"))
    upload = small.on_key("POST", "b", "uploads").ok().text("UploadId")
    query = {"partNumber": 1, "uploadId": upload}
    assert is_full(small.on_key("PUT", "b", query, b"1" * 500))
    small.on_key("PUT", "b", query, b"1" * 424).ok()
    small.on_key("DELETE", "b", {"uploadId": upload}).ok()
    other = server.client("photos")
    other.put("unlimited", b"1" * 5000).ok()
    other.close()


def claimed(server: Server) -> int:
    return sum(stored_count(server.data, "small")["claims"].values())


def test_a_count_does_not_forget_an_upload_in_progress(server: Server, small: Client) -> None:
    with small.connect() as slow:
        slow.send(signed_put(small, "a", 1000) + b"1" * 500)
        wait_until(lambda: claimed(server) == 1000)
        wait_until(lambda: numbers(server, "small") == (0, 0), EXACT_SECONDS)
        assert is_full(small.put("b", b"1" * 25))
        small.put("b", b"1" * 24).ok()
        slow.send(b"1" * 500)
        slow.answer().ok()
    assert is_full(small.put("c", b"1"))


def test_an_interrupted_upload_releases_its_space(tmp_path: Path) -> None:
    with serve(tmp_path, "--quota=small=1K") as server:
        for is_killed in (False, True):
            with server.client().connect() as slow:
                slow.send(signed_put(server.client("small"), "a", 1000) + b"1" * 500)
                wait_until(lambda: claimed(server) == 1000)
                if is_killed:
                    server.kill()
            wait_until(lambda is_killed=is_killed: claimed(server) == 1000 * is_killed)
    with (
        serve(tmp_path, "--quota=small=1K") as server,
        contextlib.closing(server.client("small")) as s3,
    ):
        s3.put("b", b"1" * 1024).ok()


def test_only_the_parallel_uploads_that_fit_the_quota_are_stored(
    server: Server, small: Client
) -> None:
    def put(number: int) -> Answer:
        with contextlib.closing(server.client("small")) as s3:
            return s3.put(str(number), b"1" * 400)

    assert sorted(answer.status for answer in race(12, put)) == [200] * 2 + [403] * 10


def test_an_upload_without_a_length_reserves_space_as_it_arrives(
    server: Server, small: Client
) -> None:
    def head(key: str) -> bytes:
        headers = small.signed_head("PUT", f"/small/{key}", "", {"transfer-encoding": "chunked"})
        return head_bytes("PUT", f"/small/{key}", headers)

    with small.connect() as slow:
        slow.send(head("a") + http_chunked(b"1" * 1000)[:-5])
        wait_until(lambda: claimed(server) == 1000)
        assert is_full(small.exchange("PUT", head("b") + http_chunked(b"1" * 25, 5)))
        small.exchange("PUT", head("b") + http_chunked(b"1" * 24, 5)).ok()
        slow.send(b"0\r\n\r\n")
        slow.answer().ok()


def test_an_object_near_the_quota_can_be_replaced(small: Client) -> None:
    small.put("a", b"1" * 500).ok()
    small.put("b", b"1" * 500).ok()
    small.put("a", b"2" * 524).ok()
    assert is_full(small.put("a", b"3" * 525))
    small.copy("a", "a", x_amz_metadata_directive="REPLACE").ok()
    assert is_full(small.copy("a", "b"))
    upload = small.create_upload("a")
    assert is_full(small.put_part("a", upload, 1, b"4" * 525))
    for _ in range(2):  # a part can be replaced, too
        etag = small.put_part("a", upload, 1, b"4" * 524).ok().etag
    assert is_full(small.put_part("a", upload, 2, b"4"))
    small.complete("a", upload, [(1, etag)]).ok()
    assert is_full(small.put("c", b"1"))


def test_space_that_an_upload_would_free_is_not_used_twice(server: Server, small: Client) -> None:
    small.put("a", b"1" * 1000).ok()
    with small.connect() as slow:
        slow.send(signed_put(small, "a", 1001) + b"1" * 500)
        wait_until(lambda: claimed(server) == 1)
        small.delete("a").ok()
        small.put("b", b"1" * 1000).ok()
        slow.send(b"1" * 501)
        assert is_full(slow.answer())
    assert small.keys() == ["b"]


def test_an_object_that_stays_as_a_version_frees_nothing(server: Server) -> None:
    s3, state = server.client("other-versions"), "<VersioningConfiguration><Status>{}</Status></{}>"
    s3.on_bucket("PUT").ok()
    s3.put("k", b"1" * 1_500_000).ok()
    for status, is_kept in (("Suspended", False), ("Enabled", True)):
        s3.on_bucket("PUT", "versioning", state.format(status, state[1:24]).encode()).ok()
        assert is_full(s3.put("k", b"1" * 1_500_000)) == is_kept
    s3.put("k", b"1").ok()
    assert is_full(
        s3.on_key("PUT", "copy", headers={"x-amz-copy-source": "other-versions/k?versionId=null"})
    )
    s3.close()


class QuotaModel:
    """A bucket as the manual describes it: the sizes of each key's versions, by their IDs."""

    def __init__(self, s3: Client, quota: int) -> None:
        self.s3, self.quota = s3, quota
        self.state = ""
        self.sizes: dict[tuple[str, str], int] = {}
        self.newest: dict[str, list[str]] = {key: [] for key in "ab"}
        s3.on_bucket("PUT").ok()

    def add(self, key: str, version: str | None, size: int) -> None:
        version = version or "null"
        self.sizes[key, version] = size
        self.newest[key] = [version, *(each for each in self.newest[key] if each != version)]

    def write(self, key: str, size: int, is_copy: bool) -> bool:
        """Upload or copy an object, and return whether it was rejected, as the model predicts."""
        replaces_null = self.state != "Enabled" and self.newest[key][:1] == ["null"]
        needed = size - (self.sizes[key, "null"] if replaces_null else 0)
        is_too_much = needed > 0 and sum(self.sizes.values()) + needed > self.quota
        source = {"x-amz-copy-source": f"photos/{size}"}
        answer = self.s3.put(key, b"", **source) if is_copy else self.s3.put(key, bytes(size))
        assert is_full(answer) == is_too_much, (key, size, self.state, self.sizes, self.newest)
        if not is_too_much:
            self.add(key, id_of(answer), size)
        return is_too_much

    def delete(self, key: str) -> None:
        self.add(key, id_of(self.s3.delete(key)), 0)

    def delete_version(self, key: str, version: str) -> None:
        self.s3.on_key("DELETE", key, {"versionId": version}).ok()
        del self.sizes[key, version]
        self.newest[key].remove(version)


# A bucket -> the quota that applies. The first pattern that matches is never the longest.
OVERLAPPING = "--quota=*=1G,t*=100,team-*=600,team-a*=900,team-a=400,te?m-b-*=700"
QUOTAS = {"team-a": 400, "team-a2": 900, "team-b": 600, "team-b-2": 700}


@pytest.mark.parametrize("steps", [50, pytest.param(1000, marks=pytest.mark.heavy)])
def test_quota_decisions_match_a_model(tmp_path: Path, steps: int) -> None:
    rng = random.Random(steps)
    sizes = 0, 100, 200, 200, 300, 301
    decisions = set()
    with serve(tmp_path, OVERLAPPING, "--workers=2", change=NO_REST) as server:
        for size in sizes:
            (server.data / f"photos/{size}").write_bytes(bytes(size))
        for bucket, quota in QUOTAS.items():
            with contextlib.closing(server.client(bucket)) as s3:
                model = QuotaModel(s3, quota)
                for step in range(steps):
                    key, chance = rng.choice("ab"), rng.random()
                    if chance < 0.6:
                        is_rejected = model.write(key, rng.choice(sizes), rng.random() < 0.2)
                        decisions.add((model.state, is_rejected))
                    elif chance < 0.65:
                        model.delete(key)
                    elif chance < 0.8 and model.state and model.sizes:
                        model.delete_version(*rng.choice([*model.sizes]))
                    elif chance >= 0.8 and step > steps / 5:
                        model.state = "Suspended" if model.state == "Enabled" else "Enabled"
                        set_versioning(s3, model.state)
    assert decisions >= {(state, x) for state in ("Enabled", "Suspended") for x in (False, True)}


def test_usage_stored_by_an_earlier_release_is_recounted(tmp_path: Path) -> None:
    (tmp_path / "data/.usage").mkdir(parents=True)
    (tmp_path / "data/.usage/small").write_text("[1,1000,1000,0,1,1798011357.6,0.001]")
    with serve(tmp_path, "--quota=small=1K") as server:
        wait_until(lambda: numbers(server, "small") == (0, 0), EXACT_SECONDS)


def test_workers_share_a_quota(tmp_path: Path) -> None:
    with serve(tmp_path, "--quota=small=1K", "--workers=3") as server:
        outcomes = []
        for number in range(30):  # each connection can reach another process
            s3 = server.client("small")
            outcomes.append(s3.put(str(number), b"1" * 100).status)
            s3.close()
        assert outcomes == [200] * 10 + [403] * 20


def test_the_nodes_of_a_cluster_count_the_uploads_to_the_others(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    options = "--quota=small=1K", "--gossip-interval-ms=100"
    with (
        serve(tmp_path, *options, *distributed([]), change=NO_REST) as server,
        serve(tmp_path / "other", *options, *distributed([server]), change=NO_REST) as other,
    ):
        wait_for_peers([server, other])
        s3, second = server.client("small"), other.client("small")
        with second.connect() as slow:
            slow.send(signed_put(second, "slow", 1000) + b"1" * 500)
            wait_until(lambda: claimed(other) == 1000)
            s3.put("a", b"1" * 1000).ok()
            slow.send(b"1" * 500)
            assert is_full(slow.answer())
        assert is_full(s3.put("b", b"1" * 25)) and is_full(second.put("b", b"1" * 25))
        second.multipart("a", [b"2" * 1024]).ok()
        wait_until(lambda: numbers(server, "small") == (1, 1024), EXACT_SECONDS)
        s3.close()
        second.close()


@pytest.mark.parametrize("quota", ["photos", "photos=", "photos=10X", "=1G", "photos=-1"])
def test_an_invalid_quota_stops_the_start(quota: str) -> None:
    done = run_zs3("--extension=usage", f"--quota={quota}")
    assert done.returncode == 2 and "is not a quota such as" in done.stderr


# Counting the bucket `photos` is logged, and does not finish while the file `hold` exists.
HELD_COUNT = CHANGED.format("""
import time
def scan(store, bucket, *arguments, scan=zs3.FileStore.scan):
    if bucket == "photos":
        zs3.LOG.warning("counting photos")
        while os.path.exists("hold"):
            time.sleep(0.01)
    return scan(store, bucket, *arguments)
zs3.FileStore.scan = scan""")


def test_a_slow_count_runs_once_for_all_workers_and_delays_no_scrape(tmp_path: Path) -> None:
    (tmp_path / "hold").touch()
    flags = (ACL, "--extension=usage", "--bucket=photos,small", "--workers=3")
    with Server(*flags, data=tmp_path / "data", prelude=HELD_COUNT) as server:
        server.wait_for_line("counting photos")
        for answer in race(12, lambda _: usage(server)):
            assert b'"photos"' not in answer.ok().body  # unknown, rather than 0
        assert re.search(rb"photos +counting", usage(server, accept="text/html").body)
        wait_until(lambda: numbers(server, "small") == (0, 0), EXACT_SECONDS)
        assert sum("counting photos" in line for line in server.lines) == 1
        (tmp_path / "hold").unlink()
        wait_until(lambda: numbers(server, "photos") == (0, 0), EXACT_SECONDS)
        (tmp_path / "hold").touch()
        (tmp_path / "data/photos/k").touch()
        assert numbers(server, "photos") == (0, 0)  # the previous count


def store_count(folder: Path, size: int, seconds: float) -> None:
    """Create the bucket `photos`, with a count that has just ended and took this long."""
    (folder / "data/.usage").mkdir(parents=True)
    (folder / "data/photos").mkdir()
    count = Count(size=size, at=time.time(), seconds=seconds)
    (folder / "data/.usage/photos").write_text(json.dumps(count._asdict()))


@pytest.mark.parametrize(("seconds", "is_rejected"), [(0.09, False), (0.9, False), (5, True)])
def test_an_upload_waits_for_a_new_count_unless_the_last_count_was_slow(
    tmp_path: Path, seconds: float, is_rejected: bool
) -> None:
    store_count(tmp_path, size=1024, seconds=seconds)
    with (
        Server(ACL, "--extension=usage", "--quota=photos=1K", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        assert is_full(s3.put("k", b"1")) == is_rejected


@pytest.mark.slow
@pytest.mark.parametrize("way", ["object", "batch", "upload"])
def test_freed_space_is_usable_at_once_even_if_the_last_count_was_slow(
    tmp_path: Path, way: str
) -> None:
    store_count(tmp_path, size=1024, seconds=5)
    (tmp_path / "data/photos/old").write_bytes(bytes(1024))
    with (
        Server(ACL, "--extension=usage", "--quota=photos=1K", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        assert is_full(s3.put("k", b"1"))
        if way == "object":
            s3.delete("old").ok()
        elif way == "batch":
            s3.delete_objects(["old"]).ok()
        else:
            (tmp_path / "data/photos/old").unlink()
            s3.on_key("DELETE", "big", {"uploadId": s3.create_upload("big")}).ok()
        assert not is_full(s3.put("k", b"1"))


@pytest.mark.slow
def test_a_report_recounts_a_small_bucket_even_after_a_slow_count(tmp_path: Path) -> None:
    store_count(tmp_path, size=0, seconds=0.15)
    (tmp_path / "data/photos/k").write_bytes(b"1")
    with serve(tmp_path, change=PATIENT_REPORTS) as server:
        assert numbers(server, "photos") == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_count_of_a_large_directory_equals_its_listing(tmp_path: Path, seed: int) -> None:
    dice = random.Random(seed)
    (tmp_path / "data/photos").mkdir(parents=True)
    for number in range(1100):
        (tmp_path / f"data/photos/{number}").write_text(str(number))
    with serve(tmp_path) as server, contextlib.closing(server.client("photos")) as s3:
        for state in "Enabled", "Suspended":
            set_versioning(s3, state)
            for key in dice.choices(["1", "2", "1/a", "a//b", "dir/", "é", "x/y/z"], k=30):
                if dice.random() < 0.7:
                    s3.put(key, bytes(dice.randrange(9))).ok()
                else:
                    s3.delete(key).ok()
        if seed:  # the directory of saved versions is large too
            set_versioning(s3, "Enabled")
            s3.delete_objects(map(str, range(50, 1050))).ok()
        sizes = [row.size for row in versions(s3) if row.size is not None]
    shutil.rmtree(tmp_path / "data/.usage")
    with serve(tmp_path) as server:
        wait_until(lambda: numbers(server, "photos"))
        assert numbers(server, "photos") == (len(sizes), sum(sizes))


# As soon as a count has looked at its first file, another application replaces every file.
REPLACER = """
import glob
def replace_all(event, details, done=[]):
    if event == "os.getxattr" and "/photos/k" in str(details[0]) and not done:
        done.append(True)
        for path in glob.glob(os.path.dirname(details[0]) + "/k*"):
            open(f"{path}.new", "w").close()
            os.rename(f"{path}.new", path)
sys.addaudithook(replace_all)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["btrfs", "ext4", "xfs"])
def test_objects_that_are_replaced_during_a_count_are_counted_once(tmp_path, kind) -> None:
    with loop_disk(kind, tmp_path) as disk:
        data = disk.mounts.inside(tmp_path / "data")
        (data / "photos").mkdir(parents=True)
        for number in range(3000):
            (data / f"photos/k{number}").touch()
        options = ACL, "--extension=usage", "--workers=1"
        with Server(
            *options, data=tmp_path / "data", prelude=disk.mounts.prelude(REPLACER)
        ) as server:
            wait_until((data / ".usage/photos").exists)
            assert numbers(server, "photos") == (3000, 0)
