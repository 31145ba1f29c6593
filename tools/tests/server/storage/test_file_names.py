"""Keys and dates on disks that alter, confuse or reject some names and dates."""

import os
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from support.client import Client, race
from support.samples import is_possible
from support.servers import ACL, CHANGED, HERE, Server
from zs3 import VersionName

# "this" is the real disk, which holds the temporary directory or --basetemp.
DISKS = ["this", *(["APFS", "HFS", "FAT", "SHARED"] if sys.platform == "linux" else [])]
SIMULATED = "import sys; sys.path.append({!r}); import disks; disks.simulate(disks.{})"
KEYS = [
    "cat",
    "Cat",
    "CAT",
    "pets/cat",
    "Pets/cat",
    "pets/Cat",
    "PETS",
    "PETS/",
    "pets/",
    "pets//cat",
    "\u00e9",
    "e\u0301",
    "\u00c9",
    "a",
    "a.",
    "a..",
    "a ",
    " a",
    "a/b",
    "a./b",
    "A/b",
    ".a",
    "CON",
    "con",
    "aux.txt",
    "12:30.txt",
    "a:b",
    'a"b',
    "a*b",
    "a<b",
    "a>b",
    "a?b",
    "a\\b",
    "a|b",
    "\U0001fadf",
    "b/\U0001fadf/c",
    "a\nb",
    "\x7f",
    "+41",
    "=41",
    "~7C",
    "!",
    "!/cat",
    "cat!!",
    "x" * 255,
    "X" * 255,
    "x" * 256,
    "\u00e9" * 127,
    "\u00e9" * 512,
    "Z" * 1024,
    "Ab/" * 99,
]
KEYS = [key for key in KEYS if is_possible(key)]
VERSIONED = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


@pytest.fixture(params=DISKS)
def s3(folder: Path, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client of a server with such a disk. Its bucket is `s3.folder`."""
    disk = request.param
    change = CHANGED.format(
        "" if disk == "this" else SIMULATED.format(f"{HERE}/tools/dev/macos", disk)
    )
    with Server(ACL, "--bucket=photos", data=folder, prelude=change) as server:
        client = server.client("photos")
        client.folder = folder / "photos"
        yield client
        client.close()


@pytest.mark.heavy
@pytest.mark.parametrize("has_versions", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_keys_that_a_disk_could_confuse_are_separate_objects(
    s3: Client, has_versions: bool
) -> None:
    """Also for a server on another system that gets the directory."""
    if has_versions:
        s3.on_bucket("PUT", "versioning", VERSIONED).ok()
    for key in KEYS:
        assert s3.get(key).error == "NoSuchKey", key
        s3.put(key, b"old").ok()
        s3.put(key, key.encode(), x_amz_meta_a="1").ok()
    assert (s3.folder / "cat").read_bytes() == b"cat"  # the literal path
    with Server(ACL, data=s3.folder.parent) as server:
        for client in (s3, server.client("photos")):
            assert client.keys() == sorted(KEYS)
            assert client.keys("p") == sorted(key for key in KEYS if key[0] == "p")
            for key in KEYS:
                answer = client.get(key).ok()
                assert (answer.body, answer.headers["x-amz-meta-a"]) == (key.encode(), "1")
            versions = client.on_bucket("GET", "versions").ok().texts("Version/Key")
            assert versions == sorted(KEYS * (1 + has_versions))
        client.close()
    for at, key in enumerate(KEYS):
        s3.delete(key).ok()
        assert s3.get(key).error == "NoSuchKey", key
        assert s3.keys() == sorted(KEYS[at + 1 :])
    if not has_versions:
        s3.on_bucket("DELETE").ok()


@pytest.mark.slow
def test_one_of_two_new_keys_with_the_same_path_does_not_replace_the_other(s3: Client) -> None:
    clients = [s3.using(s3.credential) for _ in range(2)]
    for number in range(20):
        keys = f"cat-{number}", f"CAT-{number}"
        for answer in race(2, lambda at, keys=keys: clients[at].put(keys[at], keys[at].encode())):
            answer.ok()
        assert [s3.get(key).body for key in keys] == [key.encode() for key in keys]
    for client in clients:
        client.close()


def test_a_file_that_was_renamed_by_hand_is_found_by_its_new_name_only(s3: Client) -> None:
    s3.put("Cat", b"meow").ok()
    (s3.folder / "Cat").rename(s3.folder / "x").rename(s3.folder / "cat")
    assert s3.get("Cat").error == "NoSuchKey" and s3.get("cat").body == b"meow"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no such names")
def test_a_file_whose_name_is_not_UTF_8_can_be_replaced(s3: Client) -> None:
    path, key = os.fsencode(s3.folder) + b"/Caf\xe9", "Caf\u201bE9"
    Path(os.fsdecode(path)).write_bytes(b"old")
    assert s3.keys() == [key] and s3.get(key).body == b"old"
    s3.put(key, b"new").ok()
    assert s3.keys() == [key] and s3.get(key).body == b"new"
    s3.delete(key).ok()
    assert s3.keys() == [] and s3.get(key).error == "NoSuchKey"


@pytest.mark.slow
def test_versions_with_the_same_content_and_date_can_be_deleted(s3: Client) -> None:
    """The second-newest version gets a different date when it takes the object's file name."""
    s3.on_bucket("PUT", "versioning", VERSIONED).ok()
    ids = [s3.put("cat", b"meow").ok().headers["x-amz-version-id"] for _ in range(5)]
    for at in (-2, -1, -1, -1):
        s3.on_key("DELETE", "cat", {"versionId": ids.pop(at)}).ok()
        assert s3.on_bucket("GET", "versions").ok().texts("Version/VersionId") == ids[::-1]


@pytest.mark.slow
def test_versions_stay_in_order_after_an_object_with_a_later_date(s3: Client) -> None:
    """On FAT, a second object of the same size gets a later date, and the disk rounds all dates."""
    suspended = VERSIONED.replace(b"Enabled", b"Suspended")
    for _ in range(2):
        s3.put("cat", b"meow").ok()
    for _ in range(4):
        s3.on_bucket("PUT", "versioning", VERSIONED).ok()
        s3.delete("cat").ok()
        s3.on_bucket("PUT", "versioning", suspended).ok()
        s3.put("cat", b"null").ok()
        s3.on_bucket("PUT", "versioning", VERSIONED).ok()
        ids = [s3.put("cat", b"meow").ok().headers["x-amz-version-id"], "null"]
        assert s3.on_bucket("GET", "versions").ok().texts("Version/VersionId")[:2] == ids


def test_file_names_of_earlier_releases_stay_in_use(s3: Client) -> None:
    """They had capital letters, so `Dir/` and `dir/` would be one file on some disks."""
    s3.on_bucket("PUT", "versioning", VERSIONED).ok()
    keys, versions = (s3.folder.parent / name / "photos" for name in (".keys", ".versions"))
    (versions / "Dir+2F/!!").mkdir(parents=True)
    name = VersionName.of(10**18)
    (versions / "Dir+2F/!!" / name).write_bytes(b"1")
    keys.mkdir()
    (keys / "Dir+2F").write_bytes(b"2")
    (keys / "a+2F+2FB").write_bytes(b"B")
    for key in ("Cat/", "a//A", "dir/"):
        assert s3.get(key).error == "NoSuchKey"
        s3.put(key, key.encode()).ok()
    s3.put("Dir/", b"3").ok()
    assert s3.keys() == ["Cat/", "Dir/", "a//A", "a//B", "dir/"]
    assert (keys / "Dir+2F").read_bytes() == s3.get("Dir/").body == b"3"
    assert s3.get("Dir/", {"versionId": name}).ok().body == b"1"
    found = s3.on_bucket("GET", "versions").ok().texts("Version/Key")
    assert found == ["Cat/", *["Dir/"] * 3, "a//A", "a//B", "dir/"]
    assert len([*(versions / "Dir+2F/!!").iterdir()]) == 2


def test_with_32_bit_time_a_date_after_2038_affects_only_its_own_file(folder: Path) -> None:
    """Lifecycle rules can also have such dates."""
    change = """
import errno, time

def stat(path, call=os.stat, **more):
    if (status := call(path, **more)).st_mtime >= 2**31:
        raise OSError(errno.EOVERFLOW, "Value too large for defined data type")
    return status

def gmtime(seconds, call=time.gmtime):
    if seconds >= 2**31:
        raise OverflowError("timestamp out of range for platform time_t")
    return call(seconds)

os.stat, time.gmtime = stat, gmtime"""
    rule = b"<Rule><Status>Enabled</Status><Filter/><Expiration><Days>9999</Days></Expiration>"
    with Server(ACL, "--bucket=photos", data=folder, prelude=CHANGED.format(change)) as server:
        s3 = server.client("photos")
        (folder / "photos/late").write_bytes(b"x")
        os.utime(folder / "photos/late", (2**32, 2**32))
        root = b"<LifecycleConfiguration>%s</Rule></LifecycleConfiguration>" % rule
        s3.on_bucket("PUT", "lifecycle", root).ok()
        year = (datetime.now(UTC) + timedelta(days=10_000)).year
        assert f" {year} " in s3.put("k", b"x").ok().headers["x-amz-expiration"]
        assert s3.keys() == ["k"] and f" {year} " in s3.head("k").headers["x-amz-expiration"]
        assert s3.get("late").error == "NotImplemented"
        s3.close()
