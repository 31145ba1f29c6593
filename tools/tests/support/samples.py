"""Keys, bodies and other values that tests of several subjects use."""

import random
import sys

from support.checksums import sha256_hex
from support.signatures import percent

MISSING_KEY = "there/is/nothing/here"
MIN_PART = 64  # --min-part-size of the servers under test: small parts make fast tests

DAY = 86400

AWKWARD_KEYS = [
    "a/b",  # conflicts with the key "a", which the tests store first
    "a/", "a//b", "a///", "/a", "//", "/", "dir/", "dir/sub/", "a-b", "a.b", "a0", "a b", "a+b",
    "a%b", "a%2Fb",
    "a%20b", "a&b=c", "a;b", "a?b", "a#b", "a:b", "a*b", "a|b", "a\\b", "a\"b'c", "<a>&amp;</a>",
    "]]>",
    " leading and trailing ", "~", "$@!()=,", ".hidden", "a/.b", "...", "a/...", "-rf", "CON", "a.",
    "n" * 255, "n" * 256, "n" * 1000, "é" * 127 + "/" + "é" * 128, "x/" * 400 + "x",
    "/".join("y" * 255 for _ in "1234"),
    "日本語/キー", "e\u0301", "\u00e9", "🪣/🪣", "\ufeffbom", "\uffff",
    "\U0010ffff", "\u2028", "\u0085",
    "tab\there", "line\nfeed", "carriage\rreturn", "\x01\x1f", "\x7f", "nul\x00byte",
    ".uploads/x", ".tmp/x", ".meta/x", ".keys/x", ".zs3", ".zs3/x", ".locks/x", "_zs3/health",
    "a.tmp", "a.meta", "a~",
    ".node_id", ".cas/ab/x", ".index/x", "k.zs3", "a/.zs3-dir", ".DS_Store", "lost+found",
]  # fmt: skip


def is_possible(key: str) -> bool:
    """Return whether the key fits in a path. macOS allows 1,023 bytes for the whole path."""
    return sys.platform != "darwin" or len(percent(key)) < 850


AWKWARD_KEYS = [key for key in AWKWARD_KEYS if is_possible(key)]

DATA = random.Random(7).randbytes(3500)

FRAMING_ERRORS = ("IncompleteBody", "InvalidChunkSizeError", "InvalidRequest")

PARTS = [b"a" * MIN_PART, b"b" * (MIN_PART + 7), b"c"]

# The credentials in the examples of the S3 API reference.
EXAMPLE = ("", "AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")
EMPTY_SHA256 = sha256_hex(b"")

# An access key that no server knows.
STRANGER = ("", "AKIASTRANGER", "whatever")

EVERY_ATTRIBUTE = {"x-amz-object-attributes": "ETag,Checksum,ObjectParts,StorageClass,ObjectSize"}

# Values for conditional headers. A test replaces SAME by the ETag of its object.
OTHER = '"0123456789abcdef0123456789abcdef"'
PAST, FUTURE = "Mon, 01 Jan 2001 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
SAME = "{etag}"
