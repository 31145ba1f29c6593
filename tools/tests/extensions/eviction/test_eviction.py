"""--evict: which objects go, and what the owner sees."""

import contextlib
import os
import shutil
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.client import race, signed_get
from support.eviction import CLIP, KIB, MIB, copy_in, report, serving, upload
from support.forms import file_part, post_form, signed_form
from support.marks import long_keys
from support.servers import ACL, CHANGED, Server, run_zs3, wait_until
from support.signatures import ADMIN
from support.stores import body_of
from zs3_tools.program.serving import delete_uploads


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


def test_the_least_recently_used_objects_go_even_after_a_restart(data: Path) -> None:
    with serving(data) as s3:
        old = upload(s3, "old", 9)
        s3.get(old[0]).ok()
        s3.head(old[1]).ok()
        (data / "clips" / old[2]).read_bytes()  # as a backup does
    with serving(data) as s3:
        new = upload(s3, "new", 5)
        wait_until(lambda: len(s3.keys()) <= 9)
        assert {*s3.keys()} == {*old[:2], *old[7:], *new}


@pytest.mark.parametrize(("blocks", "left"), [(950, 95), (951, 89)])
def test_only_a_bucket_above_95_percent_is_trimmed_to_90(
    data: Path, blocks: int, left: int
) -> None:
    for path in copy_in(data / "clips", 95):
        path.write_bytes(bytes(40 * KIB))
    path.write_bytes(bytes((blocks - 940) * 4 * KIB))
    with serving(data, size="4000K") as s3:
        wait_until(lambda: report(s3)["bytes"] and len(s3.keys()) <= left)
        assert len(s3.keys()) == left


def test_every_kind_of_upload_and_key_makes_room(data: Path) -> None:
    with serving(data) as s3:
        for key in ("a", "a/b", "a//b", "dir/", "é" * 200):
            s3.put(key, CLIP).ok()
        large = bytes(600 * KIB)
        s3.put("put", bytes(900 * KIB)).ok()
        wait_until(lambda: s3.keys() == ["put"])
        s3.copy("put", "copy").ok()
        assert s3.keys() == ["copy"]
        s3.multipart("parts", [large]).ok()
        assert s3.keys() == ["parts"]
        post_form(s3, signed_form("clips", {"key": "form"}), file_part(large)).ok()
        assert s3.keys() == ["form"]


def test_an_object_may_fill_the_bucket_and_a_larger_object_evicts_nothing(data: Path) -> None:
    large = bytes(MIB + 1)
    with serving(data, "--bucket=other") as s3:
        s3.put("dir/whole", bytes(MIB)).ok()
        s3.request("PUT", "/other/large", body=large).ok()
        assert s3.put("new", large).error == "EntityTooLarge"
        assert s3.put("new", x_amz_copy_source="other/large").error == "EntityTooLarge"
        assert s3.multipart("new", [large]).error == "EntityTooLarge"
        assert s3.put("new", CLIP, content_md5="A" * 22 + "==").error == "BadDigest"
        assert not report(s3)["problems"]
        assert s3.keys() == ["dir/whole"]


def test_overwrites_and_deleted_objects_displace_nothing(data: Path) -> None:
    with serving(data) as s3:
        keys = upload(s3, "old", 8)
        for _ in range(15):
            s3.put(keys[-1], CLIP).ok()
            s3.put("temporary", CLIP).ok()
            s3.delete("temporary").ok()
        wait_until(lambda: report(s3)["bytes"] == 8 * len(CLIP))
        assert s3.keys() == sorted(keys)


def test_blocks_and_directories_count(data: Path) -> None:
    with serving(data) as s3:
        for number in range(150):
            s3.put(f"{number}/a/b/object", b"x").ok()
        assert 0.88 * MIB <= len(s3.keys()) * 16 * KIB <= MIB


@long_keys
def test_the_deepest_key_is_evicted_too(data: Path) -> None:
    with serving(data, size="3M") as s3:
        s3.put("a/" * 511 + "b").ok()
        s3.put("new", bytes(2 * MIB)).ok()
        assert os.listdir(data / "clips") == ["new"]


def test_the_download_of_an_evicted_object_finishes(data: Path) -> None:
    content = os.urandom(15 * MIB)
    with serving(data, size="16M") as s3, s3.connect() as download:
        s3.put("large", content).ok()
        download.send(signed_get(s3, "large"))
        download.file.peek(1)
        s3.put("new", bytes(2 * MIB)).ok()
        assert s3.keys() == ["new"]
        assert download.answer().body == content


def test_a_recreated_bucket_survives_parallel_uploads(data: Path) -> None:
    with serving(data) as s3:
        s3.on_bucket("DELETE").ok()
        s3.on_bucket("PUT").ok()

        def put(number: int):
            with contextlib.closing(s3.using(ADMIN)) as client:
                return client.put(str(number), bytes(700 * KIB)).ok()

        race(6, put)
        assert len(s3.keys()) == 1 and not report(s3)["problems"]


# The system clock starts in 1970 at each boot. Only the check of signatures gets around that.
WITHOUT_CLOCK = CHANGED.format("""
import time
boot = time.time_ns() - START_SECONDS * 10**9
time.time_ns = lambda real=time.time_ns: real() - boot
patch_names(check_skew=lambda *_, **__: None)""")


@pytest.mark.parametrize("had_clock", [True, False])
def test_a_recorder_without_a_clock_keeps_its_newest_clips(data: Path, had_clock: bool) -> None:
    keys = []
    for boot in range(3):
        prelude = WITHOUT_CLOCK.replace("START_SECONDS", str(3600 - 60 * boot))
        options = {} if had_clock and not boot else {"prelude": prelude}
        with serving(data, "--workers=1", **options) as s3:
            keys += upload(s3, f"boot{9 - boot}-", 7)
            wait_until(lambda: len(s3.keys()) <= 9)
            assert s3.keys() == sorted(keys[-9:])


@pytest.mark.slow
def test_an_abandoned_upload_expires_although_the_clock_is_behind_its_date(data: Path) -> None:
    with serving(data) as s3:
        s3.put_part("cut", s3.create_upload("cut"), 1, CLIP).ok()
    prelude = WITHOUT_CLOCK.replace("START_SECONDS", "3600")
    with serving(data, "--workers=1", "--upload-expiry=1s", prelude=prelude) as s3:
        wait_until(lambda: not s3.on_bucket("GET", "uploads").ok().texts("Upload/Key"))


def test_an_upload_that_gets_a_part_is_not_idle(store: zs3.FileStore) -> None:
    store.create_bucket("clips")

    def add_part(upload: str, number: int) -> None:
        store.put_object(
            zs3.UPLOADS, f"clips/{upload}/{number}", body_of(b""), {}, zs3.NO_CONDITION
        )

    add_part("abandoned", 1)
    add_part("running", 1)
    fingerprints = delete_uploads(store, before=0)
    add_part("running", 2)
    delete_uploads(store, before=0, idle=frozenset(fingerprints))
    assert store.upload_ids("clips") == {"running"}


def test_neither_a_date_in_the_future_nor_a_corrupted_table_keeps_an_object(data: Path) -> None:
    for path in copy_in(data / "clips", 9):
        os.utime(path, (2**31 - 1,) * 2)
    (data / ".usage").mkdir()
    (data / ".usage/.reads-clips").write_bytes(os.urandom(5 * MIB))
    with serving(data) as s3:
        wait_until(lambda: report(s3)["bytes"])
        new = upload(s3, "new", 9)
        wait_until(lambda: s3.keys() == sorted(new))


def test_repeated_reads_write_nothing_and_still_count(data: Path) -> None:
    def files() -> dict[Path, object]:
        return {
            path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes())
            for path in data.rglob("*")
        }

    with serving(data) as s3:
        keys = upload(s3, "old", 9)
        for key in keys:
            s3.get(key).ok()
        report(s3)
        before = files()
        for key in reversed(keys):
            s3.get(key).ok()
        report(s3)
        assert files() == before
        s3.put("new", CLIP).ok()
        wait_until(lambda: {*s3.keys()} == {*keys[:8], "new"})


def test_the_web_consoles_checks_are_not_a_use(data: Path) -> None:
    with serving(data) as s3:
        keys = upload(s3, "old", 9)
        headers = {"x-zs3-permissions": "", "x-zs3-plan": "actions=PutObject"}
        s3.on_key("HEAD", keys[0], headers=headers).ok()
        s3.put("new", CLIP).ok()
        wait_until(lambda: len(s3.keys()) <= 9)
        assert s3.head(keys[0]).status == 404


def test_only_a_buckets_users_learn_its_size() -> None:
    users = [ADMIN, ("writer@clips", "camera", "secret-1"), ("admin@other", "stranger", "secret-2")]
    acl = ",".join(":".join(user) for user in users)
    headers = {"x-zs3-permissions": "", "x-zs3-plan": "actions=PutObject"}
    sizes = []
    with zs3.start(acl=acl, evict="clips=1M") as server:
        for user in users:
            with contextlib.closing(raw_client(server, "clips", user)) as s3:
                sizes.append(s3.on_key("HEAD", "new", headers=headers).headers.get("x-zs3-evict"))
    assert sizes == [str(MIB), str(MIB), None]


def test_the_status_finds_copied_files_but_metrics_do_not_list(data: Path) -> None:
    public = {"MINIO_PROMETHEUS_AUTH_TYPE": "public"}
    with serving(data, "--extension=metrics", environment=public) as s3:

        def metric(name: str) -> float:
            lines = s3.unsigned("GET", "/minio/v2/metrics/cluster").ok().body.decode().splitlines()
            (line,) = [line for line in lines if line.startswith(f"zs3_eviction_{name}{{")]
            assert 'bucket="clips"' in line
            return float(line.split()[-1])

        wait_until(lambda: report(s3)["bytes"] == 0)
        paths = copy_in(data / "clips", 12)
        assert [metric("used_bytes") for _ in range(5)] == [0] * 5
        wait_until(lambda: report(s3)["bytes"] == 9 * len(CLIP))
        assert [s3.get(path.name).status for path in paths[1:4]] == [404, 404, 200]
        names = ("limit_bytes", "used_bytes", "hits_total", "misses_total", "objects_total")
        assert [*map(metric, names)] == [MIB, 9 * len(CLIP), 1, 2, 3]
        assert metric("unused_seconds") == pytest.approx(zs3.unix_time() - 10**9, abs=600)


def test_the_banner_and_the_status_show_eviction(data: Path) -> None:
    copy_in(data / "clips", 11)
    with Server(ACL, data=data, environment={"ZS3_EVICT": "clips=1M"}) as server:
        server.wait_for_line("The bucket clips deletes its least recently used .* 1.0 MiB")
        with contextlib.closing(server.client("clips")) as s3:
            wait_until(lambda: len(s3.keys()) == 9)
            for key in ("file00", "file08", "file09", "file10"):
                s3.get(key)
        done = run_zs3("status", ACL, f"--port={server.port}")
    assert "clips: 900.0 KiB of 1.0 MiB, 75% hits in 4 reads, 2 objects evicted" in done.stdout
    assert "the last evicted object had been unused for" in done.stdout


@pytest.mark.parametrize("excess", [0, 1])
def test_the_status_warns_if_the_sizes_exceed_the_disk(data: Path, excess: int) -> None:
    rest = shutil.disk_usage(data.parent).total - MIB + excess
    with serving(data, size=f"1M,builds={rest}") as s3:
        assert ("clips and builds, but the whole disk" in report(s3)["problems"]) == bool(excess)


def test_a_test_server_evicts_only_with_its_own_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZS3_EVICT", "clips=1M")
    with zs3.start(evict="clips=1M") as evicting, zs3.start(bucket="clips") as plain:
        for server, left in ((evicting, 9), (plain, 12)):
            server.reset()
            client = server.client()
            for number in range(12):
                client.put_object(Bucket="clips", Key=str(number), Body=CLIP)
            assert client.list_objects_v2(Bucket="clips")["KeyCount"] == left
