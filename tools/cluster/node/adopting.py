"""Makes a running node continue with another database. Snapshots, merges and repairs end here."""

import contextlib
import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from zs3 import LOG, S3Error, sync
from zs3_dist import DISK_ERRORS, Log, LogPoint, node_hex, remove_database

from ..database.download import require
from ..database.replaceable_log import ReplaceableLog
from ..database.set_aside import BEFORE_LOSS, new_aside_directory, write_reason
from .phased_cluster import PhasedCluster


def save_database(cluster: PhasedCluster, directory: Path) -> bool:
    """Keep a copy of a database that is about to be replaced. Return whether that was possible."""
    path = directory / "records.db"
    try:
        if not cluster.blocks.has_room(2 * cluster.log.file_bytes()):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        cluster.log.save_as(path)
        sync(path, directory)
    except DISK_ERRORS as error:
        LOG.warning("cannot save the previous metadata as %s: %s", path, error)
        remove_database(str(path))
        return False
    LOG.warning("saved the previous metadata as %s", path)
    return True


def save_aside(cluster: PhasedCluster, reason: str) -> Path:
    """Save the database in a new directory of .index/set-aside, and return that directory.

    The status shows `reason` only once the copy is on the disk. Raises SlowDown or OSError."""
    unfinished = "It has begun to save its metadata, but has not finished. That copy is of no use."
    directory = new_aside_directory(Path(cluster.log.path).parent, unfinished)
    if not save_database(cluster, directory):
        shutil.rmtree(directory)
        raise S3Error("SlowDown", "The previous metadata cannot be saved.")
    write_reason(directory, reason)
    return directory


def save_before_loss(cluster: PhasedCluster, lossy: str) -> None:
    """Save this node's intact database before it is replaced with a database that has lost rows.

    `lossy` is the first log position after an operator accepted that loss, or "" for no loss.
    Raises SlowDown or OSError if the database cannot be saved."""
    log = cluster.log
    index = Path(log.path).parent
    marker = f"{BEFORE_LOSS}{lossy}"
    is_new_loss = lossy not in ("", log.meta("lossy"))  # the setting names the previous loss
    is_saved = any(index.glob(f"set-aside/*/{marker}"))
    if not is_new_loss or is_saved:
        return
    if not log.is_confirmed:  # this node is still joining, so it has nothing of its own to save
        return
    require(cluster.blocks.ask_for_room(2 * log.file_bytes()))
    reason = (
        "It has saved its metadata, which may have what other nodes have lost."
        " No garbage is collected while you keep it. Check that you miss no objects."
    )
    directory = save_aside(cluster, reason)
    # The saved database may still have the lost rows. The marker file protects their blocks,
    # because it suspends garbage collection.
    (directory / marker).touch()
    sync(directory)


class Occasion(NamedTuple):
    """Why a node replaces its database, and what follows from that."""

    was_intact: bool  # the old database may have rows that the others have lost
    must_save: bool  # without room to save the old database, the node must keep it
    keeps_vote: bool  # the new database continues the same log, so no promise is forgotten


CAUGHT_UP = Occasion(was_intact=True, must_save=False, keeps_vote=True)
MERGED = Occasion(was_intact=True, must_save=False, keeps_vote=False)
OUTVOTED = Occasion(was_intact=True, must_save=True, keeps_vote=True)
REPAIRED = Occasion(was_intact=False, must_save=False, keeps_vote=True)
PARTLY_REPAIRED = Occasion(was_intact=False, must_save=True, keeps_vote=True)


def _raft_settings(cluster: PhasedCluster, other: Log, occasion: Occasion) -> dict[str, str]:
    """Return the stored Raft state with which this node continues in the database `other`.

    The setting "lost" stores `Log.has_amnesia`, "confirmed" stores `Log.is_confirmed`, and
    "rejoining" the addresses that the node is catching up with. An empty text means no or none."""
    log = cluster.log
    if not occasion.keeps_vote:  # the node forgets the entries that it has accepted
        return {"lost": "yes", "confirmed": ""}
    # A longer log has already decided the entry that is pending here.
    pending = log.pending if other.applied == log.applied else None
    return {
        "pending": " ".join(pending or ()),
        "lost": "yes" if log.has_amnesia else "",
        "rejoining": " ".join(cluster.joining.rejoining),
    }


def adopt(
    cluster: PhasedCluster,
    other: ReplaceableLog,
    occasion: Occasion,
    end: LogPoint,
    reason: str = "",
    save_more: Callable[[Path], object] = lambda directory: None,
) -> None:
    """Verify the database `other`, and replace this node's database with it.

    `occasion` says which precautions this kind of replacement needs. If a `reason` is given, a new
    directory is created for the operator: `save_more` may write files to it, and then the old
    database is saved in it.

    Raises DISK_ERRORS, or SlowDown if this node's log no longer ends at `end`."""
    log = cluster.log
    index = Path(log.path).parent
    other.verify()
    if occasion.was_intact and other.cluster == log.cluster:
        # "lossy" is set if `other` has lost rows, and an operator has accepted that loss. This node
        # may still have the rows, so it then saves its database even without a `reason`.
        save_before_loss(cluster, other.meta("lossy"))
    with contextlib.ExitStack() as undo:
        if reason:
            directory = new_aside_directory(index, reason)
            undo.callback(shutil.rmtree, directory)  # the next attempt starts over
            save_more(directory)
            if not save_database(cluster, directory) and occasion.must_save:
                raise OSError(errno.EIO, "the previous metadata cannot be saved.")
        with log.lock:
            require(log.applied == end)
            settings = _raft_settings(cluster, other, occasion)
            is_new_log_shorter = other.applied.position < max(end.position, log.anchored_index)
            if is_new_log_shorter:
                # The anchor file records how long the old log was. At the next start, `check_end`
                # would conclude from it that the new, shorter log has lost entries.
                (index / "anchor").unlink(missing_ok=True)
                sync(index)
            keep_saved_files = undo.pop_all  # cancels the `rmtree`; called as the swap begins
            log.replace_with(other, keep_saved_files, node=node_hex(cluster.own.node), **settings)
    for peer in cluster.known.copy().values():  # they were compared with the old database
        peer.has_same_metadata = None
        peer.has_other_log = False
    cluster.changed_state(cluster.own.node)
