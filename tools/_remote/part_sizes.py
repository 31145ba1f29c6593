"""Choose the parts in which an object is uploaded, within the limits that a target has shown."""

import math
import re
from typing import NamedTuple

from zs3 import ObjectInfo

from .remote_errors import RemoteError

# S3 "Multipart upload limits"
MAX_PUT_BYTES = 5 * 2**30
MIN_PART_BYTES = 5 * 2**20
MAX_PARTS = 10_000
PART_BYTES = 64 * 2**20  # of an object that cannot be sent in one request or in its own parts
TOO_MANY_PARTS = re.compile(r"part ?number|too ?many ?parts", re.IGNORECASE)
STATED_MAXIMUM = re.compile(r"between 1 and (\d{1,5})\b")  # in S3's own message


def parts_of(size: int, part_bytes: int) -> list[int]:
    """Return the sizes of an object's parts, of which only the last is smaller."""
    return [min(part_bytes, size - start) for start in range(0, size, part_bytes)]


def equal_parts(size: int) -> list[int]:
    """Return the sizes of equal parts for an object of this size, within S3's own limits."""
    return parts_of(size, max(PART_BYTES, math.ceil(size / MAX_PARTS)))


def has_equal_parts(sizes: list[int]) -> bool:
    """Return whether all parts have one size, except for a smaller last part."""
    return len(set(sizes[:-1])) <= 1 and sizes[-1] <= sizes[0]


def is_about_quota(error: Exception) -> bool:
    """Return whether an error says that the target is full, whatever its code."""
    return "quota" in str(error).lower()


def is_about_size(error: RemoteError) -> bool:
    """Return whether an error says that a request is too large, and not that the target is full."""
    is_too_large = error.status == 413 or error.code == "EntityTooLarge"
    return is_too_large and not is_about_quota(error)


class TooLargeError(RemoteError):
    """The target takes an object neither in one request nor in any parts."""

    def __init__(self, refusal: RemoteError | None) -> None:
        text = "the object exceeds a size limit of the target or its proxy, also in other parts"
        reason = refusal or "as its earlier errors have shown"
        # Any other error may be due to a proxy, whose limit you can raise. In nginx, it is 1 MiB.
        self.is_permanent = refusal is not None and refusal.code == "EntityTooLarge"
        code = "EntityTooLarge" if self.is_permanent else "ContentTooLarge"
        super().__init__(413, code, f"{text} ({reason})")


class PartLimits(NamedTuple):
    """What a target accepts, as far as its errors have shown."""

    max_parts: int = MAX_PARTS
    rejected_bytes: float = math.inf  # the smallest body that it has found too large
    needs_equal_parts: bool = False

    def _allows(self, sizes: list[int]) -> bool:
        return (
            len(sizes) <= self.max_parts
            and min(sizes[:-1], default=MIN_PART_BYTES) >= MIN_PART_BYTES
            and max(sizes) < self.rejected_bytes
            and (has_equal_parts(sizes) or not self.needs_equal_parts)
        )

    def part_sizes(self, info: ObjectInfo) -> list[int] | None:
        """Return the sizes of an upload's parts, [] for one request, or None if nothing fits."""
        original = [part.size for part in info.parts]
        if original and self._allows(original):
            return original
        if info.size <= MAX_PUT_BYTES and info.size < self.rejected_bytes:
            return []
        if not info.size:
            return None
        smallest = max(MIN_PART_BYTES, math.ceil(info.size / self.max_parts))
        preferred = int(min(PART_BYTES, self.rejected_bytes / 2))
        sizes = parts_of(info.size, max(preferred, smallest))
        return sizes if self._allows(sizes) else None

    def learn(self, error: RemoteError, sizes: list[int]) -> tuple[PartLimits, str] | None:
        """Return the limits that the error of an upload shows, and what the target rejects."""
        if is_about_size(error):
            return self._replace(rejected_bytes=max(sizes)), "large requests"
        if error.code in ("InvalidPart", "EntityTooSmall") and not has_equal_parts(sizes):
            return self._replace(needs_equal_parts=True), "parts of unequal size"
        if error.status == 400 and len(sizes) > 1 and TOO_MANY_PARTS.search(str(error)):
            stated = STATED_MAXIMUM.search(error.message)
            count = int(stated[1]) if stated else 0
            if not 0 < count < len(sizes):
                count = len(sizes) // 2
            return self._replace(max_parts=count), f"more than {count} parts"
        return None
