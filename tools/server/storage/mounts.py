"""Finds the disks that the system expects, but that are not mounted."""

from __future__ import annotations

import contextlib
import functools
import os
import time

from zs3 import MountTable, _read_table, _table_path, mount_table

READ_ONLY_ADVICE = (
    "Under systemd, add the directory to the unit's ReadWritePaths. Otherwise, check the disk for"
    " errors and mount it for writing, or start zs3 with --read-only"
)
FSTAB = "/etc/fstab"  # the disks that the system expects


def mount_points() -> dict[str, tuple[str, str]]:
    """Return the type and options of each mount point."""
    return {point: (mount.kind, mount.options) for point, mount in mount_table().mounts.items()}


def is_disk_at(path: str) -> bool:
    """Return whether a disk, or a directory from elsewhere, is mounted at a path without links."""
    return os.path.ismount(path) or path in mount_table().disks


@functools.lru_cache(maxsize=1)
def missing_mounts(fstab: str, *_state: int) -> tuple[set[str], set[str], MountTable]:
    """Return the missing mount points of a file such as FSTAB, the present ones, and all mounts."""
    table = mount_table()
    rows = map(bytes.split, _read_table(fstab).splitlines() if table.mounts else ())
    entries = (row for row in rows if len(row) > 2 and not row[0].startswith(b"#"))
    listed = {_table_path(point): _table_path(source) for source, point, *_ in entries}
    listed_binds = {point for point, source in listed.items() if point == source}
    mounted = table.disks | (listed_binds & table.mounts.keys())
    return set(filter(os.path.isabs, listed)) - mounted, mounted, table


def follow_links(path: str, avoided: tuple[str, ...], depth: int = 8) -> str:
    """Like os.path.realpath, but never touch the `avoided` directories, which end in a slash."""
    found = "/"
    for name in path.split("/"):
        found = os.path.normpath(os.path.join(found, name))
        if depth and not f"{found}/".startswith(avoided):
            with contextlib.suppress(OSError):  # it is not a link
                target = os.path.join(os.path.dirname(found), os.readlink(found))
                found = follow_links(target, avoided, depth - 1)
    return found


def missing_mount(path: str, table: str = "") -> str:
    """Return the mount point that the system expects above a path, if nothing is mounted there."""
    closest = os.path.realpath(path)
    missing, mounted, mounts = missing_mounts(table or FSTAB, int(time.monotonic()))
    unrelated = mounts.unrelated(closest, os.path.abspath(path))
    points = {follow_links(point, unrelated) for point in missing}
    while closest not in mounted and closest != os.path.dirname(closest):
        if closest in points:
            return closest
        closest = os.path.dirname(closest)
    return ""
