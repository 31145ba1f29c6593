"""The backups in a destination directory, their manifests, and which of them have expired."""

from __future__ import annotations

import dataclasses
import json
import os
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import zs3

from .copier import Summary

MANIFEST = ".backup.json"
FORMAT = 1
# The number decides the order, because the clock can be wrong.
NAME = re.compile(r"([0-9]{6,})-[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{4}Z(-incomplete)?")


@dataclass
class Manifest:
    """Where a backup came from, and what it contains."""

    data_dir: str
    destination: str
    lineage: str  # see records.Identity
    instance: str
    user: int  # the server's user ID
    mode: int  # the data directory's permissions
    started: float
    buckets: dict[str, Summary] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)  # any other file -> its SHA-256
    own_disks: dict[str, str] = field(default_factory=dict)  # bucket -> "link" or "mount"
    included: list[str] = field(default_factory=list)
    access_keys: int = 0
    faults: list[str] = field(default_factory=list)  # why the backup is incomplete
    schedule: list[float] = field(default_factory=list)  # see records.Record.runs

    def encode(self) -> str:
        fields = dataclasses.asdict(self)
        checksum = zs3.sha256_hex(json.dumps(fields).encode())
        return json.dumps({"format": FORMAT, "sha256": checksum, "backup": fields}, indent=1)

    def count_objects(self) -> int:
        return sum(summary.objects for summary in self.buckets.values())


def read_manifest(backup: str) -> Manifest | None:
    """Return a backup's manifest, or None if that is missing or corrupted. Raises OSError."""
    try:
        with open(f"{backup}/{MANIFEST}", "rb") as file:
            stored = json.load(file)
        fields = stored["backup"]
        checksum = zs3.sha256_hex(json.dumps(fields).encode())
        if (stored["format"], stored["sha256"]) != (FORMAT, checksum):
            return None
        is_inside = all(".." not in name.split("/") for name in fields["files"])
        if not (is_inside and all(map(zs3.is_bucket_name, fields["buckets"]))):
            return None
        buckets = {name: Summary(**each) for name, each in fields["buckets"].items()}
        return Manifest(**fields | {"buckets": buckets})
    except (FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError):
        return None


class Backup(NamedTuple):
    """A finished backup. Without its manifest, it cannot be restored."""

    path: str
    number: int
    manifest: Manifest | None

    @property
    def is_complete(self) -> bool:
        return self.manifest is not None and not self.manifest.faults


def list_backups(destination: str) -> list[Backup]:
    """Return the backups in a directory, oldest first. Raises OSError."""
    backups = []
    for name in os.listdir(destination):
        path = os.path.join(destination, name)
        if (found := NAME.fullmatch(name)) and os.path.isdir(path):
            backups.append(Backup(path, int(found[1]), read_manifest(path)))
    return sorted(backups, key=lambda backup: (backup.number, backup.path))


def next_name(backups: Sequence[Backup], manifest: Manifest) -> str:
    """Return the name for a new backup."""
    number = backups[-1].number + 1 if backups else 1
    date = time.strftime("%Y-%m-%dT%H%MZ", time.gmtime(manifest.started))
    return f"{number:06}-{date}{'-incomplete' if manifest.faults else ''}"


class Retention(NamedTuple):
    """How many days, weeks and months to keep. Only periods that have a complete backup count."""

    days: int
    weeks: int
    months: int


def first_of_periods(backups: Sequence[Backup], period: str, count: int) -> list[int]:
    """Return the number of the first complete backup in each of the last periods, newest first.

    `period` is a format for strftime. A wrong clock uses up periods, but expires no newer backup.
    """
    numbers: list[int] = []
    previous = ""
    for backup in backups:
        if backup.manifest and backup.is_complete:
            name = time.strftime(period, time.gmtime(backup.manifest.started))
            if name != previous:
                numbers.append(backup.number)
            previous = name
    return numbers[::-1][:count]


def expired(backups: Sequence[Backup], retention: Retention) -> list[Backup]:
    """Return the backups that may be deleted, once the newest backup is complete."""
    days = first_of_periods(backups, "%Y-%m-%d", retention.days + 1)
    if len(days) <= retention.days:
        return []
    kept = {
        *(backup.number for backup in backups if backup.number >= days[-2]),
        *first_of_periods(backups, "%G-%V", retention.weeks),
        *first_of_periods(backups, "%Y-%m", retention.months),
    }
    # After a restore, only the last backup of the old directory may have its newest objects.
    last_of_each = {
        (backup.manifest.instance, backup.manifest.data_dir): backup.number
        for backup in backups
        if backup.manifest and backup.is_complete
    }
    kept |= {number for number in last_of_each.values() if number > min(kept)}
    return [backup for backup in backups if backup.number not in kept]
