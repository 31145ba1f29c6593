"""The steps of a restore, which are the same for a standalone server and for a cluster."""

import abc
import argparse
import contextlib
import os
import time
from collections.abc import Callable, Iterator

from ...server.formatting import format_time, plural
from ...server.storage.minio_marks import IMPORT_MARKS
from .._backup import damage, other_files, records
from .._backup.catalog import Manifest
from .._backup.summaries import Summary
from .._copying.errors import ReadError
from .._copying.new_directory import NewDirectory, Original
from .._integrity.tally import PROGRESS_SECONDS, Tally
from . import going_back


class Restoring(abc.ABC):
    """One run of `zs3 restore-backup`. Its methods raise ValueError, OSError or WriteError."""

    def __init__(self, options: argparse.Namespace, manifest: Manifest) -> None:
        self.backup = os.path.realpath(options.backup)
        self.manifest = manifest
        mark = next((name for name in IMPORT_MARKS if name in manifest.files), "")
        self.original = Original(manifest.data_dir, [*manifest.buckets], manifest.own_disks, mark)
        self.directory = NewDirectory(
            os.path.abspath(options.data_dir),
            self.backup,
            manifest.mode,
            None if manifest.is_cluster else self.original,
        )
        self.root = self.directory.root
        self.tally = Tally(0, [], PROGRESS_SECONDS)
        self._accepts_damage = options.accept_damage
        self._is_damaged = False

    @abc.abstractmethod
    def copy(self) -> None:
        """Copy the backup into `root`, and verify the copy."""

    @abc.abstractmethod
    def change_lines(self) -> Iterator[str]:
        """Say what has been restored, and what goes back in time."""

    @abc.abstractmethod
    def next_steps(self) -> Iterator[str]:
        """Say how to use the restored directory."""

    def run(self) -> int:
        """Restore the backup, and return the exit status."""
        say = self.tally.progress.say
        if self.manifest.faults:
            self.note_damage(f"This backup is incomplete. {' '.join(self.manifest.faults)}")
        try:
            with self.directory.filling():
                self.copy()
                outside = going_back.outside_lines(self.backup, self.manifest)
                for line in (*self.change_lines(), *outside):  # before a server can use the data
                    say(line)
        finally:
            self.tally.progress.clear()
        outcome = "Restored what is left of" if self._is_damaged else "Restored and verified"
        say(f"{outcome} the data of {format_time(self.manifest.started)}.")
        for line in self.next_steps():
            say(line)
        return 1 if self._is_damaged else 0

    def note_damage(self, problem: str, advice: str = "Choose another backup, or add") -> None:
        """Report that the backup lacks something, and stop unless that has been accepted."""
        if not self._accepts_damage:
            raise ValueError(f"{problem} {advice} --accept-damage to restore what this backup has")
        self._is_damaged = True
        self.tally.progress.say(problem)

    def check(self, find_damage: Callable[[], str]) -> None:
        """Note the damage that a function describes, or the outage that keeps it from reading."""
        try:
            if problem := find_damage():
                self.note_damage(problem)
        except damage.Outage as outage:
            self.note_damage(str(outage), "If that doesn't help, choose another backup, or add")

    def check_file(self, name: str) -> None:
        """Check a file that stays in the backup."""
        self.check(lambda: damage.file_damage(self.backup, self.manifest, name))

    def copy_file(self, name: str, new_name: str) -> bool:
        """Copy a file that is no object, and return whether the copy is intact."""
        with contextlib.suppress(ReadError):  # the second reading finds out why
            other_files.copy_file(f"{self.backup}/{name}", self.root, new_name)
            if other_files.file_digest(f"{self.root}/{new_name}") == self.manifest.files[name]:
                return True

        def read_again() -> str:
            if problem := damage.file_damage(self.backup, self.manifest, name):
                return problem
            raise damage.Outage(f"{self.backup}/{name}")  # the file is intact now

        self.check(read_again)
        return False

    def continue_backups(self, identity: records.Identity) -> None:
        """Let the directory use the same destination, and warn if its backups never begin."""
        manifest = self.manifest
        records.save_identity(self.root, identity)
        finished = None if manifest.faults else manifest.started
        record = records.Record(manifest.destination, time.time(), finished, "", manifest.schedule)
        records.save_record(self.root, record)


def count_line(bucket: str, summary: Summary) -> str:
    counts = [plural(summary.objects, "object")]
    if summary.versions:
        counts.append(plural(summary.versions, "noncurrent version"))
    return f"{bucket}: {', '.join(counts)}"
