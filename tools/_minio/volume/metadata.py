"""Read the versions of an object from the metadata files on one drive."""

import calendar
import io
import json
import os
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import zs3

from ...server.dates import parse_iso_date
from .errors import NotCopied
from .msgpack import unpack

NULL = str(uuid.UUID(int=0))  # the ID of the null version


class Stored(NamedTuple):
    """A version of an object as one drive has it. Without parts, it is a delete marker."""

    date: int  # nanoseconds since the epoch
    metadata: Mapping[str, str]  # names in lower case
    numbers: Sequence[int] = ()  # of the parts
    sizes: Sequence[int] = ()  # of the parts
    etags: Sequence[str] = ()  # of the parts, if they are kept
    data: int = 1  # the number of shards that a block is cut into
    parity: int = 0  # the number of shards that are computed from them
    block: int = zs3.MiB  # bytes
    unit: int = 1  # the size of a shard is a multiple of this
    shard: int = 1  # which shard this drive has; the first `data` ones are the block
    shards: Sequence[int] = ()  # those of all drives of the set, in its order
    hashes: Sequence[object] = ()  # algorithms
    id: str = NULL
    path: str = ""  # of the folder with part.1, part.2 ..., or of a file with all parts
    inline: bytes = b""  # the content of part.1, if that is no file

    @property
    def hash_bytes(self) -> int:
        """The size of the HighwayHash before each shard. Other hashes are in xl.json."""
        return 32 if {*self.hashes} <= {"highwayhash256S", 3} else 0

    @property
    def is_random(self) -> bool:
        """Whether the ETag can be random: from May 2019 to April 2020, MinIO computed the MD5 only
        if the client had sent it."""
        has_parts = "x-minio-internal-actual-size" in self.metadata
        etags = self.etags if has_parts else [self.metadata.get("etag", "")]
        return any(etag.endswith("-1") for etag in etags)

    def file(self, at: int) -> str:
        """Return the path of the file that has a part."""
        return f"{self.path}/part.{self.numbers[at]}" if os.path.isdir(self.path) else self.path

    def open(self, at: int) -> BinaryIO:
        """Open the file with the shards of a part, at the first one. OSError."""
        if self.inline:
            return io.BytesIO(self.inline)
        file = open(self.file(at), "rb")  # noqa: SIM115 - the caller closes it
        if file.name == self.path:
            file.seek(sum(self.sizes[:at]))
        return file


FIELDS = {  # field of Stored -> in xl.meta, in xl.json and fs.json, in an xl.json within xl.meta
    "date": ("MTime", "stat.modTime", "Stat.ModTime"),
    "metadata": ("MetaUsr", "meta", "Meta"),
    "numbers": ("PartNums", "parts.number", "Parts.n"),
    "sizes": ("PartSizes", "parts.size", "Parts.s"),
    "etags": ("PartETags", "parts.etag", "Parts.e"),
    "data": ("EcM", "erasure.data", "Erasure.DataBlocks"),
    "parity": ("EcN", "erasure.parity", "Erasure.ParityBlocks"),
    "block": ("EcBSize", "erasure.blockSize", "Erasure.BlockSize"),
    "shard": ("EcIndex", "erasure.index", "Erasure.Index"),
    "shards": ("EcDist", "erasure.distribution", "Erasure.Distribution"),
    "hashes": ("", "erasure.checksum.algorithm", "Erasure.Checksums.Algorithm"),
}
META, JSON, MOVED = range(3)  # columns
MOVED_PART = {"n": "Number", "s": "Size", "e": "ETag"}

# Until March 2026, RustFS wrote the values of an object and of a delete marker without their names.
# Its shards have an even size, and those that it computed need another code than that below.
OBJECT = (
    "ID",
    "DDir",
    "EcAlgo",
    "EcM",
    "EcN",
    "EcBSize",
    "EcIndex",
    "EcDist",
    "CSumAlgo",
    "PartNums",
    "PartETags",
    "PartSizes",
    "PartASizes",
    "PartIdx",
    "Size",
    "MTime",
    "MetaSys",
    "MetaUsr",
)
MARKER = ("ID", "MTime", "MetaSys")


def nanoseconds(date: int | str | Sequence[int]) -> int:
    """The time since the epoch of a date in any form that xl.meta, xl.json and fs.json have."""
    if isinstance(date, int):
        return date
    if isinstance(date, str):  # 2020-05-01T12:00:00.123456789Z
        second, _, fraction = date.rstrip("Z").partition(".")
        return int(parse_iso_date(f"{second}Z")) * 10**9 + int(fraction.ljust(9, "0"))
    year, day, hour, minute, second_, rest, *_ = date  # the day of the year
    return calendar.timegm((year, 1, day, hour, minute, second_)) * 10**9 + rest


def parse_version(row: Mapping[str, Any], column: int, **known: Any) -> Stored:
    """A version from a column of FIELDS, and fields with a known value."""

    def find(path: str) -> Any:
        value: Any = row
        for name in path.split("."):
            value = (
                [item.get(name, "") for item in value]
                if isinstance(value, list)
                else (value or {}).get(name)
            )
        return value

    found = {name: find(paths[column]) for name, paths in FIELDS.items()}
    found["date"] = nanoseconds(found["date"] or 0)
    texts = {**(row.get("MetaSys") or {}), **(found["metadata"] or {})}
    found["metadata"] = {  # zs3 decodes headers as latin-1
        name.lower().replace("x-rustfs-", "x-minio-"): (
            text.encode() if isinstance(text, str) else bytes(text)
        ).decode("latin-1")
        for name, text in texts.items()
    }
    return Stored(**{name: value for name, value in found.items() if value is not None} | known)


def read_versions(folder: str) -> Iterator[Stored]:
    """The versions in the folder of an object on one drive. NotCopied, OSError."""
    if os.path.exists(f"{folder}/xl.json"):
        yield parse_version(json.loads(Path(folder, "xl.json").read_bytes()), JSON, path=folder)
    try:
        data, inline = io.BytesIO(Path(folder, "xl.meta").read_bytes()), {}
    except FileNotFoundError:  # but not another error: this drive can have the object
        return
    form = data.read(8).replace(b"1   ", b"\1\0\0\0")  # until March 2021
    if form[:6] != b"XL2 \1\0" or form[6] > 3:
        raise NotCopied("an unknown form of xl.meta")
    if form[6] > 0:
        rest, data = data, io.BytesIO(unpack(data))
        if form[6] > 1:
            unpack(rest)  # a checksum
        if rest.read(1):  # a version number
            inline = unpack(rest)
            inline |= {NULL: inline.get("null") or inline.get(NULL)}
    if form[6] < 3:
        rows = unpack(data)["Versions"]
    else:
        *_, count = unpack(data), unpack(data), unpack(data)  # after two version numbers
        pairs = [(unpack(data), unpack(data)) for _ in range(count)]  # summary, version
        rows = [unpack(io.BytesIO(row)) for _, row in pairs]
    for row in rows:
        known: dict[str, Any] = {}
        if isinstance(row, list):  # type, object, delete marker, a number
            names, values = (OBJECT, row[1]) if row[1] else (MARKER, row[2])
            fields, known = dict(zip(names, values, strict=True)), {"unit": 2, "parity": 0}
        elif moved := row.get("V1Obj"):
            for part in moved["Parts"]:  # until August 2024, with other names
                part |= {new: part[old] for new, old in MOVED_PART.items() if old in part}
            old = f"{folder}/legacy"  # some releases have left the parts where they were
            yield parse_version(moved, MOVED, path=old if os.path.exists(old) else folder)
            continue
        else:
            fields = row.get("V2Obj") or row["DelObj"]
        number, name = (
            str(uuid.UUID(bytes=fields.get(key) or bytes(16))) for key in ("ID", "DDir")
        )
        small = inline.get(number) or inline.get(name) or b""  # by id or, at first, by folder
        yield parse_version(fields, META, id=number, path=f"{folder}/{name}", inline=small, **known)
