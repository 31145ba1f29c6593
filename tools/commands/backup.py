"""Back up a standalone server's data directory. The server can keep running.

Each run adds a dated directory to DESTINATION, verifies every object in it, and shares unchanged
files with the previous backup. Each backup is a data directory, which `zs3 --read-only` serves,
`zs3 verify` checks, and `zs3 restore-backup` brings back. Only a faultless run deletes old backups.
Run the command as the server's user. `zs3 status` and the metrics show the result.

Exit status: 0 if the backup is complete, 1 if it is incomplete or something else needs attention,
2 if no backup was made."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator

import zs3

from .._shared.formatting import format_bytes, plural, printable
from ._backup import disks, records
from ._backup.catalog import Backup, Manifest, Retention, expired, list_backups, next_name
from ._backup.contents import Contents
from ._backup.source import LOCK, check_destination, check_source, server_user
from ._shared.data_directory import find_data_directory
from ._verify.report import Tally, known_corruption, store_result

UNFINISHED = ".unfinished"  # in the destination: a backup that is being written or deleted
PROGRESS_SECONDS = 60  # between two lines of progress in a log


def earlier_backups(backups: list[Backup]) -> list[Backup]:
    """Return the newest backup, and the newest complete backup if that is another."""
    complete = [backup for backup in backups if backup.is_complete]
    return backups[-1:] + [backup for backup in complete[-1:] if backup is not backups[-1]]


def falling_counts(before: Manifest, now: Manifest) -> Iterator[str]:
    """Yield a line for everything of which there is less than before."""
    gone = before.files.keys() - now.files.keys()
    for bucket, old in before.buckets.items():
        new = now.buckets.get(bucket)
        if not new:
            yield f"{bucket}: not in this backup; it had {plural(old.objects, 'object')}"
            continue
        if f".meta/{bucket}/created" in gone:
            yield f"{bucket}: its configuration file is gone, with any policy and Object Lock"
        if new.objects < old.objects:
            yield f"{bucket}: {plural(new.objects, 'object')}, down from {old.objects:,}"
        if new.versions < old.versions:
            versions = plural(new.versions, "noncurrent version")
            yield f"{bucket}: {versions}, down from {old.versions:,}"
    if now.access_keys < before.access_keys:
        yield f"{plural(now.access_keys, 'stored access key')}, down from {before.access_keys:,}"


def prune(destination: str, retention: Retention) -> int:
    """Delete the expired backups, and return their number. Raises OSError."""
    backups = expired(list_backups(destination), retention)
    for backup in backups:
        # Half a backup must not have a backup's name.
        os.rename(backup.path, f"{destination}/{UNFINISHED}")
        zs3.sync(destination)
        disks.remove(f"{destination}/{UNFINISHED}")
    return len(backups)


class Job:
    """One run of the command. Its methods raise OSError, ValueError or WriteError."""

    def __init__(self, root: str, options: argparse.Namespace) -> None:
        self._root = root
        self._destination = os.path.abspath(options.destination)
        self._includes = [os.path.abspath(path) for path in options.include]
        self._retention = Retention(options.keep_daily, options.keep_weekly, options.keep_monthly)
        self._tally = Tally(0, known_corruption(root), PROGRESS_SECONDS)
        self._say = self._tally.progress.say
        known = records.read_records(root)
        self._record = known.get(self._destination) or records.Record(self._destination)
        # Where backups go elsewhere, a failure in an unknown place is most likely a typing error.
        self._is_expected = self._destination in known or not any(
            record.runs for record in known.values()
        )

    def run(self) -> int:
        """Make a backup, record the result for `zs3 status`, and return the exit status."""
        with contextlib.ExitStack() as stack:
            stack.callback(self._tally.progress.clear)
            with self._recording_failure():
                check_destination(self._root, self._record, self._includes)
                stack.enter_context(disks.exclusively(f"{self._destination}/{LOCK}"))
                problems = self._back_up()
            self._save_result(" ".join(problems))
        for line in problems:
            self._say(line)
        return 1 if problems else 0

    @contextlib.contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except disks.Busy:
            raise  # the other run will record its result
        except BaseException as error:
            reason = disks.describe(error) if isinstance(error, Exception) else "it was interrupted"
            if self._is_expected:
                self._save_result(f"The last backup to {self._destination} failed: {reason}.")
            raise

    def _save_result(self, failure: str) -> None:
        self._record.attempted = time.time()
        self._record.failure = failure
        try:
            records.save_record(self._root, self._record)
        except OSError as error:
            message = f"`zs3 status` won't show this result: {disks.describe(error)}"
            print(f"zs3 backup: {printable(message)}.", file=sys.stderr)

    def _back_up(self) -> list[str]:
        """Add a backup, delete expired backups, and return what needs attention."""
        backups = list_backups(self._destination)
        identity = check_source(self._root, self._destination, backups)
        path, contents = self._add_backup(identity, backups)
        manifest = contents.manifest
        self._record.runs = manifest.schedule
        self._is_expected = True
        if not manifest.faults:
            self._record.finished = manifest.started
        with contextlib.suppress(OSError):  # _save_result() reports that the disk is not writable
            store_result(self._root, self._tally.result(self._root))
        for previous in earlier_backups(backups)[-1:]:
            for line in falling_counts(previous.manifest or manifest, manifest):
                self._say(line)
        objects = plural(manifest.count_objects(), "object")
        self._say(f"Backed up {objects} to {path} ({format_bytes(contents.written_bytes)} new).")
        if manifest.faults:
            return [f"The backup {path} is incomplete, so no backup was deleted.", *manifest.faults]
        try:
            if count := prune(self._destination, self._retention):
                self._say(f"Deleted {plural(count, 'expired backup')}.")
        except OSError as error:
            return [f"An expired backup was not deleted: {disks.describe(error)}."]
        return []

    def _add_backup(
        self, identity: records.Identity, backups: list[Backup]
    ) -> tuple[str, Contents]:
        """Write a backup, flush it, and only then give it its name."""
        root = self._root
        directory = os.stat(root)
        mode = directory.st_mode & 0o777
        manifest = Manifest(root, self._destination, *identity, os.geteuid(), mode, time.time())
        manifest.schedule = self._record.with_run(manifest.started)
        target = f"{self._destination}/{UNFINISHED}"
        disks.remove(target)
        os.mkdir(target, 0o700)
        try:
            earlier = [backup.path for backup in earlier_backups(backups)]
            contents = Contents(target, manifest, earlier, self._tally)
            contents.fill(self._includes)
            if not os.path.samestat(directory, os.stat(root)):  # its files have looked deleted
                raise ValueError(f"{root} was unmounted or replaced meanwhile. Check its disk")
            disks.flush_tree(target)
            path = f"{self._destination}/{next_name(backups, manifest)}"
            os.rename(target, path)
            zs3.sync(self._destination)
        finally:
            with contextlib.suppress(OSError):  # the next run tries again
                disks.remove(target)
        return path, contents


def back_up(options: argparse.Namespace) -> int:
    """Check the data directory and the user, and make a backup. Raises ValueError or OSError."""
    root = os.path.realpath(find_data_directory(options.data_dir))
    if (user := server_user(root)) != os.geteuid():
        raise ValueError(
            f"the server of {root} runs as the user {disks.user_name(user)}, who must also own the"
            f" backups: {disks.run_as(user)}"
        )
    return Job(root, options).run()


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command's options."""
    parser = argparse.ArgumentParser(
        "zs3 backup",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("destination", metavar="DESTINATION", help="a directory that exists")
    parser.add_argument("--data-dir", metavar="PATH", help="the server's data directory (data)")
    parser.add_argument(
        "--include",
        metavar="PATH",
        action="append",
        default=[],
        help="also copy a file or directory, such as /etc/zs3; can be repeated",
    )
    for name, default, text in (
        ("--keep-daily", 7, "all backups of the last N days that have a complete backup"),
        ("--keep-weekly", 4, "the first complete backup of each of the last N weeks"),
        ("--keep-monthly", 6, "the first complete backup of each of the last N months"),
    ):
        parser.add_argument(
            name,
            metavar="N",
            type=int,
            default=default,
            help=f"keep {text} ({default})",
        )
    return parser


def main(arguments: list[str]) -> int:
    """Run `zs3 backup`, and return its exit status."""
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.keep_daily < 1 or min(options.keep_weekly, options.keep_monthly) < 0:
        parser.error("--keep-daily must be at least 1, and the other periods at least 0")
    if not all([options.destination, *options.include]) or options.data_dir == "":
        parser.error("a path is empty")  # as after an unset variable; it would mean "."
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # to record the failure
    try:
        return disks.run("backup", lambda: back_up(options))
    finally:
        signal.signal(signal.SIGTERM, handler)
