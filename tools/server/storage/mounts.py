"""Finds the disks that the system expects, but that are not mounted."""

import contextlib
import functools
import time
from typing import NamedTuple

from zs3 import FSTAB, MOUNTINFO, Mount, find_mount, fstab_entries, os, parse_mounts, read_table

READ_ONLY_ADVICE = (
    "Under systemd, add the directory to the unit's ReadWritePaths. Otherwise, check the disk for"
    " errors and mount it for writing, or start zs3 with --read-only"
)


# The local file systems that are known to have holes, hard links and reliable locks.
LOCAL_DISK_TYPES = ("btrfs", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs")


class MountTable(NamedTuple):
    """What is mounted. Callers share one table, so they must not change it."""

    mounts: dict[str, Mount]  # the top mount at each mount point
    # The mount points except self-binds, which show the very directory that they cover. systemd
    # creates those for ReadWritePaths and similar settings.
    disks: set[str]
    remote: list[str]  # the mount points that may hang, each with a final slash

    def unrelated(self, *paths: str) -> tuple[str, ...]:
        """Return the `remote` mount points that hold none of the paths, such as a sleeping NAS."""
        return tuple(top for top in self.remote if not any(f"{p}/".startswith(top) for p in paths))


def mount_table() -> MountTable:
    """Return the current mounts. The table is empty if it cannot be read."""
    return _mount_table(read_table(MOUNTINFO))


@functools.lru_cache(maxsize=1)
def _mount_table(text: bytes) -> MountTable:
    rows = parse_mounts(text)
    by_number = {mount.number: mount for mount in rows}
    disks = {"/"} if text else set()
    for mount in rows:
        outer = by_number.get(mount.parent, Mount("/"))
        covered = os.path.join(outer.source, mount.point.removeprefix(outer.point).lstrip("/"))
        is_self_bind = mount.device == outer.device and mount.source == os.path.normpath(covered)
        is_subvolume = f"subvol={mount.source}" in mount.options.split(",")
        if is_subvolume or not is_self_bind:  # fstab can list a btrfs subvolume too
            disks.add(mount.point)
    mounts = {mount.point: mount for mount in rows}
    remote = [os.path.join(top, "") for top in mounts if mounts[top].kind not in LOCAL_DISK_TYPES]
    return MountTable(mounts, disks, remote)


def is_disk_at(path: str) -> bool:
    """Return whether a disk, or a directory from elsewhere, is mounted at a path without links."""
    return os.path.ismount(path) or path in mount_table().disks


@functools.lru_cache(maxsize=1)
def current_mounts(_second: int, *_devices: int) -> set[str]:
    """Return the mount points of disks. They are cached, because a listing asks for each bucket."""
    return mount_table().disks


def mount_point_of(path: str) -> str:
    """Return the directory at which the file system of a path is mounted. Raises OSError."""
    path = os.path.realpath(path)
    device = os.stat(path).st_dev
    mounts = current_mounts(int(time.monotonic()), device)  # these include bind mounts
    while path not in mounts and (parent := os.path.dirname(path)) != path:
        if not mounts and os.stat(parent).st_dev != device:  # a btrfs subvolume is no mount point
            break
        path = parent
    return path


def is_on_local_disk(path: str) -> bool:
    """Return whether a path is on one of LOCAL_DISK_TYPES."""
    return find_mount(path)[0] in LOCAL_DISK_TYPES


@functools.lru_cache(maxsize=1)
def missing_mounts(fstab: str, *_state: int) -> tuple[set[str], set[str], MountTable]:
    """Return the missing mount points of a file such as FSTAB, the present ones, and all mounts."""
    table = mount_table()
    listed = fstab_entries(fstab) if table.mounts else {}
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
