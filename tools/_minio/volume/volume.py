"""Read the buckets, objects and content of a volume from all of its drives.

The files of a volume:

    photos/a.txt/xl.meta                        the versions of the object a.txt, and small contents
    photos/a.txt/UUID/part.1                    the content of a version, a file for each part
    photos/a.txt/xl.json, part.1                an object from before June 2020
    photos/a.txt                                an object in the format "fs", used until 2022,
    .minio.sys/buckets/photos/a.txt/fs.json     and its metadata
    .minio.sys/buckets/photos/.metadata.bin     the settings of the bucket photos

RustFS writes the same files, with .rustfs.sys for .minio.sys.

With several drives, each block of an object is cut into equal shards, one for each drive. Parity
shards allow the block to be read when some drives are missing."""

import contextlib
import io
import json
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import zs3

from ...server.features.media_types import object_headers
from .erasure import combine, decoding_factors
from .errors import NotCopied
from .metadata import JSON, Stored, parse_version, read_versions
from .msgpack import unpack
from .names import check_file, check_version

SYSTEMS = (".rustfs.sys", ".minio.sys")  # a volume of MinIO has both after RustFS has used it
IMPORTED = ".zs3"  # the data directory that `zs3 server` creates in a volume
UNFINISHED = ".zs3-import"  # its name until the import is complete
BUCKET_NAME = re.compile(r"[A-Za-z0-9][\w.:-]+")  # MinIO's rule, which excludes lost+found

Version = Sequence[Stored]  # as each drive has it


def read_part(version: Version, at: int) -> Iterator[bytes]:
    """Yield the content of a part. NotCopied, OSError."""
    first, size = version[0], version[0].sizes[at]
    data, total, hash_bytes = first.data, first.data + first.parity, first.hash_bytes
    lengths = [min(size - start, first.block) for start in range(0, size, first.block)]
    step = data * first.unit  # bytes of a block for `unit` bytes of each shard
    room = [hash_bytes + -(-length // step) * first.unit for length in lengths]  # with each shard
    with contextlib.ExitStack() as stack:
        files: dict[int, BinaryIO] = {}
        for stored in version:
            with contextlib.suppress(FileNotFoundError):
                file = stack.enter_context(stored.open(at))
                start = file.tell()
                if file.seek(0, os.SEEK_END) >= start + sum(room) and stored.shard <= total:
                    file.seek(start)  # it has not been cut
                    files[stored.shard - 1] = file
        given = tuple(sorted(files)[:data])
        if size and len(given) < data:
            text = f": {len(given)} of {total} drives have it, and {data} are needed"
            raise NotCopied("its content is missing or incomplete" + text * (total > 1))
        for length, count in zip(lengths, room, strict=True):
            shards = [files[shard].read(count)[hash_bytes:] for shard in given]
            if given[-1] >= data:
                rows = decoding_factors(data, given)
                shards = [
                    shards[given.index(shard)] if shard in given else combine(rows[shard], shards)
                    for shard in range(data)
                ]
            yield b"".join(shards)[:length]


def systems_in(*folders: str) -> list[str]:
    """Those of SYSTEMS that all of these folders have, if they are the drives of a server."""
    return [
        name
        for name in SYSTEMS
        if all(os.path.isfile(f"{folder}/{name}/format.json") for folder in folders)
    ]


class Volume:
    """The drives of a server. Paths begin with the bucket."""

    def __init__(self, drives: Sequence[str]) -> None:
        """ValueError if they are not those of one server."""
        system, forms = (systems_in(*drives) or SYSTEMS)[-1], []
        for drive in drives:
            try:
                forms.append(json.loads(Path(drive, system, "format.json").read_bytes()))
            except (OSError, ValueError) as error:
                raise ValueError(f"{drive} is not a volume of MinIO or RustFS: {error}") from None
        if not all(isinstance(form, dict) and isinstance(form.get("id"), str) for form in forms):
            raise ValueError(f"{system}/format.json does not have the ID of a server")
        if len({form["id"] for form in forms}) > 1:
            raise ValueError("these are drives of different servers: copy them one by one")
        self.drives, self.id, self.is_plain = drives, forms[0]["id"], forms[0]["format"] == "fs"
        self.errors: list[OSError] = []  # folders that could not be read
        codes = [form.get("xl", {}) for form in forms]
        # Until 2020, an empty folder was an object: then a server was made with this algorithm.
        self.has_folders = self.is_plain or codes[0].get("distributionAlgo") == "CRCMOD"
        sets = {
            name: tuple(names) for code in codes for names in code.get("sets", ()) for name in names
        }
        self.names = [code.get("this") for code in codes]
        self.sets = [sets.get(name) for name in self.names]  # an object is on one of them
        self.missing = len(sets.keys() - {*self.names})

    def is_whole(self) -> bool:
        """Whether all of it could be read. Then what has not been found is deleted."""
        is_read = {*map(type, self.errors)} <= {FileNotFoundError}  # a drive can lack a bucket
        return is_read and not self.missing and bool(systems_in(*self.drives))

    def may_hide_objects(self) -> bool:
        """Whether an object could go unnoticed, since a set or a directory cannot be read."""
        named = {name for names in self.sets for name in names or ()}
        has_errors = not {*map(type, self.errors)} <= {FileNotFoundError}
        return has_errors or self.missing > len(named - {*self.names})

    def folders(self, path: str) -> Counter[str]:
        """The names of the folders in a folder, with the number of drives that have them."""
        walks = [os.walk(f"{drive}/{path}", onerror=self.errors.append) for drive in self.drives]
        return Counter(name for walk in walks for name in next(walk, ("", [], []))[1])

    def buckets(self) -> list[str]:
        """The sorted names of the buckets. A drive that was away can have deleted ones."""
        return sorted(
            name
            for name, count in self.folders("").items()
            if BUCKET_NAME.fullmatch(name) and 2 * count >= len(self.drives)
        )

    def is_other_volume(self, bucket: str) -> bool:
        """Whether a directory that looks like a bucket is the drive of another server."""
        return any(systems_in(f"{drive}/{bucket}") for drive in self.drives)

    def bucket_fields(self, bucket: str) -> dict[str, Any]:
        """The fields of a bucket's .metadata.bin, with lower-case names. NotCopied, OSError."""
        data = self.read(f"buckets/{bucket}/.metadata.bin")
        fields = unpack(io.BytesIO(data[4:])) if data else {}  # after two version numbers
        return {name.lower(): value for name, value in fields.items()}

    def objects(self, bucket: str) -> Iterator[str]:
        """Yield the paths of the objects in a bucket."""
        for number, drive in enumerate(self.drives):
            tree = zs3.walk_tree(f"{drive}/{bucket}", onerror=self.errors.append)
            for folder, folders, names in tree:
                path = folder.removeprefix(f"{drive}/").replace(os.sep, "/")
                if self.is_plain:
                    yield from (f"{path}/{name}" for name in names)
                elif (own := {"xl.meta", "xl.json"}.intersection(names)) and not any(
                    os.path.exists(f"{other}/{path}/{name}")
                    for other in self.drives[:number]
                    for name in own
                ):
                    yield path
                if self.has_folders and not (number or folders or names or path == bucket):
                    yield f"{path}/"

    def versions(self, path: str) -> list[Version]:
        """The versions of an object, the newest first. NotCopied, OSError."""
        if self.is_plain or path[-1] == "/":
            return [[self._file(path)]]
        found: dict[tuple[int, str], list[Stored]] = defaultdict(list)
        errors, has_key = [], defaultdict(list)  # for the drives of each set
        for drive, own, names in zip(self.drives, self.names, self.sets, strict=True):
            try:
                for name in ("xl.meta", "xl.json"):
                    check_file(f"{drive}/{path}/{name}", drive, path)
                versions = [*read_versions(f"{drive}/{path}")]
                for stored in versions:
                    check_version(stored, drive, path)
            except Exception as error:  # a damaged file can cause any; other drives may have it
                errors.append(error)
                continue
            has_key[names].append(bool(versions))
            for stored in versions:
                # MinIO reads by this order, since EcIndex is wrong after some copies onto itself.
                is_known = len(names or ()) == len(stored.shards)
                shard = stored.shards[names.index(own)] if names and is_known else stored.shard
                if "x-minio-internal-free-version" not in stored.metadata:  # it is deleted
                    found[stored.date, stored.id].append(stored._replace(shard=shard))
        if errors and not found:
            raise NotCopied(f"its metadata is damaged: {errors[0]!r}")
        # If fewer drives have a version than the server needs to read it, and as many lack it, the
        # server has not confirmed it, or has deleted it while a drive was away.
        needed = max((copies[0].data for copies in found.values()), default=0)
        readable = sum(len(drives) for drives in has_key.values() if any(drives))
        for copies in found.values():  # a drive that was away can have old tags: put it last
            rows = [stored.metadata for stored in copies]
            copies.sort(key=lambda stored: -rows.count(stored.metadata))
        return [
            copies
            for _, copies in sorted(found.items(), key=lambda item: -item[0][0])
            if len(copies) >= needed or readable - len(copies) < needed
        ]

    def _file(self, path: str) -> Stored:
        """An object that is a file, or an empty folder."""
        file, added = f"{self.drives[0]}/{path}", zs3.ObjectInfo(path, 0, zs3.NO_RECORD, 0.0)
        row: Any = {"meta": object_headers(added)}  # of a file that another program has added
        with contextlib.suppress(OSError, ValueError):
            record = Path(self.drives[0], SYSTEMS[-1], "buckets", path, "fs.json")
            check_file(str(record), self.drives[0], SYSTEMS[-1])
            row = json.loads(record.read_bytes())
        status = os.stat(file)
        size = 0 if path[-1] == "/" else status.st_size
        known = {"date": status.st_mtime_ns, "path": file, "hashes": [""]}
        if sum(part["size"] for part in row.get("parts") or ()) != size or not size:
            known |= {"numbers": [1], "sizes": [size]}
        stored = parse_version(row, JSON, **known)
        check_version(stored, self.drives[0], path)
        return stored

    def read(self, path: str) -> bytes:
        """The content of a file of the server itself, b"" if it is missing. NotCopied, OSError."""
        for system in SYSTEMS:
            with contextlib.suppress(FileNotFoundError):
                for version in self.versions(f"{system}/{path}")[:1]:
                    parts = range(len(version[0].sizes))
                    return b"".join(data for at in parts for data in read_part(version, at))
        return b""
