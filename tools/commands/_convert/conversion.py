"""The steps of a conversion: check, copy, verify, flush, and confirm that nothing has changed."""

import contextlib
from collections.abc import Iterator

import zs3

from ...server.accounts import Accounts, UnreadableAccounts, read_accounts
from ...server.formatting import format_bytes, plural, printable
from ...server.storage.clock import Clock
from .._copying.listing import naming_long_paths
from .._copying.new_directory import NewDirectory
from .._integrity.stored_files import ReadOnlyFiles
from . import differences, queues
from .buckets import BucketCopier
from .deadlines import recorded_clock
from .first_node import first_node
from .minio_imports import check_imported, minio_lines
from .old_directory import Survey, check_source, check_stopped, survey
from .progress import Step

PRIVATE = 0o700  # the old directory's permissions can differ for each bucket, folder and file


@contextlib.contextmanager
def showing(name: str, unit: str, total: int = 0) -> Iterator[Step]:
    """Show the progress of a step during a `with` block."""
    step = Step(name, unit, total)
    try:
        yield step
    finally:
        step.progress.clear()


def say(line: str) -> None:
    """Print a line between two steps."""
    print(printable(line), flush=True)


class Conversion:
    """One run of `zs3 convert`. Its methods raise ValueError, OSError, WriteError or S3Error."""

    def __init__(self, old: str, new: str, replicas: int, abandons_queues: bool) -> None:
        self._old = old
        self._new = new
        self._replicas = replicas
        self._abandons_queues = abandons_queues

    def run(self) -> None:
        """Fill the new directory. No node starts on it unless this succeeds."""
        check_source(self._old)
        self._check_at_rest()
        target = NewDirectory(self._new, self._old, PRIVATE)
        target.neighbors = [self._old]
        target.check()
        long_paths: list[str] = []
        with naming_long_paths(long_paths):
            before = self._survey()
        clock, stopped_seconds = recorded_clock(self._old)
        accounts = self._read_accounts()
        for line in minio_lines(self._old):  # the owner may want to stop
            say(line)
        say(f"Converting {plural(before.files, 'file')} with {format_bytes(before.size_bytes)}.")
        with target.filling(confirm=lambda: self._confirm(before)):
            buckets = self._fill(before, clock, accounts)
            for line in (  # before a node can use the data
                *(f"Not copied: {path}." for path in long_paths),
                *differences.difference_lines(ReadOnlyFiles(self._old), buckets, stopped_seconds),
            ):
                say(line)
        if names := sorted(accounts.access_keys()):
            say(f"Copied the stored access keys: {', '.join(names)}")
        say(f"Converted and verified {plural(len(buckets), 'bucket')}. {self._old} is unchanged.")
        for line in differences.next_steps(self._new, self._replicas, buckets):
            say(line)

    def _check_at_rest(self) -> None:
        check_stopped(self._old)
        check_imported(self._old)
        if not self._abandons_queues:
            queues.check_sent(self._old)

    def _survey(self) -> Survey:
        with showing("listing", "file") as step:
            return survey(self._old, self._new, step)

    def _read_accounts(self) -> Accounts:
        try:
            return read_accounts(self._old)
        except UnreadableAccounts as error:
            raise ValueError(f"{error} Then repeat this command") from None

    def _fill(self, found: Survey, clock: Clock, accounts: Accounts) -> list[zs3.BucketInfo]:
        with first_node(self._new, self._replicas) as node:
            node.add_accounts(accounts)
            with showing("copying", "file", found.files) as step:
                copier = BucketCopier(self._old, self._new, node, step, clock)
                buckets = [copier.copy_bucket(name) for name in found.buckets]
            copier.check_faults()
            with showing("verifying", "block") as step:
                node.finish(step)
        return buckets

    def _confirm(self, before: Survey) -> None:
        """Check that the copy is still current. No lock keeps out a server, or `cp` and `rm`."""
        if self._survey() != before:
            raise ValueError(
                f"{self._old} has changed during the conversion. Stop its server and everything"
                " else that writes there, and repeat this command"
            )
        self._check_at_rest()
