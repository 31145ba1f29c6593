"""Replaces a node's whole database in a way that survives a crash."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import zs3
from zs3 import sync
from zs3_dist import LOCAL_SETTINGS, Corrupted, Log, LogPoint, connect, remove_database


def swap_database(new: Path, path: str) -> None:
    """Replace the database at `path` with the closed database `new`.

    A single rename would pair the new database with the old write-ahead log. So the rename to
    ".next" commits the swap, and `finish_swap` does the rest, at the next start if necessary."""
    sync(new)
    new.replace(f"{path}.next")
    finish_swap(path)


def finish_swap(path: str) -> None:
    """Replace the database at `path` with PATH.next, if `swap_database` has left that file.

    Each step is flushed before the next, so that a crash cannot pair the new database with the old
    write-ahead log."""
    if os.path.exists(f"{path}.next"):
        sync(Path(path).parent)
        for suffix in "-wal", "-shm":
            Path(path + suffix).unlink(missing_ok=True)
        sync(Path(path).parent)
        os.replace(f"{path}.next", path)
        sync(Path(path).parent)


class ReplaceableLog(Log):
    """A log whose whole database can be saved, emptied, or replaced with another database."""

    is_read_only = False  # whether its directory is, according to `Reclaim`

    def buckets_changed(self) -> None:
        """Make the server read the buckets' configurations again."""
        zs3.forget_buckets()

    def forget_all(self) -> None:
        """Delete the log and the metadata. The member then catches up as after a power failure."""
        with self.lock:
            try:
                with self.syncing(True), self.transaction():
                    self._delete_all()
                    self._start_empty()
                    self.set_meta("lost", "yes")  # the stored form of `has_amnesia`
                    self.set_meta("confirmed", "")  # no quorum has checked the new log
                self.generation += 1
            finally:
                self.read()  # reload the attributes from the database

    def replace_with(
        self,
        other: ReplaceableLog,
        on_swap: Callable[[], object] = lambda: None,
        /,
        **settings: str,
    ) -> None:
        """Replace this database with `other` in one step, even if this one is corrupted.

        The member keeps its term and LOCAL_SETTINGS, and gets these other `settings`. `on_swap` is
        called at the point of no return."""
        with self.lock:
            # The setting "memory" identifies the machine's boot and the data directory. If it is
            # unreadable, "unknown" makes the next start assume a power failure.
            local = {"memory": "unknown"}
            for name in LOCAL_SETTINGS:
                with contextlib.suppress(Corrupted):  # the setting is lost
                    local[name] = self.meta(name)
            other.flush(**(local | settings), term=self.term)
            self._swap_file(other, on_swap)
            self.generation += 1
            # Forget what was wrong with the old database, including any lost end of its log.
            self.anchored_index = 0
            self.read()
            self.is_suspect = False
            self.damage = ""
            self.failure = ""
            self.changed.notify_all()

    def _swap_file(self, other: ReplaceableLog, on_swap: Callable[[], object]) -> None:
        """Put a copy of `other` in the place of this database's file, and open it.

        The old file is not overwritten, because it may have sectors that cannot be read."""
        copy = Path(self.path).with_name("repair-new.db")
        old = self._db
        remove_database(str(copy))
        try:
            other.save_as(copy)
            on_swap()
            try:
                swap_database(copy, self.path)
                self.open()
            except BaseException:
                # Setting `damage` withdraws the node: the old files must take no more changes.
                self.damage = self.damage or "its replacement was interrupted"
                raise
        finally:
            remove_database(str(copy))
        old.close()  # SQLite notices that its file is gone, and leaves the new files alone

    def install_offline(self, path: str) -> None:
        """Like `install`, for a database that no other thread uses.

        This needs half the space, because a write-ahead log would hold each page a second time."""
        self.rows("PRAGMA journal_mode=DELETE")
        try:
            self.install(path)
        finally:
            self._db.close()
            self.open()

    def save_as(self, path: Path) -> None:
        """Copy the database page by page, which also works if it is corrupted."""
        with self.lock, contextlib.closing(connect(path)) as target:
            self._db.backup(target)

    @contextlib.contextmanager
    def trial(self) -> Iterator[None]:
        """Undo all changes to the metadata that are made within this context."""
        with self.lock:
            # A new row is stamped with the position of its entry. Pretend to apply the next entry.
            self.stamp = self.applied.position + 1
            self.rows("BEGIN")
            try:
                yield
            finally:
                self._db.rollback()
                self.read()  # reload the state that is cached in memory


def apply_all(log: Log, entries: Iterable[str]) -> None:
    """Apply committed entries to a database other than the node's own."""
    for entry in entries:
        with log.lock:
            log.commit(entry)
        log.changed_blocks.clear()  # only the node's own log has a job that consumes these


def entry_after(log: Log, position: int) -> str:
    """Return the verified entry that follows a position, or "" if the log lacks it."""
    digest = log.digest(position)
    return next(log.entries(LogPoint(position, digest)), "") if digest else ""
