"""Compare the mirror's target with the server, and judge the copies that the mirror has saved."""

import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cuts_check.processes import Process
from isolation import SCRATCH, wait_for
from nas_check.comparison import Problem
from nas_check.model import Model, View, bucket_of, key_of, md5
from nas_check.observation import BUCKETS, list_objects
from small_client import Client

OTHER_ETAG = "the mirror saved its own copy of a replaced object, whose ETag differs on the target"
SPARE_ORIGINAL = "the mirror saved the original of a CopyObject, without an alarm"
OWN_KEYS = ".zs3-mirror/"  # where the mirror saves a bucket's configuration and locks
ORIGINALS = SCRATCH / "originals"  # see launch.py
DRAIN_SECONDS = 75


def wait_until_idle(server: Process) -> dict[str, Any]:
    """Return the mirror's state, once it has caught up or given up. Raises RuntimeError."""

    def idle_state() -> dict[str, Any]:
        state = server.status()["mirror"]
        is_busy = state["queued"] or state["resyncing"]
        is_idle = state["caught_up"] or state["rejected"] or (state["problems"] and not is_busy)
        return state if is_idle else {}

    if state := wait_for(idle_state, DRAIN_SECONDS, 0.08):
        return state
    raise RuntimeError(f"the mirror does not catch up: {server.status()['mirror']}")


def compare_target(target: Client, model: Model, view: View) -> Iterator[Problem]:
    """Compare all keys, and the content and metadata of the keys that requests have touched."""
    paths = (path for bucket in BUCKETS for path in list_objects(target, bucket))
    listed = {path for path in paths if not key_of(path).startswith(OWN_KEYS)}
    current = {
        path: versions[0]
        for path, versions in view.versions.items()
        if versions and not versions[0].is_marker
    }
    for path in listed - current.keys():
        yield Problem("the target keeps a deleted object", describe(path, model, path))
    for path in current.keys() - listed:
        yield Problem("the target lacks an object", describe(path, model, path))
    for path in listed & current.keys() & model.touched:
        _, headers, text = target.request("GET", path)
        note = headers.get("x-amz-meta-note", "")
        if (note, md5(text)) != (current[path].note, current[path].md5):
            text = f"{path} has note {note[:8]} and MD5 {md5(text)}, instead of {current[path]}"
            yield Problem("the target has another version", describe(text, model, path))


def describe(text: str, model: Model, path: str) -> str:
    return "\n    ".join([f"{text}, after:", *map(repr, model.writes.get(path, []))])


def original_path(saved: str, model: Model) -> str:
    """If a key cannot be a file's name in .replaced, the name begins with the key's hash."""
    for path in model.writes:
        digest = hashlib.sha256(key_of(path).encode()).hexdigest()
        if saved.startswith(f"/{bucket_of(path)}/{digest[:16]}-"):
            return path
    return saved


def judge_saved_copies(data_dir: Path, model: Model, state: dict[str, Any]) -> Iterator[Problem]:
    """Explain each file in .replaced. Then remove the files, as the status advises.

    The target joins small parts, so only the copy of a multipart upload has another ETag.
    """
    directory = data_dir / ".replaced"
    originals = ORIGINALS.read_text().splitlines() if ORIGINALS.exists() else []
    for file in [each for each in directory.rglob("*") if each.is_file()]:
        path = original_path("/" + "/".join(file.relative_to(directory).parts[1:]), model)
        digest = hashlib.md5(file.read_bytes()).hexdigest()
        versions = [write.value for write in model.writes.get(path, []) if write.value]
        has_alarm = str(file) == state["unknown_object"]
        if str(file) in originals and not has_alarm:
            kind = SPARE_ORIGINAL
        elif any(version.md5 == digest != version.etag for version in versions):
            kind = OTHER_ETAG
        else:
            kind = "the mirror took its own copy for an unknown object"
        yield Problem(kind, describe(f"{file} (MD5 {digest}, alarm: {has_alarm})", model, path))
    shutil.rmtree(directory, ignore_errors=True)
    ORIGINALS.unlink(missing_ok=True)
