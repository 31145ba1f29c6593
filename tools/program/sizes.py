"""Read the sizes in options such as --quota and --evict."""

import re

SIZE = re.compile(r"(\d{1,15})(?:\.(\d{1,15}))?\s*([A-Za-z]*)")
UNIT_BYTES = {
    "": 1, "b": 1,
    "k": 2**10, "ki": 2**10, "kib": 2**10, "kb": 10**3,
    "m": 2**20, "mi": 2**20, "mib": 2**20, "mb": 10**6,
    "g": 2**30, "gi": 2**30, "gib": 2**30, "gb": 10**9,
    "t": 2**40, "ti": 2**40, "tib": 2**40, "tb": 10**12,
}  # fmt: skip


def parse_size(text: str) -> int | None:
    """Return the bytes in a size such as 10G, 10GiB, 1.5t or 10GB, or None if it is not a size."""
    found = SIZE.fullmatch(text.strip())
    if not found:
        return None
    whole, fraction, unit = found.groups("")
    unit_bytes = UNIT_BYTES.get(unit.lower())
    if unit_bytes is None or (fraction and unit_bytes == 1):
        return None
    divisor: int = 10 ** len(fraction)
    return int(whole + fraction) * unit_bytes // divisor
