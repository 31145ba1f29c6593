"""Memory that a server's workers share."""

import ctypes
import mmap


def shared[Shared: ctypes.Structure | ctypes.c_double | ctypes.c_int64](
    kind: type[Shared],
) -> Shared:
    """Return a zeroed value that this process shares with the workers that it forks later."""
    return kind.from_buffer(mmap.mmap(-1, ctypes.sizeof(kind)))  # type: ignore[return-value]
