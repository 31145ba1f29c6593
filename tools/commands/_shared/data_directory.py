"""Find the data directory that a command should use."""

from __future__ import annotations

import os

import zs3


def find_data_directory(option: str | None) -> str:
    """Return --data-dir or its default, or .zs3 in it if `zs3 server` took it over from MinIO."""
    directory: str = zs3.read_option("data-dir", option) or "data"
    imported = os.path.join(directory, ".zs3")
    return imported if os.path.isdir(imported) else directory
