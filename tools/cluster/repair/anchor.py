"""The file .index/anchor, which describes the database in case its first pages are corrupted.

SQLite's header and table definitions are on the first page, and the settings on one more page.
Without them, the other rows are out of reach. So a separate file, the *anchor*, records where
each table begins, the settings that rarely change, and the summary when the node was last idle."""

import contextlib
from pathlib import Path
from typing import cast

from zs3 import sync
from zs3_dist import Log, Message, applied_index, checksum, format_summary, pack, parse_json

ANCHORED_SETTINGS = ("node", "members", "unstamped", "lossy", "confirmed", "rejoining")


def write_anchor(log: Log, path: Path) -> None:
    """Write the *anchor*, a small file with a checksum that describes the database.

    `reopen` needs it if the first pages are corrupted, and `check_end` to notice lost entries."""
    with log.lock:
        anchor: Message = {name: log.meta(name) for name in ANCHORED_SETTINGS}
        anchor |= {"done": log.applied, "memory": log.incarnation, "fsync": log.fsync}
        anchor["summary"] = format_summary(log.summary, log.applied)
        # A root is the page at which a table or an index begins.
        anchor["roots"] = dict(log.rows("SELECT name, rootpage FROM sqlite_master"))
    text = pack(anchor).decode()
    temporary = path.with_suffix(".tmp")
    temporary.write_text(f"{checksum(text)} {text}", encoding="ascii")
    sync(temporary)
    temporary.replace(path)


def read_anchor(path: Path) -> Message:
    """Return what `write_anchor` saved about a database, or {} if that is missing or corrupted."""
    with contextlib.suppress(OSError, ValueError):  # the node then has to do without it
        stored_checksum, _, text = path.read_text(encoding="ascii").partition(" ")
        if int(stored_checksum) == checksum(text):
            return cast(Message, parse_json(text))
    return {}


def check_end(log: Log, anchor: Message) -> None:
    """Mark a database as corrupted if its anchor file proves that it once had more entries.

    Entries may also be missing from a copy of the directory, or after a power failure with
    --no-fsync. That is not corruption, and `Log.has_amnesia` covers it."""
    if anchored_record(anchor).get("cluster") != log.cluster:
        return
    incarnation = anchor.get("memory", "")  # "BOOT_ID DIRECTORY_ID" when the anchor was written
    _boot, _, directory = incarnation.partition(" ")
    is_same_boot = incarnation == log.incarnation
    was_flushed = anchor.get("fsync") and directory == log.directory
    if (is_same_boot or was_flushed) and applied_index(anchor) > log.last_index:
        log.anchored_index = applied_index(anchor)
        log.corrupted("its last changes are missing")


def anchored_record(anchor: Message) -> Message:
    """Return the cluster's ID and members as an anchor has them (`Log.record`), or {}."""
    return cast(Message, parse_json(anchor.get("members") or "{}"))
