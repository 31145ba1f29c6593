"""Restore the backup of a standalone server."""

import argparse
import contextlib
import os
import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import zs3

from ...server.formatting import plural
from ...server.storage.minio_marks import AMAZON_MARK, MINIO_MARK, MINIO_RECORD, volume_command
from .._backup import damage, other_files, records
from .._backup.catalog import INCLUDED, Manifest
from .._backup.copier import Copier
from .._backup.summaries import Summary
from .._command_line.data_directory import find_data_directory, is_data_directory, server_locks
from .._copying.errors import ReadError
from .._copying.layout import ACCOUNTS
from .._integrity.stored_files import State
from . import going_back
from .current_keys import find_current_keys, read_keys
from .restoring import Restoring, count_line


class StandaloneRestore(Restoring):
    """Copies the objects like a backup, and takes the access keys from the old data directory."""

    def __init__(self, options: argparse.Namespace, manifest: Manifest) -> None:
        super().__init__(options, manifest)
        self._restored: dict[str, Summary] = {}
        self._saved_keys = read_keys(self.backup)
        self._doubts: list[str] = []  # about the access keys
        if options.old_data_dir:
            self._take_keys_from(os.path.abspath(find_data_directory(options.old_data_dir)))
        else:
            self._find_keys()
        self.directory.neighbors = self._old

    def _take_keys_from(self, old: str) -> None:
        self._old = [old]
        self._current_keys = read_keys(old)
        has_none = is_data_directory(Path(old)) and not os.path.lexists(f"{old}/{ACCOUNTS}")
        if not self._current_keys and (self._saved_keys or not has_none):
            raise ValueError(f"{old} has no usable keys. Correct --old-data-dir, or leave it out")

    def _find_keys(self) -> None:
        backups = going_back.backups_since(self.backup, self.manifest)
        say = self.tally.progress.say
        self._old = going_back.old_directories([*backups.values()], self.root, say)
        keys, others = find_current_keys(self._old, backups)
        self._current_keys = None if keys == self._saved_keys else keys
        if keys and keys.root in self._old and not server_locks(keys.root):
            self._doubts.append(
                "  No server runs there. If yours has moved, remove any keys that you have revoked"
                " since."
            )
        if others:
            self._doubts.append(
                f"Copies with different keys: {', '.join(others)}. If your real server is among"
                " them, restore into another directory, and name that server with --old-data-dir."
            )

    def copy(self) -> None:
        for name in self.manifest.files:
            if name.startswith(f"{INCLUDED}/") or name == ACCOUNTS:
                self.check_file(name)
            elif not self.copy_file(name, name) and name.endswith("/created"):
                # It may have had a Deny or Object Lock, so the bucket must not be served.
                zs3.save(f"{self.root}/{name}", "?", zs3.sync)
        self._copy_buckets()
        self._copy_keys()
        self.continue_backups(records.random_identity(self.manifest.lineage))

    def _copy_buckets(self) -> None:
        copier = Copier(self.backup, self.root, [], self.tally)
        for bucket in self.manifest.buckets:
            found = Summary()
            with contextlib.suppress(OSError):  # it is incomplete, and bucket_damage() says why
                copier.copy_objects(bucket, found)
            self.check(partial(damage.bucket_damage, self.backup, self.manifest, bucket, found))
            self._restored[bucket] = found
        if corrupted := self.tally.counts[State.CORRUPTED]:
            self.note_damage(f"The backup has {plural(corrupted, 'corrupted object')}.")

    def _copy_keys(self) -> None:
        if keys := self._current_keys or self._saved_keys:
            try:
                other_files.copy_file(f"{keys.root}/{ACCOUNTS}", self.root, ACCOUNTS)
            except ReadError as error:
                raise ValueError(f"{error}. Check its disk, and repeat the command") from None

    def change_lines(self) -> Iterator[str]:
        old = self._old[0] if self._old else None
        for bucket, summary in self._restored.items():
            yield count_line(bucket, summary)
            for line in going_back.bucket_lines(self.root, bucket, summary, old):
                yield f"  {line}"
            if bucket in self.manifest.own_disks and not self.directory.has_own_disk(bucket):
                yield "  no longer has its own disk; a disk that is mounted over it would hide it"
        yield from going_back.key_lines(
            self.backup, self.root, self._saved_keys, self._current_keys
        )
        yield from self._doubts

    def next_steps(self) -> Iterator[str]:
        mark = self.original.mark
        option = f"--data-dir={shlex.quote(self.root)}"
        command = volume_command(self.root)
        if rules := {MINIO_MARK: "MinIO's", AMAZON_MARK: "Amazon's"}.get(mark):
            yield f"The backup has {rules} access rules. If you have switched since, switch again."
        if mark == MINIO_MARK:
            yield f"Serve it with `{command}`, and the old server's credentials and options."
            yield "Point `zs3 backup` at that volume too."
        elif mark == MINIO_RECORD or self.directory.path != self.root:
            yield "The data is from MinIO. Serve it as before, or clients can gain access:"
            yield f"  If the old server was given the volume, run `{command}`."
            yield f"  If it was given {self.manifest.data_dir} itself, start it with {option}"
            yield "Keep its credentials and options, and point `zs3 backup` at the same path."
        else:
            yield f"Point the server and `zs3 backup` at it: {option}"
