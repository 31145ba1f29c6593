"""Gives an upload the group, mode and POSIX ACL of its directory, and keeps private files so."""

import contextlib
import stat
from operator import attrgetter

from zs3 import (
    ACCESS_ACL,
    DEFAULT_ACL,
    NO_PERMISSIONS,
    Files,
    cached_briefly,
    closest_directory,
    extra_flush,
    no_sync,
    os,
    sync_attribute,
)

_permissions = attrgetter("st_mode", "st_uid", "st_gid")


def read_umask() -> int:
    """Return the umask. Call this before threads start, since only setting it reveals it."""
    umask = os.umask(0o077)
    os.umask(umask)
    return umask


UMASK = read_umask()


def read_acl(path: str, name: str) -> bytes:
    """Return one of a file's POSIX ACLs, or b"" if it has none."""
    try:
        return os.getxattr(path, name) if name in os.listxattr(path) else b""
    except AttributeError, OSError:  # not Linux, or a disk without ACLs
        return b""


def inherited(directory: str) -> tuple[int | None, bytes]:
    """Return the group (if it is setgid) and the default ACL that a directory gives to new files.

    If the directory does not exist yet, its closest existing parent decides.
    """
    directory, status = closest_directory(directory)
    group = status.st_gid if status.st_mode & stat.S_ISGID else None
    return group, read_acl(directory, DEFAULT_ACL)


def permissions_source(files: Files, directory: str) -> str:
    """Return the directory whose permissions an upload to `directory` has yet to inherit, or "".

    Usually, the temporary directory has already given it the same group and ACL.
    """
    first, _, rest = directory.removeprefix(f"{files.root}/").partition("/")
    bucket = rest.partition("/")[0] if first == ".keys" else first
    if first == ".keys":
        directory = files.directory(bucket)
    is_same = inherited(directory) == inherited(files.temp_folder(bucket))
    return "" if is_same else directory


def set_permissions(path: str, group: int, acl: bytes, mode: int) -> None:
    """Give a file a group, an ACL and a mode. What cannot be set makes the file more private."""
    try:
        os.chown(path, -1, group)
    except OSError as error:  # the server is not in that group, so its own group must get nothing
        if error.errno not in NO_PERMISSIONS:
            raise
        mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
    if acl:
        os.setxattr(path, ACCESS_ACL, acl)
    elif read_acl(path, ACCESS_ACL):
        os.removexattr(path, ACCESS_ACL)
    os.chmod(path, mode)


def inherit_permissions(temp: str, directory: str) -> None:
    """Give a temporary file the group, ACL and mode that it would have got in `directory`."""
    group, acl = inherited(directory)
    mode = 0o666 & ~UMASK
    if acl:  # the default ACL becomes the file's ACL, and takes the place of the umask
        os.setxattr(temp, ACCESS_ACL, acl)
        mode = os.stat(temp).st_mode & 0o666
    set_permissions(temp, os.getegid() if group is None else group, acl, mode)


def keep_private(temp: str, path: str, old: os.stat_result) -> None:
    """Give a temporary file the permissions of the file that it replaces, unless those are open."""
    acl = read_acl(path, ACCESS_ACL)
    if old.st_mode & 0o044 == 0o044 and not acl:
        return
    new = os.stat(temp)
    if (old.st_mode, old.st_gid, acl) != (new.st_mode, new.st_gid, read_acl(temp, ACCESS_ACL)):
        others = old.st_mode & new.st_mode & 0o006
        set_permissions(temp, old.st_gid, acl, 0o600 | old.st_mode & 0o060 | others)
    with contextlib.suppress(PermissionError):  # only root can leave the file to its owner
        os.chown(temp, old.st_uid, -1)


def excluded_users(files: Files, directory: str) -> int:
    """Return the mode bits of the users who can enter the data directory, but not `directory`.

    If the directory does not exist, its closest existing parent decides. Raises ServiceUnavailable
    if its bucket's disk is missing.
    """
    bucket = directory.removeprefix(f"{files.root}/").partition("/")[0]
    directory, _ = closest_directory(directory)
    directory = os.path.realpath(directory)
    root = os.path.join(os.path.realpath(files.root), "")
    group, _ = inherited(files.root)
    excluded = 0
    while not root.startswith(os.path.join(directory, "")) and os.name == "posix":
        status = os.stat(directory)
        if not status.st_mode & stat.S_IXOTH:
            excluded |= stat.S_IRWXO
            is_our_group = status.st_gid == (os.getegid() if group is None else group)
            if not (is_our_group and status.st_mode & stat.S_IXGRP):
                excluded |= stat.S_IRWXG
        directory = os.path.dirname(directory)
    files.confirm_disk(bucket)  # an empty mount point has other permissions
    return excluded


def excluded_from_key(files: Files, bucket: str, key: str) -> int:
    """Like excluded_users, for the directory in which a key's literal file would be."""
    directory = os.path.dirname(f"{files.directory(bucket)}/{key}")
    try:
        return int(cached_briefly(excluded_users, files, directory))
    except FileNotFoundError:  # it has just been removed
        return 0


def exclude_users(path: str, excluded: int) -> None:
    """Remove mode bits from a file or directory, unless its disk has no permissions."""
    with contextlib.suppress(PermissionError):  # it belongs to another user
        if excluded and (mode := stat.S_IMODE(os.stat(path).st_mode)) & excluded:
            os.chmod(path, mode & ~excluded)


def settle_permissions(
    files: Files, temp: str, path: str, bucket: str, old: os.stat_result | None, excluded: int
) -> None:
    """Give a flushed temporary file its final permissions, before it is renamed to `path`.

    An upload gets the permissions that it would have got at `path`, unless that would show it to
    more people than `old`, the file that it replaces. Any file loses the mode bits `excluded`.
    """
    is_upload = bucket[0] != "." and not temp.endswith(".link")  # a version keeps its permissions
    source = cached_briefly(permissions_source, files, path.rpartition("/")[0]) if is_upload else ""
    old = old if is_upload else None
    if not (source or old or excluded):
        return
    flushed = cached_briefly(
        extra_flush, files, temp.rpartition("/")[0]
    ) == "permissions" and os.stat(temp)
    try:
        if source:
            inherit_permissions(temp, source)
        if old:
            keep_private(temp, path, old)
    except OSError as error:
        if error.errno not in NO_PERMISSIONS:
            raise
    exclude_users(temp, excluded)  # last, because inherited permissions can be wider
    if (source or old) and files.sync is not no_sync:
        sync_attribute(temp, ACCESS_ACL)
    if flushed and _permissions(flushed) != _permissions(os.stat(temp)):
        files.sync(temp)
