"""Count, print and store what `zs3 verify` finds, and show its progress."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import sys
import time
from collections import Counter
from typing import Any

import zs3

from .._shared.formatting import format_bytes, format_duration, object_name, plural, printable
from .files import State, StoredFile

PROGRESS_SECONDS = 0.5
MAX_BURST_SECONDS = 0.1  # after a slow stretch, --max-rate lets reading catch up by this much
MAX_STORED_NAMES = 100  # of corrupted objects, in .verify/last.json
MAX_PRINTED_EDITS = 20


class Tally:
    """The running totals of one verification."""

    def __init__(self, max_bytes_per_second: int) -> None:
        self.counts: Counter[State] = Counter()
        self._bytes_read = 0
        self._corrupted: list[dict[str, str]] = []
        self._started = time.time()
        self._began = time.monotonic()
        self._max_rate = max_bytes_per_second
        self._next_read = self._began  # the earliest time that --max-rate allows
        self._next_progress = self._began if sys.stderr.isatty() else float("inf")
        self._progress_chars = 0

    def add_bytes(self, length: int) -> None:
        """Count a block that has been read, and wait if that was too fast."""
        self._bytes_read += length
        if self._max_rate:
            now = time.monotonic()
            self._next_read = max(self._next_read, now - MAX_BURST_SECONDS)
            self._next_read += length / self._max_rate
            time.sleep(max(self._next_read - now, 0))
        self._show_progress()

    def add_file(self, file: StoredFile, state: State, reason: str) -> None:
        """Count a file, and print its name if there is something to say about it."""
        self.counts[state] += 1
        if state is State.CORRUPTED and len(self._corrupted) < MAX_STORED_NAMES:
            self._corrupted.append(
                {"bucket": file.bucket, "key": file.key, "version_id": file.version}
            )
        if reason and (state is not State.EDITED or self.counts[state] <= MAX_PRINTED_EDITS):
            self.say(f"{state.value}: {object_name(file.bucket, file.key, file.version)}: {reason}")
        self._show_progress()

    def add_unreadable_directory(self, path: str, reason: str) -> None:
        """Count a directory whose files could not be checked."""
        self.counts[State.UNREADABLE] += 1
        self.say(f"unreadable: the directory {path}: {reason}")

    def say(self, text: str) -> None:
        """Print a line of the result in place of the progress line."""
        self.clear_progress()
        print(printable(text), flush=True)

    def clear_progress(self) -> None:
        """Remove the progress line from the terminal."""
        if self._progress_chars:
            print(f"\r{'':{self._progress_chars}}\r", end="", file=sys.stderr, flush=True)
            self._progress_chars = 0

    def _show_progress(self) -> None:
        now = time.monotonic()
        if now >= self._next_progress:
            self._next_progress = now + PROGRESS_SECONDS
            rate = self._bytes_read / max(now - self._began, PROGRESS_SECONDS)
            line = (
                f"{plural(self.counts.total(), 'file')}, {format_bytes(self._bytes_read)} at"
                f" {format_bytes(rate)}/s, {self.counts[State.CORRUPTED]:,} corrupted"
            )
            print(f"\r{line:{self._progress_chars}}", end="", file=sys.stderr, flush=True)
            self._progress_chars = len(line)

    def summary_lines(self) -> list[str]:
        """Return the totals."""
        counts = self.counts
        duration = format_duration(time.monotonic() - self._began)
        lines = [
            f"Read {format_bytes(self._bytes_read)} in {duration}. Objects and versions:",
            f"{counts[State.INTACT]:12,} intact",
            f"{counts[State.CORRUPTED]:12,} corrupted",
        ]
        optional = {
            State.REPAIRED: "repaired",
            State.UNREADABLE: "unreadable (files or whole directories)",
            State.UNCHECKED: "not checked, because they have no checksum",
            State.EDITED: "not checked, because another application has changed them",
        }
        return lines + [
            f"{counts[each]:12,} {text}" for each, text in optional.items() if counts[each]
        ]

    def problems(self, root: str) -> list[str]:
        """Return what needs attention, and what to do about it."""
        problems = []
        command = f"zs3 verify --data-dir={shlex.quote(root)}"
        if corrupted := self.counts[State.CORRUPTED]:
            first = self._corrupted[0]
            name = object_name(first["bucket"], first["key"], first["version_id"])
            problems.append(
                f"Verification found {plural(corrupted, 'corrupted object')}"
                f"{':' if corrupted == 1 else ', such as'} {name}. Check the disk. If you have a"
                f" mirror, run `{command} --repair --mirror=URL`. Otherwise, restore or delete what"
                " is corrupted, and verify again."
            )
        if unreadable := self.counts[State.UNREADABLE]:
            problems.append(
                f"Verification could not read {plural(unreadable, 'path')}. Check the disks and the"
                f" file permissions, and run `{command}` again as the server's user."
            )
        return problems

    def result(self, root: str) -> dict[str, Any]:
        """Return the content of .verify/last.json."""
        return {
            "started": self._started,
            "finished": time.time(),
            "bytes": self._bytes_read,
            **{state.value: self.counts[state] for state in State},
            "corrupted_objects": self._corrupted,
            "problems": self.problems(root),
        }


def store_result(root: str, result: dict[str, Any]) -> None:
    """Write .verify/last.json, from which the server reports the result. Raises OSError."""
    directory = f"{root}/.verify"
    with contextlib.suppress(FileExistsError):  # from an earlier run
        os.mkdir(directory)
    # The server's user may own the directory while root runs this, so follow no symbolic links.
    if os.path.islink(directory):
        raise OSError(f"{directory} is a symbolic link")
    temporary = f"{directory}/last.json.{os.getpid()}"
    try:
        with open(temporary, "x", encoding="utf-8") as file:
            json.dump(result, file)
            file.flush()
            os.fsync(file.fileno())
        owner = os.stat(f"{root}/.locks")
        for path in (directory, temporary):
            with contextlib.suppress(AttributeError, OSError):  # only root can give files away
                os.lchown(path, owner.st_uid, owner.st_gid)
        os.replace(temporary, f"{directory}/last.json")
    finally:
        zs3.discard(temporary)
