"""POSIX ACLs, in the form in which Linux keeps them in extended attributes."""

import struct

ANY_ID = 0xFFFFFFFF
OWNER, USER, GROUP, MASK, OTHERS = 0x01, 0x02, 0x04, 0x10, 0x20


def encode_acl(entries):
    """Return the attribute's value. Each entry has a tag, the permission bits and an ID."""
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
