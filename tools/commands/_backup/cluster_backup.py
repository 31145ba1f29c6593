"""Copy a cluster's metadata and blocks into a backup, and note what makes it incomplete."""

import contextlib
import functools
import hashlib
import os
import sqlite3
import time
from collections.abc import Iterator

import zs3
import zs3_dist
from zs3 import VersionName

from ...server.serving.status_report import BLOCK_LOCKS
from .._command_line.admin_client import AdminClient
from .._copying.cluster_files import (
    block_name,
    bucket_settings_in,
    for_each_block,
    read_block,
    store_block,
    take_access_keys,
)
from .._copying.errors import write_error
from . import records
from .catalog import METADATA
from .cluster_snapshot import Mark, Snapshot, snapshot
from .contents import Contents
from .summaries import Summary

# For each key, its latest version or delete marker, and its number of versions.
KEYS = "SELECT bucket, MIN(name), SUM(name NOT GLOB '*m') FROM versions GROUP BY bucket, key"
MAYBE_PUBLIC = "SELECT bucket, head FROM versions WHERE instr(head, ?)"
HEARTBEAT_SECONDS = 5.0


class BlockLock:
    """While a node finds this file locked, no node of its cluster deletes an unused block.

    The file's date shows the backup's last progress, so that `zs3 status` can report a stall."""

    def __init__(self, root: str, destination: str) -> None:
        self._path = f"{root}/.locks/{BLOCK_LOCKS}{records.short_name(destination)}"
        self._due = 0.0

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        with zs3.flocked(self._path):
            try:
                self.note_progress()
                yield
            finally:
                zs3.discard(self._path)

    def note_progress(self) -> None:
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + HEARTBEAT_SECONDS
            with contextlib.suppress(OSError):  # the worst result is a warning about a stall
                os.utime(self._path, (time.time(),) * 2)


class ClusterBackup:
    """Its methods raise ValueError, OSError, ServerError or WriteError."""

    def __init__(self, contents: Contents, client: AdminClient, least: Mark) -> None:
        self._contents = contents
        self._manifest = contents.manifest
        self._root = contents.manifest.data_dir
        self._client = client
        self._least = least
        self._lock = BlockLock(self._root, contents.manifest.destination)

    def copy(self) -> None:
        # Or --read-only would serve the directory as if it had no buckets.
        self._contents.write(".node_id", "This is a cluster's backup. Use `zs3 restore-backup`.\n")
        key = self._client.key_fingerprint()
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._lock.held())  # first, so that no block of the snapshot goes
            stack.enter_context(self._client.keeping_alive())
            taken = stack.enter_context(
                snapshot(self._root, self._least, key, self._lock.note_progress)
            )
            self._count_objects(taken.db)
            self._save_metadata(taken)
            lost = for_each_block(taken.db, self._copy_block, self._contents.tally)
        if lost:
            self._manifest.faults.append(
                f"It lacks the content of {lost}. Start any nodes that are offline, and run"
                " `zs3 verify`, which names the objects that are lost."
            )

    def _count_objects(self, db: sqlite3.Connection) -> None:
        buckets = self._manifest.buckets
        settings = bucket_settings_in(db)
        self._manifest.access_keys = len(take_access_keys(settings))
        buckets |= {name: Summary() for name in settings}
        for bucket, latest, count in db.execute(KEYS):
            if summary := buckets.get(bucket):  # parts of multipart uploads are no objects
                is_current = not VersionName(latest).is_marker
                summary.objects += is_current
                summary.versions += count - is_current
        for bucket, head in db.execute(MAYBE_PUBLIC, [zs3.ACL]):
            acl = zs3_dist.parse_json(head)["info"].get("headers", {}).get(zs3.ACL, "")
            if summary := buckets.get(bucket):
                summary.public += acl.startswith("public")

    def _save_metadata(self, taken: Snapshot) -> None:
        digest = hashlib.sha256()
        path = f"{self._contents.target}/{METADATA}"
        try:
            with open(
                path, "xb", opener=functools.partial(os.open, mode=0o600)
            ) as copy:  # has keys
                while piece := taken.file.read(zs3.BLOCK_BYTES):
                    digest.update(piece)
                    self._contents.written_bytes += copy.write(piece)
                    self._lock.note_progress()
        except OSError as error:
            raise write_error(error, path) from None
        self._manifest.files[METADATA] = digest.hexdigest()

    def _copy_block(self, block: str) -> bytes | None:
        """Store a block of an earlier backup, of the node's disk or of any node, and return it."""
        self._lock.note_progress()
        backup, data = self._find_earlier(block)
        data = data or self._fetch(block)
        if data:
            self._contents.written_bytes += store_block(self._contents.target, block, data, backup)
        return data

    def _find_earlier(self, block: str) -> tuple[str, bytes | None]:
        """Return an earlier backup that has a block intact, and the block."""
        for backup in self._contents.earlier:
            with contextlib.suppress(OSError):  # it is reported like a corrupted block
                if data := read_block(backup, block):
                    return backup, data
            if os.path.exists(path := f"{backup}/{block_name(block)}"):
                self._contents.tally.progress.say(f"corrupted in an earlier backup: {path}")
                self._contents.corrupted_earlier += 1
                break
        return "", None

    def _fetch(self, block: str) -> bytes | None:
        with contextlib.suppress(OSError):  # the node gets the block from another node
            if data := read_block(self._root, block):
                return data
        data = self._client.block(block)
        return data if data and zs3_dist.block_hash(data) == block else None
