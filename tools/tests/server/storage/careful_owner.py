"""An owner who cares about file permissions, and requests that have to keep them."""

import contextlib
import os

from support.client import tagging
from support.versions import delete, id_of, set_versioning
from tools.tests.server.storage.posix_acls import (
    ANY_ID,
    GROUP,
    MASK,
    OTHERS,
    OWNER,
    USER,
    encode_acl,
)
from zs3_tools.server.storage.permissions import DEFAULT_ACL

BUCKETS = {"plain": 0o755, "closed": 0o700, "shared": 0o2770, "listed": 0o750}
FOLDERS = {"plain/team": 0o2775, "plain/inner": 0o700}
# Together, these are too large for an extended attribute of ext4.
TAGS = [(f"{number}{'t' * 120}", "w" * 250) for number in range(10)]
LARGE = {"x-amz-meta-a": "v" * 1800, "x-amz-tagging": "&".join(map("=".join, TAGS))}


def prepare_directories(data):
    """Create the buckets, and in each of them, two private files of another application."""
    group = max([os.getegid(), *os.getgroups()]) if os.geteuid() else 2500
    for name, mode in (BUCKETS | FOLDERS).items():
        (data / name).mkdir(parents=True)
        if mode & 0o2000:
            os.chown(data / name, -1, group)
        (data / name).chmod(mode)
    entries = [(OWNER, 7, ANY_ID), (USER, 4, 2600), (GROUP, 0, ANY_ID), (MASK, 7, ANY_ID)]
    os.setxattr(data / "listed", DEFAULT_ACL, encode_acl([*entries, (OTHERS, 4, ANY_ID)]))
    for bucket in BUCKETS:
        for name in "secret", "foreign":
            (data / bucket / name).touch(0o600)


def change_objects(s3):
    for key in "a/b/c", "a", "odd//key", "odd//key", "folder/", "secret", "team/k", "inner//k":
        s3.put(key, b"content").ok()
    for number in range(4):  # some have the same size and second
        s3.put("quick", b"%d" % number, **LARGE).ok()
    s3.put("quick").ok()
    s3.copy("a", "copy").ok()
    s3.copy("copy", "copy", x_amz_metadata_directive="REPLACE", **LARGE).ok()
    s3.on_key("PUT", "copy", "tagging", tagging(TAGS)).ok()
    s3.on_key("DELETE", "copy", "tagging").ok()
    for key in "copy", "foreign":
        s3.on_key("PUT", key, "acl", headers={"x-amz-acl": "public-read"}).ok()
    s3.multipart("team/parts", [b"part"]).ok()
    s3.delete("copy").ok()
    s3.delete_objects(["a", "a/b/c", "folder/", "quick"]).ok()


def change_versions(s3):
    set_versioning(s3, "Enabled")
    for key in "foreign", "odd//key", "inner/k":
        ids = [id_of(s3.put(key, b"same", **headers)) for headers in ({}, LARGE, LARGE)]
        s3.on_key("PUT", key, {"tagging": "", "versionId": ids[0]}, tagging([("a", "b")])).ok()
        for version in id_of(s3.delete(key)), ids[2], ids[0], ids[1]:
            delete(s3, key, version).ok()
    set_versioning(s3, "Suspended")
    s3.put("secret").ok()
    s3.delete("secret").ok()


def use_buckets(server):
    for bucket in BUCKETS:
        with contextlib.closing(server.client(bucket)) as s3:
            change_objects(s3)
            change_versions(s3)
