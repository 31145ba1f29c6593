"""Finds out which node a data directory belongs to, and whether the directory is a copy."""

import contextlib
import fcntl
import os
import secrets
from pathlib import Path

from zs3 import sync
from zs3_dist import ID_BITS, NODE, Corrupted, connect, node_hex, read_setting

from .node.contacts import sender_of
from .node.identity import previous_address
from .node.phased_cluster import PhasedCluster
from .old_formats.registers_1_4 import id_in_registers
from .repair.anchor import read_anchor

GET_GENERATION = 0x80087601  # Linux's FS_IOC_GETVERSION, on platforms with a 64-bit long


def memory_of(data: Path) -> str:
    """Return a string that identifies this boot of the machine and this data directory.

    It includes the inode's generation, because some file systems reuse inode numbers. See `Log`."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:  # outside Linux, only flushing protects against a power failure
        boot = "unknown"
    with open(data / ".node_id", "rb") as file:
        generation = bytes(8)
        with contextlib.suppress(OSError):  # this file system has no inode generations
            generation = fcntl.ioctl(file, GET_GENERATION, generation)
        return f"{boot} {os.fstat(file.fileno()).st_ino}.{generation.hex()}"


def _check_header(path: Path, may_be_empty: bool) -> None:
    """Raise Corrupted for damage to a database that SQLite would not report."""
    with open(path, "rb") as file:
        header = file.read(19)
    if not header and not may_be_empty:
        raise Corrupted("the file is empty")
    write_version = header[18:]  # see sqlite.org/fileformat.html
    if write_version > b"\2":  # SQLite would take it for a newer format, and open it read-only
        raise Corrupted("its header is wrong")


def id_in_records(path: Path, in_file: str) -> str:
    """Return the node ID that belongs to a database, or "". `in_file` is the text of .node_id.

    The ID is taken from the database, from the anchor (a file with copies of its main settings),
    or from .node_id, in that order. Raises Corrupted if the database has lost its tables."""
    if not path.exists():
        path.with_name("anchor").unlink(missing_ok=True)  # it describes another database
        return ""
    _check_header(path, may_be_empty=not in_file)
    with contextlib.closing(connect(str(path))) as db:
        if not db.execute("SELECT 1 FROM sqlite_master").fetchall():
            if path.with_name("anchor").exists():
                raise Corrupted("it has no tables")
            return ""  # the first start was interrupted
        stored = read_setting(db, "node").value  # "" if it was never set, None if it is corrupted
        members = read_setting(db, "members").value or ""
    in_anchor = read_anchor(path.with_name("anchor")).get("node", "")
    if stored == "" and not members and not in_anchor:
        return ""  # no node has used this database yet
    well_formed_ids = list(filter(NODE.fullmatch, [stored or "", in_anchor, in_file]))
    # Releases before 1.8 stored the ID without a checksum, so prefer an ID in the member list.
    member_ids = [node for node in well_formed_ids if node in members]
    preferred = member_ids or well_formed_ids
    return preferred[0] if preferred else ""


def node_id(data: Path, address: str) -> tuple[int, bool]:
    """Return the ID of this data directory, and whether .node_id was corrupted and is restored.

    The ID in the metadata takes priority, and .node_id is rewritten if it differs. A directory
    without metadata gets a new ID."""
    path = data / ".node_id"
    in_file = path.read_bytes().decode("latin-1").strip() if path.exists() else ""
    in_metadata = id_in_records(data / ".index" / "records.db", in_file)
    in_metadata = in_metadata or id_in_registers(data, address, in_file)  # release 1.4 or earlier
    node = in_metadata or node_hex(secrets.randbits(ID_BITS))
    was_corrupted = bool(in_metadata) and path.exists() and in_file != node
    if in_file != node:
        path.write_text(node + "\n")
        sync(path, data)
    return int(node, 16), was_corrupted


def is_clone(cluster: PhasedCluster) -> bool:
    """Return whether a node with this node's ID responds at the address in the member list."""
    address = previous_address(cluster)
    answer = cluster.hello_at(address) if address else None
    return answer is not None and sender_of(answer).node == cluster.own.node
