"""Converts the keyword options of start() to the texts of the command line."""

from __future__ import annotations

import os
from typing import Any


def to_text(value: Any) -> Any:
    """Convert an option that is a list or a path to its command-line text."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return value if isinstance(value, (str, int, float)) else ",".join(map(to_text, value))
