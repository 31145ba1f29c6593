"""Parses the ISO 8601 dates in policies, lifecycle rules and other servers' responses."""

from __future__ import annotations

import re
from datetime import datetime, timezone


def parse_iso_date(text: str, zone: timezone | None = None) -> float:
    """Return the Unix time of an ISO 8601 date. Raises ValueError.

    Without a default `zone`, the text must name its time zone.
    """
    # Python 3.10 accepts no Z, no offset without a colon, and only some lengths of fractions.
    fraction = "".join(re.findall(r"\.[0-9]+", text))
    text = text.replace(fraction, "", 1).replace("Z", "+00:00")
    date = datetime.fromisoformat(re.sub(r"([+-]\d\d)(\d\d)$", r"\1:\2", text))
    if not (date.tzinfo or zone):
        raise ValueError("the date has no time zone")
    return date.replace(tzinfo=date.tzinfo or zone).timestamp() + float(fraction or 0)
