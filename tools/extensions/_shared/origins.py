"""The stored header that marks what `zs3 restore` has copied, and names the original."""

from __future__ import annotations

import hashlib

from zs3 import NO_RECORD, Version

ORIGIN = "zs3-restored"  # a stored header; clients never see those that begin with zs3-


def origin_of(remote: Version) -> str:
    """Return the value of ORIGIN for the copy of a remote version."""
    identity = f"{remote.key}\n{remote.id or 'null'}\n{remote.info.etag}"
    return f"{int(remote.info.modified)} {hashlib.sha256(identity.encode()).hexdigest()[:16]}"


def stored_origin(local: Version) -> str:
    """Return a local version's ORIGIN, or "" if it has been copied or edited since the restore."""
    origin = local.info.headers.get(ORIGIN, "")
    if local.is_marker:
        return origin
    date = origin.partition(" ")[0]
    is_untouched = date.isdecimal() and abs(int(date) - local.info.modified) <= 2  # FAT rounds
    return origin if is_untouched and not local.info.etag.endswith(NO_RECORD) else ""
