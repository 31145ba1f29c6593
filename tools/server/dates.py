"""Parses the ISO 8601 dates in policies, lifecycle rules and other servers' responses."""

from datetime import datetime, timezone

YEAR_10000 = 253_402_300_800  # in seconds since the epoch


def parse_iso_date(text: str, zone: timezone | None = None) -> float:
    """Return the Unix time of an ISO 8601 date. Raises ValueError.

    Without a default `zone`, the text must name its time zone.
    """
    date = datetime.fromisoformat(text.replace("Z", "+00:00"))  # policies may have 2030-01-01Z
    if not (date.tzinfo or zone):
        raise ValueError("the date has no time zone")
    return date.replace(tzinfo=date.tzinfo or zone).timestamp()
