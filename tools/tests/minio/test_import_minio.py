"""zs3 import-minio, on volumes that are written here in the formats of MinIO and RustFS."""

import base64
import contextlib
import errno
import hashlib
import json
import math
import os
import re
import shutil
import struct
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.checksums import checksum, md5_hex, multipart_etag
from support.client import Client
from support.minio_volumes import DAY, FORMS, Old
from support.servers import ACL, Server
from zs3_tools._minio.migration.transfer import Transfer
from zs3_tools.commands import import_minio
from zs3_tools.server.storage.store import ServerStore

CAT = {"content-type": "image/png", "X-Amz-Meta-Name": "Töm", "X-Amz-Tagging": "a=1&b=2"}
TAGGING = b"<Tagging><TagSet><Tag><Key>a</Key><Value>%s</Value></Tag></TagSet></Tagging>"
COMPRESSED = {"X-Minio-Internal-compression": "klauspost/compress/s2"}
BIG = hashlib.shake_128(b"big").digest(2_500_001)  # three blocks, whose last has an odd size


def version(second: int, text: bytes, *number: bytes) -> dict[str, Any]:
    found = {"date": DAY + second * 10**9, "parts": [text], "metadata": {"etag": md5_hex(text)}}
    return found | {"id": number[0]} if number else found


@contextlib.contextmanager
def serve(folder: Path, bucket: str = "photos") -> Iterator[Client]:
    with Server(ACL, data=folder) as server:
        client = server.client(bucket)
        yield client
        client.close()


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_an_object_is_the_same_for_clients(tmp_path: Path, folder: Path, form: str) -> None:
    old = Old(tmp_path, form)
    old.put("photos/2026/cat.png", b"meow", **CAT)
    old.put("photos/empty", b"")
    old.put("photos/parts", BIG, b"end", **{"X-Amz-Tagging": ""})
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        assert s3.keys() == ["2026/cat.png", "empty", "parts"]
        cat = s3.get("2026/cat.png").ok()
        assert (cat.body, cat.etag) == (b"meow", f'"{md5_hex(b"meow")}"')
        shown = ("content-type", "x-amz-meta-name", "x-amz-tagging-count", "last-modified")
        assert [cat.headers[name] for name in shown] == [
            "image/png",
            "=?UTF-8?Q?T=C3=B6m?=",
            "2",
            "Sun, 13 Sep 2020 12:26:40 GMT",
        ]
        whole = s3.get("parts").ok()
        assert (whole.body, whole.etag) == (BIG + b"end", multipart_etag([BIG, b"end"]))
        assert "x-amz-tagging-count" not in whole.headers
        assert s3.get("parts", {"partNumber": 2}).ok().body == b"end"


@pytest.mark.parametrize("place", ["legacy", "."])
@pytest.mark.parametrize("part", [{"e": "", "n": 1, "s": 4}, {"ETag": "", "Number": 1, "Size": 4}])
def test_an_object_that_was_moved_from_xl_json_to_xl_meta(
    tmp_path: Path, folder: Path, place: str, part: dict[str, object]
) -> None:
    old = Old(tmp_path)
    code = {
        "DataBlocks": 1,
        "ParityBlocks": 0,
        "BlockSize": 2**20,
        "Index": 1,
        "Checksums": [{"PartNumber": 1, "Algorithm": 3, "Hash": b""}],
    }
    row = {
        "Stat": {"Size": 4, "ModTime": DAY / 1e9},
        "Erasure": code,
        "Meta": {"etag": md5_hex(b"meow")},
        "Parts": [part],
    }
    (old.drives[0] / "photos/cat" / place).mkdir(parents=True)
    (old.drives[0] / "photos/cat" / place / "part.1").write_bytes(bytes(32) + b"meow")
    old.write_meta(old.drives[0] / "photos/cat", [{"Type": 3, "V1Obj": row}], {})
    assert old.copy(folder) == 0
    assert (folder / "photos/cat").read_bytes() == b"meow"
    assert (folder / "photos/cat").stat().st_mtime_ns == DAY


@pytest.mark.parametrize("form", ["1.1", "1.2", "1.3"])
def test_a_small_object_can_be_in_its_metadata(tmp_path: Path, folder: Path, form: str) -> None:
    old = Old(tmp_path, form)
    old.put("photos/cat", b"meow", inline=True)
    assert old.copy(folder) == 0
    assert (folder / "photos/cat").read_bytes() == b"meow"


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS[2:])
def test_versions_keep_their_order_and_dates(tmp_path: Path, folder: Path, form: str) -> None:
    old = Old(tmp_path, form)
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state)

    versions = [
        version(4, b"new", b"n" * 16),
        {"date": DAY + 3 * 10**9, "id": b"m" * 16},
        version(2, b"old", b"o" * 16),
        version(1, b"null"),
    ]
    old.put_versions("photos/cat", *versions)
    old.put_versions("photos/gone", *versions[1:])
    for _ in range(2):  # the second time, it adds nothing
        assert old.copy(folder) == 0
        with serve(folder) as s3:
            listed = s3.on_bucket("GET", "versions").ok()
            dates = [f"2020-09-13T12:26:4{second}.000Z" for second in (4, 2, 1, 2, 1)]
            assert listed.texts("Version/LastModified") == dates
            assert listed.texts("DeleteMarker/LastModified") == ["2020-09-13T12:26:43.000Z"] * 2
            assert listed.texts("Version/IsLatest") == ["true", *["false"] * 4]
            ids = listed.texts("Version/VersionId")
            assert [s3.get("cat", {"versionId": number}).ok().body for number in ids[:3]] == [
                b"new",
                b"old",
                b"null",
            ]
            assert [ids[2], ids[4]] == ["null", "null"]
            assert s3.get("gone").error == "NoSuchKey"
            assert b"Enabled" in s3.on_bucket("GET", "versioning").ok().body


def test_a_write_replaces_the_version_null(tmp_path: Path, folder: Path) -> None:
    """In a bucket whose versioning is suspended. Objects from before versioning are null, too."""
    old = Old(tmp_path)
    state = b"<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state)
    old.put_versions("photos/cat", version(2, b"null"), version(1, b"old", b"o" * 16))
    old.put_versions("photos/gone", {"date": DAY + 2 * 10**9}, version(1, b"old", b"o" * 16))
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        for key in ("cat", "gone"):
            assert s3.get(key, {"versionId": "null"}).status == {"cat": 200, "gone": 405}[key]
            s3.put(key, b"new").ok()
        sizes = s3.on_bucket("GET", "versions").ok().texts("Version/Size")
        assert sizes == ["3"] * 4


@pytest.mark.parametrize("broken", [0, 1])
def test_a_version_that_can_be_read_later_gets_its_place(
    tmp_path: Path, folder: Path, broken: int
) -> None:
    """Until then, no older content replaces the latest version."""
    old = Old(tmp_path)
    texts = (b"third", b"second", b"first")
    old.put_versions(
        "photos/cat", *(version(3 - at, text, text[:2] * 8) for at, text in enumerate(texts))
    )
    part = next(
        part
        for part in (old.drives[0] / "photos/cat").glob("*/part.1")
        if texts[broken] in part.read_bytes()
    )
    part.rename(tmp_path / "part.1")
    assert old.copy(folder) == 1
    with serve(folder) as s3:
        found = s3.get("cat")
        assert found.error == "NoSuchKey" if broken == 0 else found.body == b"third"
        assert len(s3.on_bucket("GET", "versions").ok().texts("Version/VersionId")) == 2
    (tmp_path / "part.1").rename(part)
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        ids = s3.on_bucket("GET", "versions").ok().texts("Version/VersionId")
        assert tuple(s3.get("cat", {"versionId": number}).ok().body for number in ids) == texts
        assert s3.get("cat").ok().body == b"third"
    versions = ServerStore(str(folder)).versions.scan("photos", "", "", "", "")
    assert [version.since for version in versions] == [math.inf, DAY / 1e9 + 3, DAY / 1e9 + 2]


def test_a_write_that_was_not_confirmed_is_ignored(tmp_path: Path, folder: Path) -> None:
    old = Old(tmp_path, drives=4, parity=2)
    old.put("photos/cat", b"meow")
    other = Old(tmp_path / "other", drives=4, parity=2)
    other.put("photos/cat", b"purr", date=DAY + 10**9)
    shutil.rmtree(old.drives[0] / "photos/cat")
    (other.drives[0] / "photos/cat").rename(old.drives[0] / "photos/cat")
    assert old.copy(folder) == 0
    assert (folder / "photos/cat").read_bytes() == b"meow"


@pytest.mark.parametrize("away", range(4))
def test_a_drive_that_was_away_has_old_tags_and_deleted_objects(
    tmp_path: Path, folder: Path, away: int
) -> None:
    old, before = (Old(tmp_path / name, drives=4, parity=2) for name in ("now", "before"))
    for server, tags in ((old, "a=2"), (before, "a=1")):
        server.put("photos/cat", b"meow", **{"X-Amz-Tagging": tags})
    for path in ("photos/deleted", "deleted/cat"):
        before.put(path, b"meow")
    shutil.copytree(
        before.drives[away], old.drives[away], dirs_exist_ok=True, ignore=lambda *_: [".minio.sys"]
    )
    assert old.copy(folder) == 0
    assert not (folder / "deleted").exists()
    with serve(folder) as s3:
        assert s3.keys() == ["cat"]
        assert s3.get("cat", {"tagging": ""}).ok().text("TagSet/Tag/Value") == "2"


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(), (0,), (3,), (0, 1), (0, 2), (1, 3)])
def test_half_of_four_drives_are_sufficient(
    tmp_path: Path, folder: Path, lost: tuple[int, ...]
) -> None:
    old = Old(tmp_path, drives=4, parity=2)
    old.put("photos/big", BIG)
    old.put("photos/small", b"meow", inline=True)
    if lost == (0,):
        damaged = next((old.drives[1] / "photos/big").glob("*/part.1"))
        damaged.write_bytes(damaged.read_bytes()[:-1])
        (old.drives[2] / "photos/small/xl.meta").write_bytes(b"XL2 ")
    if lost == (3,):
        damaged = next((old.drives[1] / "photos/big").glob("*/part.1"))
        damaged.write_bytes(damaged.read_bytes()[:-1] + b"?")
    old.drives = [drive for at, drive in enumerate(old.drives) if at not in lost][::-1]
    assert old.copy(folder) == 0
    assert (folder / "photos/big").read_bytes() == BIG
    assert (folder / "photos/small").read_bytes() == b"meow"


@pytest.mark.parametrize("named", [slice(4), slice(None, None, -1), slice(2, 4)])
def test_an_object_that_was_copied_onto_itself(tmp_path: Path, folder: Path, named: slice) -> None:
    """Then MinIO can write the metadata of a drive to another one. It reads by EcDist."""
    old = Old(tmp_path, drives=4, parity=2)
    old.indexes = {1: 2, 2: 3, 3: 4, 4: 1}
    old.put("photos/cat", BIG)
    old.drives = old.drives[named]
    assert old.copy(folder) == 0
    assert (folder / "photos/cat").read_bytes() == BIG


def test_an_object_that_needs_more_drives_is_printed(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = Old(tmp_path, drives=4, parity=2)
    old.put("photos/cat", b"meow")
    old.drives = old.drives[:1]
    assert old.copy(folder) == 1
    printed = capsys.readouterr().out
    assert "3 more drives belong to this server" in printed
    assert "photos/cat: its content is missing or incomplete: 1 of 4 drives" in printed


def test_what_cannot_be_copied_is_printed(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = Old(tmp_path)
    old.put("photos/damaged", b"meow", etag=md5_hex(b"woof"))
    old.put("photos/locked", b"meow", **{"X-Minio-Internal-Server-Side-Encryption-Iv": "AA=="})
    old.put("photos/packed", b"meow", **COMPRESSED)
    old.put("photos/whole", b"meow")
    old.put_settings("photos", QuotaConfigJSON=b'{"quota":1}')
    for key, data in (("unknown", b"XL3 \1\0\0\0"), ("cut", b"XL2 \1\0\3\0\xc6\0")):
        (old.drives[0] / "photos" / key).mkdir()
        (old.drives[0] / "photos" / key / "xl.meta").write_bytes(data)
    old.put(".minio.sys/config/iam/users/app/identity.json", b"{}")
    shutil.copytree(old.drives[0] / ".minio.sys", old.drives[0] / "other/.minio.sys")
    old.put("My_Photos/cat", b"meow")
    assert old.copy(folder) == 1
    with serve(folder) as s3:
        assert s3.keys() == ["whole"]
    printed = capsys.readouterr().out
    for text in (
        "photos/damaged: it is damaged",
        "photos/locked: it is encrypted",
        "`zs3 restore http",
        "photos/packed: its compressed",
        "photos/unknown: its metadata is damaged",
        "quota of the bucket photos: NotImpl",
        "see above: 8",
        "My_Photos: a bucket must",
        "anyone:app:",
        "other: it is another volume",
    ):
        assert text in printed


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("x-rustfs-internal-compression", "zstd", "RustFS has compressed it by zstd"),
     ("x-rustfs-encryption-iv", "AA==", "it is encrypted")],
)  # fmt: skip
def test_forms_that_only_rustfs_can_read_are_printed(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str],
    name: str, value: str, reason: str,
) -> None:  # fmt: skip
    old = Old(tmp_path, "RustFS 1.3")
    old.put("photos/cat", b"meow", **{name: value})
    assert old.copy(folder) == 1
    assert f"not copied: photos/cat: {reason}" in capsys.readouterr().out
    assert not (folder / "photos/cat").exists()


def chunk(kind: int, content: bytes, data: bytes) -> bytes:
    """A chunk of an S2 stream with this content. (framing_format.txt of Snappy)"""
    value = int.from_bytes(base64.b64decode(checksum("CRC32C", content)), "big")
    masked = ((value >> 15 | value << 17) + 0xA282EAD8) & 0xFFFFFFFF
    return struct.pack("<II", kind | (len(data) + 4) << 8, masked) + data


def test_a_compressed_object(tmp_path: Path, folder: Path) -> None:
    alphabet = (
        b"\x1e"  # 30 bytes
        b"\x1cabcdefgh"  # 8 new bytes
        b"\x09\x08"  # 6 from 8 bytes before: abcdef
        b"\x15\x00\x04"  # 12 from the same distance: ghabcdefghab
        b"\x0a\x0e\x00"  # 3 from 14 bytes before: efg
        b"\x03\x1d\x00\x00\x00"  # 1 from 29 bytes before: a
    )
    content = b"abcdefghabcdefghabcdefghabefga"
    stream = (
        b"\xff\x06\x00\x00S2sTwO"
        + chunk(0, content, alphabet)
        + b"\xfe\x01\x00\x00-"
        + chunk(1, b"end", b"end")
    )
    old = Old(tmp_path)
    old.put("photos/cat", stream, etag=md5_hex(content + b"end"), **COMPRESSED)
    old.put("photos/damaged", stream.replace(b"\x0e", b"\x00"), **COMPRESSED)
    assert old.copy(folder) == 1
    assert not (folder / "photos/damaged").exists()
    assert (folder / "photos/cat").read_bytes() == content + b"end"


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_bucket_keeps_its_date_and_policy(tmp_path: Path, folder: Path, form: str) -> None:
    old = Old(tmp_path, form)
    old.put("photos/cat", b"meow")
    policy = {
        "Version": "2012-10-17",
        "Statement": [
            {
                "Effect": "Allow",
                "Principal": {"AWS": ["*"]},
                "Action": ["s3:GetObject"],
                "Resource": ["arn:aws:s3:::photos/*"],
            }
        ],
    }
    rule = (
        b"<Rule><ID>x</ID><Status>Enabled</Status><Filter><Prefix>tmp/</Prefix></Filter>"
        b"<Expiration><Days>30</Days></Expiration></Rule>"
    )
    rules = b"<LifecycleConfiguration>%s<ExpiryUpdatedAt>2026-12-22T19:48:28Z</ExpiryUpdatedAt>"
    old.put_settings(
        "photos",
        PolicyConfigJSON=json.dumps(policy).encode(),
        LifecycleConfigXML=rules % rule + b"</LifecycleConfiguration>",
    )
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        assert s3.unsigned("GET", "/photos/cat").ok().body == b"meow"
        assert s3.service().text("Buckets/Bucket/CreationDate") == "2020-09-13T12:26:40.000Z"
        assert s3.on_bucket("GET", "lifecycle").ok().text("Rule/Expiration/Days") == "30"


@pytest.mark.skipif(sys.platform == "win32", reason="its disks have no such names")
def test_a_name_that_is_not_utf_8(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = Old(tmp_path, "fs")
    old.put("photos/cat", b"meow")
    (old.drives[0] / "photos" / os.fsdecode(b"caf\xe9")).write_bytes(b"")
    assert old.copy(folder) == 1
    assert "not copied: photos/caf\\udce9: " in capsys.readouterr().out
    assert (folder / "photos/cat").read_bytes() == b"meow"


def test_keys_that_are_no_paths(tmp_path: Path, folder: Path) -> None:
    old = Old(tmp_path)
    for path in ("a", "a/b", "folder__XLDIR__", "folder/ä b", "{}%s"):
        old.put(f"photos/{path}", b"")
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        assert s3.keys() == ["a", "a/b", "folder/", "folder/ä b", "{}%s"]


def test_it_can_be_repeated(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It replaces no newer object, and never writes to the volume."""
    old = Old(tmp_path)
    for key in "abc":
        old.put(f"photos/{key}", b"old")
    before = {path: path.stat().st_mtime_ns for path in old.drives[0].rglob("*")}
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        s3.put("a", b"new").ok()
        s3.delete("b").ok()
    assert old.copy(folder) == 0
    printed = capsys.readouterr().out
    assert "objects copied, with old versions: 1" in printed
    assert "the same or newer ones: 2" in printed
    assert [(folder / "photos" / key).read_bytes() for key in "abc"] == [b"new", b"old", b"old"]
    assert before == {path: path.stat().st_mtime_ns for path in old.drives[0].rglob("*")}


def test_a_folder_that_cannot_be_read(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """An ext4 disk has lost+found, which was no bucket of MinIO either."""
    old, scan = Old(tmp_path), os.scandir

    def scandir(path: Any) -> Any:
        if str(path).endswith(("lost+found", "private")):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scan(path)

    for name in ("lost+found", "a-private"):
        (old.drives[0] / name).mkdir()
    old.put("photos/private/dog", b"woof")
    assert old.copy(folder) == 0
    old.put("photos/cat", b"meow")
    monkeypatch.setattr(os, "scandir", scandir)
    assert old.copy(folder, "--delete") == 1  # but what it cannot read is not deleted
    assert (folder / "photos/private/dog").read_bytes() == b"woof"
    printed = capsys.readouterr().out
    assert len(re.findall("not copied: .*private: Permission denied", printed)) == 2
    assert (folder / "photos/cat").read_bytes() == b"meow"


def test_settings_and_keys_of_minio_after_rustfs_has_used_the_volume(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """For a bucket whose settings both servers have, those of RustFS count: it was the last."""
    old, new = Old(tmp_path), Old(tmp_path / "new", "RustFS 1.3")
    for bucket in ("photos", "videos"):
        old.put(f"{bucket}/cat", b"meow")
        old.put_settings(bucket, TaggingConfigXML=TAGGING % b"MinIO")
    new.put_settings("videos", TaggingConfigXML=TAGGING % b"RustFS")
    for server, name in ((old, "app"), (new, "web")):
        server.put(f"{server.system}/config/iam/users/{name}/identity.json", b"{}")
    (new.drives[0] / new.system).rename(old.drives[0] / new.system)
    assert old.copy(folder) == 0
    assert "anyone:app:,anyone:web:" in capsys.readouterr().out
    store = ServerStore(str(folder))
    settings = [store.stat_bucket(bucket).settings for bucket in ("photos", "videos")]
    assert [found[zs3.TAGS] for found in settings] == ["a=MinIO", "a=RustFS"]


def test_objects_of_minio_in_a_bucket(tmp_path: Path, folder: Path) -> None:
    """They can be a backup of its folder."""
    old = Old(tmp_path)
    old.put("photos/.minio.sys/format.json", b"{}")
    assert old.copy(folder) == 0
    assert (folder / "photos/.minio.sys/format.json").read_bytes() == b"{}"


def test_an_empty_volume(tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert Old(tmp_path).copy(folder) == 0
    assert capsys.readouterr().out == "buckets: 0\n"


@pytest.mark.slow
@pytest.mark.parametrize("form", ["fs", "1.3"])
def test_the_next_copy_follows_the_volume(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str], form: str
) -> None:
    """But it changes nothing that clients or other programs have written meanwhile."""
    old = Old(tmp_path, form)
    keys = ("same", "tagged", "replaced", "deleted", "rewritten")
    for key in keys:
        old.put(f"photos/{key}", b"old", **CAT)
    old.put("dropped/cat", b"meow")
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        s3.put("rewritten", b"new").ok()
        for key in ("same", "tagged"):  # if the volume has new tags, too, they win
            s3.on_key("PUT", key, "tagging", TAGGING % b"client").ok()
    shutil.copy2(folder / "photos/deleted", folder / "photos/copied")

    old.remove("dropped", *(f"photos/{key}" for key in keys[1:]))
    old.put("photos/tagged", b"old", **CAT | {"X-Amz-Tagging": "a=old"})
    old.put("photos/replaced", b"newer", date=DAY + 10**9)
    assert old.copy(folder) == 1
    assert re.findall("not copied: (.*): it is no longer found", capsys.readouterr().out) == [
        "photos/deleted",
        "dropped",
    ]
    shutil.rmtree(folder / "dropped")
    assert old.copy(folder, "--delete") == 0
    with serve(folder) as s3:
        assert s3.keys() == ["copied", "replaced", "rewritten", "same", "tagged"]
        assert [s3.get(key).ok().body for key in ("replaced", "rewritten")] == [b"newer", b"new"]
        tags = [
            s3.get(key, {"tagging": ""}).ok().texts("TagSet/Tag/Value")
            for key in ("same", "tagged")
        ]
        assert tags == [["client"], ["old"]]


def test_nothing_is_deleted_while_a_drive_is_missing_or_damaged(
    tmp_path: Path, folder: Path
) -> None:
    old = Old(tmp_path, drives=4, parity=2)
    for key in ("deleted", "damaged"):
        old.put(f"photos/{key}", b"meow")
    old.put_settings("photos", TaggingConfigXML=TAGGING % b"1")
    assert old.copy(folder) == 0
    old.remove("photos/deleted", ".minio.sys/buckets/photos")
    for drive in old.drives:
        (drive / "photos/damaged/xl.meta").write_bytes(b"XL3 ")
    missing = old.drives.pop()
    assert old.copy(folder, "--delete") == 1
    assert (folder / "photos/deleted").exists()
    assert zs3.TAGS in ServerStore(str(folder)).stat_bucket("photos").settings
    old.drives.append(missing)
    assert old.copy(folder, "--delete") == 1
    assert not (folder / "photos/deleted").exists()
    assert zs3.TAGS not in ServerStore(str(folder)).stat_bucket("photos").settings
    assert (folder / "photos/damaged").read_bytes() == b"meow"


@pytest.mark.heavy
def test_the_next_copy_has_the_same_versions_and_settings(tmp_path: Path, folder: Path) -> None:
    old = Old(tmp_path)
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state, TaggingConfigXML=TAGGING % b"1")
    versions = [version(at, b"%d" % at, b"%d" % at * 16) for at in (3, 2, 1)]
    marker = {"date": DAY + 4 * 10**9, "id": b"m" * 16}
    tagged = version(2, b"2", b"2" * 16)
    tagged["metadata"]["X-Amz-Tagging"] = "a=1"
    for found, texts in (
        ([marker, *versions], ["3", "2", "1"]),
        (versions, ["3", "2", "1"]),
        ([versions[0], tagged], ["3", "2"]),
        ([tagged], ["2"]),
        ([version(5, b"5"), tagged], ["5", "2"]),
        ([version(6, b"6"), tagged], ["6", "2"]),
        ([version(8, b"8", b"8" * 16), version(7, b"7"), tagged], ["8", "7", "2"]),
    ):
        old.remove("photos/cat")
        old.put_versions("photos/cat", *found)
        assert old.copy(folder, "--delete") == 0
        with serve(folder) as s3:
            listed = s3.on_bucket("GET", "versions").ok()
            ids = listed.texts("Version/VersionId")
            assert [s3.get("cat", {"versionId": each}).ok().body.decode() for each in ids] == texts
            assert len(listed.texts("DeleteMarker")) == (found[0] == marker)


def test_a_deletion_that_was_undone_in_the_volume(tmp_path: Path, folder: Path) -> None:
    """Also if an earlier copy has repeated the deletion."""
    old = Old(tmp_path)
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state)
    marker, cat = {"date": DAY + 2 * 10**9, "id": b"m" * 16}, version(1, b"meow", b"1" * 16)
    for versions in ([cat], [marker, cat], [cat]):
        old.remove("photos/cat")
        old.put_versions("photos/cat", *versions)
        assert old.copy(folder, "--delete") == 0
        assert (folder / "photos/cat").exists() == (versions[0] == cat)


@pytest.mark.parametrize("options", [(), ("--delete",)])
def test_versions_that_a_named_drive_lacks_are_not_deleted(
    tmp_path: Path, folder: Path, options: Sequence[str]
) -> None:
    """It was away when they were written, and the next copy has only this drive."""
    old, before = (Old(tmp_path / name, drives=4, parity=2) for name in ("now", "before"))
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state)
    versions = [version(2, b"new", b"2" * 16), version(1, b"old", b"1" * 16)]
    old.put_versions("photos/cat", *versions)
    before.put_versions("photos/cat", versions[1])
    assert old.copy(folder) == 0
    shutil.rmtree(old.drives[0] / "photos/cat")
    shutil.copytree(before.drives[0] / "photos/cat", old.drives[0] / "photos/cat")
    old.drives = old.drives[:1]
    assert old.copy(folder, *options) == 1
    assert (folder / "photos/cat").read_bytes() == b"new"


def test_an_interrupted_copy_keeps_the_state_of_the_bucket(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also for a server that uses the data folder meanwhile."""
    old = Old(tmp_path)
    state = b"<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state)
    old.put_versions("photos/cat", version(2, b"new", b"2" * 16), version(1, b"null"))
    found = []

    def write(self: Any, *_: object) -> None:
        found.append(ServerStore(str(folder)).stat_bucket("photos").settings[zs3.VERSIONING])
        raise KeyboardInterrupt

    monkeypatch.setattr(Transfer, "write", write)
    assert old.copy(folder) == 1
    assert found == ["Suspended"]


def test_a_disk_that_rounds_dates(
    tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next copy finds the versions again."""
    old, utime = Old(tmp_path), os.utime
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    old.put_settings("photos", VersioningConfigXML=state)
    old.put_versions("photos/cat", version(15, b"new", b"2" * 16), version(1, b"old", b"1" * 16))
    monkeypatch.setattr(
        os,
        "utime",
        lambda path, times=None, ns=(0, 0): utime(
            path, ns=(int(times[0] * 10**9) if times else ns[0] // 10**10 * 10**10,) * 2
        ),
    )
    for _ in range(2):
        assert old.copy(folder) == 0
        versions = ServerStore(str(folder)).versions.scan("photos", "", "", "", "")
        assert len([*versions]) == 2


@pytest.mark.parametrize("own", [False, True])
def test_settings_follow_the_volume_unless_a_client_has_made_them(
    tmp_path: Path, folder: Path, own: bool
) -> None:
    old, store = Old(tmp_path), ServerStore(str(folder))
    if own:
        store.create_bucket("photos", {zs3.TAGS: "a=own"})
    for text, expected in ((b"1", "a=1"), (b"2", "a=2"), (b"", "")):
        old.remove(".minio.sys/buckets/photos")
        old.put("photos/cat", b"meow")
        old.put_settings("photos", TaggingConfigXML=text and TAGGING % text)
        assert old.copy(folder) == 0
        found = store.stat_bucket("photos").settings.get(zs3.TAGS, "")
        assert found == ("a=own" if own else expected)
        old.remove("photos/cat")


def test_a_random_etag_is_kept(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """From May 2019 to April 2020, MinIO computed the MD5 only if the client had sent it."""
    old = Old(tmp_path, "fs")
    old.put("photos/cat", b"meow", etag=f"{'1' * 32}-1")
    assert old.copy(folder) == 0
    assert "since their ETags are random: 1" in capsys.readouterr().out
    with serve(folder) as s3:
        assert s3.head("cat").ok().etag == f'"{"1" * 32}-1"'


@pytest.mark.slow
def test_an_empty_folder_was_an_object(tmp_path: Path, folder: Path) -> None:
    """Until 2020, also of a server with several drives. Now it is a rest of deleted objects."""
    for form in ("xl.json", "1.3"):
        old = Old(tmp_path / form, form, drives=4, parity=2)
        for drive in old.drives:
            (drive / f"old-{form}" / "folder").mkdir(parents=True)
        assert old.copy(folder) == 0
    with serve(folder, "old-xl.json") as s3:
        assert s3.keys() == ["folder/"]
    with serve(folder, "old-1.3") as s3:
        assert s3.keys() == []


def test_a_file_that_was_copied_to_an_old_volume(tmp_path: Path, folder: Path) -> None:
    old = Old(tmp_path, "fs")
    (old.drives[0] / "photos/empty").mkdir(parents=True)
    (old.drives[0] / "photos/cat.png").write_bytes(b"meow")
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        assert s3.keys() == ["cat.png", "empty/"]
        cat = s3.head("cat.png").ok()
        assert (cat.headers["content-type"], cat.etag) == ("image/png", f'"{md5_hex(b"meow")}"')


@pytest.mark.parametrize("text", [b"purr", b"woof!"])
def test_a_file_that_was_changed_in_an_old_volume(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str], text: bytes
) -> None:
    old = Old(tmp_path, "fs")
    old.put("photos/cat", b"meow", **CAT)
    (old.drives[0] / "photos/cat").write_bytes(text)
    assert old.copy(folder) == 0
    assert "has a new ETag, since its file was changed: " in capsys.readouterr().out
    with serve(folder) as s3:
        cat = s3.get("cat").ok()
        assert (cat.body, cat.etag, cat.headers["content-type"]) == (
            text,
            f'"{md5_hex(text)}"',
            "image/png",
        )


def test_wrong_folders_are_refused(
    tmp_path: Path, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, other = Old(tmp_path), Old(tmp_path / "other")
    drive = str(old.drives[0])
    (other.drives[0] / ".minio.sys/format.json").write_text('{"id": "y", "format": "xl"}')
    for arguments, text in (
        ([str(tmp_path), str(folder)], "is not a volume of MinIO"),
        ([drive, drive], "it contains MinIO data"),
        ([drive, f"{drive}/new"], "the data directory is in the volume"),
        ([drive, str(other.drives[0]), str(folder)], "drives of different servers"),
    ):
        with pytest.raises(SystemExit, match="2"):
            import_minio.main(arguments)
        assert text in capsys.readouterr().err


def test_a_tilde_in_a_path_is_the_home_directory(tmp_path: Path, monkeypatch) -> None:
    Old(tmp_path).put("photos/cat", b"meow")
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    assert import_minio.main(["~/drive0", "~/data"]) == 0
    assert (tmp_path / "data/photos/cat").read_bytes() == b"meow"


def test_a_new_directory_is_private_and_ignores_public_acls(tmp_path: Path, folder: Path) -> None:
    old = Old(tmp_path)
    old.put("photos/k", b"meow")
    assert old.copy(folder) == 0 and folder.stat().st_mode & 0o777 == 0o700
    with serve(folder) as s3:
        s3.put("k", b"private in MinIO", x_amz_acl="public-read").ok()
        assert "IgnorePublicAcls" in s3.unsigned("GET", "/photos/k").text("Message")


@pytest.mark.parametrize("is_locked_later", [False, True])
def test_locks_are_imported_also_if_they_are_newer_than_the_copy(
    tmp_path: Path, folder: Path, is_locked_later: bool
) -> None:
    old = Old(tmp_path)
    locks = {
        "held": {"x-amz-object-lock-legal-hold": "ON"},
        "kept": {
            "x-amz-object-lock-mode": "COMPLIANCE",
            "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
        },
    }
    if is_locked_later:
        for key in locks:
            old.put(f"photos/{key}", b"x")
        assert old.copy(folder) == 0
        old.remove("photos/held", "photos/kept")
    old.put_settings("photos", ObjectLockConfigXML=b"<ObjectLockConfiguration/>")
    for key, metadata in locks.items():
        old.put(f"photos/{key}", b"x", **metadata)
    assert old.copy(folder) == 0
    with serve(folder) as s3:
        for key in locks:
            assert s3.on_key("DELETE", key, "versionId=null").error == "AccessDenied"
