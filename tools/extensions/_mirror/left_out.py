"""The noncurrent versions that the target can never take.

Later versions have gone ahead of them, so they are never sent. Each has a file, which keeps it in
the status for as long as the source has the version."""

import contextlib
import json
import os
from typing import Any

from zs3 import LOG, Settings, Store, discard, existing

from ...server.storage.versions import versions_in
from .._queues.durable_queue import DurableQueue
from .changes import Place, shown
from .records import digest, target_name


class LeftOut:
    """The files in .mirror/left-out. Methods raise OSError, except for fields()."""

    def __init__(self, settings: Settings) -> None:
        self._files = DurableQueue(settings, "mirror/left-out")
        self._target = target_name(settings)

    def _path(self, place: Place, version_id: str) -> str:
        name = digest("/".join((self._target, *place, version_id)), 16).hex()
        return f"{self._files.directory}/{name}"

    def _paths(self) -> list[str]:
        try:
            names = sorted(os.listdir(self._files.directory))
        except FileNotFoundError:
            return []
        return [f"{self._files.directory}/{name}" for name in names]

    def _read(self, path: str) -> tuple[Place, str, str] | None:
        """Return a file's key, version ID and reason, or None if a crash has cut it short."""
        with contextlib.suppress(FileNotFoundError, ValueError), open(path, "rb") as file:
            bucket, key, version_id, reason = json.load(file)
            return (bucket, key), version_id, reason
        return None

    def add(self, place: Place, version_id: str, reason: str) -> None:
        """Record a version. Call this before a later version is sent."""
        path = self._path(place, version_id)
        if self._read(path):
            return
        self._files.make_directory()
        with open(path, "w", encoding="utf-8") as file:
            json.dump([*place, version_id, reason], file)
        self._files.flush(path, self._files.directory)
        LOG.warning("mirror: left out the version %s of %r: %s", version_id, shown(place), reason)

    def remove(self, place: Place, version_id: str) -> None:
        """Forget a version that has arrived after all."""
        if self._read(path := self._path(place, version_id)):
            discard(path)

    def prune(self, store: Store, accepts: bool) -> None:
        """Forget the versions that are gone or current, or all if the owner accepts their loss."""
        for path in self._paths():
            if not (found := self._read(path)):
                continue  # a sender may be writing it
            (bucket, key), version_id, _ = found
            versions = existing(versions_in, store, bucket)
            version = versions.find(bucket, key, version_id) if versions else None
            is_for_target = path == self._path((bucket, key), version_id)
            if accepts or not (version and not version.is_latest and is_for_target):
                discard(path)

    def fields(self) -> dict[str, Any]:
        """Return their number and an example, for the status."""
        try:
            paths = self._paths()
            found = next(filter(None, map(self._read, paths)), None)
        except OSError as error:
            return {"left_out": 1, "left_out_example": f"an unknown version ({error.strerror})"}
        if not found:
            return {"left_out": 0, "left_out_example": ""}
        place, version_id, reason = found
        example = f"the version {version_id} of {shown(place)[:200]!r} ({reason})"
        return {"left_out": len(paths), "left_out_example": example}
