"""Choose between the image's two volumes, and warn about a choice that may be a mistake.

The first choice is a directory with objects, then a directory that a server has used, then a volume
that the operator has mounted, and finally /data. If both qualify alike, Bitnami's directory wins.
"""

import functools
import os
import re
from pathlib import Path
from typing import NamedTuple

import zs3

from ..._minio.migration.takeover import has_own_data
from ..._minio.server.variables import say, take_variable, warn
from ..._minio.volume.volume import IMPORTED, SYSTEMS
from ...server.storage.mounts import mount_table

DEFAULT_VOLUME = "/data"  # as in the Dockerfile
BITNAMI_VOLUME = "/bitnami/minio/data"
ANONYMOUS_VOLUME = re.compile(r".*/[0-9a-f]{64}(/_data)?")  # of Docker, Podman and containerd


def mount_of(directory: str) -> zs3.Mount:
    """Return the mount that holds a directory, which need not exist yet."""
    path = Path(directory).resolve()
    mounts = mount_table().mounts
    places = map(str, (path, *path.parents))
    return next((mounts[place] for place in places if place in mounts), zs3.Mount("/"))


def is_mounted(directory: str) -> bool:
    """Return whether a directory is on a volume that the operator has mounted."""
    mount = mount_of(directory)
    return mount.point != "/" and not ANONYMOUS_VOLUME.fullmatch(mount.source)


def has_files(directory: str) -> bool:
    """Return whether a directory has any entries. If it is unreadable, the server will say so."""
    try:
        with os.scandir(directory) as entries:
            names = (entry.name for entry in entries if not zs3.is_zfs_control(entry.path))
            return any(name != "lost+found" for name in names)
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)


def buckets_in(directory: str) -> list[str]:
    """Return the paths of the directories that a server would take for buckets. Raises OSError."""
    names = os.listdir(directory) if os.path.isdir(directory) else []
    paths = [f"{directory}/{name}" for name in names if zs3.is_bucket_name(name)]
    return list(filter(os.path.isdir, paths))


class Claim(NamedTuple):
    """The reasons to serve a volume. The strongest comes first, so that claims can be compared."""

    has_objects: bool
    is_used: bool
    is_new_mount: bool  # once servers have used both volumes, it is too late to prefer a mount


def claim_of(volume: str) -> Claim:
    """Examine a volume. Files in /data are objects only if a server has used that directory.

    Setups for Bitnami's image keep other things there, such as the files that a script uploads."""
    imported = f"{volume}/{IMPORTED}"
    try:
        is_used = any(os.path.isdir(f"{volume}/{name}") for name in (*SYSTEMS, IMPORTED))
        is_used |= has_own_data(Path(volume))
        buckets = buckets_in(volume)
        is_used |= volume == BITNAMI_VOLUME and bool(buckets)
        for directory in imported, f"{volume}/.versions", f"{imported}/.versions":
            buckets += buckets_in(directory)
    except OSError:  # it may have objects, and the server will say that it is unreadable
        return Claim(has_objects=True, is_used=True, is_new_mount=False)
    has_objects = is_used and any(map(has_files, buckets))
    return Claim(has_objects, is_used, is_new_mount=not is_used and is_mounted(volume))


def check_not_hidden() -> None:
    """Raise ValueError if the image's empty volume covers a part of the operator's volume."""
    above = mount_of(os.path.dirname(BITNAMI_VOLUME)).point
    if above != "/" and not any(claim_of(BITNAMI_VOLUME)):
        raise ValueError(
            f"an anonymous volume at {BITNAMI_VOLUME} hides that directory of your volume at"
            f" {above}. Mount your volume at /mnt instead, and set"
            f" MINIO_DATA_DIR=/mnt{BITNAMI_VOLUME.removeprefix(above)}, or use that path wherever"
            " you name the data directory"
        )


def best_volume() -> str:
    """Return the volume with the stronger claim. In a tie, any claim favors Bitnami's."""
    check_not_hidden()
    bitnami = claim_of(BITNAMI_VOLUME)
    is_bitnami = any(bitnami) and bitnami >= claim_of(DEFAULT_VOLUME)
    return BITNAMI_VOLUME if is_bitnami else DEFAULT_VOLUME


def default_volume() -> str:
    """Return the directory for a container whose arguments name none. Raises ValueError."""
    named = take_variable("MINIO_DATA_DIR")
    own = os.environ.get("ZS3_DATA_DIR") or DEFAULT_VOLUME
    return named or (best_volume() if own == DEFAULT_VOLUME else own)


@functools.cache  # it is called before an import if possible, and again once the server is ready
def announce_volume(directory: str) -> None:
    """Say which directory is served, and warn about the volumes whose files are not."""
    say(f"using the directory {directory}")
    for volume in DEFAULT_VOLUME, BITNAMI_VOLUME:
        if Path(directory).is_relative_to(volume) or Path(volume).is_relative_to(directory):
            continue
        if claim_of(volume).has_objects:
            warn(
                f"using {directory}, although {volume} has objects. To serve those instead, name"
                f" that directory in the command, or set MINIO_DATA_DIR={volume} without a command."
            )
        elif has_files(volume):
            warn(f"using {directory}, although {volume} has files: see MINIO_DATA_DIR")


def warn_without_volume(directory: str) -> None:
    """Warn if the objects in a directory would not outlast the container."""
    if not is_mounted(directory) or mount_of(directory).kind == "tmpfs":
        warn(
            f"{directory} is not on a named volume or a directory of the host, so its objects"
            " can be lost when the container is removed. Mount a volume there."
        )
