"""The NAMEs of versions on disk, which versioned_files.py describes."""

import contextlib
import itertools
import re
from collections.abc import Mapping
from urllib.parse import unquote

from zs3 import (
    ACL,
    BYTE_CODES,
    NULL,
    OLD_CODES,
    VERSION_ID,
    ObjectInfo,
    VersionName,
    os,
    sha256_hex,
)

from .versions import NOT_INHERITED


def as_version(headers: Mapping[str, str]) -> dict[str, str]:
    """Return an object's headers for a request by version ID, which inherits no bucket ACL."""
    return {**headers, ACL: headers.get(ACL) or NOT_INHERITED}


# The stored headers that versioned_files.py describes.
NULL_NAME = "zs3-null"
SINCE = "zs3-noncurrent"
NAMELESS = VersionName(NULL)  # stands for the NAME of a current null version that has none
MAX_FOLDERS = 400  # how many of a key's slashes become directories; paths and recursion are limited
NAME_FORM = re.compile("[0-9a-f]{16}([0-9a-f]{8}|null)m?")
type Place = tuple[str, str]  # a bucket and a key


def name_header(name: VersionName, key: str) -> dict[str, str]:
    """Return the stored header that records a NAME.

    For the null version, it includes a hash of the key. If the file is copied to another key along
    with its attributes, it then does not replace that key's null version.
    """
    is_null = name.id == NULL
    return {NULL_NAME: name + sha256_hex(key.encode())[:8]} if is_null else {VERSION_ID: name}


def null_name_in(headers: Mapping[str, str], key: str) -> VersionName:
    """Return the NAME that name_header has recorded for a key's null version, or NAMELESS."""
    name = VersionName(headers.get(NULL_NAME, "")[:-8])
    return name if name and name_header(name, key).items() <= headers.items() else NAMELESS


def recorded_name(info: ObjectInfo) -> VersionName:
    """Return the NAME that a file has as its version ID, or NAMELESS."""
    return VersionName(info.headers.get(VERSION_ID, NAMELESS))


def in_folders(encoded: str) -> str:
    """Split an encoded key into a directory per slash, so that no directory grows too large."""
    return encoded.replace("+2F", "+2F/", MAX_FOLDERS)


def as_versions_directory(encoded: str) -> str:
    """Return the path of the directory for an encoded key's saved versions."""
    return in_folders(encoded) + "!!"


def key_of_saved(path: str) -> str:
    """Return the object key of a saved version, given its path in .versions/BUCKET."""
    codes = BYTE_CODES if path.startswith("!/") else OLD_CODES
    signs = dict.fromkeys([ord(code[0]) for code in codes.values()], "%")
    encoded = path.partition("!!")[0].replace("+2F/", "+2F").replace("!/", "")
    return unquote(encoded.translate(signs))


def saved_names(directory: str) -> list[VersionName]:
    """Return the NAMEs in a key's directory of saved versions, newest first."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        return []
    return [*map(VersionName, sorted(filter(NAME_FORM.fullmatch, names)))]  # there can be others


def leftover_markers(saved: list[VersionName], current: str) -> list[VersionName]:
    """Return the delete markers among saved NAMEs that are newer than the NAME `current`."""
    if current == NAMELESS:
        return []
    return [*itertools.takewhile(lambda name: name.is_marker and name < current, saved)]


def newest_time(directory: str) -> int:
    """Return an upper bound for the times in a key's saved NAMEs, or 0 if there are none.

    The bound is kept as the mtime of their directory, so that choosing a new NAME needs no
    listing, which can be long. The directory is listed after all if mtime equals ctime (the
    server crashed before keep_newest_time) or if the file system rounds times.
    """
    try:
        status = os.stat(directory)
    except FileNotFoundError:
        return 0
    if status.st_mtime_ns != status.st_ctime_ns and status.st_mtime_ns % 100:
        return status.st_mtime_ns
    return next((newest.time for newest in saved_names(directory)), 0)


def keep_newest_time(directory: str, nanoseconds: int) -> None:
    """Restore that bound after changing the directory. The clock may have been set back."""
    if nanoseconds:
        nanoseconds += nanoseconds % 100 == 0  # or it would look like a rounded time
        with contextlib.suppress(FileNotFoundError):  # the last saved version is gone
            os.utime(directory, ns=(nanoseconds, nanoseconds))


def may_have_leftovers(directory: str, newest: int, current: VersionName) -> bool:
    """Return whether a saved NAME may be as new as `current`. `newest` is from newest_time()."""
    # Don't rely on `newest` alone: btrfs can recover a name without its directory's date. But a
    # delete saves the current version before it adds its marker, unless both are null.
    is_saved = newest != 0 and os.path.lexists(f"{directory}/{current}")
    return current.id == NULL or is_saved or newest > current.time
