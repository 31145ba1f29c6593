"""Remembers which objects the server has found damaged, for the status report."""

from __future__ import annotations

import contextlib
import mmap
import zlib
from collections.abc import Iterator, Sequence

from zs3 import UPLOADS, Files, KiB, S3Error, corrupted, file_state, json_text, os, parse_json

DAMAGE_BYTES = 32 * KiB  # fits the longest encoded key
# Each slot has the data directory, bucket and key of a damaged file as JSON. All workers share
# them.
DAMAGES = mmap.mmap(-1, 64 * DAMAGE_BYTES)


def remember_damage(files: Files, bucket: str, key: str, rotten: Sequence[int] = ()) -> None:
    """Remember a damaged object or version. It may take the slot of another.

    `rotten` is the file_state() of a file whose damage shows only in its content.
    """
    text = json_text([files.root, bucket, key, rotten]).encode()[:DAMAGE_BYTES]
    offset = zlib.crc32(json_text([files.root, bucket, key]).encode()) * DAMAGE_BYTES % len(DAMAGES)
    if bucket != UPLOADS:  # the client learns that it has to send the part again
        DAMAGES[offset : offset + len(text)] = text


def damaged_objects(files: Files) -> Iterator[str]:
    """Yield a sentence for each noted object that is still damaged."""
    for offset in range(0, len(DAMAGES), DAMAGE_BYTES):
        if not DAMAGES[offset]:
            continue
        # Two workers have written the slot at once, or the bucket has a problem of its own.
        with contextlib.suppress(ValueError, S3Error, OSError):
            slot = DAMAGES[offset : offset + DAMAGE_BYTES].decode()
            (root, bucket, key, rotten), _ = parse_json(slot)
            info = files.find(bucket, key, files.stat) if root == files.root else None
            state = info and files.find(bucket, key, lambda path, *_: file_state(os.stat(path)))
            if info and (info.is_damaged or state == tuple(rotten)):
                yield f"{f'{bucket}/{key}'!r}: {corrupted(info).message} `zs3 verify` finds others."
