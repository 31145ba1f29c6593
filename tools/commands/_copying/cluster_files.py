"""The two parts of a cluster's backup: a database, and the blocks that the database names.

metadata.db           a node's database, without the node's ID, its term and the entries of its log,
                      but with a fingerprint of the cluster key
.cas/ab/ab...ef.blob  the blocks, as on a node
"""

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import zs3_dist
from zs3 import VersionName

from ...cluster.database.access_keys import ACCOUNTS, KEYS_BUCKET, StoredKeys
from ...server.formatting import plural
from .._integrity.lost_objects import version_name
from .._integrity.stored_files import State
from .._integrity.tally import Tally
from . import disks
from .errors import write_error

DATABASE = ".index/records.db"  # in a node's directory
MAX_NAMED_LOSSES = 10_000  # so that memory stays flat after the loss of everything


def uri(path: str, parameters: str) -> str:
    return f"{Path(path).as_uri()}?{parameters}"


@contextlib.contextmanager
def database(path: str, parameters: str) -> Iterator[sqlite3.Connection]:
    """Open a database for a `with` block, whose SQLite errors become ValueError."""
    try:
        with contextlib.closing(zs3_dist.connect(uri(path, parameters), uri=True)) as db:
            yield db
    except sqlite3.Error as error:
        raise ValueError(
            f"cannot use the metadata in {os.path.dirname(path)}: {error}. Check that disk"
        ) from None


def block_name(block: str) -> str:
    """Return a block's path below a backup or a node's directory."""
    return f".cas/{block[:2]}/{block}.blob"


def read_block(root: str, block: str) -> bytes | None:
    """Return a block, or None if it is missing or corrupted. Raises OSError."""
    try:
        with open(f"{root}/{block_name(block)}", "rb") as file:
            data = file.read()
    except FileNotFoundError, NotADirectoryError:
        return None
    return data if zs3_dist.block_hash(data) == block else None


def store_block(root: str, block: str, data: bytes, link_from: str = "") -> int:
    """Write a block, or link to its intact file in the directory `link_from`.

    A link is safe, because nobody changes a block's content. Return the number of bytes that were
    written. Raises WriteError.
    """
    name = block_name(block)
    try:
        disks.make_directories(root, os.path.dirname(name))
        if link_from:
            with contextlib.suppress(OSError):  # it is on another disk, or has too many links
                os.link(f"{link_from}/{name}", f"{root}/{name}")
                return 0
        with open(f"{root}/{name}", "xb") as file:
            return file.write(data)
    except OSError as error:
        raise write_error(error, root) from None


def for_each_block(
    db: sqlite3.Connection, handle: Callable[[str], bytes | None], tally: Tally
) -> str:
    """Call handle() for each block that a database names. It returns the block's content, or None.

    Print the versions that lack a block. Return a phrase that describes them, or "" if none does.
    """
    lost: set[tuple[str, bytes, str]] = set()
    first = ""
    for [raw] in db.execute("SELECT DISTINCT hash FROM refs ORDER BY hash"):
        if (data := handle(raw.hex())) is not None:
            tally.counts[State.INTACT] += 1
            tally.add_bytes(len(data))
            continue
        for version in db.execute("SELECT bucket, key, name FROM refs WHERE hash = ?", [raw]):
            if version not in lost and len(lost) < MAX_NAMED_LOSSES:
                lost.add(version)
                bucket, key, name = version
                text = version_name(bucket, key.decode(), VersionName(name).id)
                tally.progress.say(f"missing: {text}")
                first = first or text
    if len(lost) < 2:
        return first
    at_least = "at least " if len(lost) == MAX_NAMED_LOSSES else ""
    return f"{at_least}{plural(len(lost), 'object')}, such as {first}"


def bucket_settings_in(db: sqlite3.Connection) -> dict[str, dict[str, str]]:
    """Return the configuration of each bucket in a cluster's database, including KEYS_BUCKET."""
    rows = db.execute("SELECT name, record FROM buckets ORDER BY name")
    return {bucket: zs3_dist.parse_json(record)["settings"] for bucket, record in rows}


def take_access_keys(settings: dict[str, dict[str, str]]) -> list[str]:
    """Remove KEYS_BUCKET from a result of bucket_settings_in, and return its access keys."""
    text = settings.pop(KEYS_BUCKET, {}).get(ACCOUNTS, "")
    return sorted(StoredKeys.parse(text).accounts.access_keys())
