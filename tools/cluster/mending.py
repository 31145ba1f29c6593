"""Opens a node's database. If it is damaged, mends it first, or sets it aside."""

import argparse
import contextlib
import functools
import os
import shutil
import sqlite3
from collections.abc import Callable, Collection
from pathlib import Path

from zs3 import LOG, sync
from zs3_dist import (
    ADDRESS,
    DISK_ERRORS,
    MALFORMED,
    NODE,
    Contact,
    Corrupted,
    Message,
    is_corruption,
    node_hex,
    remove_database,
    skipping_corruption,
)

from .database.free_space import database_files, require_room_for_copy
from .database.replaceable_log import ReplaceableLog, finish_swap, swap_database
from .database.set_aside import (
    CHECK_HARDWARE,
    UNREADABLE,
    new_aside_directory,
    unreadable_databases,
)
from .node_id import memory_of, node_id
from .old_formats.database_1_7 import ConvertedLog, copy_old_rows
from .repair.anchor import anchored_record, check_end, read_anchor
from .repair.first_page import reopen
from .repair.write_ahead_log import remove_foreign_frames, rescue_frames


def open_log(args: argparse.Namespace, address: str) -> tuple[Contact, ReplaceableLog]:
    """Return this node's identity and its database. Raises DISK_ERRORS.

    A database that cannot be opened is mended. If that fails, and other nodes are known, it is set
    aside, and the node starts with an empty database."""
    data = Path(args.data_dir)
    path = data / ".index" / "records.db"
    finish_swap(str(path))  # a crash may have interrupted a replacement of the database
    anchor = read_anchor(path.with_name("anchor"))  # has copies of the main settings
    if path.exists():
        remove_foreign_frames(path, anchor)  # deletes another database's write-ahead log
        # SQLite would silently drop all commits after a corrupted page of the write-ahead log, so
        # rescue them first. `mend` changes nothing if the write-ahead log is intact.
        boot_and_inode = memory_of(data) if (data / ".node_id").exists() else ""
        rescue = functools.partial(rescue_frames, str(path), anchor=anchor, memory=boot_and_inode)
        mend(path, "its write-ahead log", rescue)
    try:
        return open_database(args, address, anchor)
    except (sqlite3.DatabaseError, UnicodeError) as error:
        # A UnicodeError means corruption too: SQLite's error message may quote corrupted bytes.
        if isinstance(error, sqlite3.DatabaseError) and not is_corruption(error):
            raise
        LOG.error("%s cannot be opened: %s", path, error)
        finding = error.finding if isinstance(error, Corrupted) else "SQLite cannot read it"
    _mend_or_set_aside(args, address, anchor, finding)
    return open_database(args, address, anchor)


def _mend_or_set_aside(
    args: argparse.Namespace, address: str, anchor: Message, finding: str
) -> None:
    """Mend a database that cannot be opened, or else move it away so that the node joins afresh.

    `address` is this node's address, and `anchor` has copies of the database's main settings.
    `finding` describes the damage. Raises Corrupted if mending fails and no other node is known."""
    path = Path(args.data_dir) / ".index" / "records.db"
    write_mended_copy = functools.partial(write_reopened, path, anchor)
    if not mend(path, "its database", write_mended_copy):
        members = anchored_record(anchor).get("members", {})
        others = {*args.bootstrap, *members.values()} - {address}
        if not others:
            raise Corrupted(finding)
        set_unreadable_aside(path, anchor.get("node", ""), others)


def open_database(
    args: argparse.Namespace, address: str, anchor: Message
) -> tuple[Contact, ReplaceableLog]:
    """Return this node's identity and its database. Raises DISK_ERRORS.

    Unlike `open_log`, this does not try to mend a database that cannot be opened."""
    data = Path(args.data_dir)
    node, id_file_was_restored = node_id(data, address)
    log = ConvertedLog(str(data / ".index" / "records.db"), args.fsync, memory_of(data))
    try:
        check_end(log, anchor)  # marks the log as corrupted if it has lost its last entries
        if log.meta("node") != node_hex(node):
            log.set_meta("node", node_hex(node))
    except DISK_ERRORS:
        log.close()
        raise
    if id_file_was_restored:
        log.restored.append(".node_id")  # `Audit` reports this to the operator
    return Contact(node, address), log


def mend(path: Path, part: str, write_copy: Callable[[str], object]) -> bool:
    """Replace a database that is not open with a mended copy, and keep the original.

    `write_copy` gets the path for the copy, and returns whether it has written a usable copy. If it
    has not, return False. `part` tells the operator what was mended, such as "its database"."""
    copy = str(path.with_name("repair-mended.db"))
    try:
        if not write_copy(copy):
            return False
        aside = new_aside_directory(path.parent, f"It has mended {part}. {CHECK_HARDWARE}")
        try:
            for file in database_files(path):
                link_or_copy(file, aside / file.name)
            sync(aside)
        except OSError:
            shutil.rmtree(aside)
            raise
        swap_database(Path(copy), str(path))
        LOG.warning("mended %s, and saved the previous files in %s", part, aside)
        return True
    finally:
        remove_database(copy)


def link_or_copy(path: Path, target: Path) -> None:
    """Make a hard link, which needs no space, or a copy if the file system has no hard links."""
    try:
        os.link(path, target)
    except OSError:
        shutil.copyfile(path, target)
        sync(target)


def write_reopened(path: Path, anchor: Message, copy: str) -> bool:
    """Write a copy of a corrupted database that `Log` can open. Return whether that has worked.

    `anchor` is the content of the file that records where each table begins, and the main settings.
    `reopen` uses it to rebuild the first page and the settings of the copy."""
    require_room_for_copy(str(path))
    if not anchor:  # release 1.7 wrote no anchor
        with skipping_corruption(), contextlib.suppress(*MALFORMED):  # the next way may still work
            copy_old_rows(str(path), copy)
            return True
    remove_database(copy)
    shutil.copyfile(path, copy)
    if os.path.exists(f"{path}-wal"):
        shutil.copyfile(f"{path}-wal", f"{copy}-wal")
    with skipping_corruption(), contextlib.suppress(*MALFORMED):  # too much of it is corrupted
        reopen(copy, anchor)
        return True
    return False


def set_unreadable_aside(path: Path, node: str, addresses: Collection[str]) -> None:
    """Move a database away, so that the node joins the nodes at these addresses as a new node.

    The node cannot keep its ID, because it has forgotten its votes and the entries it accepted.
    `node` is that ID in hex, or "" if it is unknown."""
    LOG.error("this node sets its metadata aside, and joins again as a new node")
    reason = (
        "Its metadata was unreadable, and may have been the only copy of some changes, so no"
        " garbage is collected. Once the cluster is complete, check your objects against a"
        " backup."
    )
    aside = new_aside_directory(path.parent, reason)
    if not node and (id_file := path.parents[1] / ".node_id").exists():
        # The file may be corrupted too, so take only what looks like an ID.
        node = "".join(NODE.findall(id_file.read_bytes().decode("latin-1")))
    # `former_addresses` reads this file to find the nodes to join.
    (aside / UNREADABLE).write_text(" ".join([node, *sorted(addresses)]), encoding="ascii")
    sync(aside / UNREADABLE, aside)  # first, because this file also suspends garbage collection
    for file in sorted(path.parent.glob("records.db*")):
        file.rename(aside / file.name)


def former_addresses(index: Path) -> list[str]:
    """Return the addresses of the peers that this node knew before its database became unreadable.

    `set_unreadable_aside` has stored them in a text file, after the node's old ID."""
    text = b" ".join(path.read_bytes() for path in unreadable_databases(index))
    return list(filter(ADDRESS.fullmatch, text.decode("latin-1").split()))
