"""Count, print and store what `zs3 verify` finds, and show its progress."""

import contextlib
import json
import math
import os
import shlex
import time
from collections import Counter
from typing import Any

import zs3

from ..._remote.connections import RateLimit
from ...program.progress import ProgressLine
from ...server.formatting import format_bytes, format_duration, object_name, plural
from .stored_files import State, StoredFile

MAX_STORED_NAMES = 100  # of corrupted objects, in .verify/last.json
MAX_PRINTED_EDITS = 20
PROGRESS_SECONDS = 60  # between two lines of progress in the log of a backup or a restore


def fields_of(file: StoredFile) -> dict[str, str]:
    """Return how .verify/last.json names a file."""
    return {"bucket": file.bucket, "key": file.key, "version_id": file.version}


class Tally:
    """The running totals of one verification."""

    def __init__(
        self, max_bytes_per_second: int, known: list[dict[str, str]], log_seconds: float = math.inf
    ) -> None:
        """`known` has the objects that the last verification found corrupted."""
        self._not_rechecked = known
        self.counts: Counter[State] = Counter()
        self._bytes_read = 0
        self._corrupted: list[dict[str, str]] = []
        self._started = time.time()
        self._began = time.monotonic()
        self._rate_limit = RateLimit(max_bytes_per_second)
        self.progress = ProgressLine(self._describe_progress, log_seconds)

    def add_bytes(self, length: int) -> None:
        """Count a block that has been read, and wait if that was too fast."""
        self._bytes_read += length
        self._rate_limit.wait(length)
        self.progress.update()

    def add_file(self, file: StoredFile, state: State, reason: str) -> None:
        """Count a file, and print its name if there is something to say about it."""
        self.counts[state] += 1
        if self._not_rechecked and state is not State.UNREADABLE:
            self._not_rechecked = [each for each in self._not_rechecked if each != fields_of(file)]
        if state is State.CORRUPTED and len(self._corrupted) < MAX_STORED_NAMES:
            self._corrupted.append(fields_of(file))
        if reason and (state is not State.EDITED or self.counts[state] <= MAX_PRINTED_EDITS):
            name = object_name(file.bucket, file.key, file.version)
            self.progress.say(f"{state.value}: {name}: {reason}")
        self.progress.update()

    def add_unreadable_directory(self, path: str, reason: str) -> None:
        """Count a directory whose files could not be checked."""
        self.counts[State.UNREADABLE] += 1
        self.progress.say(f"unreadable: the directory {path}: {reason}")

    def add_unreadable_settings(self, bucket: str, reason: str) -> None:
        """Count a bucket whose settings cannot be read."""
        self.counts[State.UNREADABLE] += 1
        self.progress.say(f"unreadable: the settings of the bucket {bucket}: {reason}")

    def _describe_progress(self, seconds: float) -> str:
        return (
            f"{plural(self.counts.total(), 'file')}, {format_bytes(self._bytes_read)} at"
            f" {format_bytes(self._bytes_read / seconds)}/s,"
            f" {self.counts[State.CORRUPTED]:,} corrupted"
        )

    def _still_corrupted(self) -> list[dict[str, str]]:
        """Return the known corrupted objects that an incomplete verification has not reached."""
        return self._not_rechecked if self.counts[State.UNREADABLE] else []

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
        if still_corrupted := self._still_corrupted():
            first = still_corrupted[0]
            name = object_name(first["bucket"], first["key"], first["version_id"])
            problems.append(
                f"An earlier verification found {plural(len(still_corrupted), 'corrupted object')}"
                f" that could not be checked again, such as {name}."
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
            "corrupted": self.counts[State.CORRUPTED] + len(self._still_corrupted()),
            "corrupted_objects": [*self._corrupted, *self._still_corrupted()][:MAX_STORED_NAMES],
            "problems": self.problems(root),
        }


def known_corruption(root: str) -> list[dict[str, str]]:
    """Return the corrupted objects in .verify/last.json."""
    try:
        with open(f"{root}/.verify/last.json", encoding="utf-8") as file:
            listed = json.load(file)["corrupted_objects"]
        return [{name: each[name] for name in ("bucket", "key", "version_id")} for each in listed]
    except OSError, ValueError, KeyError, TypeError:  # there is no usable result
        return []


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
