"""Record the start and the result of a run, so that `zs3 status` shows every failure."""

import contextlib
import dataclasses
import sys
import time
from collections.abc import Iterator
from typing import Any

import zs3

from ...server.formatting import printable
from ...server.serving.status_report import BACKUP_LOCK
from .._copying import disks
from .._copying.errors import describe
from . import records
from .catalog import Manifest


class Recorder:
    """Updates a destination's record. A data disk that is read-only or full stops no backup."""

    def __init__(self, root: str, destination: str) -> None:
        self._root = root
        self._destination = destination
        self._backup_fields: dict[str, Any] = {}  # they describe this run's backup

    def read(self) -> records.Record:
        stored = records.read_records(self._root).get(self._destination)
        return stored or records.Record(self._destination)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Record the failure of a `with` block, even if the process is killed."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # finish() reports that the disk is not writable
                disks.make_directories(self._root, ".locks")
                lock = f"{self._root}/.locks/{BACKUP_LOCK}"
                stack.enter_context(zs3.flocked(lock, zs3.fcntl.LOCK_SH))
                self._begin()
            try:
                yield
            except BaseException as error:
                self.fail(error)
                raise

    def _begin(self) -> None:
        record = self.read()
        record.attempted = record.attempted if record.is_regular else time.time()
        record.failure = record.failure_if_killed or record.failure
        record.failure_if_killed = self._failure("it was killed, or the machine stopped")
        records.save_record(self._root, record)

    def add_mount(self) -> None:
        """Note the type and the mount point of the file system to which the run writes."""
        self._backup_fields["mount"] = [*zs3.find_mount(self._destination)[:2]]

    def add_backup(self, manifest: Manifest) -> None:
        self._backup_fields |= {"runs": manifest.schedule, "saved": manifest.started}
        if not manifest.faults:
            self._backup_fields["finished"] = manifest.started

    def fail(self, error: BaseException) -> None:
        reason = describe(error) if isinstance(error, Exception) else "it was interrupted"
        self.finish(self._failure(reason))

    def _failure(self, reason: str) -> str:
        return f"The last backup to {self._destination} failed: {reason}."

    def finish(self, failure: str) -> None:
        """Record the run's result, which is "" if nothing needs attention."""
        record = dataclasses.replace(self.read(), **self._backup_fields)
        record.attempted = time.time()
        record.failure = failure
        record.failure_if_killed = ""
        try:
            records.save_record(self._root, record)
            if record.is_regular and not failure:
                records.forget_one_offs(self._root, record)
        except OSError as error:
            reason = printable(f"cannot write to {self._root}: {error.strerror}")
            print(f"zs3 backup: `zs3 status` won't show this result: {reason}.", file=sys.stderr)
