"""Read the metadata record of a file even if it no longer fits the file.

The server ignores such a record, but it says what a client once uploaded."""

from __future__ import annotations

import base64
import contextlib
import json
from typing import NamedTuple

import zs3


class Record(NamedTuple):
    """An object's stored metadata, and the modification time for which it was written."""

    info: zs3.ObjectInfo
    mtime_ns: int


def decode_record(key: str, text: bytes) -> Record:
    """Decode a metadata record, even if it no longer fits its file. Raises ValueError."""
    try:
        if text.startswith(b"{"):
            fields = json.loads(text)
            info = zs3.ObjectInfo.from_record(key, fields | {"modified": 0.0})
            numbers = [info.size, *(part.size for part in info.parts)]
            texts = [info.etag, *info.checksums.values()]
            if not all(isinstance(number, int) and number >= 0 for number in numbers):
                raise ValueError("a size is not a number")
            if not all(isinstance(each, str) for each in texts):
                raise ValueError("a checksum is not text")
            return Record(info, int(fields["mtime"]))
        mtime, size, md5, *checksums = text.decode().split(" ")
        digest = base64.b64decode(md5, validate=True)
        if len(digest) != 16:
            raise ValueError("the MD5 has the wrong length")
        by_algorithm = dict(pair.split("=", 1) for pair in checksums)
        return Record(
            zs3.ObjectInfo(key, int(size), digest.hex(), 0.0, {}, by_algorithm), int(mtime)
        )
    except (AttributeError, KeyError, TypeError, RecursionError) as error:
        raise ValueError("the record lacks a field") from error


def find_record(
    files: zs3.PortableFiles, place: tuple[str, str], content: zs3.FileContent
) -> Record | None:
    """Return the record of an open file, or None. Raises ValueError if it is malformed, or OSError.

    `place` is the bucket and key under which the server keeps the file's metadata."""
    key = place[1]
    text = files.read(content.file, content.status, *place)
    if text != b"{}":
        return decode_record(key, text)
    # The server ignores a sidecar file whose records don't fit the file's time.
    for path in files._side_paths(*place, content.status):
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as sidecar:
            fields = json.load(sidecar)
            listed = fields if isinstance(fields, list) else [fields]
            return next(
                (decode_record(key, json.dumps(one).encode()) for one in listed if one), None
            )
    return None
