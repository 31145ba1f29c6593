"""Check what a volume supplies before it becomes a path or a header. Anyone may have made it."""

import os
import re
from collections.abc import Mapping
from pathlib import Path

import zs3

from .errors import NotCopied
from .metadata import NULL, Stored

ETAG_TEXT = re.compile(r"[0-9A-Za-z-]*")
CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


def check_file(file: str, drive: str, path: str) -> None:
    """Raise NotCopied if a file of the object at `path` is a device, a pipe or outside the drive.

    A bucket's directory may be a link, because operators move buckets to other disks that way."""
    real = Path(os.path.realpath(file))
    roots = (drive, f"{drive}/{path.partition('/')[0]}")
    if not any(real.is_relative_to(os.path.realpath(root)) for root in roots):
        raise NotCopied(f"{file} is a link that leads out of the volume")
    if os.path.exists(real) and not (real.is_file() or real.is_dir()):
        raise NotCopied(f"{file} is not a regular file")


def check_version(stored: Stored, drive: str, path: str) -> None:
    """Raise NotCopied unless a version's part numbers, date, ETag and files are safe to use."""
    if not all(isinstance(number, int) and number >= 0 for number in stored.numbers):
        raise NotCopied("it has an invalid part number")
    if stored.id != NULL and not 0 <= stored.date < 2**63:  # the date becomes its version ID
        raise NotCopied("it has an invalid date")
    if not ETAG_TEXT.fullmatch(stored.metadata.get("etag", "")):
        raise NotCopied("it has an invalid ETag")
    if not stored.inline:
        for at in range(len(stored.sizes)):
            check_file(stored.file(at), drive, path)


def client_headers(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the headers and tags that a client stored with an object, as MinIO would send them.

    A presigned POST can store any text. Go's HTTP server then omits a header with an invalid name,
    and sends line breaks as spaces."""
    return {
        name: CONTROL_CHARACTER.sub(" ", text)
        for name, text in metadata.items()
        if (name.startswith("x-amz-meta-") and zs3.TOKEN.fullmatch(name))
        or (text and name in (*zs3.STORED_HEADERS, zs3.TAGS))
    }
