"""Write the database of a cluster's first node."""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import zs3
import zs3_dist

from ...cluster.database.access_keys import ACCOUNTS, KEYS_BUCKET, StoredKeys
from ...cluster.directory_lock import lock_directory
from ...cluster.merging import conflicts  # noqa: F401 - it adds the command "bring"
from ...cluster.node.identity import RESTORED
from ...server.accounts import Accounts
from ...server.storage.version_names import NULL_NAME, SINCE
from .._copying import disks
from .._copying.cluster_files import DATABASE, block_name, for_each_block
from .._copying.errors import WriteError
from .._copying.new_cluster import found_cluster
from .._integrity.tally import Tally
from .histories import NewVersion

# The log is compacted once in BATCH entries, so with this size it stays below twice KEPT_BYTES.
ENTRY_BYTES = zs3_dist.KEPT_BYTES // zs3_dist.BATCH
IN_NAME = (zs3.VERSION_ID, NULL_NAME, SINCE)  # a cluster derives these from the names


def stored_value(
    version: NewVersion, lock: dict[str, str], content: zs3_dist.Value
) -> zs3_dist.Value:
    """Return a version's metadata in a cluster's form. `lock` replaces its stored retention."""
    info = version.old.info
    record = {"size": 0, "etag": "", "modified": info.modified}
    if not version.old.is_marker:
        record = info.record()
        record.pop("headers", None)
    headers = {name: text for name, text in (info.headers | lock).items() if name not in IN_NAME}
    value = {"info": record | {"headers": headers} if headers else record, **content}
    if info.parts:
        value["parts"] = value["info"].pop("parts")
    return value


class FirstNode:
    """The open database. Its methods raise WriteError or sqlite3.Error."""

    def __init__(self, root: str, log: zs3_dist.Log) -> None:
        self._root = root
        self._log = log
        self._commands: list[zs3_dist.Message] = []  # for the next entry
        self._entry_bytes = 0
        self._buckets = 0
        self._versions = 0  # including delete markers

    def add_bucket(self, bucket: zs3.BucketInfo) -> None:
        record = {"created": bucket.created, "settings": dict(bucket.settings)}
        self._buckets += 1
        self._add("create", bucket=bucket.name, record=record)

    def add_accounts(self, accounts: Accounts) -> None:
        if accounts != Accounts():
            settings = {ACCOUNTS: StoredKeys.of(accounts).text()}
            self.add_bucket(zs3.BucketInfo(KEYS_BUCKET, zs3.unix_time(), settings))

    def change_setting(self, bucket: str, name: str, text: str) -> None:
        self._add("set", bucket=bucket, key="", name=name, value=text)

    def add_version(self, version: NewVersion, value: zs3_dist.Value) -> None:
        file = version.old.file
        self._versions += 1
        self._add("bring", bucket=file.bucket, key=file.key, name=version.name, value=value)

    def _add(self, do: str, **fields: object) -> None:
        self._commands.append({"do": do, **fields})
        self._entry_bytes += len(zs3_dist.pack(fields))
        if self._entry_bytes >= ENTRY_BYTES:
            self._commit()

    def _commit(self) -> None:
        command = zs3_dist.new_command("all", commands=self._commands)
        with self._log.lock:
            self._log.commit(zs3_dist.JSON.encode([command]))
        self._log.changed_blocks.clear()  # only a running node needs them
        self._commands = []
        self._entry_bytes = 0

    def finish(self, tally: Tally) -> None:
        """Commit the last commands, read the database back, and look for each block that it names.

        As in a restore, the blocks were verified as they were written. Reading them again would
        lengthen the downtime, and each node that joins verifies the blocks that it fetches.
        """

        def find(block: str) -> bytes | None:
            return b"" if os.path.isfile(f"{self._root}/{block_name(block)}") else None

        self._commit()
        with self._log.second_connection() as db:
            query = "SELECT (SELECT COUNT(*) FROM buckets), COUNT(*) FROM versions"
            is_whole = db.execute(query).fetchone() == (self._buckets, self._versions)
            problem = zs3_dist.check_database(db) if is_whole else "it lacks buckets or versions"
            lost = problem or for_each_block(db, find, tally)
        if problem or lost:
            raise WriteError(
                f"the copy in {self._root} is corrupted: {problem or f'it lacks {lost}'}. Check"
                " that disk, and repeat this command"
            )


@contextlib.contextmanager
def first_node(root: str, replicas: int) -> Iterator[FirstNode]:
    """Create a cluster of one node in an empty directory. Raises WriteError or OSError."""
    for name in (".cas", ".index"):
        disks.make_directories(root, name)
    try:
        lock_directory(Path(root)).close()
    except SystemExit as refusal:  # no node would start on this disk, as on NFS
        raise WriteError(f"{str(refusal).removeprefix('zs3: ')}. Choose another disk") from None
    found_cluster(root, replicas=replicas)
    try:
        with contextlib.closing(zs3_dist.Log(f"{root}/{DATABASE}")) as log:
            # Like a restored node, it must never merge: the other cluster's policies would win.
            log.set_meta(RESTORED, "converted")
            yield FirstNode(root, log)
    except sqlite3.Error as error:
        raise WriteError(
            f"cannot write to {root}: {error}. Check that its disk works and has room"
        ) from None
