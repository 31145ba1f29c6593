"""The directories in .index/set-aside, where repairs and merges leave files for the operator."""

import contextlib
import re
import secrets
import shutil
import time
from pathlib import Path

import zs3
from zs3 import sync
from zs3_dist import SavedFile

CHECK_HARDWARE = "Check the node's disk and memory."
UNREADABLE = "unreadable"  # see `unreadable_databases`
BEFORE_LOSS = "before-loss-"  # see `save_before_loss`
INCOMPLETE = "incomplete"  # see `Rejoin._save`
MAX_SAVED = 10  # directories that the status lists for each node


def new_aside_directory(index: Path, reason: str) -> Path:
    """Create a directory below .index/set-aside, which the status shows until it is deleted.

    Anyone can read the status, so `reason` must name no bucket and no key."""
    moment = re.sub("[-:]", "", zs3.iso_date(time.time())[:19])
    directory = index / "set-aside" / f"{moment}Z-{secrets.token_hex(2)}"
    directory.mkdir(parents=True)
    try:
        write_reason(directory, reason)
        sync(directory, directory.parent, index)
    except OSError:
        shutil.rmtree(directory)
        raise
    return directory


def write_reason(directory: Path, reason: str) -> None:
    """Set what the status says about a directory in .index/set-aside."""
    (directory / "reason.txt").write_text(f"{reason}\n", encoding="utf-8")
    sync(directory / "reason.txt")


def keeps_blocks(directory: Path) -> bool:
    """Return whether a directory in .index/set-aside suspends garbage collection."""
    markers = UNREADABLE, INCOMPLETE, f"{BEFORE_LOSS}*"
    return any(list(directory.glob(marker)) for marker in markers)


def saved_files(data: Path) -> list[SavedFile]:
    """Return the path and the reason of everything that repairs have left for the operator."""
    saved: list[SavedFile] = []
    for name in zs3.sorted_names(str(data / ".index" / "set-aside"))[-MAX_SAVED:]:
        path = f".index/set-aside/{name.rstrip('/')}"
        reason = "A repair or a merge has saved files. Review them."
        with contextlib.suppress(OSError, ValueError):  # release 1.7 wrote no reason
            text = (data / path / "reason.txt").read_text(encoding="utf-8")
            reason = text[:500].strip() or reason
        saved.append({"path": path, "reason": reason, "keeps_blocks": keeps_blocks(data / path)})
    if count := len(zs3.sorted_names(str(data / ".cas" / "bad"))):
        reason = f"Corrupted copies of blocks were set aside: {count}. {CHECK_HARDWARE}"
        saved.append({"path": ".cas/bad/*", "reason": reason, "keeps_blocks": False})
    return saved


def unreadable_databases(index: Path) -> list[Path]:
    """Return the marker file of each database that was set aside because it was unreadable.

    A marker has the node's previous ID and the other members' addresses. It suspends garbage
    collection, because the database may have the only reference to a block. See
    `Membership.resume_collection_if_safe`."""
    return list(index.glob(f"set-aside/*/{UNREADABLE}"))


def may_be_only_copy(saved: SavedFile) -> bool:
    """Return whether one of the `saved_files` may have data that no other node has."""
    return not saved["path"].startswith(".cas/bad")
