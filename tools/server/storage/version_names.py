"""The NAMEs of versions on disk, which versioned_files.py describes."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Mapping

from zs3 import ACL, VERSION_ID, id_of, sha256_hex

from .versions import NOT_INHERITED


def as_version(headers: Mapping[str, str]) -> dict[str, str]:
    """Return an object's headers for a request by version ID, which inherits no bucket ACL."""
    return {**headers, ACL: headers.get(ACL) or NOT_INHERITED}


# The stored headers that are described above.
NULL_NAME = "zs3-null"
SINCE = "zs3-noncurrent"
MARKER_SUFFIX = "m"  # ends the NAME of a delete marker
MAX_FOLDERS = 400  # how many of a key's slashes become directories; paths and recursion are limited
NAME_FORM = re.compile("[0-9a-f]{16}([0-9a-f]{8}|null)m?")
Place = tuple[str, str]  # a bucket and a key


def name_header(name: str, key: str) -> dict[str, str]:
    """Return the stored header that records a NAME.

    For the null version, it includes a hash of the key. If the file is copied to another key along
    with its attributes, it then does not replace that key's null version.
    """
    is_null = id_of(name) == "null"
    return {NULL_NAME: name + sha256_hex(key.encode())[:8]} if is_null else {VERSION_ID: name}


def in_folders(encoded: str) -> str:
    """Split an encoded key into a directory per slash, so that no directory grows too large."""
    return encoded.replace("+2F", "+2F/", MAX_FOLDERS)


def as_versions_directory(encoded: str) -> str:
    """Return the path of the directory for an encoded key's saved versions."""
    return in_folders(encoded) + "!!"


def saved_names(directory: str) -> list[str]:
    """Return the NAMEs in a key's directory of saved versions, newest first."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        return []
    return sorted(filter(NAME_FORM.fullmatch, names))  # other programs can add files


def leftover_markers(saved: list[str], current: str) -> list[str]:
    """Return the delete markers among saved NAMEs that are newer than the NAME `current`."""
    if current == "null":
        return []
    return [
        *itertools.takewhile(lambda name: name.endswith(MARKER_SUFFIX) and name < current, saved)
    ]
