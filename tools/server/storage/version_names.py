"""The NAMEs of versions on disk, which versioned_files.py describes."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Mapping
from urllib.parse import unquote

from zs3 import ACL, BYTE_CODES, NULL, OLD_CODES, VERSION_ID, ObjectInfo, VersionName, sha256_hex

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
Place = tuple[str, str]  # a bucket and a key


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
