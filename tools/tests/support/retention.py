"""A model of the backups that the manual promises to keep."""

import datetime
from typing import NamedTuple

FIRST_DAY = datetime.date(2030, 1, 5)  # of the clocks in the tests of backups


class Saved(NamedTuple):
    number: int
    day: datetime.date
    is_complete: bool
    directory: str


def rule(series, days, weeks, months):
    """Return the backups that the manual's rule keeps of a series."""
    if not series:
        return set()
    newest = series[-1].day
    believed = [each.day + datetime.timedelta(32) for each in series[:-1] if each.day <= newest]
    today = min(newest, max(believed, default=newest))
    kept = set()
    for count, period, keeps_all in (
        (days, lambda day: day, True),
        (weeks, lambda day: day.isocalendar()[:2], False),
        (months, lambda day: (day.year, day.month), False),
    ):
        for each in series:
            own = period(each.day)
            later = {
                period(other.day) for other in series if own < period(other.day) <= period(today)
            }
            is_first = each == next(other for other in series if period(other.day) == own)
            if (keeps_all or is_first) and (len(later) < count or own > period(today)):
                kept.add(each)
    for each in series:
        is_last = each == [other for other in series if other.directory == each.directory][-1]
        if is_last and each.number > min(other.number for other in kept):
            kept.add(each)
    return kept
