"""Find the data directory that a command should use, and check the place of a new directory."""

import contextlib
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

import zs3

from ...program.options import read_option
from ...server.storage.mounts import follow_links, mount_table


def find_data_directory(option: str | None) -> str:
    """Return --data-dir or its default, or .zs3 in it if `zs3 server` took it over from MinIO."""
    directory: str = read_option("data-dir", option) or "data"
    imported = os.path.join(directory, ".zs3")
    return imported if os.path.isdir(imported) else directory


def is_data_directory(path: Path) -> bool:
    """Return whether a standalone server has used a directory. A cluster node serves no files."""
    has_own = all(os.path.isdir(path / name) for name in (".locks", ".meta"))
    return has_own and not os.path.exists(path / ".node_id")


def entries_of(directory: str) -> list[os.DirEntry[str]]:
    """List a directory, if it is readable, without touching the disks of its links and mounts."""
    with contextlib.suppress(OSError):
        return list(os.scandir(directory))
    return []


def linked_buckets(root: str, *paths: str) -> list[str]:
    """Return where a data directory's links lead. Only network mounts of the `paths` are read."""
    root = os.path.realpath(root)
    avoided = mount_table().unrelated(root, *paths)
    buckets = (entry for entry in entries_of(root) if zs3.is_bucket_name(entry.name))
    return [follow_links(entry.path, avoided) for entry in buckets if entry.is_symlink()]


def is_locked_by_others(path: str) -> bool:
    """Return whether a file has an exclusive lock. zs3.is_locked needs the permission to write."""
    try:
        with open(path, "rb") as file:
            zs3.fcntl.flock(file, zs3.fcntl.LOCK_SH | zs3.fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def server_locks(root: str) -> list[str]:
    """Return the files that are locked by the servers that may write to a data directory."""
    names = zs3.server_names(root)
    return list(filter(is_locked_by_others, (f"{root}/.locks/{name}" for name in names)))


def retiring_advice(root: str) -> str:
    """Return a sentence to append, about making a former data directory an ordinary directory."""
    if not is_data_directory(Path(root)):  # other applications have a .locks too
        return ""
    if server_locks(root) or os.path.isfile(f"{root}/.backup.json"):
        return ""
    return f". If no server will use it again, run `rm -r {shlex.quote(f'{root}/.locks')}`"


def unmarking_commands(path: Path) -> list[str]:
    """Return a command to remove each mark that a server has given a bucket's directory or disk."""
    marks = (name for name in zs3.attribute_names(str(path)) if name.startswith(f"{zs3.XATTR}."))
    commands = [shlex.join(["setfattr", "-x", name, str(path)]) for name in marks]
    temp = f"{path}/{zs3.TEMP_DIRECTORY}"
    marks = (name for name in zs3.sorted_names(temp) if name.startswith("disk-"))
    return commands + [shlex.join(["rmdir", f"{temp}/{name}"]) for name in marks]


def check_not_served(path: str, neighbors: Sequence[str] = (), is_bucket: bool = False) -> None:
    """Raise ValueError if a server would serve the files below `path`, such as the secret keys.

    The directories on the way to the path tell. Up to 1.12.0, a bucket that is a link within one
    disk could lack a mark, so the links in the data directories `neighbors` are followed too.
    If the path `is_bucket`, it may have a mark from its earlier use. Nothing marks a directory
    that is served only through a link inside a bucket, or only by a --read-only server.
    """
    real = Path(os.path.realpath(path))
    absolute = Path(os.path.abspath(path))
    linked = {each for root in neighbors for each in linked_buckets(root, str(real), str(absolute))}
    for place in (real, *real.parents, absolute, *absolute.parents):
        remedy = [] if is_bucket and place == real else unmarking_commands(place)
        is_inside = zs3.is_bucket_name(place.name) and is_data_directory(place.parent)
        problem = (
            f"{place} is a bucket, or would become one, so a zs3 server would serve everything in"
            " it as objects, even secret keys. Choose a directory outside every data directory and"
            " bucket, or in a container, another volume"
        )
        if is_inside:
            raise ValueError(
                f"{problem}. A server has used {place.parent} as its data directory"
                + retiring_advice(str(place.parent))
            )
        if str(place) in linked:
            raise ValueError(problem)
        if remedy:
            raise ValueError(f"{problem}. If it is no longer a bucket, run `{' && '.join(remedy)}`")


def check_new_data_directory(path: str) -> None:
    """Like check_not_served, for a command that can also add to an existing data directory."""
    if not is_data_directory(Path(path)):
        check_not_served(path)
