"""`zs3 restore`: what comes back, what is verified, and how an interrupted restore continues."""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.mirrors import (
    ENABLED,
    MIB,
    Answered,
    Asked,
    Pair,
    error,
    history,
    next_second,
    objects,
    restore,
    shown,
)
from support.samples import AWKWARD_KEYS
from support.servers import HERE, run_zs3, wait_until
from support.signatures import ADMIN


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with Pair(tmp_path) as pair:
        pair.there.on_bucket("PUT").ok()
        yield pair


def restored(pair: Pair, *options: str, url: str = "", status: int = 0) -> str:
    """Restore the target into the source's directory. Returns the output."""
    done = restore(url or pair.line.url, pair.folder / "first", *options)
    assert done.returncode == status and "Traceback" not in done.stderr, done
    return done.stdout + done.stderr


@pytest.mark.heavy
def test_the_summary_uses_the_singular_for_one_of_a_kind(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("a", b"1").ok()
    pair.there.delete("a").ok()
    summary = "Restored 1 object or version (0.0 MiB) and 1 delete marker in 1 bucket."
    assert summary in restored(pair)
    assert "1 key was already present." in restored(pair)


@pytest.mark.heavy
def test_everything_comes_back_and_the_mirror_has_nothing_to_send(pair: Pair) -> None:
    s3 = pair.there
    headers = {"x_amz_tagging": "a=1&b=x%20y", "x_amz_meta_a": "b", "content_encoding": "gzip"}
    for key in ["a", *AWKWARD_KEYS]:
        s3.put(key, key.encode(), expires="Fri, 01 Jan 2100 00:00:00 GMT", **headers).ok()
    s3.multipart("parts", [b"1" * 6 * MIB, b"2" * 5 * MIB, b"3"], **headers).ok()
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    bodies = [b"1", b"1", None, None, b"2", b""]
    for number, body in enumerate(bodies):
        (s3.delete("k") if body is None else s3.put("k", body, x_amz_tagging=f"n={number}")).ok()
    s3.delete("a").ok()
    s3.delete("only-a-marker").ok()
    s3.on_bucket("PUT", bucket="empty").ok()
    provider = pair.provider()

    assert "4 delete markers in 2 buckets" in restored(pair)
    assert "Restored 0 objects and versions (0.0 MiB) and 0 delete markers" in restored(pair)
    pair.start_first(url=provider.url)
    wait_until(lambda: pair.report()["caught_up"])
    assert objects(pair.here) == objects(s3)
    for name in ("etag", "last-modified", "expires"):
        assert pair.here.head("parts").headers.get(name) == s3.head("parts").headers.get(name)
    assert pair.here.head("parts", {"partNumber": 2}).headers["content-length"] == str(5 * MIB)
    assert [history(pair.here, key) for key in ("k", "a")] == [bodies, [b"a", None]]
    oldest = pair.here.on_bucket("GET", {"versions": "", "prefix": "k"}).texts("Version/VersionId")[
        3
    ]
    assert shown(pair.here, "k", {"versionId": oldest})[3] == ["0"]
    pair.here.on_bucket("HEAD", bucket="empty").ok()
    assert provider.writes() == []


@pytest.mark.heavy
def test_a_killed_restore_continues_where_it_stopped(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    for key in "ab":
        for body in (b"1", b"1", b"2"):
            pair.there.put(key, body if key == "a" else body * 2).ok()
    pair.there.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()
    provider, is_stuck, release = pair.provider(), threading.Event(), threading.Event()

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        if answered.body == b"22":
            is_stuck.set()
            release.wait(30)
        return answered

    provider.answer = answer
    command = [sys.executable, HERE / "zs3.py", "restore", "--jobs=1"]
    variables = {"ZS3_MIRROR": provider.url, "ZS3_DATA_DIR": str(pair.folder / "first")}
    with subprocess.Popen(command, env=os.environ | variables) as process:
        assert is_stuck.wait(30)
        process.kill()
    release.set()
    assert "Restored 1 object or version" in restored(pair)
    pair.start_alone()
    assert history(pair.here, "b") == [b"11", b"11", b"22"]
    assert pair.here.on_bucket("GET", "versioning").text("Status") == "Suspended"


@pytest.mark.heavy
def test_corrupted_objects_are_named_and_a_later_run_fills_the_gaps(pair: Pair) -> None:
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"first", b"bad", b"last"):
        pair.there.put("k", body).ok()
    pair.there.multipart("parts", [b"1" * 5 * MIB, b"bad"]).ok()
    provider = pair.provider()

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        is_bad = answered.body.endswith(b"bad")
        return answered._replace(body=answered.body[:-1] + b"?") if is_bad else answered

    provider.answer = answer
    output = restored(pair, url=provider.url, status=1)
    assert sorted(re.findall(r"not restored: 'photos/(\w+).*its ETag is", output)) == ["k", "parts"]
    pair.start_alone()
    assert history(pair.here, "k") == [b"first", b"last"] and pair.here.keys() == ["k"]
    done = restore(provider.url, pair.folder / "other", "--keep-mismatched")
    assert done.returncode == 0 and "2 objects were kept despite a mismatch" in done.stdout
    assert run_zs3("verify", f"--data-dir={pair.folder}/other").stdout.count("corrupted: ") == 2
    restored(pair)  # beside the running server
    assert history(pair.here, "k") == [b"first", b"bad", b"last"]
    assert pair.here.head("parts").etag == pair.there.head("parts").etag


@pytest.mark.heavy
def test_a_second_run_updates_its_own_copies_but_keeps_what_clients_wrote(pair: Pair) -> None:
    for key in ("changed", "written"):
        pair.there.put(key, b"1").ok()
    restored(pair)
    pair.there.put("changed", b"2").ok()
    pair.start_alone()
    pair.here.put("written", b"by a client").ok()
    assert "'photos/written': the data directory has a different" in restored(pair, status=1)
    assert [pair.here.get(key).body for key in ("changed", "written")] == [b"2", b"by a client"]
    next_second()
    pair.here.put("changed", b"2", x_amz_tagging="only=here").ok()
    assert "different and newer object" in restored(pair, "--overwrite", status=1)
    assert "Restored 2 objects" in restored(pair, "--overwrite-newer")
    assert objects(pair.here) == objects(pair.there)
    assert "Restored 0 objects" in restored(pair, "--overwrite")


@pytest.mark.heavy
def test_part_sizes_are_guessed_if_the_server_does_not_tell_them(pair: Pair) -> None:
    pair.there.multipart("usual", [b"1" * 5 * MIB, b"2"]).ok()
    pair.there.multipart("unusual", [b"1" * (5 * MIB + 1), b"2"]).ok()
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(501, "NotImplemented")
        if "partNumber" in asked.target or "tagging" in asked.target
        else provider.forward(asked)
    )
    output = restored(pair, url=provider.url)
    assert "1 object could only be checked" in output and "does not support tags" in output
    pair.start_alone()
    for key in ("usual", "unusual"):
        assert pair.here.head(key).etag == pair.there.head(key).etag


@pytest.mark.slow
def test_an_object_encrypted_with_KMS_is_checked_by_its_checksum(pair: Pair) -> None:
    pair.there.put("k", b"123456789", x_amz_checksum_crc32="y/Q5Jg==").ok()
    etag = pair.there.head("k").etag.strip('"')
    provider = pair.provider()

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        encrypted = {"etag": f'"{"0" * 32}"', "x-amz-server-side-encryption": "aws:kms"}
        body = answered.body.replace(etag.encode(), b"0" * 32)
        return answered._replace(headers=answered.headers | encrypted, body=body)

    provider.answer = answer
    assert "could only be checked" not in restored(pair, url=provider.url)
    pair.start_first(url=provider.url)
    wait_until(lambda: pair.report()["caught_up"])
    assert pair.here.head("k").etag == f'"{etag}"' and provider.writes() == []


@pytest.mark.slow
def test_tags_that_cannot_be_read_are_not_dropped_silently(pair: Pair) -> None:
    pair.there.put("k", b"1", x_amz_tagging="a=b").ok()
    provider = pair.provider()
    provider.answer = lambda asked: (
        error(403, "AccessDenied") if "tagging" in asked.target else provider.forward(asked)
    )
    assert "--no-tags" in restored(pair, url=provider.url, status=1)
    assert "Restored 1 object or version" in restored(pair, "--no-tags", url=provider.url)


@pytest.mark.slow
def test_the_prefix_and_bucket_select_what_is_restored(pair: Pair) -> None:
    for bucket in ("acme-one", "acme-two"):
        pair.there.on_bucket("PUT", bucket=bucket).ok()
    output = restored(pair, "--bucket=two,missing", url=f"{pair.line.url}/acme-", status=1)
    assert "'missing': 404 NoSuchBucket" in output
    assert [path.name for path in (pair.folder / "first").glob("[!.]*")] == ["two"]
    restored(pair, url=f"{pair.line.url}/acme-")
    assert sorted(path.name for path in (pair.folder / "first").glob("[!.]*")) == ["one", "two"]


@pytest.mark.heavy
def test_bad_input_creates_nothing_and_shows_no_secret(pair: Pair) -> None:
    wrong = pair.line.url.replace(ADMIN[2], "hush")
    outputs = [
        restored(pair, url=wrong, status=1),
        restored(pair, url="ftp://key:hush@host", status=2),
        restored(pair, wrong, url=wrong, status=2),
        restored(pair, f"--from={wrong}", status=2),
        restored(pair, "--jobs=0", status=2),
    ]
    assert "SignatureDoesNotMatch" in outputs[0] and "hush" not in "".join(outputs)
    assert not (pair.folder / "first").exists()
    (pair.folder / "first").mkdir()
    (pair.folder / "first/.node_id").touch()
    assert "cannot use the data directory" in restored(pair, status=2)


@pytest.mark.heavy
def test_help_lists_the_commands_and_import_minio_runs(tmp_path: Path) -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(HERE / "zs3.py"), *arguments]
        return subprocess.run(command, check=False, capture_output=True, text=True, cwd=tmp_path)

    text = run("--help").stdout
    assert " restore " in text and " import-minio " in text
    assert "restore-" not in text.replace("restore-backup", "")  # its libraries are no commands
    system = tmp_path / "volume/.minio.sys"
    system.mkdir(parents=True)
    (system / "format.json").write_text('{"version":"1","format":"fs","id":"1"}')
    (tmp_path / "volume/photos").mkdir()
    (tmp_path / "volume/photos/k").write_bytes(b"1")
    assert run("import-minio", "volume", "data").returncode == 0
    assert (tmp_path / "data/photos/k").read_bytes() == b"1"
