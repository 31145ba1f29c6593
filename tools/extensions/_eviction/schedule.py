"""Decide when a bucket is listed and trimmed, which is called a round. This file does no I/O.

Only a listing decides what is deleted. The estimate of the size merely says when to list, so it
can ignore deletions and overwrites. There is no timer, so the disks of an idle server can sleep.
"""

import ctypes
import math
import time

# Shares of a bucket's limit:
KEPT_SHARE = 0.9  # what trimming leaves
FULL_SHARE = 0.95  # a larger bucket is trimmed
STEP_SHARE = 0.025  # uploads add this much before a full or obstructed bucket is listed again

MAX_OBSTACLE_BYTES = 2048


class Schedule(ctypes.Structure):
    """A bucket's estimated size, and what its last round has found. All workers share it.

    The lock "uploads" guards `uploaded_bytes`, and the lock "round" what the rounds write."""

    ended: float
    obstacle: bytes
    _fields_ = (
        ("limit", ctypes.c_int64),
        ("uploaded_bytes", ctypes.c_int64),  # by all uploads since the server started
        ("is_requested", ctypes.c_bool),  # a round is due or running, whatever the size is
        # The rounds write these:
        ("counted_bytes", ctypes.c_int64),  # the part of `uploaded_bytes` before the last listing
        ("listed_bytes", ctypes.c_int64),  # what that listing found, less what has been evicted
        ("is_measured", ctypes.c_bool),  # otherwise, `listed_bytes` is a guess
        ("listing_seconds", ctypes.c_double),  # of CPU time
        ("finished_rounds", ctypes.c_int64),
        ("ended", ctypes.c_double),  # the monotonic time of the last round's end
        ("obstacle", ctypes.c_char * MAX_OBSTACLE_BYTES),  # why that round could not trim it
    )

    def new_bytes(self) -> int:
        """Return how much has been uploaded since the last listing began."""
        return int(self.uploaded_bytes - self.counted_bytes)

    def size(self) -> int:
        """Return the most space that the bucket takes, unless other programs have added files."""
        return int(self.listed_bytes + self.new_bytes())

    def is_due(self) -> bool:
        """Return whether a round should begin, or has begun and not ended."""
        return bool(self.is_requested or self.new_bytes() > self._tolerated_bytes())

    def _tolerated_bytes(self) -> float:
        """Return how much may be uploaded after a listing before the next listing is due."""
        step = float(STEP_SHARE * self.limit)
        if self.obstacle:  # it may be gone by now
            return step
        if self.size() > self.limit:
            return 0
        if self.size() > FULL_SHARE * self.limit:
            return step
        return math.inf

    def request_if_outdated(self, rest_factor: int, min_seconds: float = 0.0) -> None:
        """Request a round if the last round is older than a multiple of its listing's CPU time.

        Only a listing finds the files that other programs have added or removed."""
        rest_seconds = max(rest_factor * self.listing_seconds, min_seconds)
        if time.monotonic() >= self.ended + rest_seconds or not self.is_measured:
            self.is_requested = True

    # --- The steps of a round ---

    def absorb_uploads(self) -> None:
        """Stop counting the uploads so far as new, as a listing begins. The size stays the same."""
        new_bytes = self.new_bytes()
        self.listed_bytes += new_bytes
        self.counted_bytes += new_bytes

    def set_size(self, size: int) -> None:
        """Record what the listing has found, or what trimming has left of that."""
        self.listed_bytes = size
        self.is_measured = True

    def forget_size(self) -> None:
        """Assume that the bucket has just been trimmed, until a listing succeeds."""
        self.is_measured = False
        self.listed_bytes = int(KEPT_SHARE * self.limit)

    def end_round(self, obstacle: str) -> None:
        """Record the end of a round, and why it could not trim the bucket, or ""."""
        self.obstacle = obstacle.encode(errors="replace")[:MAX_OBSTACLE_BYTES]
        self.ended = time.monotonic()
        self.is_requested = False
        self.finished_rounds += 1
