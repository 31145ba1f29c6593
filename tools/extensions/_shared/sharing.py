"""Memory that a server's workers share."""

from __future__ import annotations

import ctypes
import mmap
from typing import TypeVar

Shared = TypeVar("Shared", bound="ctypes.Structure | ctypes.c_double | ctypes.c_int64")


def shared(kind: type[Shared]) -> Shared:
    """Return a zeroed value that this process shares with the workers that it forks later."""
    return kind.from_buffer(mmap.mmap(-1, ctypes.sizeof(kind)))  # type: ignore[return-value]
