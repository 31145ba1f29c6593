"""A small table from an account's tag to a number, in memory that all workers share."""

import mmap
import struct

SLOT = struct.Struct("QQ")  # the tag and the number
SLOTS = 2**16  # memory is taken only for the pages in use


class SharedTable:
    """Create it before the workers are forked. It forgets a tag if another tag takes its slot."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, SLOTS * SLOT.size)

    def get(self, tag: str) -> int:
        """Return a tag's number, or 0."""
        wanted = int(tag, 16)
        found, number = SLOT.unpack_from(self._memory, wanted % SLOTS * SLOT.size)
        return int(number) if found == wanted else 0

    def set(self, tag: str, number: int) -> None:
        """Give a tag a number."""
        wanted = int(tag, 16)
        SLOT.pack_into(self._memory, wanted % SLOTS * SLOT.size, wanted, number)
