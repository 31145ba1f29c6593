"""Write volumes in the formats of MinIO and RustFS, and import them."""

import json
import os
import shutil
import struct
import time
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from support.checksums import md5_hex, multipart_etag
from zs3_tools.commands import import_minio

DAY = 1_600_000_000 * 10**9  # 13 September 2020, in nanoseconds since the epoch
FORMS = ("fs", "xl.json", "1.0", "1.1", "1.2", "1.3", "RustFS", "RustFS 1.3")
DOUBLES = bytes(2 * byte ^ 0x11D * (byte > 127) for byte in range(256))  # in GF(256)


def pack(value: Any) -> bytes:
    """Encode a value as MessagePack, a float as a time."""
    if value is None or isinstance(value, bool):
        return bytes([{None: 0xC0, False: 0xC2, True: 0xC3}[value]])
    if isinstance(value, int):
        return bytes([value]) if 0 <= value < 128 else struct.pack(">Bq", 0xD3, value)
    if isinstance(value, float):
        return struct.pack(">BBBqi", 0xC7, 12, 5, int(value), 0)
    if isinstance(value, str):
        text = value.encode()
        return (bytes([0xA0 | len(text)]) if len(text) < 32 else bytes([0xD9, len(text)])) + text
    if isinstance(value, bytes):
        return struct.pack(">BI", 0xC6, len(value)) + value
    items = [part for pair in value.items() for part in pair] if isinstance(value, dict) else value
    kind = 0xDE if isinstance(value, dict) else 0xDC
    return struct.pack(">BH", kind, len(value)) + b"".join(map(pack, items))


def without_names(row: Mapping[str, Any]) -> list[Any]:
    """A version as RustFS wrote it until March 2026."""
    stored = row.get("V2Obj") or row["DelObj"]
    second, rest = divmod(stored["MTime"], 10**9)
    date = [*time.gmtime(second)]
    when = [date[0], date[7], *date[3:6], rest, 0, 0, 0]
    system = {name: [*data] for name, data in stored.get("MetaSys", {}).items()}
    if row["Type"] == 2:
        return ["Delete", None, [stored["ID"], when, system], 0]
    erasure = ["ReedSolomon", stored["EcM"], stored["EcN"], 2**20, stored["EcIndex"], [1]]
    parts = [stored["PartNums"], [""], stored["PartSizes"], stored["PartSizes"], [b""], 4]
    values = [*erasure, "HighwayHash", *parts, when, system, stored["MetaUsr"]]
    identity = stored["ID"] if any(stored["ID"]) else None
    return ["Object", [identity, stored["DDir"], *values], None, 0]


def added(first: bytes, second: bytes) -> bytes:
    """The sums of their bytes in GF(256)."""
    total = int.from_bytes(first, "big") ^ int.from_bytes(second, "big")
    return total.to_bytes(len(first), "big")


class Old:
    """A volume with drives, of which the last `parity` ones have computed shards."""

    def __init__(self, folder: Path, form: str = "1.3", drives: int = 1, parity: int = 0) -> None:
        self.form, self.parity = form, parity
        self.indexes: dict[int, int] = {}  # drive -> wrong number in its metadata
        self.system = ".rustfs.sys" if "RustFS" in form else ".minio.sys"
        self.drives = [folder / f"drive{number}" for number in range(drives)]
        names = [str(uuid.uuid4()) for _ in self.drives]
        for drive, name in zip(self.drives, names, strict=True):
            kind = "fs" if form == "fs" else "xl-single" if drives == 1 else "xl"
            algorithm = "CRCMOD" if form == "xl.json" else "SIPMOD+PARITY"
            code = {"this": name, "sets": [names], "distributionAlgo": algorithm}
            text = {"format": kind, "id": names[0], "xl": code}
            (drive / self.system).mkdir(parents=True)
            (drive / self.system / "format.json").write_text(
                json.dumps(text, separators=(",", ":"))
            )

    def put(
        self, path: str, *parts: bytes, etag: str = "", date: int = DAY, inline: bool = False,
        **metadata: str,
    ) -> None:  # fmt: skip
        """Store an object without versions."""
        etag = etag or (multipart_etag(parts).strip('"') if parts[1:] else md5_hex(parts[0]))
        if self.form == "fs":
            file, record = self.drives[0] / path, self.drives[0] / self.system / "buckets" / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(b"".join(parts))
            os.utime(file, ns=(date, date))
            record.mkdir(parents=True)
            row = {
                "version": "1.0.2",
                "meta": {**metadata, "etag": etag},
                "parts": [{"number": at, "size": len(part)} for at, part in enumerate(parts, 1)],
            }
            (record / "fs.json").write_text(json.dumps(row))
            return
        self.put_versions(
            path,
            {
                "date": date,
                "parts": parts,
                "inline": inline,
                "metadata": {**metadata, "etag": etag},
            },
        )

    def put_versions(self, path: str, *versions: Mapping[str, Any]) -> None:
        """Store an object with versions, the newest first. One without parts is a delete marker."""
        for number, drive in enumerate(self.drives, 1):
            folder, inline = drive / path, {}
            folder.mkdir(parents=True)
            rows = []
            for version in versions:
                date, identity, name = version["date"], version.get("id", bytes(16)), uuid.uuid4()
                if "parts" not in version:
                    rows.append({"Type": 2, "DelObj": {"ID": identity, "MTime": date}})
                    continue
                shards = [self.shards(part)[number - 1] for part in version["parts"]]
                if version.get("inline"):
                    is_null = not any(identity) and self.form != "RustFS"
                    inline["null" if is_null else str(uuid.UUID(bytes=identity))] = shards[0]
                else:
                    place = folder if self.form == "xl.json" else folder / str(name)
                    place.mkdir(exist_ok=True)
                    for at, shard in enumerate(shards, 1):
                        (place / f"part.{at}").write_bytes(shard)
                rows.append(self.row(version, number, identity, name.bytes))
            self.write_meta(folder, rows, inline)

    def shards(self, part: bytes) -> list[bytes]:
        """The content of the file of a part on each drive."""
        count = len(self.drives) - self.parity
        files = [b""] * len(self.drives)
        for start in range(0, len(part), 2**20):
            block = part[start : start + 2**20]
            size = -(-len(block) // count)
            size += size % 2 if self.form == "RustFS" else 0
            cuts = [block[at * size : (at + 1) * size].ljust(size, b"\0") for at in range(count)]
            if self.parity:  # two shards and two computed ones: a + 2 (a + b), b + 2 (a + b)
                sums = added(*cuts).translate(DOUBLES)
                cuts += [added(cut, sums) for cut in cuts]
            files = [file + bytes(32) + cut for file, cut in zip(files, cuts, strict=True)]
        return files

    def row(self, version: Mapping[str, Any], number: int, identity: bytes, name: bytes) -> Any:
        """An object for xl.json or xl.meta."""
        count, sizes = len(self.drives) - self.parity, [len(part) for part in version["parts"]]
        if self.form == "xl.json":
            code = {"data": count, "parity": self.parity, "blockSize": 2**20, "index": number}
            code["checksum"] = [{"name": "part.1", "algorithm": "highwayhash256S"}]
            return {
                "stat": {"modTime": "2020-09-13T12:26:40Z"},
                "meta": version["metadata"],
                "erasure": code,
                "parts": [{"number": at, "size": size} for at, size in enumerate(sizes, 1)],
            }
        return {
            "Type": 1,
            "V2Obj": {
                "ID": identity,
                "DDir": name,
                "EcM": count,
                "EcN": self.parity,
                "EcBSize": 2**20,
                "EcIndex": self.indexes.get(number, number),
                "EcDist": bytes(range(1, len(self.drives) + 1)),
                "PartNums": [*range(1, len(sizes) + 1)],
                "PartSizes": sizes,
                "MTime": version["date"],
                "MetaSys": {"x-minio-internal-inline-data": b"true"},
                "MetaUsr": version["metadata"],
            },
        }

    def write_meta(self, folder: Path, rows: Sequence[Any], inline: Mapping[str, bytes]) -> None:
        if self.form == "xl.json":
            (folder / "xl.json").write_text(json.dumps(rows[0]))
            return
        minor = int(self.form[-1]) if self.form[-1].isdigit() else 3
        meta = pack({"Versions": rows})
        if self.form == "RustFS":
            rows = [*map(without_names, rows)]
        if minor == 3:
            meta = b"".join(
                map(
                    pack,
                    [3, 3, len(rows), *(part for row in rows for part in (b"summary", pack(row)))],
                )
            )
        rest = pack(12345) * (minor > 1) + (b"\1" + pack(dict(inline)) if inline else b"")
        text = b"XL2 " + (
            struct.pack("<HH", 1, minor) + pack(meta) + rest if minor else b"1   " + meta
        )
        (folder / "xl.meta").write_bytes(text)

    def put_settings(self, bucket: str, **fields: object) -> None:
        """Store fields of .metadata.bin."""
        data = b"\1\0\1\0" + pack({"Name": bucket, "Created": DAY / 1e9, **fields})
        file = f"{self.system}/buckets/{bucket}/.metadata.bin"
        self.put(file, data, inline=self.form in FORMS[3:])

    def remove(self, *paths: str) -> None:
        """Delete objects or buckets."""
        for place in (
            place
            for drive in self.drives
            for path in paths
            for place in (drive / path, drive / self.system / "buckets" / path)
        ):
            if place.is_dir():
                shutil.rmtree(place)
            else:
                place.unlink(missing_ok=True)

    def copy(self, folder: Path, *options: str) -> int:
        """Run the import. Returns its exit status."""
        return import_minio.main([*options, *map(str, self.drives), str(folder)])
