"""Tell whether the files that the server reads only at its start have changed since then.

On MinIO, `mc admin service restart` applies such a change, so zs3 must not report success."""

import os
from pathlib import Path
from typing import Any

import zs3

CONTENTS: dict[Path, bytes | None] = {}  # at the start; a process runs one `zs3 server`


def content_of(path: Path) -> bytes | None:
    """Return a file's content, or None if it is missing or unreadable."""
    try:
        return path.read_bytes()
    except OSError:
        return None


def report_changes(service: zs3.Service) -> dict[str, Any]:
    """Return the paths of the files that have changed, appeared or disappeared."""
    changed = [str(path) for path, content in CONTENTS.items() if content_of(path) != content]
    return {"startup_files": {"changed": changed, "problems": []}}


def note_startup_file(path: str | Path) -> None:
    """Remember a file, which need not exist. A pipe can be read only once, so it is left out."""
    path = Path(path).absolute()
    if os.path.isfile(path) or not os.path.exists(path):
        CONTENTS[path] = content_of(path)
