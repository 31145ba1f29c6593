"""`zs3 verify` on a standalone server: what it finds, what it leaves alone, and --repair."""

import base64
import contextlib
import errno
import hashlib
import json
import os
import random
import re
import shutil
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import pytest

import zs3
from support.client import Client, tagging
from support.corruption import find_file, flip_bit, keeping_times
from support.patches import patch_zs3
from support.servers import ACL, Server, program, run_zs3
from support.signatures import ADMIN
from support.versions import delete, id_of, set_versioning, versions

PARTS = [b"a" * 700_000, b"b" * 400_000, b"c" * 10]  # they end inside the blocks that are read
needs_attributes = pytest.mark.skipif(not hasattr(os, "setxattr"), reason="no extended attributes")


class Run(NamedTuple):
    """The exit status and the output of a command."""

    status: int
    text: str

    def named(self, state: str) -> list[str]:
        """Return the objects that were printed with a state."""
        return sorted(re.findall(rf"(?m)^{state}: (.*?): ", self.text))

    def count(self, label: str) -> int:
        found = re.search(rf"(?m)^ +([\d,]+) {label}", self.text)
        return int(found[1].replace(",", "")) if found else 0


type Verify = Callable[..., Run]


@contextlib.contextmanager
def serving(data: Path, **options: Any) -> Iterator[tuple[zs3.RunningServer, Client]]:
    """Yield a server, and a client of its bucket `photos`."""
    with (
        zs3.start(
            data_dir=data, bucket="photos", acl=":".join(ADMIN), min_part_size=1, **options
        ) as server,
        contextlib.closing(Client([urlsplit(server.url).port], "photos", ADMIN)) as client,
    ):
        yield server, client


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture(params=["attributes", "sidecars"])
def photos(
    request: pytest.FixtureRequest, data: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Client]:
    """A client of a running server, which keeps metadata in one of its two places."""
    if request.param == "sidecars":
        monkeypatch.delattr(os, "setxattr", raising=False)
    with serving(data) as (_, client):
        yield client


@pytest.fixture
def verify(data: Path, capsys: pytest.CaptureFixture[str]) -> Verify:
    def run(*arguments: str) -> Run:
        try:
            status = zs3.main(["verify", f"--data-dir={data}", *arguments])
        except SystemExit as error:
            status = error.code
        return Run(status, "".join(capsys.readouterr()))

    return run


def stored_result(data: Path) -> dict[str, Any]:
    return json.loads((data / ".verify/last.json").read_text())


def snapshot(data: Path) -> dict[Path, tuple[int, int]]:
    paths = [path for path in data.rglob("*") if ".verify" not in path.parts]
    return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in paths}


# --- Finding corruption ---


def test_intact_objects_of_every_kind_pass(photos: Client, data: Path, verify: Verify) -> None:
    for key in ("empty", "a", "a/b", "dir/", "/slash", "é" * 300):
        photos.put(key, b"" if key == "empty" else key.encode(), x_amz_meta_note="1").ok()
    photos.multipart("parts", PARTS).ok()
    photos.multipart("empty last part", [b"1" * zs3.BLOCK_BYTES, b""]).ok()
    photos.copy("parts", "copy").ok()
    photos.put_part("incomplete", photos.create_upload("incomplete"), 1, b"part").ok()
    set_versioning(photos, "Enabled")
    photos.put("a", b"second").ok()
    photos.delete("a/b").ok()
    before = snapshot(data)
    run = verify()
    assert (run.status, run.count("intact"), run.count("not checked")) == (0, 10, 0), run.text
    assert snapshot(data) == before
    assert stored_result(data)["problems"] == []


def test_one_flipped_bit_is_found_in_each_kind(photos: Client, data: Path, verify: Verify) -> None:
    set_versioning(photos, "Enabled")
    photos.put("plain", b"plain").ok()
    photos.put("no//path", b"encoded").ok()
    photos.multipart("parts", PARTS).ok()
    old = id_of(photos.put("dir/history", b"old").ok())
    photos.put("dir/history", b"new").ok()
    for content in (b"plain", b"encoded", b"old"):
        flip_bit(find_file(data, content))
    flip_bit(data / "photos/parts", len(PARTS[0]))
    run = verify()
    assert run.status == 1
    assert run.named("corrupted") == [
        f"photos/dir/history (version {old})",
        "photos/no//path",
        "photos/parts",
        "photos/plain",
    ]
    result = stored_result(data)
    assert (result["intact"], result["corrupted"]) == (1, 4)
    assert {"bucket": "photos", "key": "dir/history", "version_id": old} in result[
        "corrupted_objects"
    ]
    assert "--repair" in result["problems"][0]


def test_a_truncated_file_is_corrupted(photos: Client, data: Path, verify: Verify) -> None:
    photos.put("k", b"12345").ok()
    with keeping_times(data / "photos/k"):
        os.truncate(data / "photos/k", 0)
    run = verify()
    assert run.status == 1
    assert "corrupted: photos/k: it has 0 bytes instead of 5" in run.text


@needs_attributes
def test_a_truncated_file_without_a_checksum_is_corrupted(data: Path, verify: Verify) -> None:
    with serving(data) as (_, photos):
        photos.put("k", b"imported").ok()
    path = data / "photos/k"
    info = zs3.ObjectInfo("k", 8, f"{'0' * 32}-2", 0.0, {"content-type": "text/plain"})
    os.setxattr(path, zs3.XATTR, zs3.record_text(info, path.stat().st_mtime_ns))
    assert verify().status == 0
    with keeping_times(path):
        os.truncate(path, 0)
    assert verify().named("corrupted") == ["photos/k"]


def test_files_of_other_applications_are_counted_separately(
    photos: Client, data: Path, verify: Verify
) -> None:
    for key in ("edited", "touched"):
        photos.put(key, b"12345").ok()
    (data / "photos/edited").write_bytes(b"54321")
    for key in ("edited", "touched"):
        os.utime(data / "photos" / key, (1e9, 1e9))
    for key in ("copied in", "copied in and tagged"):
        (data / "photos" / key).write_bytes(b"1")
    photos.on_key("PUT", "copied in and tagged", "tagging", tagging([("a", "b")])).ok()
    run = verify()
    assert (run.status, run.named("edited")) == (0, ["photos/edited"])
    result = stored_result(data)
    assert (result["intact"], result["unchecked"], result["edited"]) == (1, 2, 1)


def test_a_version_with_two_links_is_checked_once(photos: Client, verify: Verify) -> None:
    set_versioning(photos, "Enabled")
    photos.put("k", b"old").ok()
    delete(photos, "k", id_of(photos.put("k", b"new").ok())).ok()
    assert verify().count("intact") == 1


@needs_attributes
@pytest.mark.parametrize("record", [b"1 2", b"1 2 bm90IG1kNQ==", b'{"size":1}', b'{"si', b"\xff"])
def test_malformed_metadata_is_corruption(data: Path, verify: Verify, record: bytes) -> None:
    with serving(data) as (_, photos):
        photos.put("k", b"1").ok()
    os.setxattr(data / "photos/k", zs3.XATTR, record)
    assert "corrupted: photos/k: its metadata is malformed" in verify().text


@needs_attributes
def test_malformed_metadata_is_not_overwritten_by_a_change_of_tags(
    data: Path, verify: Verify
) -> None:
    with serving(data) as (_, photos):
        photos.put("k", b"1").ok()
        os.setxattr(data / "photos/k", zs3.XATTR, b"{broken")
        assert photos.on_key("DELETE", "k", "tagging").error == "ObjectCorrupted"
    assert verify().status == 1


def test_known_corruption_stays_reported_while_its_disk_is_missing(
    data: Path, verify: Verify
) -> None:
    with serving(data) as (_, photos):
        photos.put("k", b"1").ok()
    flip_bit(data / "photos/k")
    assert verify().status == 1
    (data / "photos").rename(data.parent / "unmounted")
    (data / "photos").symlink_to(data.parent / "disk")
    for _ in range(2):
        run = verify()
        assert run.status == 2 and "could not be checked again, such as photos/k" in run.text


def test_a_link_to_a_parent_directory_is_not_followed(data: Path, verify: Verify) -> None:
    with serving(data) as (_, photos):
        photos.put("dir/k", b"1").ok()
    (data / "photos/dir/loop").symlink_to("..")
    run = verify()
    assert (run.status, run.count("intact")) == (0, 1)


@needs_attributes
@pytest.mark.parametrize("etag", ["0" * 32, "0" * 32 + "-3"])
def test_the_checksum_decides_if_the_etag_is_no_digest(
    data: Path, verify: Verify, etag: str
) -> None:
    with serving(data) as (_, photos):
        photos.put("k", b"imported").ok()
    path = data / "photos/k"
    crc = base64.b64encode(zlib.crc32(b"imported").to_bytes(4, "big")).decode()
    info = zs3.ObjectInfo("k", 8, etag, 0.0, {}, {"CRC32": crc}, "FULL_OBJECT")
    os.setxattr(path, zs3.XATTR, zs3.record_text(info, path.stat().st_mtime_ns))
    assert verify().count("intact") == 1
    flip_bit(path)
    assert verify().named("corrupted") == ["photos/k"]


def test_a_read_error_is_corruption(
    photos: Client, verify: Verify, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    photos.put("k", b"1").ok()
    monkeypatch.setattr(zs3.os, "pread", fail)
    run = verify()
    assert run.status == 1
    assert "corrupted: photos/k: reading failed: Input/output error" in run.text


def test_a_key_cannot_control_the_terminal(photos: Client, data: Path, verify: Verify) -> None:
    photos.put("red\x1b[31m\nline", b"content").ok()
    flip_bit(find_file(data, b"content"))
    run = verify()
    assert run.named("corrupted") == [r"photos/red\x1b[31m\nline"]
    assert "\x1b" not in run.text


# --- Incomplete checks ---


@pytest.mark.skipif(sys.platform == "win32", reason="no file modes")
@pytest.mark.parametrize("denied", ["photos", "photos/dir", "photos/dir/k", ".keys", ".versions"])
def test_what_cannot_be_read_is_never_reported_as_fine(data: Path, denied: str) -> None:
    with serving(data) as (_, photos):
        set_versioning(photos, "Enabled")
        for key in ("dir/k", "dir/k", "a//b"):
            photos.put(key, b"1").ok()
    without_root = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
    if os.geteuid() == 0 and not shutil.which("setpriv"):
        pytest.skip("root can read every file")
    command = [*(without_root if os.geteuid() == 0 else []), *program(), "verify"]
    (data / denied).chmod(0)
    done = subprocess.run([*command, f"--data-dir={data}"], capture_output=True, check=False)
    (data / denied).chmod(0o700)
    assert done.returncode == 2, done
    assert re.search(rb"(?m)^unreadable: .*Permission denied", done.stdout)
    assert stored_result(data)["problems"]


@pytest.mark.skipif(sys.platform == "win32", reason="no symbolic links")
@pytest.mark.parametrize(
    ("denied", "is_mounted", "status"),
    [("lost+found", True, 0), ("lost+found", False, 2), ("a/lost+found", True, 2), ("a", True, 2)],
)
def test_only_the_lost_and_found_of_a_disk_may_be_unreadable(
    data: Path,
    verify: Verify,
    monkeypatch: pytest.MonkeyPatch,
    denied: str,
    is_mounted: bool,
    status: int,
) -> None:
    disk = data.with_name("disk").resolve()
    (disk / denied).mkdir(parents=True)
    data.mkdir()
    (data / "photos").symlink_to(disk)
    with serving(data) as (_, photos):
        photos.put("k", b"1").ok()

    def scandir(path: str, scandir: Any = os.scandir) -> Any:
        if Path(path).resolve() == disk / denied:
            raise PermissionError(errno.EACCES, "Permission denied")
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        patch.setattr(os.path, "ismount", lambda path: is_mounted and path == str(disk))
        assert verify().status == status


def test_a_directory_whose_listings_are_slow_is_not_unreadable(
    data: Path, verify: Verify, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(data) as (_, photos):
        for number in range(10):
            photos.put(str(number), b"1").ok()
    for name, value in ("WINDOW_NAMES", 4), ("MAX_PACKED_BYTES", 10), ("RACY_SECONDS", -1.0):
        patch_zs3(monkeypatch, name, value)
    run = verify()
    assert "are slow" in caplog.text + run.text
    assert (run.status, run.count("intact")) == (0, 10), run.text


@pytest.mark.parametrize("damage", [b'{"policy": "{', b"\0\0\0\0", b"[]"])
def test_malformed_bucket_settings_are_reported(
    photos: Client, data: Path, verify: Verify, damage: bytes
) -> None:
    set_versioning(photos, "Enabled")
    photos.put("k", b"1").ok()
    assert verify().status == 0
    (data / ".meta/photos/created").write_bytes(damage)
    run = verify()
    assert (run.status, run.count("unreadable"), run.count("intact")) == (2, 1, 1)


@pytest.mark.skipif(sys.platform == "win32", reason="symbolic links need a privilege")
def test_a_bucket_whose_disk_is_missing_is_unreadable(
    photos: Client, data: Path, verify: Verify
) -> None:
    (data / "elsewhere").symlink_to(data / "not mounted")
    run = verify()
    assert (run.status, run.count("unreadable")) == (2, 1)


@pytest.mark.parametrize("exists", [False, True])
def test_a_missing_or_empty_directory_is_an_error(data: Path, verify: Verify, exists: bool) -> None:
    if exists:
        data.mkdir()
    run = verify()
    assert run.status == 2 and str(data) in run.text
    assert list(data.parent.rglob("*")) == ([data] if exists else [])


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("--max-rate=0", "is not a rate"),
        ("--max-rate=5X", "is not a rate"),
        ("--bucket=missing", "has no bucket missing"),
        ("--repair", "needs the mirror's URL"),
        ("--repair --mirror=ftp://alice:hunter2@host", "must be a URL"),
        ("--miror=http://alice:hunter2@host", "unrecognized argument: --miror"),
    ],
)
def test_invalid_arguments_change_nothing(
    data: Path, verify: Verify, argument: str, message: str
) -> None:
    with serving(data):
        run = verify(*argument.split())
    assert run.status == 2 and message in run.text and "hunter2" not in run.text
    assert not (data / ".verify").exists()


def test_checking_one_bucket_keeps_the_result_for_all(
    photos: Client, data: Path, verify: Verify
) -> None:
    (data / "other").mkdir()
    photos.put("k", b"1").ok()
    flip_bit(data / "photos/k")
    assert verify().status == 1
    assert verify("--bucket=other").status == 0
    assert stored_result(data)["corrupted"] == 1


# --- Beside a running server ---


def test_the_read_rate_is_limited(data: Path, verify: Verify) -> None:
    with serving(data) as (_, photos):
        photos.put("k", bytes(2**20)).ok()
    began = time.monotonic()
    assert verify("--max-rate=2M").status == 0
    assert time.monotonic() - began > 0.39


def test_progress_is_shown_only_on_a_terminal(data: Path) -> None:
    pty = pytest.importorskip("pty")
    with serving(data) as (_, photos):
        photos.put("k", b"1").ok()
    assert run_zs3("verify", f"--data-dir={data}").stderr == ""
    screen, terminal = pty.openpty()
    subprocess.run([*program(), "verify", f"--data-dir={data}"], stderr=terminal, check=True)
    shown = os.read(screen, 1000)
    os.close(screen)
    os.close(terminal)
    assert re.match(rb"\r0 files, 1 byte at .*/s, 0 corrupted\r +\r", shown)


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("state", ["", "Enabled", "Suspended"])
@pytest.mark.parametrize("metadata", ["", "del os.setxattr"], ids=["attributes", "sidecars"])
def test_nothing_false_is_reported_while_clients_write(
    data: Path, verify: Verify, state: str, metadata: str
) -> None:
    stop = threading.Event()
    writes = []

    def write(server: Server, seed: int) -> None:
        chance = random.Random(seed)
        with contextlib.closing(server.client("photos")) as s3:
            while not stop.is_set():
                key = chance.choice(["a", "a/b", "c", "d//e"])
                body = chance.randbytes(chance.choice([1, 1, 50_000]))
                action = chance.randrange(6)
                if action == 0:
                    s3.delete(key)
                elif action == 1:
                    s3.multipart(key, [body, body])
                elif action == 2:
                    s3.on_key("PUT", key, "tagging", tagging([("a", body[:4].hex())]))
                elif action == 3:
                    for row in versions(s3)[:3]:
                        delete(s3, row.key, row.id)
                else:
                    writes.append(s3.put(key, body).status)

    prelude = f"import os, zs3\n{metadata}\nos._exit(zs3.main())"
    flags = (ACL, "--bucket=photos", "--min-part-size=1", "--workers=2", "--quiet")
    with Server(*flags, data=data, prelude=prelude) as server:
        if state:
            with contextlib.closing(server.client("photos")) as s3:
                set_versioning(s3, state)
        writers = [threading.Thread(target=write, args=(server, seed)) for seed in range(3)]
        for writer in writers:
            writer.start()
        try:
            runs = []
            while len(writes) < 150 and all(writer.is_alive() for writer in writers):
                runs.append(verify())
        finally:
            stop.set()
            for writer in writers:
                writer.join()
    assert writes.count(200) >= 150 and sum(run.count("intact") for run in runs) > 0
    assert [run.text for run in runs if run.status or run.count("not checked")] == []


# --- Repair ---


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[tuple[str, Client]]:
    """The option for a mirror's target, and a client of its bucket."""
    with serving(tmp_path / "target") as (server, client):
        yield f"--mirror=http://{ADMIN[1]}:{ADMIN[2]}@{urlsplit(server.url).netloc}", client


def test_a_repair_restores_the_content_and_changes_nothing_else(
    photos: Client, mirror: tuple[str, Client], data: Path, verify: Verify
) -> None:
    option, target = mirror
    for s3 in (photos, target):
        set_versioning(s3, "Enabled")
        s3.put("plain", b"plain", x_amz_meta_note="1", x_amz_tagging="a=b").ok()
        s3.put("no//path", b"encoded").ok()
        s3.put("history", b"old").ok()
        s3.put("history", b"new").ok()
    photos.multipart("parts", PARTS).ok()
    target.put("parts", b"".join(PARTS)).ok()  # its ETag differs
    target.put("parts", bytes(sum(map(len, PARTS)))).ok()
    listed = versions(photos)
    headers = photos.head("plain").ok().headers
    for content in (b"encoded", b"old", b"".join(PARTS)):
        flip_bit(find_file(data, content))
    with keeping_times(data / "photos/plain"):
        os.truncate(data / "photos/plain", 2)
    run = verify("--repair", option)
    assert (run.status, run.count("repaired")) == (0, 4), run.text
    assert [path.read_bytes() for path in data.glob(".replaced/*/photos/plain")] == [b"pl"]
    assert verify().count("intact") == 5
    assert versions(photos) == listed
    repaired = photos.get("plain").ok()
    assert repaired.body == b"plain"
    for name in ("etag", "last-modified", "x-amz-meta-note", "x-amz-tagging-count"):
        assert repaired.headers[name] == headers[name]
    assert list((data / ".tmp").iterdir()) == []


def test_a_repair_uses_no_copy_that_differs(
    photos: Client, mirror: tuple[str, Client], data: Path, verify: Verify, tmp_path: Path
) -> None:
    option, target = mirror
    for key in ("missing", "other", "rotten"):
        photos.put(key, b"right").ok()
        flip_bit(data / "photos" / key)
    target.put("missing, but longer", b"right").ok()
    target.put("other", b"wrong").ok()
    assert target.put("rotten", b"right").ok().etag.strip('"') == hashlib.md5(b"right").hexdigest()
    flip_bit(tmp_path / "target/photos/rotten", 1)
    run = verify("--repair", option)
    assert (run.status, run.count("corrupted")) == (1, 3)
    assert run.text.count("no copy on the mirror's target matches") == 1
    assert "ObjectCorrupted" in run.text  # the target has noticed its own bit rot
    assert "has no object with this key" in run.text
    assert {path.read_bytes() for path in (data / "photos").iterdir()} == {b"sight"}
    assert list((data / ".tmp").iterdir()) == []


def test_a_repair_does_not_undo_a_newer_write(
    photos: Client,
    mirror: tuple[str, Client],
    data: Path,
    verify: Verify,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    option, target = mirror
    for s3 in (photos, target):
        s3.put("k", b"old").ok()
    flip_bit(data / "photos/k")
    monkeypatch.setattr(
        zs3.os, "fsync", lambda _: photos.put("k", b"new").ok()
    )  # after the download
    assert "a client has just replaced or deleted it" in verify("--repair", option).text
    assert photos.get("k").ok().body == b"new"


def test_a_wrong_secret_for_the_mirror_is_reported(
    photos: Client, mirror: tuple[str, Client], data: Path, verify: Verify
) -> None:
    photos.put("k", b"1").ok()
    flip_bit(data / "photos/k")
    run = verify("--repair", mirror[0].replace(f":{ADMIN[2]}@", ":hunter2@"))
    assert run.status == 1
    assert "not repaired: 403 SignatureDoesNotMatch" in run.text and "hunter2" not in run.text


def test_a_locked_version_can_be_repaired(
    mirror: tuple[str, Client], data: Path, verify: Verify, monkeypatch: pytest.MonkeyPatch
) -> None:
    option, target = mirror
    monkeypatch.setenv("ZS3_MIRROR", option.partition("=")[2])
    target.put("k", b"kept").ok()
    with zs3.start(data_dir=data, extension="object-lock") as server:
        s3 = server.client()
        s3.create_bucket(Bucket="photos", ObjectLockEnabledForBucket=True)
        s3.put_object(Bucket="photos", Key="k", Body=b"kept", ObjectLockLegalHoldStatus="ON")
        flip_bit(data / "photos/k")
        assert verify("--repair").count("repaired") == 1
        repaired = s3.get_object(Bucket="photos", Key="k")
        assert (repaired["Body"].read(), repaired["ObjectLockLegalHoldStatus"]) == (b"kept", "ON")


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="needs root")
def test_root_leaves_no_file_that_the_server_cannot_use(
    mirror: tuple[str, Client], data: Path, verify: Verify
) -> None:
    with serving(data) as (_, photos):
        photos.put("k", b"1").ok()
    for path in (data, *data.rglob("*")):
        os.chown(path, 1234, 1234)
    assert verify().status == 0
    run = verify("--repair", mirror[0])
    assert run.status == 2 and "sudo -u '#1234'" in run.text
    assert {path.stat().st_uid for path in data.rglob("*")} == {1234}


def test_a_closed_output_is_not_blamed_on_the_data_directory(data: Path) -> None:
    with serving(data):
        pass
    reading, writing = os.pipe()
    os.close(reading)
    command = [*program(), "verify", f"--data-dir={data}"]
    with open(writing, "wb") as closed:
        done = subprocess.run(command, stdout=closed, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, done.stderr) == (141, b"")
