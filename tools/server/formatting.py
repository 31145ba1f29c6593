"""Format numbers, times and names for a terminal."""

import time
from collections.abc import Sequence

BYTE_UNITS = ("KiB", "MiB", "GiB", "TiB", "PiB")
TIME_UNITS = (("day", 86400), ("hour", 3600), ("minute", 60))


def printable(text: str) -> str:
    """Escape the characters that could control a terminal or start a new line."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def plural(number: int, noun: str) -> str:
    """Return a number with its noun, such as "1 object" or "1,200 objects"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def format_bytes(size: float) -> str:
    """Return a size such as "12 bytes" or "3.4 GiB"."""
    for power, unit in reversed(list(enumerate(BYTE_UNITS, 1))):
        if size >= 1023.95 * 1024 ** (power - 1):  # which would round to 1024.0 of a smaller unit
            return f"{size / 1024**power:.1f} {unit}"
    return plural(int(size), "byte")


def format_duration(seconds: float) -> str:
    """Return a duration in the largest unit of which it has at least two, such as "90 minutes"."""
    for unit, length in TIME_UNITS:
        if seconds >= 2 * length:
            return plural(int(seconds // length), unit)
    return plural(int(seconds), "second")


def format_time(moment: float) -> str:
    """Return a Unix time in UTC, followed by its distance from now."""
    date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(moment))
    ahead = moment - time.time()
    distance = format_duration(abs(ahead))
    return f"{date} (in {distance})" if ahead > 0 else f"{date} ({distance} ago)"


def format_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table with left-aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]


def object_name(bucket: str, key: str, version: str = "") -> str:
    """Return how reports name an object, or one of its versions."""
    return f"{bucket}/{key} (version {version})" if version else f"{bucket}/{key}"
