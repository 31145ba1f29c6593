"""The mirror: what reaches the target, and what it never destroys on the target.

MIRROR_SECONDS=600 makes the test with kills, stops and a cut line last for so long."""

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from urllib.request import Request, urlopen

import pytest

from support.checksums import md5_hex
from support.client import Client
from support.mirror_scenarios import files_in
from support.mirrors import (
    ENABLED,
    EXPIRED,
    MIB,
    OFTEN,
    Answered,
    Asked,
    Pair,
    history,
    next_second,
    objects,
    shown,
    tag,
)
from support.processes import pause
from support.samples import AWKWARD_KEYS
from support.servers import (
    ACL,
    CHANGED,
    Server,
    distributed,
    program,
    run_zs3,
    wait_for_peers,
    wait_until,
)
from support.signatures import ADMIN, percent

# --- What is sent ---------------------------------------------------------------------------------


@pytest.mark.heavy
def test_each_kind_of_change_reaches_the_target(pair: Pair) -> None:
    pair.start_first("--workers=2")
    s3, other = pair.here, {"x-amz-metadata-directive": "REPLACE", "x-amz-meta-by": "copy"}
    for key in ["a", *AWKWARD_KEYS, "gone", "tagged", "untagged"]:
        s3.put(key, key.encode(), x_amz_tagging="a=1&b=x%20y", x_amz_meta_name="c").ok()
    s3.put("empty", content_type="text/plain", cache_control="no-cache").ok()
    s3.multipart("parts", [b"1" * 5 * MIB, b"2"], x_amz_meta_a="b").ok()
    s3.on_bucket("PUT", bucket="without-objects").ok()
    pair.settle()
    s3.copy("a", "a", **other).ok()
    tag(s3, "tagged", "new").ok()
    s3.on_key("DELETE", "untagged", "tagging").ok()
    s3.delete("gone").ok()
    s3.delete_objects(["a/b", "a b"]).ok()
    pair.settle()
    assert objects(pair.there) == objects(s3)
    assert pair.there.head("parts").etag == s3.head("parts").etag
    pair.there.on_bucket("HEAD", bucket="without-objects").ok()
    assert not any(ADMIN[2] in line or "retrying" in line for line in pair.first.lines)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "parts"), [(11 * MIB, ""), (11 * MIB + 1, '-3"')])
def test_an_object_too_large_for_a_PUT_is_sent_in_parts(pair: Pair, size: int, parts: str) -> None:
    (pair.folder / "first/photos").mkdir(parents=True)
    (pair.folder / "first/photos/large").write_bytes(data := random.randbytes(size))
    pair.start_first(MAX_PUT_BYTES=11 * MIB, PART_BYTES=5 * MIB)
    pair.settle()
    answer = pair.there.get("large").ok()
    assert answer.body == data and answer.etag[33:] == (parts or '"')


def test_a_key_that_XML_forbids_is_sent_as_a_multipart_upload(pair: Pair) -> None:
    key = "build \x1b[0m.log"
    (pair.folder / "first/photos").mkdir(parents=True)
    (pair.folder / "first/photos" / key).write_bytes(b"some text")
    pair.start_first(MAX_PUT_BYTES=1)
    pair.settle()
    answer = pair.there.get(key).ok()
    assert answer.body == b"some text" and answer.etag.endswith('-1"')


def test_metadata_of_a_presigned_POST_can_end_with_a_space_or_be_too_long_to_encode(
    pair: Pair,
) -> None:
    pair.start_first()
    pair.here.on_bucket(
        "PUT",
        "policy",
        json.dumps(
            {
                "Statement": {
                    "Effect": "Allow",
                    "Principal": "*",
                    "Action": "s3:PutObject",
                    "Resource": "arn:aws:s3:::photos/*",
                }
            }
        ).encode(),
    ).ok()
    for key, text in (("long", "ü" * 900), ("space", " a cat ")):
        form = "".join(
            f'--b\r\ncontent-disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
            for name, value in (("key", key), ("x-amz-meta-a", text), ("file", "x"))
        )
        kind = {"content-type": "multipart/form-data; boundary=b"}
        urlopen(Request(f"http://{pair.here.host}/photos", f"{form}--b--".encode(), kind)).close()
    pair.settle()
    assert objects(pair.there) == objects(pair.here)


@pytest.mark.slow
def test_tagging_many_versions_does_not_list_them_for_each_change(pair: Pair) -> None:
    """Otherwise, the time to catch up grows with the square of their number."""
    pair.start_first()
    s3 = pair.here
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    versions = [s3.put("k", bytes([n])).ok().headers["x-amz-version-id"] for n in range(10)]
    pair.settle()
    pause(pair.second.process)
    before = len(pair.second.lines)
    for number, version in enumerate(versions):
        tag(s3, "k", str(number), versionId=version).ok()
    pair.second.process.send_signal(signal.SIGCONT)
    pair.settle()
    assert sum("GET /photos?versions" in line for line in pair.second.lines[before:]) < 5
    copies = pair.there.on_bucket("GET", "versions").texts("Version/VersionId")[::-1]
    assert [shown(pair.there, "k", {"versionId": copy})[3][0] for copy in copies] == [*"0123456789"]


@pytest.mark.slow
def test_changes_wait_during_an_outage_and_a_restart(pair: Pair) -> None:
    pair.start_first()
    pair.here.put("gone", b"x").ok()
    pair.settle()
    pair.line.port, keys = 0, random.sample("abcdefghij", 10)
    for key in keys:
        pair.here.put(key, b"x").ok()
    pair.here.delete("gone").ok()
    pair.first.wait_for_line("mirror: cannot reach the target")
    pair.first.kill()
    pair.line.port = pair.second.port
    pair.start_first()
    pair.settle()
    pair.second.wait_for_line("DELETE /photos/gone")
    sent = [line.split()[6][8:] for line in pair.second.lines if '"PUT /photos/' in line]
    assert sorted(sent) == sorted(["gone", *keys]) and pair.there.keys() == sorted(keys)


# --- Resyncs --------------------------------------------------------------------------------------


@pytest.mark.heavy
def test_a_resync_sends_the_changes_made_while_the_extension_was_off(pair: Pair) -> None:
    pair.start_first()
    for key in ("same", "changed", "metadata", "tags"):
        pair.here.put(key, b"1").ok()
    pair.settle()
    pair.first.stop()
    pair.start_alone()
    next_second()
    pair.here.put("changed", b"2").ok()
    pair.here.put("metadata", b"1", x_amz_meta_a="b").ok()
    tag(pair.here, "tags", "new").ok()
    photos = pair.enter_context(contextlib.closing(pair.second.client("photos")))
    pair.here.bucket = pair.there.bucket = "versions"
    pair.here.on_bucket("PUT").ok()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"1", b"2"):
        pair.here.put("k", body).ok()
    pair.here.delete("k").ok()
    pair.first.stop()
    for _ in range(2):  # the second time, nothing is sent
        pair.start_first()
        pair.settle()
        assert history(pair.there, "k") == [b"1", b"2", None]
        assert objects(photos) == objects(pair.here)
        pair.first.stop()
    assert sum('"PUT /photos/same' in line for line in pair.second.lines) == 1


@pytest.mark.heavy
def test_listings_of_several_pages_are_compared(pair: Pair) -> None:
    def restart_target() -> list[str]:
        """Return the log of the previous process, which is complete once it has stopped."""
        previous = pair.second
        previous.stop()
        pair.start_second(code="patch_names(MAX_PAGE_ITEMS=2)")
        return previous.lines

    restart_target()
    for has_versions in (False, True):
        pair.start_first()
        if has_versions:
            pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
        for key in ("a +", "b%", "c", "c", "c", "d/é"):
            pair.here.put(key, random.randbytes(8)).ok()
        pair.settle()
        pair.first.stop()
        assert [line for line in restart_target() if " /photos/" in line]
        pair.start_first()
        pair.settle()
        pair.first.stop()
        assert not [line for line in restart_target() if " /photos/" in line]


@pytest.mark.slow
def test_a_target_that_has_lost_its_disk_is_filled_again(pair: Pair) -> None:
    pair.start_first()
    pair.here.put("old", b"1").ok()
    pair.settle()
    pair.second.stop()
    shutil.rmtree(pair.folder / "second")
    pair.start_second()
    pair.here.put("new", b"2").ok()
    wait_until(lambda: pair.there.head("old").status == pair.there.head("new").status == 200)


@pytest.mark.slow
def test_writes_beyond_a_full_queue_are_left_to_a_resync(pair: Pair) -> None:
    pair.start_first(MAX_QUEUED=3, COUNT_SECONDS=1e-6)
    for key in ("changed", "gone"):
        pair.here.put(key, b"1").ok()
    pair.settle()
    pair.line.port = 0
    for number, key in enumerate(("a", "b", "c", "d", "changed"), 1):
        pair.here.put(key, b"2").ok()  # perhaps in the same second as its copy
        assert len([*pair.folder.glob("first/.mirror/notes/*")]) == min(number, 3)
    pair.here.delete("gone").ok()
    pair.line.port = pair.second.port
    wait_until(lambda: pair.there.keys() == pair.here.keys())
    assert objects(pair.there) == objects(pair.here)


@pytest.mark.parametrize("seconds", [-600, -3, 3, 600])
@pytest.mark.slow
@pytest.mark.heavy_after_first
def test_versions_are_sent_once_if_the_clock_of_the_target_differs(
    pair: Pair, seconds: int
) -> None:
    pair.second.stop()
    pair.second, pair.there = pair.serve(
        "second",
        "--workers=1",
        prelude=CHANGED.format(f"""
import time
now = time.time_ns
time.time_ns, time.time = lambda: now() + {seconds} * 10**9, lambda: now() / 1e9 + {seconds}"""),
    )
    pair.line.port = pair.second.port
    pair.start_first()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    bodies = [b"%d" % number for number in range(20)]
    for body in bodies:
        pair.here.put("k", body).ok()
    pair.settle()
    tag(pair.here, "k", "new").ok()
    pair.settle()
    assert history(pair.there, "k") == bodies


def test_a_file_of_another_application_is_found_and_sent_once(pair: Pair) -> None:
    pair.start_first(RESYNC_SECONDS=0.0)
    (pair.folder / "first/photos/copied.txt").write_bytes(b"x")
    wait_until(lambda: pair.there.head("copied.txt").status == 200)
    before = len(pair.first.lines)
    wait_until(lambda: len(pair.first.lines) > before + 2)
    assert objects(pair.there) == objects(pair.here)
    pair.second.stop()
    assert sum('"PUT /photos/copied.txt' in line for line in pair.second.lines) == 1


# --- What is never destroyed ----------------------------------------------------------------------


@pytest.mark.slow
def test_an_empty_disk_deletes_nothing_on_the_target(pair: Pair) -> None:
    pair.start_first()
    for key in "abc":
        pair.here.put(key, b"only copy").ok()
    pair.settle()
    pair.first.stop()
    shutil.rmtree(pair.folder / "first")
    pair.start_first()
    pair.here.delete("a").ok()
    pair.here.delete_objects("bc").ok()
    pair.here.on_bucket("DELETE").ok()
    pair.settle()
    assert pair.there.keys() == ["a", "b", "c"]


@pytest.mark.slow
def test_a_lost_file_is_not_deleted_on_the_target(pair: Pair) -> None:
    pair.start_first()
    pair.here.put("k", b"1").ok()
    pair.settle()
    pair.line.port = 0
    pair.here.put("k", b"2").ok()
    (pair.folder / "first/photos/k").unlink()
    pair.line.port = pair.second.port
    pair.settle()
    assert pair.there.get("k").body == b"1"


@pytest.mark.slow
def test_an_old_backup_replaces_nothing_newer_on_the_target(pair: Pair) -> None:
    pair.start_first()
    pair.here.put("k", b"1").ok()
    pair.settle()
    subprocess.run(["cp", "-a", pair.folder / "first", pair.folder / "backup"], check=True)
    pair.here.put("k", b"2").ok()
    pair.settle()
    pair.first.stop()
    shutil.rmtree(pair.folder / "first")
    (pair.folder / "backup").rename(pair.folder / "first")
    pair.start_first()
    pair.first.wait_for_line("differ on the target.*: 1, such as 'photos/k'")
    assert pair.there.get("k").body == b"2"


@pytest.mark.heavy
def test_an_old_backup_does_not_expire_an_object_that_a_client_has_uploaded_again(
    pair: Pair,
) -> None:
    pair.second.stop()
    for name in ("first", "second"):
        month_ago = CHANGED.format("zs3.Files.skipped_ns = -30 * 86_400 * 10**9")
        server, s3 = pair.serve(name, "--bucket=photos", "--workers=1", prelude=month_ago)
        for key in ("renewed", "stale"):
            s3.put(key, b"1").ok()
        server.stop()
    pair.start_second()
    pair.start_first()
    pair.settle()
    shutil.copytree(pair.folder / "first", pair.folder / "backup")
    pair.here.put("renewed", b"1").ok()
    pair.settle()
    assert (pair.folder / "second/photos/renewed").stat().st_mtime > time.time() - 86_400

    pair.first.stop()
    next_second()
    shutil.rmtree(pair.folder / "first")
    (pair.folder / "backup").rename(pair.folder / "first")
    pair.start_first(code=OFTEN)
    pair.settle()  # without OFTEN, the mirror starts an hour before anything expires
    pair.here.on_bucket("PUT", "lifecycle", EXPIRED).ok()
    wait_until(lambda: not pair.here.keys())
    pair.settle()
    assert pair.there.keys() == ["renewed"]


def test_expirations_that_version_1_6_0_has_queued_are_sent(pair: Pair) -> None:
    pair.there.on_bucket("PUT").ok()
    (notes := pair.folder / "first/.mirror/notes").mkdir(parents=True)
    etag = f'"{md5_hex(b"1")}"'
    for key, body, mark in (("newer", b"2", etag), ("same", b"1", etag), ("size", b"1", "1")):
        pair.there.put(key, body).ok()
        note = {
            "bucket": "photos",
            "key": key,
            "kind": "deletion",
            "began": 1.0,
            "version": "null",
            "expired": mark,
        }
        (notes / f"{0:020}-{key}").write_text(f"{json.dumps(note)}\n" * 2)
    pair.start_first()
    pair.settle()
    assert pair.there.keys() == ["newer", "size"]  # a size does not identify an object


@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.slow
@pytest.mark.heavy_after_first
def test_an_edited_or_shortened_file_is_sent_and_the_upload_is_kept(
    pair: Pair, has_versions: bool
) -> None:
    pair.start_first(RESYNC_SECONDS=0.0)
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    edits = {"edited": b"new", "emptied": b"", "truncated": b"up"}
    for key in edits:
        pair.here.put(key, b"upload").ok()
    pair.settle()

    def edit(key: str, content: bytes) -> None:
        (new := pair.folder / "new").write_bytes(content)
        next_second()
        os.utime(new, (0, time.time()))
        new.replace(pair.folder / "first/photos" / key)

    for content in (b"first edit", b"second edit"):
        edit("edited", content)
        wait_until(lambda content=content: pair.there.get("edited").body == content)
    for key, content in edits.items():
        edit(key, content)
    wait_until(lambda: {key: pair.there.get(key).body for key in edits} == edits)
    kept = files_in(pair.folder / "first", ".replaced")
    assert sorted(kept.values()) == ([] if has_versions else [b"second edit", *[b"upload"] * 3])
    for path in kept:
        pair.first.wait_for_line(str(path))


@pytest.mark.slow
def test_a_snapshot_with_hard_links_does_not_replay_its_queue(pair: Pair) -> None:
    pair.start_first()
    pair.here.put("k", b"1").ok()
    pair.settle()
    pair.line.port = 0
    pair.here.delete("k").ok()
    pair.first.stop()
    (pair.folder / "first").rename(pair.folder / "original")
    shutil.copytree(pair.folder / "original", pair.folder / "first", copy_function=os.link)
    pair.there.put("k", b"newer").ok()
    pair.line.port = pair.second.port
    pair.start_first()
    pair.settle()
    assert pair.there.get("k").body == b"newer"


@pytest.mark.slow
def test_all_uploads_share_the_bandwidth_limit(pair: Pair) -> None:
    pair.start_first("--mirror-max-rate=200K")
    began = time.monotonic()
    for key in "abcd":
        pair.here.put(key, bytes(100 * 1024)).ok()
    pair.settle()
    assert len(pair.there.keys()) == 4 and time.monotonic() - began > 1.8
    assert "not a rate" in run_zs3("--extension=mirror", "--mirror-max-rate=0").stderr


def test_a_server_that_is_its_own_target_does_not_replicate_endlessly(pair: Pair) -> None:
    pair.line.port = 0
    pair.start_first()
    pair.line.port = pair.first.port
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.here.put("k", b"1", x_amz_tagging="a=b").ok()
    pair.settle()
    assert history(pair.here, "k") == [b"1"]


# --- Rejections -----------------------------------------------------------------------------------


@pytest.mark.heavy
def test_a_rejected_object_does_not_hold_up_others_and_is_sent_later(pair: Pair) -> None:
    pair.second.stop()
    pair.start_second("--extension=usage", "--quota=photos=1M")
    pair.start_first(MAX_RETRY_SECONDS=0.2)
    pair.here.put("large", b"1" * 20 * MIB).ok()
    pair.here.put("small", b"1").ok()
    pair.first.wait_for_line("cannot replicate 'photos/large'.*QuotaExceeded")
    wait_until(lambda: pair.there.keys() == ["small"])
    pair.second.stop()
    pair.start_second()
    wait_until(lambda: pair.there.keys() == ["large", "small"])
    wait_until(lambda: not [*pair.folder.glob("first/.mirror/refused/*")])


def test_a_rejected_bucket_does_not_hold_up_others(pair: Pair) -> None:
    pair.second.stop()
    pair.start_second(f"{ACL},admin@copy-photos:mirror:p@ss/w+rd")
    pair.start_first(
        "--bucket=other,photos",
        url=pair.line.url.replace(":".join(ADMIN[1:]), f"mirror:{percent('p@ss/w+rd')}")
        + "/copy-?region=eu-north-1",
    )
    pair.here.request("PUT", "/other/k", body=b"1").ok()
    pair.here.put("k", b"1").ok()
    pair.settle()
    pair.first.wait_for_line("cannot replicate 'other/k'")
    answer = pair.there.on_bucket("GET", bucket="copy-photos")
    assert answer.texts("Contents/Key") == ["k"]
    assert answer.headers["x-amz-bucket-region"] == "eu-north-1"


def test_with_a_wrong_secret_all_changes_wait(pair: Pair) -> None:
    pair.start_first(url=pair.line.url.replace(ADMIN[2], "not-this-secret"))
    pair.here.put("k", b"1").ok()
    pair.first.wait_for_line("mirror: the target rejected the credentials.*SignatureDoesNotMatch")
    assert [*pair.folder.glob("first/.mirror/notes/*")]
    assert not any("not-this-secret" in line for line in pair.first.lines)


@pytest.mark.parametrize(
    "url",
    ["ftp://key:hush@host", "http://hush@host", "http://key:hush@", "http://key:hush@host/a/b"],
)
def test_a_wrong_URL_stops_the_start_and_is_not_shown(url: str) -> None:
    done = run_zs3("--extension=mirror", f"--mirror={url}")
    assert done.returncode == 2 and "--mirror" in done.stderr and "hush" not in done.stderr


# --- Other servers --------------------------------------------------------------------------------


@pytest.mark.slow
def test_HTTPS_is_verified_and_the_URL_can_be_in_a_file(pair: Pair) -> None:
    authority = pytest.importorskip("trustme").CA()
    authority.cert_pem.write_to_path(trusted := str(pair.folder / "ca.pem"))
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(
        own := str(pair.folder / "server.pem")
    )
    pair.second.stop()
    pair.start_second("--extension=https", f"--certificate={own}")
    (pair.folder / "url").write_text(pair.line.url.replace("http", "https", 1) + "\n")
    for line, others in (("VERIFY_FAILED", {}), ("compared", {"SSL_CERT_FILE": trusted})):
        first, here = pair.serve(
            "first",
            "--extension=mirror",
            "--bucket=photos",
            environment={"ZS3_MIRROR_FILE": str(pair.folder / "url"), **others},
        )
        here.put("k", b"1" * MIB).ok()
        first.wait_for_line(line)
        first.stop()
    assert pair.there.get("k").body == b"1" * MIB


@pytest.mark.heavy
def test_a_server_for_tests_sends_a_change_before_it_responds() -> None:
    subprocess.run(
        program("""if True:
        import zs3
        with zs3.start() as second, zs3.start(extension="mirror", bucket="photos", mirror=(
                second.url.replace("//", "//minioadmin:minioadmin@"))) as first:
            first.client().put_object(Bucket="photos", Key="k", Body=b"1")
            assert second.client().get_object(Bucket="photos", Key="k")["Body"].read() == b"1"
            rule = {"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 1}}
            first.client().put_bucket_lifecycle_configuration(
                Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
            first.advance(days=3)
            assert second.client().list_objects_v2(Bucket="photos")["KeyCount"] == 0
            for _ in range(2):  # after reset(), the bucket there has no versions
                first.reset(), second.reset()
                first.client().put_bucket_versioning(
                    Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
                assert second.client().get_bucket_versioning(Bucket="photos")["Status"]
            first.advance(days=3)  # its dates are now later than those of their copies
            place = {"Bucket": "photos", "Key": "k"}
            ids = [first.client().put_object(**place, Body=body)["VersionId"] for body in "123"]
            first.client().delete_object_tagging(**place, VersionId=ids[0])
            assert len(second.client().list_object_versions(Bucket="photos")["Versions"]) == 3
        """),
        check=True,
        timeout=60,
    )


def start_nodes(pair: Pair, url: str) -> list[Server]:
    """Start a cluster of two nodes that mirror to this URL."""
    pytest.importorskip("blake3", reason="blake3 is not installed")
    options = "--extension=mirror", f"--mirror={url}", "--bucket=photos", "--gossip-interval-ms=100"
    nodes: list[Server] = []
    for name in ("first", "other"):
        nodes.append(pair.serve(name, *options, *distributed(nodes))[0])
    wait_for_peers(nodes)
    return nodes


@pytest.mark.heavy
def test_an_upload_that_another_node_overtakes_does_not_stay_on_the_target(pair: Pair) -> None:
    provider = pair.provider()
    is_held, is_overtaken, has_arrived = (threading.Event() for _ in range(3))

    def hold_the_old_upload(asked: Asked) -> Answered:
        if asked.body != b"old":
            return provider.forward(asked)
        is_held.set()
        is_overtaken.wait(60)
        answered = provider.forward(asked)
        has_arrived.set()
        return answered

    provider.answer = hold_the_old_upload
    nodes = start_nodes(pair, provider.url)
    for node in nodes:  # a resync would repair the target too
        node.wait_for_line("mirror: resync finished")
    first, other = (pair.enter_context(contextlib.closing(each.client("photos"))) for each in nodes)
    first.put("k", b"old").ok()
    assert is_held.wait(30)
    other.put("k", b"new").ok()
    wait_until(lambda: pair.there.get("k").body == b"new")
    is_overtaken.set()
    assert has_arrived.wait(30)
    wait_until(lambda: pair.there.get("k").body == b"new")


@pytest.mark.heavy
def test_the_nodes_of_a_cluster_end_with_the_last_change(pair: Pair) -> None:
    nodes = start_nodes(pair, pair.line.url)
    s3 = Client([node.port for node in nodes], "photos")
    for number in range(40):  # the large one takes longer than the next one, of the other node
        s3.put(f"{number % 8 // 2}", bytes([number]) * (1 if number % 2 else MIB)).ok()
    s3.delete("0").ok()
    wait_until(lambda: not [*pair.folder.glob("*/.mirror/notes/*")])
    assert objects(pair.there) == objects(s3)
    s3.close()


def change_at_random(s3: Client, dice: random.Random, written: list[tuple[str, bytes]]) -> None:
    key = f"d{dice.randrange(3)}/{dice.randrange(20)}"
    body = dice.choice([b"the same", dice.randbytes(dice.randint(8, 9000))])
    kind = dice.choice(["put"] * 4 + ["delete", "delete", "copy", "tag", "parts"])
    if kind == "put":
        s3.put(key, body, x_amz_meta_first=str(body[0]), x_amz_tagging=f"n={body[1]}").ok()
        written.append((key, body))
    elif kind == "parts":
        s3.multipart(key, [body] * (1 + body[0] % 2))
    elif kind == "delete":
        s3.delete(key)
    elif kind == "copy":
        s3.copy(f"d0/{dice.randrange(20)}", key, x_amz_metadata_directive="REPLACE")
    else:
        tag(s3, key, str(body[0]))


@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_after_kills_stops_and_a_cut_line_the_target_equals_the_source(pair: Pair) -> None:
    seconds, options = (
        float(os.environ.get("MIRROR_SECONDS", "6")),
        ("--workers=2", "--min-part-size=1", "--bucket=photos,versions", "--quiet"),
    )
    pair.start_first(*options)
    pair.here.on_bucket("PUT", "versioning", ENABLED, bucket="versions").ok()
    has_ended, written = threading.Event(), {"photos": [], "versions": []}

    def load(bucket: str, dice: random.Random) -> None:
        while not has_ended.wait(0.03):
            with (
                contextlib.suppress(OSError, AssertionError),
                contextlib.closing(pair.first.client(bucket)) as s3,
            ):  # the server is away
                change_at_random(s3, dice, written[bucket])

    threads = [
        threading.Thread(target=load, args=(bucket, random.Random(seed)), daemon=True)
        for seed, bucket in enumerate([*written] * 2)
    ]
    for thread in threads:
        thread.start()
    end, pause = time.monotonic() + seconds, min(seconds / 30, 8)
    for turn, (which, number) in enumerate(
        itertools.cycle(
            [
                ("line", 0),
                *itertools.product(
                    ("first", "second"), (signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM)
                ),
            ]
        )
    ):
        if turn >= 7 and time.monotonic() > end:
            break
        time.sleep(pause * random.uniform(0.5, 1.5))
        if which == "line":
            pair.line.port = 0
            time.sleep(pause)
            pair.line.port = pair.second.port
            continue
        os.killpg((server := getattr(pair, which)).process.pid, number)
        time.sleep(pause)
        if number == signal.SIGSTOP:
            os.killpg(server.process.pid, signal.SIGCONT)
        else:
            server.process.wait(30)
            pair.start_first(*options) if which == "first" else pair.start_second("--quiet")
    has_ended.set()
    for thread in threads:
        thread.join()
    wait_until(lambda: time.sleep(0.2) or pair.report()["caught_up"], 300)
    for bucket in written:
        pair.here.bucket = pair.there.bucket = bucket
        assert objects(pair.there) == objects(pair.here) != {}
    kept = {key: history(pair.there, key) for key in dict(written["versions"])}
    assert all(body in kept[key] for key, body in written["versions"])
    for key, bodies in kept.items():  # a version can arrive twice, but none may be missing
        assert not Counter(filter(None, history(pair.here, key))) - Counter(bodies), key
    print(
        turn,
        "faults;",
        *map(len, written.values()),
        "answered PUTs;",
        sum(map(len, kept.values())),
        "versions there,",
        sum(len(history(pair.here, key)) for key in kept),
        "here",
    )
