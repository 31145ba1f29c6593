"""The keys on a target that hold the mirror's own data. `zs3 restore` does not copy them.

With --mirror-configuration, each bucket on the target has these objects. Without it, a bucket has
only the locks, and the settings that protect something:

    .zs3-mirror/configuration/NAME   the body of PUT ?NAME, or nothing if that is not configured
    .zs3-mirror/locks/SHA256_OF_KEY  the versions of a key with their locks, newest first, as JSON

A target that leaves keys out of its listings gets an object for each such key:

    .zs3-mirror/unlisted/SHA256_OF_KEY  the key
"""

import re

from zs3 import sha256_hex

from ..server.features.public_access import BLOCK, POLICY

CONFIGURATION_PREFIX = ".zs3-mirror/configuration/"
LOCKS_PREFIX = ".zs3-mirror/locks/"
UNLISTED_PREFIX = ".zs3-mirror/unlisted/"
HASHED_KEY = re.compile(f"({re.escape(LOCKS_PREFIX)}|{re.escape(UNLISTED_PREFIX)})[0-9a-f]{{64}}")
VERSIONING_NAME = "versioning"  # its object has only the state, such as Enabled
LOCK_NAME = "object-lock"
# The subresources of a bucket that are saved and restored, in the order in which they are applied.
CONFIGURATION_NAMES = (LOCK_NAME, "cors", "lifecycle", "website", BLOCK, POLICY)
SAVED_NAMES = (*CONFIGURATION_NAMES, VERSIONING_NAME)
# These are saved and restored without an option, if they have the text that protects something.
PROTECTIVE_TEXTS = {
    LOCK_NAME: b"ObjectLockEnabled>Enabled<",
    BLOCK: b">true<",
    POLICY: b'"Deny"',
}
PROTECTION_NAMES = tuple(PROTECTIVE_TEXTS)
RISKY_NAMES = (POLICY, "lifecycle")  # these settings can expose or expire restored objects
DIGEST = "x-amz-meta-md5"  # with SSE-KMS, the ETag would not show whether a document is current
# Metadata of saved locks: a digest of the source's versions, if the document has just their locks.
SOURCE_DIGEST = "x-amz-meta-zs3-source"
# The stored headers of the object-lock extension. The retention is a mode, a space and a date.
RETENTION = "x-amz-object-lock-mode"
LEGAL_HOLD = "x-amz-object-lock-legal-hold"
# Metadata of a saved document that was sent before earlier changes of its bucket. Before 1.10.0,
# a version had it if it was sent after a newer version, so `zs3 restore` must not make it current.
OUT_OF_ORDER = "x-amz-meta-zs3-out-of-order"
GONE = "gone"  # its value for one of RISKY_NAMES that the source no longer has
UNSAVED = "unsaved"  # its value for these once the source runs without --mirror-configuration
PROBE_PREFIX = "zs3-probe-"
PROBE_KEY = re.compile(rf"[/ ]?{PROBE_PREFIX}[0-9a-f]{{16}}(//?x|\\x|/| |e\u0301|\u00e9)?")
# A probe is empty, unless the target has stored this request for tags as an object.
PROBE_TAGGING = b"<Tagging><TagSet><Tag><Key>zs3</Key><Value>probe</Value></Tag></TagSet></Tagging>"
PROBE_SIZES = (0, len(PROBE_TAGGING))


def protects(name: str, document: bytes) -> bool:
    """Return whether a bucket's setting locks objects, or denies access."""
    return name in PROTECTIVE_TEXTS and PROTECTIVE_TEXTS[name] in document


def is_configuration_key(key: str) -> bool:
    """Return whether a key is one under which the mirror saves a bucket's configuration."""
    return key.startswith(CONFIGURATION_PREFIX) and key[len(CONFIGURATION_PREFIX) :] in SAVED_NAMES


def is_reserved(key: str) -> bool:
    """Return whether a key is one under which the mirror saves its own data."""
    return is_configuration_key(key) or bool(HASHED_KEY.fullmatch(key))


def locks_key(key: str) -> str:
    """Return the key under which the locks of a key's versions are saved."""
    return LOCKS_PREFIX + sha256_hex(key.encode())


def unlisted_key(key: str) -> str:
    """Return the key of the object that records an unlisted key."""
    return UNLISTED_PREFIX + sha256_hex(key.encode())
